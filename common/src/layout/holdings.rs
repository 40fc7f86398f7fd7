//! Tracks a storage node's state for each partition across layouts. It does no I/O; the node persists the state atomically with the layout that it
//! derives from.
//!
//! ```text
//! none ──assigned──► member ──unassigned──► leftover ──rows dropped──► none, or member if it was reassigned
//!                      └──this node was rolled back──► lost ──dropped and resynced──► member
//! ```
//!
//! - *Leftover*: rows from an earlier membership. They may lack deletions whose tombstones have since been garbage collected, so they are never
//!   served, pushed or counted. They are kept until the current replicas are fully synced.
//! - *Lost*: this node was rolled back, and may lack writes that it acknowledged. Its replies could form a quorum that misses a write, so it does not
//!   reply until it has dropped its rows and pulled everything from the other nodes in [`ActiveLayout::sources`].
//!
//! A node may leave and rejoin a replica set without seeing either layout. It detects this from [`ActiveLayout::set_since`]: if the set is unchanged,
//! its membership was continuous.

use super::active::{ActiveLayout, Phase};
use super::partition::Partition;
use crate::codec::Format;
use crate::id::NodeId;
use serde::{Deserialize, Serialize};

/// A node's state for one partition. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartitionState {
    None = 0,
    /// The node accepts writes and serves reads.
    Member = 1,
    /// The rows remain from an earlier membership, and must be dropped.
    Leftover = 2,
    /// The rows may lack acknowledged writes. They must be dropped, and pulled again from other replicas.
    Lost = 3,
}

impl PartitionState {
    fn byte(self) -> u8 {
        self as u8
    }

    /// An unknown value decodes as lost, so that the data is not trusted.
    fn from_byte(byte: u8) -> Self {
        match byte {
            0 => Self::None,
            1 => Self::Member,
            2 => Self::Leftover,
            _ => Self::Lost,
        }
    }
}

/// Why a node cannot report a layout version as fully synced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotSynced {
    #[error("version {requested} is not the current one, which is {current}")]
    Version { requested: u64, current: u64 },
    #[error("{partitions} partitions still have rows to drop or to resync")]
    Incomplete { partitions: usize },
}

/// The states of all partitions on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    /// One encoded [`PartitionState`] per partition. Empty before the first layout.
    #[serde(with = "serde_bytes")]
    states: Vec<u8>,
    /// The newest layout version that this node has fully synced, or 0.
    synced: u64,
    /// This node's state was rolled back and it has not caught up, so it cannot tell which partitions it held in the period that it lost.
    was_rolled_back: bool,
}

impl Format for Holdings {
    const NAME: &'static str = "the partitions held";
}

impl Holdings {
    /// The holdings of a node that stored `active` under a release without rebalancing.
    pub fn from_legacy(me: NodeId, active: &ActiveLayout) -> Self {
        let mut holdings = Self::default();
        if !active.is_empty() {
            let state = |p| if active.holds(me, p) { PartitionState::Member } else { PartitionState::None };
            holdings.states = partitions(active).map(|p| state(p).byte()).collect();
            holdings.synced = active.current.version;
        }
        holdings
    }

    /// What this node holds of `partition`.
    pub fn state(&self, partition: Partition) -> PartitionState {
        self.states
            .get(usize::from(partition.0))
            .map_or(PartitionState::None, |b| PartitionState::from_byte(*b))
    }

    /// The newest layout version that this node has fully synced, or 0.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// The partitions in that state, ascending.
    pub fn partitions_in(&self, state: PartitionState) -> Vec<Partition> {
        let all = (0..self.states.len()).map(|p| Partition(p as u16));
        all.filter(|p| self.state(*p) == state).collect()
    }

    fn set(&mut self, partition: Partition, state: PartitionState) {
        if let Some(byte) = self.states.get_mut(usize::from(partition.0)) {
            *byte = state.byte();
        }
    }

    /// Updates the states when this node's stored layout changes from `before` to `after`.
    ///
    /// `has_full_history` is true if the node's Paxos state shows that it voted on its first layout, which proves that it has not been wiped since.
    pub fn learn(&mut self, me: NodeId, before: &ActiveLayout, after: &ActiveLayout, has_full_history: bool) {
        use PartitionState::{Leftover, Lost, Member, None};
        let first = before.is_empty();
        self.states.resize(after.current.partitions(), None.byte());
        for partition in partitions(after) {
            let held = after.holds(me, partition);
            let may_lack_writes =
                self.was_rolled_back || (first && !has_full_history && reads_rely_on(after, me, partition));
            let state = match (self.state(partition), held) {
                (None, false) => None,
                (None, true) if may_lack_writes => Lost,
                (None, true) => Member,
                (Member, true) => state_of_member(before, after, me, partition),
                (Member | Leftover, _) | (Lost, false) => Leftover,
                (Lost, true) => Lost,
            };
            self.set(partition, state);
        }
        if first {
            let complete = after.current.version == 1 && self.partitions_in(Lost).is_empty();
            self.synced = u64::from(complete);
        }
    }

    /// Updates the states for a forced layout, which gives this node every partition. It serves the rows that it has, because no better
    /// ones can be fetched. Leftovers would bring deleted objects back, so they are dropped as usual, and layout sync finishes after that.
    pub fn force(&mut self, forced: &ActiveLayout) {
        for partition in partitions(forced) {
            if self.state(partition) != PartitionState::Leftover {
                self.set(partition, PartitionState::Member);
            }
        }
        self.was_rolled_back = false;
        if self.partitions_in(PartitionState::Leftover).is_empty() {
            self.synced = forced.current.version;
        }
    }

    /// Handles a rollback: peers know a later state of this node than it has, so any partition may lack acknowledged writes.
    pub fn handle_rollback(&mut self, me: NodeId, active: &ActiveLayout) {
        self.was_rolled_back = true;
        self.synced = 0;
        for partition in (0..self.states.len()).map(|p| Partition(p as u16)) {
            if active.holds(me, partition) {
                self.set(partition, PartitionState::Lost);
            } else if self.state(partition) != PartitionState::None {
                self.set(partition, PartitionState::Leftover);
            }
        }
    }

    /// Records that a leftover partition's rows are durably deleted. Does nothing in any other state.
    pub fn dropped(&mut self, me: NodeId, active: &ActiveLayout, partition: Partition) {
        if self.state(partition) == PartitionState::Leftover {
            let held = active.holds(me, partition);
            self.set(partition, if held { PartitionState::Member } else { PartitionState::None });
        }
    }

    /// Records that a lost partition was dropped and pulled again. Does nothing in any other state.
    pub fn refilled(&mut self, partition: Partition) {
        if self.state(partition) == PartitionState::Lost {
            self.set(partition, PartitionState::Member);
        }
    }

    /// Records that this node has all rows and blocks that `version` assigns to it.
    pub fn set_synced(&mut self, me: NodeId, active: &ActiveLayout, version: u64) -> Result<(), NotSynced> {
        let current = active.current.version;
        if version != current {
            return Err(NotSynced::Version { requested: version, current });
        }
        let held = active.current.partitions_of(me);
        let incomplete = held.into_iter().filter(|p| self.state(*p) != PartitionState::Member).count();
        if incomplete > 0 {
            return Err(NotSynced::Incomplete { partitions: incomplete });
        }
        self.synced = version;
        self.was_rolled_back = false;
        Ok(())
    }

    /// The partitions that this node must pull to sync the current version. A node that had fully synced the old version pulls only
    /// the partitions that the change affects. Any other node pulls all of its partitions.
    pub fn to_sync(&self, me: NodeId, active: &ActiveLayout) -> Vec<Partition> {
        let version = active.current.version;
        if self.synced >= version {
            return Vec::new();
        }
        let held = active.current.partitions_of(me);
        if active.old.as_ref().is_none_or(|old| self.synced < old.version) {
            return held;
        }
        held.into_iter().filter(|p| active.is_changed(*p)).collect()
    }
}

fn partitions(active: &ActiveLayout) -> impl Iterator<Item = Partition> + use<> {
    (0..active.current.partitions()).map(|p| Partition(p as u16))
}

/// Whether reads may rely on what a node acknowledged for the partition.
fn reads_rely_on(active: &ActiveLayout, node: NodeId, partition: Partition) -> bool {
    active.old.as_ref().is_some_and(|old| old.holds(node, partition))
        || (active.phase != Phase::Introduced && active.current.holds(node, partition))
}

/// The state of a member that holds the partition in `before` and in `after`, but may have been outside all its sets in between.
fn state_of_member(
    before: &ActiveLayout,
    after: &ActiveLayout,
    me: NodeId,
    partition: Partition,
) -> PartitionState {
    use PartitionState::{Leftover, Lost, Member};
    // The newest version that has passed through a stable phase, in which it was the only live layout.
    let settled = after.old.as_ref().unwrap_or(&after.current);
    let (first, last) = (before.current.version, settled.version);
    let has_set_changed = after.set_since(partition) > first;
    if first > last {
        // No change has finished, but one may have been abandoned for a layout without this node, and that one too.
        let is_next_epoch = before.epoch.checked_add(1) == Some(after.epoch);
        return if is_next_epoch || settled.holds(me, partition) || !has_set_changed {
            Member
        } else {
            Leftover
        };
    }
    let known = [Some(&before.current), after.old.as_ref(), Some(&after.current)].into_iter().flatten();
    let (mut seen, mut was_absent) = (std::collections::BTreeSet::new(), false);
    for layout in known.filter(|layout| (first..=last).contains(&layout.version)) {
        seen.insert(layout.version);
        was_absent |= !layout.holds(me, partition);
    }
    let all_seen = seen.len() as u64 == last - first + 1;
    if was_absent {
        Leftover
    } else if all_seen || !has_set_changed {
        Member
    } else if after.phase == Phase::Introduced && after.set_since(partition) > last {
        // The unfinished change hides whether the set that serves reads was ever completed without this node.
        Lost
    } else {
        Leftover
    }
}

#[cfg(test)]
mod tests {
    use super::super::assignment::Layout;
    use super::super::compute::compute;
    use super::super::role::{Parameters, Role, ZoneRedundancy};
    use super::*;
    use crate::codec::{decode, encode};
    use PartitionState::{Leftover, Lost, Member, None};

    const PARAMETERS: Parameters =
        Parameters { replication_factor: 1, zone_redundancy: ZoneRedundancy::AtLeast(1), coding: false };
    const P: Partition = Partition(0);

    fn node(i: u8) -> NodeId {
        NodeId([i; 32])
    }

    /// One partition on one node.
    fn layout_on_node(previous: &Layout, holder: u8) -> Layout {
        let role = Role { zone: "z".into(), capacity: 1 << 30, tags: vec![], witness: false };
        compute(Some(previous), &[(node(holder), role)].into(), &PARAMETERS, 0).unwrap().0
    }

    /// Every state of a cluster whose only partition is on these nodes in turn.
    fn states(holders: &[u8]) -> Vec<ActiveLayout> {
        let mut all = vec![ActiveLayout::empty(PARAMETERS, 0)];
        for holder in holders {
            let last = all.last().unwrap().clone();
            all.push(last.apply(layout_on_node(&last.current, *holder)).unwrap());
            while all.last().unwrap().is_changing() {
                all.push(all.last().unwrap().next_phase().unwrap());
            }
        }
        all
    }

    /// The state of the partition on node 1 after it has stored the layouts of the epochs in `epochs`.
    fn holdings_after(all: &[ActiveLayout], epochs: &[usize]) -> (Holdings, PartitionState) {
        let (mut holdings, mut before) = (Holdings::default(), &all[0]);
        for epoch in epochs {
            holdings.learn(node(1), before, &all[*epoch], true);
            before = &all[*epoch];
        }
        let read: Holdings = decode(&encode(&holdings)).unwrap();
        assert_eq!(read, holdings);
        (holdings, read.state(P))
    }

    #[test]
    fn unassigned_partition_is_leftover_until_its_rows_are_dropped() {
        // Epochs: 1 on node 1; 2, 3, 4 to node 2; 5, 6, 7 back to node 1.
        let all = states(&[1, 2, 1]);
        for (epochs, expected) in [
            (vec![1], Member),
            (vec![1, 2], Member),
            (vec![1, 2, 3], Member),
            (vec![1, 2, 3, 4], Leftover),
            (vec![1, 4], Leftover),
            (vec![1, 4, 5], Leftover),
            (vec![1, 5], Leftover),
            (vec![1, 3, 6], Leftover),
            (vec![1, 7], Leftover),
            (vec![5], Member),
            (vec![4], None),
            (vec![4, 5], Member),
            (vec![4, 7], Member),
        ] {
            assert_eq!(holdings_after(&all, &epochs).1, expected, "{epochs:?}");
        }
        let (mut holdings, _) = holdings_after(&all, &[1, 4]);
        holdings.dropped(node(1), &all[4], P);
        assert_eq!(holdings.state(P), None);
        let (mut holdings, _) = holdings_after(&all, &[1, 5]);
        holdings.refilled(P);
        assert_eq!(holdings.state(P), Leftover, "a refill only affects lost partitions");
        assert!(holdings.set_synced(node(1), &all[5], 3).is_err());
        holdings.dropped(node(1), &all[5], P);
        assert_eq!(holdings.state(P), Member);
        assert_eq!(holdings.to_sync(node(1), &all[5]), [P]);
        holdings.set_synced(node(1), &all[5], 3).unwrap();
        assert_eq!((holdings.synced(), holdings.to_sync(node(1), &all[5])), (3, vec![]));
    }

    #[test]
    fn missed_versions_make_a_leftover_only_where_the_set_changed() {
        let stays = states(&[1, 1, 1, 1]);
        assert_eq!(holdings_after(&stays, &[1, 10]).1, Member);
        let leaves = states(&[1, 2, 1, 1]);
        assert_eq!(holdings_after(&leaves, &[1, 10]).1, Leftover);
        // The node missed two versions, so it cannot tell whether it stayed a member.
        assert_eq!(leaves[10].set_since(P), 3);
        // The replica set has not changed since version 3, and the node has seen that version.
        assert_eq!(holdings_after(&leaves, &[5, 10]).1, Member);
    }

    #[test]
    fn rows_that_reads_may_rely_on_are_not_dropped_as_leftovers() {
        // The node misses two versions that keep it, and returns while a third moves the partition away.
        let all = states(&[1, 1, 1, 2]);
        assert_eq!(all[8].phase, Phase::Introduced);
        assert_eq!(holdings_after(&all, &[1, 8]).1, Lost);
    }

    #[test]
    fn an_abandoned_change_keeps_the_rows_of_nodes_that_never_left() {
        // Epochs: 1 on node 1; 2 towards node 2; 3 cancelled.
        let mut away = states(&[1, 2])[..3].to_vec();
        away.push(away[2].cancel(7).unwrap());
        for epochs in [vec![1, 2, 3], vec![1, 3]] {
            let (holdings, state) = holdings_after(&away, &epochs);
            assert_eq!((state, holdings.to_sync(node(1), &away[3])), (Member, vec![P]), "{epochs:?}");
        }
        // Epochs: 1 on node 2; 2 towards node 1; 3 cancelled; 4 queues node 1 again; 5 supersedes.
        let mut back = states(&[2, 1])[..3].to_vec();
        back.push(back[2].cancel(7).unwrap());
        back.push(back[3].queue(layout_on_node(&back[3].current, 1)).unwrap());
        back.push(back[4].supersede().unwrap());
        for epochs in [vec![2, 3], vec![2, 3, 5], vec![2, 5]] {
            assert_eq!(holdings_after(&back, &epochs).1, Leftover, "{epochs:?}");
        }
    }

    #[test]
    fn first_layout_is_synced_immediately_and_later_ones_explicitly() {
        let all = states(&[1, 2, 1]);
        assert_eq!(holdings_after(&all, &[1]).0.synced(), 1);
        assert_eq!(holdings_after(&all, &[1, 2, 3, 4]).0.synced(), 1);
        assert_eq!(holdings_after(&all, &[7]).0.synced(), 0);
        let (mut holdings, _) = holdings_after(&all, &[4, 5]);
        assert_eq!(
            holdings.set_synced(node(1), &all[5], 2),
            Err(NotSynced::Version { requested: 2, current: 3 })
        );
    }

    #[test]
    fn wiped_node_marks_partitions_lost_if_reads_rely_on_it() {
        let all = states(&[1, 2, 1]);
        let wiped_at = |epoch: usize| {
            let mut holdings = Holdings::default();
            holdings.learn(node(1), &all[0], &all[epoch], false);
            (holdings.state(P), holdings.synced())
        };
        // Without a record of having agreed on the first layout, the node must assume that it has lost its state.
        assert_eq!([wiped_at(1), wiped_at(2), wiped_at(7)], [(Lost, 0); 3]);
        // The node is new to the partition or not a member, so no read relies on it yet.
        assert_eq!([wiped_at(5), wiped_at(4)], [(Member, 0), (None, 0)]);
    }

    #[test]
    fn rolled_back_node_resyncs_all_assigned_partitions() {
        let all = states(&[2, 1, 2, 1]);
        // Epochs: 1 on node 2; 4 on node 1; 7 on node 2; 8, 9, 10 back to node 1.
        let (mut holdings, _) = holdings_after(&all, &[1]);
        holdings.handle_rollback(node(1), &all[1]);
        assert_eq!((holdings.state(P), holdings.synced()), (None, 0));
        // The node cannot know that it never held this partition.
        holdings.learn(node(1), &all[1], &all[4], true);
        assert_eq!(holdings.state(P), Lost);
        holdings.dropped(node(1), &all[4], P);
        assert_eq!(holdings.state(P), Lost, "dropping a partition does not clear its lost state");
        assert!(holdings.set_synced(node(1), &all[4], 2).is_err());
        let mut reassigned = holdings.clone();
        reassigned.learn(node(1), &all[4], &all[7], true);
        reassigned.refilled(P);
        assert_eq!(reassigned.state(P), Leftover);
        holdings.refilled(P);
        holdings.set_synced(node(1), &all[4], 2).unwrap();
        assert_eq!(holdings.state(P), Member);
        // The node has caught up, so a partition assigned from now on is known to be new.
        holdings.learn(node(1), &all[4], &all[7], true);
        holdings.dropped(node(1), &all[7], P);
        holdings.learn(node(1), &all[7], &all[8], true);
        assert_eq!(holdings.state(P), Member);
        holdings.handle_rollback(node(1), &all[8]);
        assert_eq!(holdings.state(P), Lost);
    }

    #[test]
    fn legacy_holdings_count_as_fully_synced() {
        let all = states(&[1, 2]);
        let holdings = Holdings::from_legacy(node(1), &all[1]);
        assert_eq!((holdings.state(P), holdings.synced()), (Member, 1));
        assert_eq!(Holdings::from_legacy(node(2), &all[1]).state(P), None);
        assert_eq!(Holdings::from_legacy(node(1), &all[0]), Holdings::default());
    }
}
