//! The gauges that a gateway computes when its metrics are scraped.

use crate::admin::Admin;
use crate::admin::health::set_gauges;
use hayloft_common::config::GatewayConfig;
use hayloft_common::telemetry::cache::CacheMetrics;
use hayloft_common::telemetry::metric::{
    BlockBufferMetrics, ClusterMetrics, MetricError, Metrics, certificate_expiry, peer_rtt, waiting_polls,
};
use hayloft_common::telemetry::worker::WorkerMetrics;
use hayloft_common::worker::Host as _;
use std::sync::Arc;
use std::time::Duration;

/// Updates the cluster and buffer gauges before each scrape.
pub(super) fn register(
    metrics: &Metrics,
    admin: &Arc<Admin>,
    config: &GatewayConfig,
) -> Result<(), MetricError> {
    let gauges = ClusterMetrics::new(metrics)?;
    let buffers = BlockBufferMetrics::new(metrics)?;
    let cache = CacheMetrics::new(metrics)?;
    let workers = WorkerMetrics::new(metrics)?;
    let rtt = peer_rtt(metrics)?;
    let polls = waiting_polls(metrics)?;
    let certificate = admin.tls.is_some().then(|| certificate_expiry(metrics)).transpose()?;
    if let hayloft_common::config::Compression::Level(level) = config.compression_level {
        buffers.compression_level.set(i64::from(level));
    }
    let admin = admin.clone();
    let as_i64 = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
    metrics.on_scrape(move || {
        set_gauges(&gauges, &admin.monitor.health());
        workers.update(admin.gateway.workers());
        admin.monitor.refresh_for_metrics();
        let layout = admin.membership.cluster().layout();
        gauges.set_replication_factor(layout.current.parameters.replication_factor);
        let (uploads, downloads) = admin.gateway.free_memory();
        buffers.ram_buffer_free_kb.set(as_i64((uploads + downloads) / 1024));
        polls.set(as_i64(admin.gateway.items.waiting_polls()));
        let expiry = admin.tls.as_ref().and_then(|tls| tls.expires_secs());
        if let (Some(certificate), Some(expiry)) = (&certificate, expiry) {
            certificate.set(i64::try_from(expiry).unwrap_or(i64::MAX));
        }
        let pool = admin.membership.cluster().pool();
        cache.update(pool.cache());
        let now = admin.membership.cluster().env().now();
        for (node, role) in &layout.current.roles {
            let (stats, capacity) = (pool.peer_stats(*node), role.capacity.to_string());
            let labels = [&node.to_string(), &capacity, "0", &role.zone];
            gauges.layout_node_connected.with_label_values(&labels).set(i64::from(stats.connected));
            let last_seen = stats.last_received.filter(|_| !stats.connected);
            let downtime = last_seen.map_or(Duration::ZERO, |last_seen| now.saturating_sub(last_seen));
            gauges.layout_node_disconnected_time.with_label_values(&labels).set(downtime.as_secs_f64());
        }
        for info in admin.membership.peers() {
            if let Some(time) = pool.peer_stats(info.id).srtt {
                rtt.with_label_values(&[&info.id.to_string()]).set(time.as_secs_f64());
            }
        }
    });
    Ok(())
}
