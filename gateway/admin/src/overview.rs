//! GetClusterTopology and GetClusterTraffic: the gateways, the links between zones, and the requests of the last hour.

use super::Admin;
use super::announce::{DOWN_AFTER_SECS, INTERVAL, step_at};
use super::health::{bridged_routes, zone_links};
use hayloft_common::capability::OldMember;
use hayloft_common::telemetry::totals::RequestTotals;
use hayloft_gateway_http::date;
use hayloft_proto::admin::{
    ClusterTopology, ClusterTraffic, GatewayStatus, MemberRoundTrip, TrafficPoint, TrafficScope,
};
use hayloft_proto::membership::gateways::{MAX_SAMPLES, STEP};
use hayloft_proto::message::membership::GatewayRecord;

impl Admin {
    pub(super) async fn cluster_topology(&self) -> ClusterTopology {
        let announced = self.announcer.gateways(false).await.records.into_iter().map(|record| {
            let is_up = record.silent_secs < DOWN_AFTER_SECS;
            GatewayStatus {
                is_self: self.announcer.is_self(&record.info),
                id: record.info.id,
                hostname: record.info.hostname,
                machine: self.machine_name(record.info.id),
                zone: record.info.zone,
                version: Some(record.info.version),
                is_up,
                last_seen_secs_ago: (!is_up).then_some(record.silent_secs),
            }
        });
        let facts = self.monitor.facts();
        // An outdated gateway delays capabilities as soon as it connects, which may be before it has announced itself.
        let old = facts.old_members().into_iter().filter_map(|member| match member {
            OldMember::Gateway { id, host } => Some(GatewayStatus {
                id: *id,
                hostname: host.clone(),
                machine: None,
                zone: None,
                version: None,
                is_up: true,
                is_self: false,
                last_seen_secs_ago: None,
            }),
            OldMember::Node { .. } => None,
        });
        let mut gateways: Vec<GatewayStatus> = announced.collect();
        for gateway in old {
            if gateways.iter().all(|known| known.id != gateway.id) {
                gateways.push(gateway);
            }
        }
        let mut round_trips = Vec::new();
        for (&id, node) in &facts.nodes {
            let own = self
                .membership
                .cluster()
                .pool()
                .peer_stats(id)
                .min_rtt
                .filter(|_| node.connected && (node.via.is_none() || node.is_punched));
            round_trips.extend(own.map(|rtt| MemberRoundTrip {
                from: None,
                to: id,
                rtt_ms: rtt.as_secs_f64() * 1e3,
            }));
            for peer in node.current().into_iter().flat_map(|report| &report.peers) {
                let micros = peer.rtt_micros.filter(|_| {
                    peer.id != id && peer.connected && peer.via.is_none_or(|via| via == id || peer.is_punched)
                });
                round_trips.extend(micros.map(|micros| MemberRoundTrip {
                    from: Some(id),
                    to: peer.id,
                    rtt_ms: micros as f64 / 1e3,
                }));
            }
        }
        ClusterTopology { gateways, round_trips, links: zone_links(&facts), routes: bridged_routes(&facts) }
    }

    pub(super) async fn cluster_traffic(&self) -> ClusterTraffic {
        let gateways = self.announcer.gateways(true).await;
        // A sample is shown once every gateway has had time to report the completed interval.
        let end = step_at(self.announcer.wall_millis().saturating_sub(INTERVAL.as_millis() as u64 / 2));
        ClusterTraffic {
            step_secs: STEP.as_secs(),
            scope: if gateways.is_cluster_wide { TrafficScope::Cluster } else { TrafficScope::Gateway },
            points: points(&gateways.records, end),
        }
    }
}

/// The last hour's traffic, summed over all gateways, with one point per sampling interval (step). `end` is an exclusive step number.
fn points(gateways: &[GatewayRecord], end: u64) -> Vec<TrafficPoint> {
    let hour = end.saturating_sub(MAX_SAMPLES as u64)..end;
    let first = gateways.iter().filter_map(|gateway| gateway.traffic.range(hour.clone()).next());
    let first = first.map(|(step, _)| *step).min().unwrap_or(end);
    let point = |step: u64| {
        let samples = gateways.iter().filter_map(|gateway| gateway.traffic.get(&step));
        let sum = samples.fold(RequestTotals::default(), |sum, sample| sum.plus(sample));
        let millis = |quantile| sum.latency_quantile(quantile).map(|secs| (secs * 1e5).round() / 100.0);
        TrafficPoint {
            at: date::iso(step * STEP.as_millis() as u64),
            requests: sum.requests,
            client_errors: sum.client_errors,
            server_errors: sum.server_errors,
            received_bytes: sum.received_bytes,
            sent_bytes: sum.sent_bytes,
            latency_p50_ms: millis(0.5),
            latency_p99_ms: millis(0.99),
            cache_hits: sum.cache.hits,
            cache_misses: sum.cache.misses,
            cache_saved_bytes: sum.cache.saved_bytes,
        }
    };
    (first..end).map(point).collect()
}
