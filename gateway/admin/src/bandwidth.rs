//! Collects the transfer rates and bandwidth limits of all machines, and sums them by zone.
//!
//! Nodes are queried only when the cluster's status is requested, so this adds no traffic to an idle cluster.

use super::Admin;
use super::announce::{DEADLINE, DOWN_AFTER_SECS};
use super::health::{Facts, NodeFacts, is_catching_up, is_writable};
use futures::future::{join, join_all};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{CatchUp, MachineBandwidth, TransferRate, ZoneBandwidth};
use hayloft_proto::message::membership::{BandwidthReport, GatewayRecord, ReadBandwidth};
use std::collections::BTreeMap;

/// The members' bandwidth reports.
pub(super) struct Reports {
    nodes: BTreeMap<NodeId, BandwidthReport>,
    gateways: Vec<GatewayRecord>,
}

impl Admin {
    pub(super) async fn bandwidth_reports(&self) -> Reports {
        let cluster = self.membership.cluster();
        let fetch_report = |node: NodeId| async move {
            // Omit a node that is down or too old to support this request. The status shows no rates for it.
            Some((node, cluster.request(node, &ReadBandwidth {}, DEADLINE).await.ok()?))
        };
        let nodes = join_all(self.membership.peers().into_iter().map(|peer| fetch_report(peer.id)));
        // Limit the total time, because listing gateways tries the nodes in sequence, which is slow if many are unresponsive.
        let gateways = tokio::time::timeout(DEADLINE * 2, self.announcer.gateways(false));
        let (nodes, gateways) = join(nodes, gateways).await;
        let gateways = gateways.map_or_default(|gateways| gateways.records);
        Reports { nodes: nodes.into_iter().flatten().collect(), gateways }
    }

    pub(super) fn bandwidth_by_zone(&self, facts: &Facts, reports: Reports) -> Vec<ZoneBandwidth> {
        let mut zones: BTreeMap<Option<String>, Vec<MachineBandwidth>> = BTreeMap::new();
        for (id, node) in facts.nodes.iter().filter(|(_, node)| !node.removed) {
            let role = facts.layout.live().filter_map(|layout| layout.roles.get(id)).last();
            let name = node.name().map_or_else(|| id.short(), str::to_owned);
            zones.entry(role.map(|role| role.zone.clone())).or_default().push(MachineBandwidth {
                is_up: node.current().is_some(),
                catch_up: role.and_then(|_| catch_up(facts, *id, node)),
                ..machine(*id, name, reports.nodes.get(id).copied())
            });
        }
        for GatewayRecord { info, silent_secs, bandwidth, .. } in reports.gateways {
            let report = if info.id == self.announcer.id() {
                Some(self.announcer.bandwidth.report())
            } else {
                bandwidth
            };
            if silent_secs < DOWN_AFTER_SECS && !report.is_some_and(|report| report.is_counted_by_node) {
                let name = self.machine_name(info.id).unwrap_or(info.hostname);
                let gateway = MachineBandwidth { is_gateway: true, ..machine(info.id, name, report) };
                zones.entry(info.zone).or_default().push(gateway);
            }
        }
        zones.into_iter().map(|(name, machines)| zone(name, machines)).collect()
    }
}

fn machine(id: NodeId, name: String, report: Option<BandwidthReport>) -> MachineBandwidth {
    MachineBandwidth {
        id,
        name,
        is_gateway: false,
        is_up: true,
        upload: report.map(|report| report.upload.into()),
        download: report.map(|report| report.download.into()),
        catch_up: None,
        is_file_invalid: report.is_some_and(|report| report.is_file_invalid),
    }
}

fn catch_up(facts: &Facts, id: NodeId, node: &NodeFacts) -> Option<CatchUp> {
    let (report, layout) = (node.current()?, &facts.layout.current);
    let (blocks, secs) = match report.status.to_fetch {
        Some(backlog) if backlog.blocks > 0 => (backlog.blocks, backlog.secs),
        // The backlog of a full node is unknown: it rejects writes, and discovers the missed ones only through anti-entropy.
        _ if !is_writable(report) => return None,
        _ => (0, Some(0)),
    };
    let is_syncing = report.is_catching_up
        || is_catching_up(report)
        || !report.not_serving.is_empty()
        || (layout.roles.contains_key(&id) && report.synced < layout.version);
    Some(CatchUp { blocks, secs, is_syncing })
}

fn zone(zone: Option<String>, mut machines: Vec<MachineBandwidth>) -> ZoneBandwidth {
    machines.sort_by(|a, b| (a.is_gateway, &a.name).cmp(&(b.is_gateway, &b.name)));
    let total = |direction: fn(&MachineBandwidth) -> Option<TransferRate>| {
        let rates = machines.iter().filter(|machine| machine.is_up).map(direction);
        rates.reduce(|a, b| Some(add_rates(a?, b?))).flatten()
    };
    let nodes = machines.iter().filter(|machine| !machine.is_gateway);
    ZoneBandwidth {
        zone,
        upload: total(|machine| machine.upload),
        download: total(|machine| machine.download),
        catch_up: nodes.map(|node| node.catch_up).reduce(|a, b| Some(merge_catch_up(a?, b?))).flatten(),
        machines,
    }
}

fn add_rates(a: TransferRate, b: TransferRate) -> TransferRate {
    let limits = a.limit_bytes_per_sec.zip(b.limit_bytes_per_sec);
    TransferRate {
        bytes_per_sec: a.bytes_per_sec.saturating_add(b.bytes_per_sec),
        limit_bytes_per_sec: limits.map(|(a, b)| a.saturating_add(b)),
    }
}

/// Combines two nodes' catch-up progress. Takes the longer time, because nodes fetch concurrently.
fn merge_catch_up(a: CatchUp, b: CatchUp) -> CatchUp {
    CatchUp {
        blocks: a.blocks.saturating_add(b.blocks),
        secs: a.secs.zip(b.secs).map(|(a, b)| a.max(b)),
        is_syncing: a.is_syncing || b.is_syncing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(
        bytes_per_sec: u64,
        limit_bytes_per_sec: Option<u64>,
        blocks: u64,
        secs: u64,
    ) -> MachineBandwidth {
        MachineBandwidth {
            upload: Some(TransferRate { bytes_per_sec, limit_bytes_per_sec }),
            catch_up: Some(CatchUp { blocks, secs: Some(secs), is_syncing: false }),
            ..machine(NodeId([1; 32]), "nas".into(), None)
        }
    }

    #[test]
    fn a_zone_sums_rates_and_takes_the_longest_catch_up_time() {
        let site = zone(None, vec![node(10, Some(100), 5, 60), node(20, Some(200), 7, 30)]);
        assert_eq!(site.upload, Some(TransferRate { bytes_per_sec: 30, limit_bytes_per_sec: Some(300) }));
        assert_eq!(site.catch_up, Some(CatchUp { blocks: 12, secs: Some(60), is_syncing: false }));
        let partly_limited = zone(None, vec![node(10, Some(100), 0, 0), node(20, None, 0, 0)]);
        assert_eq!(
            partly_limited.upload,
            Some(TransferRate { bytes_per_sec: 30, limit_bytes_per_sec: None })
        );
    }

    #[test]
    fn a_zone_total_is_unknown_if_one_machine_reports_no_value() {
        let old = MachineBandwidth { upload: None, ..node(0, None, 0, 0) };
        assert_eq!(zone(None, vec![node(10, None, 0, 0), old]).upload, None);
        let down = MachineBandwidth { is_up: false, ..machine(NodeId([2; 32]), "pi".into(), None) };
        let site = zone(None, vec![node(10, None, 0, 0), down]);
        assert_eq!((site.upload.map(|rate| rate.bytes_per_sec), site.catch_up), (Some(10), None));
    }
}
