//! The health model as Prometheus gauges.

use hayloft_common::telemetry::feed::TargetLag;
use hayloft_common::telemetry::metric::ClusterMetrics;
use hayloft_common::telemetry::shares::ClusterShareMetrics;
use hayloft_proto::admin::{ClusterHealth, HealthStatus, NodeState};
use std::collections::BTreeMap;

fn gauge(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

pub fn set_gauges(gauges: &ClusterMetrics, health: &ClusterHealth) {
    gauges.needs_attention.set(i64::from(health.needs_attention));
    gauges.healthy.set(i64::from(health.status == HealthStatus::Healthy));
    gauges.available.set(i64::from(health.status != HealthStatus::Unavailable));
    gauges.connected_nodes.set(gauge(health.connected_nodes));
    gauges.known_nodes.set(gauge(health.known_nodes));
    gauges.storage_nodes.set(gauge(health.storage_nodes));
    gauges.storage_nodes_ok.set(gauge(health.storage_nodes_up));
    gauges.partitions.set(gauge(health.partitions));
    gauges.partitions_quorum.set(gauge(health.partitions_quorum));
    gauges.partitions_all_ok.set(gauge(health.partitions_all_ok));
    let refilling = health.nodes.iter().filter(|node| node.state == NodeState::Refilling);
    gauges.refilling_nodes.set(gauge(refilling.count()));
    gauges.failed_links.set(gauge(health.failed_links.len()));
    for node in &health.nodes {
        gauges.rejected_rows(&node.id.to_string()).set(node.rejected_rows.unwrap_or(0));
    }
    if let Some(encryption) = &health.encryption {
        gauges.key_generation.set(encryption.generation.into());
        gauges.oldest_key_generation.set(encryption.oldest_generation.into());
    }
    if let Some(redundancy) = health.redundancy {
        gauges.copies.set(gauge(redundancy.copies));
        gauges.zone_failures_tolerated.set(gauge(redundancy.zone_failures_tolerated));
    }
    if let Some(capacity) = &health.capacity {
        gauges.free_bytes.set(gauge(capacity.free_bytes));
        gauges.capacity_bytes.set(gauge(capacity.total_bytes));
    }
    if let Some(stored) = health.stored {
        gauges.stored_bytes.with_label_values::<&str>(&[]).set(gauge(stored.bytes));
        gauges.upload_bytes.with_label_values::<&str>(&[]).set(gauge(stored.upload_bytes));
        match stored.locked_bytes {
            Some(bytes) => gauges.locked_bytes.with_label_values::<&str>(&[]).set(gauge(bytes)),
            None => gauges.locked_bytes.reset(),
        }
    }
    let mut lags: BTreeMap<&str, TargetLag> = BTreeMap::new();
    for subscriber in health.feeds.iter().flat_map(|feed| &feed.subscribers) {
        let lag = lags.entry(&subscriber.target).or_default();
        lag.backlog = lag.backlog.saturating_add(subscriber.backlog);
        lag.oldest_secs = lag.oldest_secs.max(subscriber.oldest_secs.unwrap_or(0));
        lag.failing += u64::from(subscriber.failing_secs.is_some());
        lag.lost += u64::from(subscriber.lost_events);
    }
    gauges.feeds.set(lags);
    set_share_gauges(&gauges.shares, health);
}

/// Sets the erasure coding and witness gauges. A layout change can remove either feature, so the gauges of an absent feature are reset to
/// 0.
fn set_share_gauges(gauges: &ClusterShareMetrics, health: &ClusterHealth) {
    let shares = health.shares.clone().unwrap_or_default();
    gauges.fragment_bytes.set(gauge(shares.fragment_bytes));
    gauges.trim_bytes.set(gauge(shares.trim_bytes));
    gauges.partitions_without_spare.set(gauge(shares.partitions_without_spare));
    let coded = health.capacity.as_ref().and_then(|capacity| capacity.coded);
    gauges.coded_free_bytes.set(coded.map_or(0, |coded| gauge(coded.free_bytes)));
    gauges.coded_capacity_bytes.set(coded.map_or(0, |coded| gauge(coded.total_bytes)));
    let witness = health.witness.as_ref();
    gauges.spool_used_bytes.set(witness.and_then(|witness| witness.spool_used_bytes).map_or(0, gauge));
    gauges.spool_limit_bytes.set(witness.map_or(0, |witness| gauge(witness.spool_limit_bytes)));
}
