//! The progress of a layout change: the live versions, and what the current phase waits for.

use super::{Admin, AdminResult};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Acks, ActiveLayout, Layout, Phase, risk, waits_for};
use hayloft_proto::admin::{
    ClusterLayoutHistory, LayoutNodeProgress, LayoutTracker, LayoutVersion, LayoutVersionStatus,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A layout change stops waiting for a node that has been silent for this long, unless a quorum needs the node. This matches the storage
/// nodes' default.
const DOWN_AFTER: Duration = Duration::from_mins(1);

impl Admin {
    pub(super) async fn layout_history(&self) -> AdminResult<ClusterLayoutHistory> {
        let (layout, _) = self.layout.current().await?;
        let acks = self.membership.progress();
        let ids: Vec<NodeId> = match layout.phase {
            Phase::Stable => Vec::new(),
            Phase::Introduced | Phase::Synced => layout.storage_nodes(),
        };
        let liveness: BTreeMap<NodeId, Liveness> = ids.iter().map(|id| (*id, self.liveness(*id))).collect();
        Ok(history(&layout, &acks, &liveness))
    }

    fn liveness(&self, node: NodeId) -> Liveness {
        let cluster = self.membership.cluster();
        let stats = cluster.pool().peer_stats(node);
        let ago = |at| cluster.env().now().saturating_sub(at).as_secs();
        Liveness {
            hostname: self.hostname_of(node),
            is_up: stats.connected,
            is_down: !stats.connected && self.membership.silent_for(node) >= DOWN_AFTER,
            secs_ago: stats.last_received.map(ago),
        }
    }

    /// The name of a node's machine, or else its host name.
    fn hostname_of(&self, node: NodeId) -> Option<String> {
        let hostname =
            || self.membership.peers().into_iter().find(|info| info.id == node).map(|info| info.hostname);
        self.machine_name(node).or_else(hostname)
    }

    /// A node's display name.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let id = node.short();
        self.hostname_of(node).map_or(id.clone(), |hostname| format!("{hostname} ({id})"))
    }
}

/// A node's connection state, as seen from this gateway.
#[derive(Clone, Debug, Default)]
struct Liveness {
    hostname: Option<String>,
    /// Connected now.
    is_up: bool,
    /// Disconnected, and silent for at least [`DOWN_AFTER`].
    is_down: bool,
    secs_ago: Option<u64>,
}

/// Builds the response from the active layout, the nodes' reported progress and their connection state.
fn history(
    layout: &ActiveLayout,
    acks: &Acks,
    liveness: &BTreeMap<NodeId, Liveness>,
) -> ClusterLayoutHistory {
    let trackers: BTreeMap<NodeId, LayoutTracker> =
        liveness.keys().map(|node| (*node, tracker(layout, acks, *node))).collect();
    let current = version(&layout.current, LayoutVersionStatus::Current);
    let old = layout.old.iter().map(|old| version(old, LayoutVersionStatus::Draining));
    ClusterLayoutHistory {
        current_version: layout.current.version,
        min_ack: trackers.values().map(|tracker| tracker.ack).min().unwrap_or(layout.current.version),
        versions: if layout.is_empty() { Vec::new() } else { [current].into_iter().chain(old).collect() },
        update_trackers: (layout.phase != Phase::Stable).then_some(trackers),
        epoch: layout.epoch,
        phase: layout.phase,
        queued: layout.queued.iter().map(|queued| version(queued, LayoutVersionStatus::Queued)).collect(),
        nodes: nodes(layout, acks, liveness),
    }
}

fn version(layout: &Layout, status: LayoutVersionStatus) -> LayoutVersion {
    LayoutVersion {
        version: layout.version,
        status,
        storage_nodes: layout.nodes.len(),
        gateway_nodes: 0,
        nodes: layout.nodes.clone(),
        replication_factor: layout.parameters.replication_factor,
    }
}

/// A node's progress through a layout change. A node that has not reached the current epoch may still use the old version.
fn tracker(layout: &ActiveLayout, acks: &Acks, node: NodeId) -> LayoutTracker {
    let progress = acks.get(&node).copied().unwrap_or_default();
    let (old, current) = (layout.old.as_ref().unwrap_or(&layout.current).version, layout.current.version);
    let at_epoch = progress.epoch >= layout.epoch;
    LayoutTracker {
        ack: if at_epoch || layout.phase == Phase::Synced { current } else { old },
        sync: progress.synced.min(current),
        sync_ack: if at_epoch && layout.phase == Phase::Synced { current } else { old },
    }
}

fn nodes(
    layout: &ActiveLayout,
    acks: &Acks,
    liveness: &BTreeMap<NodeId, Liveness>,
) -> Vec<LayoutNodeProgress> {
    let waits: BTreeSet<NodeId> = waits_for(layout, acks).into_iter().map(|wait| wait.node).collect();
    let down: BTreeSet<NodeId> =
        liveness.iter().filter(|(_, liveness)| liveness.is_down).map(|(node, _)| *node).collect();
    // Nodes that are down block a phase only if skipping them would put a quorum at risk.
    let needs_down_nodes = risk(layout, acks, &down) > 0;
    let mut to_sync: BTreeMap<NodeId, usize> = BTreeMap::new();
    for partition in layout.changed_partitions() {
        for node in layout.current.nodes_of(partition).unwrap_or_default() {
            *to_sync.entry(node).or_default() += 1;
        }
    }
    let row = |(node, liveness): (&NodeId, &Liveness)| {
        let progress = acks.get(node);
        let synced = progress.is_some_and(|progress| progress.synced >= layout.current.version);
        // Progress from an earlier epoch refers to another change.
        let current_progress = progress.filter(|progress| progress.epoch >= layout.epoch);
        LayoutNodeProgress {
            id: *node,
            hostname: liveness.hostname.clone(),
            is_up: liveness.is_up,
            last_seen_secs_ago: liveness.secs_ago.filter(|_| !liveness.is_up),
            waited_for: waits.contains(node) && (needs_down_nodes || !down.contains(node)),
            skipped: layout.skipped.contains(node),
            epoch: progress.map(|progress| progress.epoch),
            synced,
            partitions_to_sync: to_sync.get(node).copied().unwrap_or(0),
            partitions_left: current_progress.map(|progress| u64::from(progress.partitions_left)),
            blocks_left: current_progress.map(|progress| progress.blocks_left),
        }
    };
    liveness.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::layout::{Parameters, Progress, Role, ZoneRedundancy, compute};

    const PARAMETERS: Parameters =
        Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };

    fn node(i: u8) -> NodeId {
        NodeId([i; 32])
    }

    fn layout(previous: &Layout, nodes: &[u8]) -> Layout {
        let role = |i: u8| Role { zone: format!("z{i}"), capacity: 1 << 40, tags: vec![], witness: false };
        let roles: BTreeMap<NodeId, Role> = nodes.iter().map(|i| (node(*i), role(*i))).collect();
        compute(Some(previous), &roles, &PARAMETERS, 4).unwrap().0
    }

    /// A change from nodes 1, 2, 3 to 2, 3, 4, with 1, 2, 3 queued.
    fn changing_layout() -> ActiveLayout {
        let empty = ActiveLayout::empty(PARAMETERS, 4);
        let first = empty.introduce(layout(&empty.current, &[1, 2, 3])).unwrap();
        let second = first.apply(layout(&first.current, &[2, 3, 4])).unwrap();
        second.apply(layout(&second.current, &[1, 2, 3])).unwrap()
    }

    fn up() -> Liveness {
        Liveness { is_up: true, ..Liveness::default() }
    }

    fn down() -> Liveness {
        Liveness { is_down: true, secs_ago: Some(90), ..Liveness::default() }
    }

    fn rows(history: &ClusterLayoutHistory) -> Vec<(bool, bool, Option<u64>)> {
        history.nodes.iter().map(|row| (row.waited_for, row.synced, row.partitions_left)).collect()
    }

    #[test]
    fn history_shows_remaining_work_per_node() {
        let layout = changing_layout();
        let (epoch, version) = (layout.epoch, layout.current.version);
        let behind = Progress { epoch: epoch - 2, synced: 1, partitions_left: 9, ..Progress::default() };
        let busy = Progress { epoch, synced: 1, partitions_left: 7, blocks_left: 8, ..Progress::default() };
        let done = Progress { epoch, synced: version, ..Progress::default() };
        let acks = Acks::from([(node(1), done), (node(2), done), (node(3), behind), (node(4), busy)]);
        let liveness = (1..5).map(|i| (node(i), up())).collect();
        let history = history(&layout, &acks, &liveness);
        assert_eq!((history.current_version, history.min_ack, history.queued.len()), (2, 1, 1));
        let expected =
            [(false, true, Some(0)), (false, true, Some(0)), (true, false, None), (true, false, Some(7))];
        assert_eq!(rows(&history), expected, "progress from an earlier change is omitted");
        let to_sync: Vec<usize> = history.nodes.iter().map(|row| row.partitions_to_sync).collect();
        assert_eq!(to_sync, [0, 16, 16, 16]);
        let trackers = history.update_trackers.unwrap();
        assert_eq!(trackers[&node(3)], LayoutTracker { ack: 1, sync: 1, sync_ack: 1 });
        assert_eq!(trackers[&node(2)], LayoutTracker { ack: 2, sync: 2, sync_ack: 1 });
    }

    #[test]
    fn nodes_that_are_down_are_waited_for_only_where_a_quorum_needs_them() {
        let layout = changing_layout();
        let acks = Acks::new();
        let mut liveness: BTreeMap<NodeId, Liveness> = (1..5).map(|i| (node(i), up())).collect();
        liveness.insert(node(3), down());
        let waited = |liveness: &BTreeMap<NodeId, Liveness>| -> Vec<bool> {
            history(&layout, &acks, liveness).nodes.iter().map(|row| row.waited_for).collect()
        };
        assert_eq!(waited(&liveness), [true, true, false, true]);
        liveness.insert(node(2), down());
        assert_eq!(waited(&liveness), [true, true, true, true], "two of three copies");
        let skipped = layout.skip(&BTreeSet::from([node(2)])).unwrap();
        let rows = history(&skipped, &acks, &liveness).nodes;
        assert!(rows[1].skipped && !rows[1].waited_for);
    }

    #[test]
    fn stable_layout_waits_for_no_node() {
        let empty = ActiveLayout::empty(PARAMETERS, 4);
        let empty_history = history(&empty, &Acks::new(), &BTreeMap::new());
        assert_eq!(
            (empty_history.current_version, empty_history.versions.len(), empty_history.update_trackers),
            (0, 0, None)
        );
        let stable = empty.introduce(layout(&empty.current, &[1, 2, 3])).unwrap();
        let stable_history = history(&stable, &Acks::new(), &BTreeMap::new());
        assert_eq!(
            (stable_history.min_ack, stable_history.versions.len(), stable_history.nodes.len()),
            (1, 1, 0)
        );
    }
}
