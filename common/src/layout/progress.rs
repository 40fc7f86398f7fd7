//! Each node's progress in a layout change, and when a phase may end (`common/docs/layout-phases.md`, "Which nodes are waited for").
//!
//! The module does no I/O. These rules apply to a change from `old` to `current`:
//!
//! - *introduced → synced* (reads move to `current`): every read must reach a node that has the whole partition. In each changed
//!   replica set, the nodes that are not yet synced must therefore be fewer than a read quorum.
//! - *synced → stable* (writes leave `old`): every read of `old` must discover the new epoch. In each changed old set, the nodes
//!   that have not adopted this epoch must therefore be fewer than a read quorum.
//! - With erasure coding or a witness, *introduced* also waits for every node of a changed set, because the nodes store different
//!   parts of each block.
//!
//! A phase waits for every node that is up. It proceeds without a node that is *down* only if these rules still hold. It never waits for
//! nodes that the operator has skipped, even if that breaks the rules; [`risk`] counts the affected partitions.

use super::active::{ActiveLayout, Phase};
use super::assignment::Layout;
use super::partition::Partition;
use super::quorum::{ConsistencyMode, read_quorum};
use super::signature::Signature;
use crate::id::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The progress that a storage node reports. It is spread by gossip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// The node's incarnation at the time of the report.
    pub incarnation: u64,
    /// Rises with every change within the incarnation.
    pub seq: u64,
    /// The node's layout epoch. The node refuses every request with a lower epoch.
    pub epoch: u64,
    /// The newest layout version for which the node has all its rows and blocks, or 0.
    pub synced: u64,
    /// The number of partitions whose rows the node still has to pull for the current version.
    pub partitions_left: u32,
    /// The number of blocks that the node still has to fetch for the current version.
    pub blocks_left: u64,
    /// The node's own signature, in a cluster that requires signatures.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signature: Option<Signature>,
}

impl Progress {
    /// Whether this report is later than `other`, from the same node.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.incarnation, self.seq) > (other.incarnation, other.seq)
    }
}

/// The latest known progress of each storage node.
pub type Acks = BTreeMap<NodeId, Progress>;

/// A node that a phase waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    pub node: NodeId,
    pub reason: WaitReason,
}

/// Why a phase waits for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// The node is not known to have adopted this epoch. `at` is the newest epoch that it has reported, or 0.
    Epoch { at: u64 },
    /// The node is still syncing data.
    Copies { partitions_left: u32, blocks_left: u64 },
}

fn has_acked(acks: &Acks, node: NodeId, epoch: u64) -> bool {
    acks.get(&node).is_some_and(|progress| progress.epoch >= epoch)
}

fn has_synced(acks: &Acks, node: NodeId, version: u64) -> bool {
    acks.get(&node).is_some_and(|progress| progress.synced >= version)
}

/// The nodes that the current phase waits for, and why, sorted by node. Includes nodes that are down, but not skipped ones.
/// Empty when the layout is stable.
pub fn waits_for(active: &ActiveLayout, acks: &Acks) -> Vec<Wait> {
    if active.phase == Phase::Stable {
        return Vec::new();
    }
    let wait = |node: NodeId| {
        let progress = acks.get(&node).copied().unwrap_or_default();
        let must_sync = active.phase == Phase::Introduced && active.current.roles.contains_key(&node);
        let reason = if progress.epoch < active.epoch {
            WaitReason::Epoch { at: progress.epoch }
        } else if must_sync && progress.synced < active.current.version {
            let Progress { partitions_left, blocks_left, .. } = progress;
            WaitReason::Copies { partitions_left, blocks_left }
        } else {
            return None;
        };
        Some(Wait { node, reason })
    };
    let awaited = active.storage_nodes().into_iter().filter(|node| !active.skipped.contains(node));
    awaited.filter_map(wait).collect()
}

/// Whether the next phase may begin ([`ActiveLayout::next_phase`]). In the stable phase, this is true if a layout is queued.
///
/// `down` lists the nodes that have been silent for too long. The phase does not wait for them, provided that the module's quorum rules hold.
///
/// Stale reports are safe, because progress is monotonic.
pub fn may_advance(active: &ActiveLayout, acks: &Acks, down: &BTreeSet<NodeId>) -> bool {
    let waited_for = |wait: &Wait| !down.contains(&wait.node);
    match (active.phase, &active.old) {
        (Phase::Introduced, Some(_)) => {
            let is_behind = |node| !has_synced(acks, node, active.current.version);
            !waits_for(active, acks).iter().any(waited_for)
                && quorum_bound_holds(active, &active.current, is_behind)
                && shares_are_complete(active, is_behind)
        }
        (Phase::Synced, Some(old)) => {
            !waits_for(active, acks).iter().any(waited_for)
                && quorum_bound_holds(active, old, |node| !has_acked(acks, node, active.epoch))
        }
        _ => !active.queued.is_empty(),
    }
}

/// Whether, in every changed set of `layout`, the nodes matching `is_behind` are fewer than a read quorum or are all skipped.
fn quorum_bound_holds(active: &ActiveLayout, layout: &Layout, is_behind: impl Fn(NodeId) -> bool) -> bool {
    let lagging: BTreeSet<NodeId> = layout.nodes.iter().copied().filter(|node| is_behind(*node)).collect();
    if lagging.is_subset(&active.skipped) {
        return true;
    }
    active.changed_partitions().into_iter().all(|partition| {
        let set = layout.nodes_of(partition).unwrap_or_default();
        let missing: Vec<&NodeId> = set.iter().filter(|node| lagging.contains(node)).collect();
        missing.len() < consistent_read_quorum(set.len())
            || missing.iter().all(|node| active.skipped.contains(node))
    })
}

/// Whether, in every changed partition with erasure coding or a witness, all nodes are synced or skipped.
fn shares_are_complete(active: &ActiveLayout, is_behind: impl Fn(NodeId) -> bool) -> bool {
    let is_ready = |node: &NodeId| !is_behind(*node) || active.skipped.contains(node);
    let mut changed = active.changed_partitions().into_iter().filter(|p| active.has_shares(*p));
    changed.all(|partition| active.current.nodes_of(partition).iter().flatten().all(is_ready))
}

/// The smallest number of nodes in a set that can serve a read by themselves.
fn consistent_read_quorum(set: usize) -> usize {
    read_quorum(ConsistencyMode::Consistent, set)
}

/// The number of partitions that risk data loss or stale reads if `nodes` are also skipped and never return.
pub fn risk(active: &ActiveLayout, acks: &Acks, nodes: &BTreeSet<NodeId>) -> usize {
    let Some(old) = &active.old else { return 0 };
    let is_abandoned = |node: &NodeId| nodes.contains(node) || active.skipped.contains(node);
    let introduced = active.phase == Phase::Introduced;
    let at_risk = |partition: &Partition| {
        let lost = |layout: &Layout, is_behind: &dyn Fn(NodeId) -> bool| {
            let set = layout.nodes_of(*partition).unwrap_or_default();
            set.iter().filter(|node| is_abandoned(node) && is_behind(**node)).count()
                >= consistent_read_quorum(set.len())
        };
        // Until the new replicas are synced, the old nodes are also needed as their sources.
        let old_set_lost = lost(old, &|node| introduced || !has_acked(acks, node, active.epoch));
        let incomplete =
            introduced && lost(&active.current, &|node| !has_synced(acks, node, active.current.version));
        old_set_lost || incomplete
    };
    active.changed_partitions().iter().filter(|partition| at_risk(partition)).count()
}

/// Whether `node` may drop the rows of `partition` that remain from an earlier membership. Normally it must wait until all current
/// replicas are fully synced. If the partition was assigned to it again, it drops the rows immediately, because they may lack deletions.
pub fn may_drop(active: &ActiveLayout, acks: &Acks, node: NodeId, partition: Partition) -> bool {
    if active.holds(node, partition) {
        return true;
    }
    let set = active.current.nodes_of(partition).unwrap_or_default();
    active.phase == Phase::Stable
        && !set.is_empty()
        && set.iter().all(|member| has_synced(acks, *member, active.current.version))
}

#[cfg(test)]
mod tests {
    use super::super::compute::compute;
    use super::super::role::{Parameters, Role, ZoneRedundancy};
    use super::*;

    const PARAMETERS: Parameters =
        Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::AtLeast(1), coding: false };

    fn node(i: u8) -> NodeId {
        NodeId([i; 32])
    }

    fn nodes(ids: &[u8]) -> BTreeSet<NodeId> {
        ids.iter().map(|i| node(*i)).collect()
    }

    fn layout(before: &ActiveLayout, ids: &[u8]) -> Layout {
        let role = |i: &u8| {
            (node(*i), Role { zone: format!("z{i}"), capacity: 1 << 30, tags: vec![], witness: false })
        };
        compute(Some(before.newest()), &ids.iter().map(role).collect(), &PARAMETERS, 1).unwrap().0
    }

    /// From nodes 1, 2, 3 to 1, 4, 5.
    fn introduced() -> ActiveLayout {
        let empty = ActiveLayout::empty(PARAMETERS, 1);
        let first = empty.apply(layout(&empty, &[1, 2, 3])).unwrap();
        first.apply(layout(&first, &[1, 4, 5])).unwrap()
    }

    /// Builds progress reports from `(node, epoch, synced version)` tuples.
    fn acks(reports: &[(u8, u64, u64)]) -> Acks {
        let ack = |&(i, epoch, synced): &(u8, u64, u64)| {
            (node(i), Progress { epoch, synced, partitions_left: 7, blocks_left: 9, ..Progress::default() })
        };
        reports.iter().map(ack).collect()
    }

    #[test]
    fn phase_waits_for_every_live_node() {
        let active = introduced();
        let reports = acks(&[(1, 2, 2), (2, 2, 1), (4, 2, 1), (5, 1, 0)]);
        let at = |i, at| Wait { node: node(i), reason: WaitReason::Epoch { at } };
        let copies = WaitReason::Copies { partitions_left: 7, blocks_left: 9 };
        assert_eq!(
            waits_for(&active, &reports),
            [at(3, 0), Wait { node: node(4), reason: copies }, at(5, 1)]
        );
        assert!(!may_advance(&active, &reports, &nodes(&[])));
        let all = acks(&[(1, 2, 2), (2, 2, 1), (3, 2, 1), (4, 2, 2), (5, 3, 2)]);
        assert!(may_advance(&active, &all, &nodes(&[])));
        assert!(waits_for(&active.synced().unwrap(), &all).iter().all(|wait| wait.node != node(5)));
    }

    #[test]
    fn down_nodes_are_not_awaited_if_fewer_than_a_read_quorum() {
        let active = introduced();
        let down = nodes(&[2, 3, 4, 5]);
        // One of the three new replicas may be down, as may any number of the old nodes.
        let one_missing = acks(&[(1, 2, 2), (4, 2, 2)]);
        assert!(may_advance(&active, &one_missing, &down));
        assert!(!may_advance(&active, &one_missing, &nodes(&[5])), "nodes 2 and 3 are up but lag behind");
        assert!(!may_advance(&active, &acks(&[(1, 2, 2)]), &down));
        let synced = active.synced().unwrap();
        // Nodes 2 and 3 could answer a read of the old set by themselves.
        assert!(!may_advance(&synced, &acks(&[(1, 3, 2), (4, 3, 2), (5, 3, 2)]), &down));
        assert!(may_advance(&synced, &acks(&[(1, 3, 2), (3, 3, 2)]), &down));
    }

    #[test]
    fn skipped_nodes_are_never_awaited_and_the_risk_is_reported() {
        let active = introduced();
        let reports = acks(&[(1, 2, 2), (2, 2, 1), (3, 2, 1), (4, 2, 1)]);
        assert_eq!(risk(&active, &reports, &nodes(&[5])), 0);
        assert_eq!(risk(&active, &reports, &nodes(&[4, 5])), 2);
        assert_eq!(risk(&active, &reports, &nodes(&[2, 3])), 2);
        let one = active.skip(&nodes(&[5])).unwrap();
        assert_eq!(risk(&one, &reports, &nodes(&[4])), 2, "includes previously skipped nodes");
        let now = acks(&[(1, 3, 2), (2, 3, 1), (3, 3, 1), (4, 3, 1)]);
        assert!(!may_advance(&one, &now, &nodes(&[4])), "skipped and down nodes count together");
        let both = one.skip(&nodes(&[4])).unwrap();
        let now = acks(&[(1, 4, 2), (2, 4, 1), (3, 4, 1)]);
        assert!(waits_for(&both, &now).is_empty() && may_advance(&both, &now, &nodes(&[])));
    }

    #[test]
    fn leftover_rows_are_kept_until_all_replicas_are_synced() {
        let stable = introduced().synced().unwrap().finish().unwrap();
        let p = Partition(0);
        assert!(!may_drop(&introduced(), &acks(&[(1, 4, 2), (4, 4, 2), (5, 4, 2)]), node(9), p));
        assert!(!may_drop(&stable, &acks(&[(1, 4, 2), (4, 4, 2), (5, 4, 1)]), node(2), p));
        assert!(may_drop(&stable, &acks(&[(1, 4, 2), (4, 4, 2), (5, 4, 2)]), node(2), p));
        assert!(may_drop(&introduced(), &Acks::new(), node(4), p), "the partition was reassigned to it");
    }

    #[test]
    fn stable_phase_advances_only_if_a_layout_is_queued() {
        let stable = introduced().synced().unwrap().finish().unwrap();
        assert!(
            !may_advance(&stable, &Acks::new(), &nodes(&[])) && waits_for(&stable, &Acks::new()).is_empty()
        );
        let waiting = introduced().queue(layout(&introduced(), &[1, 2, 3])).unwrap();
        let waiting = waiting.synced().unwrap().finish().unwrap();
        assert!(may_advance(&waiting, &Acks::new(), &nodes(&[])));
    }
}
