//! Tracks which replicas may hold the row of an attempt that no quorum has acknowledged.

use crate::id::NodeId;
use crate::layout::{ConsistencyMode, QuorumState, Tracker, write_quorum};
use crate::stamp::Stamp;

/// The replica sets of a row: one, or two during a layout change. Each phase needs a write quorum in every set.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaSets {
    pub sets: Vec<Vec<NodeId>>,
    /// The layout version. If the versions of two attempts differ by at most one, no other replica set was in force between them.
    pub version: u64,
}

impl ReplicaSets {
    /// Always counts majorities, whatever consistency mode plain writes use, because any two quorums of a set must intersect.
    pub(super) fn tracker(&self) -> Tracker {
        Tracker::new(&self.sets, |size| write_quorum(ConsistencyMode::Consistent, size))
    }
}

/// An attempt whose row was sent but not acknowledged by a quorum.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UnackedWrite {
    pub(super) stamp: Stamp,
    sets: ReplicaSets,
    /// The nodes that may hold the row: every recipient that has not explicitly refused it.
    possible_holders: Vec<NodeId>,
}

impl UnackedWrite {
    /// Records that a row stamped `stamp` is being sent to all nodes of `sets`.
    pub fn new(stamp: Stamp, sets: ReplicaSets) -> Self {
        let possible_holders = Tracker::new(&sets.sets, |_| 1).nodes().collect();
        Self { stamp, sets, possible_holders }
    }

    /// Replaces the stamp. Used for batches, in which each row has its own stamp.
    #[must_use]
    pub fn restamped(self, stamp: Stamp) -> Self {
        Self { stamp, ..self }
    }

    /// Records that the row was also sent to `nodes`.
    pub fn sent(&mut self, nodes: &[NodeId]) {
        let new: Vec<NodeId> =
            nodes.iter().filter(|node| !self.possible_holders.contains(node)).copied().collect();
        self.possible_holders.extend(new);
    }

    pub fn may_be_stored_on(&self, node: NodeId) -> bool {
        self.possible_holders.contains(&node)
    }

    /// Records a refusal. The caller must know that no other message delivered the row to this node.
    pub fn refused(&mut self, node: NodeId) {
        self.possible_holders.retain(|holder| *holder != node);
    }

    pub fn all_refused(&self) -> bool {
        self.possible_holders.is_empty()
    }

    /// Whether the row may have reached a write quorum: of the sets at the time of the attempt, of the `current` sets, or of unknown sets in
    /// between.
    pub(super) fn may_have_reached_quorum(&self, current: &ReplicaSets) -> bool {
        let reaches_quorum = |sets: &ReplicaSets| {
            let mut tracker = sets.tracker();
            for node in &self.possible_holders {
                tracker.ok(*node);
            }
            tracker.state() == QuorumState::Reached
        };
        reaches_quorum(&self.sets)
            || reaches_quorum(current)
            || current.version > self.sets.version.saturating_add(1)
    }
}
