//! Quorum sizes, and the tracking of replies against them. This module does no I/O.
//!
//! In the consistent mode `read + write > replication factor`: every read quorum intersects every write quorum of the same set.

use crate::id::NodeId;
use serde::{Deserialize, Serialize};

/// The trade-off between consistency and availability (`consistency_mode`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConsistencyMode {
    /// Reads see every acknowledged write.
    #[default]
    Consistent,
    /// One answer is enough to read: reads may be stale.
    Degraded,
    /// One answer is enough to read and to write: acknowledged writes may be lost with one node.
    Dangerous,
}

/// The read quorum of a set of `replication_factor` nodes. In consistent mode it is half of them, rounded up.
pub fn read_quorum(mode: ConsistencyMode, replication_factor: usize) -> usize {
    match mode {
        ConsistencyMode::Consistent => replication_factor.div_ceil(2).max(1),
        ConsistencyMode::Degraded | ConsistencyMode::Dangerous => 1,
    }
}

/// The write quorum of a set of `replication_factor` nodes. Except in dangerous mode, it is the smallest that intersects every consistent read.
pub fn write_quorum(mode: ConsistencyMode, replication_factor: usize) -> usize {
    match mode {
        ConsistencyMode::Consistent | ConsistencyMode::Degraded => (replication_factor + 1)
            .saturating_sub(read_quorum(ConsistencyMode::Consistent, replication_factor)),
        ConsistencyMode::Dangerous => 1,
    }
}

/// The quorum state of an operation over one or more replica sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumState {
    /// Not yet decided: answers are outstanding.
    Pending,
    /// Every set has reached its quorum.
    Reached,
    /// Some set can no longer reach its quorum, unless a failed node answers after all.
    Impossible,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Reply {
    None,
    Ok,
    Failed,
}

/// A replica set, as indexes into the node list, and the number of successful replies that it needs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Set {
    members: Vec<usize>,
    quorum: usize,
}

/// Tracks replies from one or more replica sets, each of which must reach its own quorum. Quorums differ if the sets differ in size, as when the
/// replication factor changes. A node in two sets counts in both.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tracker {
    /// All nodes, in the order first seen, with their answers.
    nodes: Vec<(NodeId, Reply)>,
    sets: Vec<Set>,
}

impl QuorumState {
    /// The state of an operation that needs the quorums of all `trackers`.
    pub fn of_all<'a>(trackers: impl IntoIterator<Item = &'a Tracker>) -> Self {
        trackers.into_iter().fold(Self::Reached, |all, tracker| match (all, tracker.state()) {
            (Self::Impossible, _) | (_, Self::Impossible) => Self::Impossible,
            (Self::Reached, Self::Reached) => Self::Reached,
            _ => Self::Pending,
        })
    }
}

impl Tracker {
    /// A tracker with no answer yet; `quorum` maps the size of a set to its quorum. The order
    /// inside the sets is the caller's order of preference. With no sets, a quorum is impossible.
    pub fn new(sets: &[Vec<NodeId>], quorum: impl Fn(usize) -> usize) -> Self {
        let mut nodes: Vec<(NodeId, Reply)> = Vec::new();
        let mut indexed = Vec::with_capacity(sets.len());
        for set in sets {
            let mut members = Vec::with_capacity(set.len());
            for node in set {
                let index = nodes.iter().position(|(n, _)| n == node).unwrap_or_else(|| {
                    nodes.push((*node, Reply::None));
                    nodes.len() - 1
                });
                if !members.contains(&index) {
                    members.push(index);
                }
            }
            indexed.push(Set { quorum: quorum(set.len()), members });
        }
        Self { nodes, sets: indexed }
    }

    /// The same nodes and sets, with no answer yet.
    #[must_use]
    pub fn fresh(&self) -> Self {
        let nodes = self.nodes.iter().map(|(node, _)| (*node, Reply::None)).collect();
        Self { nodes, sets: self.sets.clone() }
    }

    /// Records that `node` succeeded. This overrides an earlier failure (a retry that worked). False if the node is in no set: the answer does not
    /// count.
    pub fn ok(&mut self, node: NodeId) -> bool {
        self.record(node, Reply::Ok)
    }

    /// Records that `node` failed; ignored if it had already succeeded. False if the node is in no set.
    pub fn fail(&mut self, node: NodeId) -> bool {
        self.record(node, Reply::Failed)
    }

    fn record(&mut self, node: NodeId, reply: Reply) -> bool {
        let Some((_, known)) = self.nodes.iter_mut().find(|(n, _)| *n == node) else { return false };
        if *known != Reply::Ok {
            *known = reply;
        }
        true
    }

    fn count(&self, set: &Set, reply: Reply) -> usize {
        set.members.iter().filter(|&&index| self.nodes[index].1 == reply).count()
    }

    pub fn state(&self) -> QuorumState {
        if self.sets.is_empty() {
            return QuorumState::Impossible;
        }
        let mut state = QuorumState::Reached;
        for set in &self.sets {
            if set.members.len() - self.count(set, Reply::Failed) < set.quorum {
                return QuorumState::Impossible;
            }
            if self.count(set, Reply::Ok) < set.quorum {
                state = QuorumState::Pending;
            }
        }
        state
    }

    /// The pending nodes whose reply would count towards a quorum. Nodes that help more sets reach their quorum come first, and ties
    /// keep the order of the sets. Empty once the outcome is decided.
    pub fn missing(&self) -> Vec<NodeId> {
        if self.state() != QuorumState::Pending {
            return Vec::new();
        }
        let below_quorum: Vec<&Set> =
            self.sets.iter().filter(|set| self.count(set, Reply::Ok) < set.quorum).collect();
        let mut useful: Vec<(usize, NodeId)> = Vec::new();
        for (index, (node, reply)) in self.nodes.iter().enumerate() {
            let set_count = below_quorum.iter().filter(|set| set.members.contains(&index)).count();
            if *reply == Reply::None && set_count > 0 {
                useful.push((set_count, *node));
            }
        }
        useful.sort_by_key(|(set_count, _)| std::cmp::Reverse(*set_count));
        useful.into_iter().map(|(_, node)| node).collect()
    }

    /// Every node of every set, in the order of the sets, each once.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().map(|(node, _)| *node)
    }

    /// The nodes that succeeded.
    pub fn done(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().filter(|(_, reply)| *reply == Reply::Ok).map(|(node, _)| *node)
    }

    pub fn failed(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.iter().filter(|(_, reply)| *reply == Reply::Failed).map(|(node, _)| *node)
    }

    /// The largest quorum among the sets.
    pub fn wanted(&self) -> usize {
        self.sets.iter().map(|set| set.quorum).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn node(i: u8) -> NodeId {
        NodeId([i; 32])
    }

    #[test]
    fn quorum_sizes_match_the_documentation() {
        let quorums = |mode| [1, 2, 3, 5].map(|rf| (write_quorum(mode, rf), read_quorum(mode, rf)));
        assert_eq!(quorums(ConsistencyMode::Consistent), [(1, 1), (2, 1), (2, 2), (3, 3)]);
        assert_eq!(quorums(ConsistencyMode::Degraded), [(1, 1), (2, 1), (2, 1), (3, 1)]);
        assert_eq!(quorums(ConsistencyMode::Dangerous), [(1, 1); 4]);
        assert_eq!(serde_json::to_string(&ConsistencyMode::Degraded).unwrap(), r#""degraded""#);
    }

    #[test]
    fn both_sets_must_give_their_quorum_and_shared_nodes_count_twice() {
        let mut tracker =
            Tracker::new(&[vec![node(1), node(2), node(3)], vec![node(2), node(3), node(4)]], |_| 2);
        assert_eq!(tracker.missing(), [2, 3, 1, 4].map(node));
        assert!(tracker.ok(node(2)));
        assert!(tracker.ok(node(1)));
        assert_eq!(tracker.state(), QuorumState::Pending);
        assert_eq!(tracker.missing(), [3, 4].map(node));
        assert!(tracker.fail(node(3)));
        assert_eq!(tracker.missing(), [4].map(node));
        assert!(tracker.fail(node(4)));
        assert_eq!(tracker.state(), QuorumState::Impossible);
        assert!(tracker.ok(node(4)));
        assert_eq!(tracker.state(), QuorumState::Reached);
        assert!(!tracker.ok(node(9)));
    }

    #[test]
    fn quorum_is_impossible_with_no_set_or_too_small_a_set() {
        assert_eq!(Tracker::new(&[], |_| 1).state(), QuorumState::Impossible);
        assert_eq!(Tracker::new(&[vec![node(1), node(1)]], |_| 2).state(), QuorumState::Impossible);
    }

    proptest! {
        /// Compares the tracker with the definition, over random sets and answers.
        #[test]
        fn tracker_state_matches_the_quorum_definition(
            sets in prop::collection::vec(prop::collection::btree_set(0u8..6, 1..5), 1..3),
            quorums in prop::collection::vec(1usize..4, 5),
            events in prop::collection::vec((0u8..6, any::<bool>()), 0..12),
        ) {
            let ids: Vec<Vec<NodeId>> = sets.iter().map(|s| s.iter().map(|&i| node(i)).collect()).collect();
            // The quorum depends on the size of the set, as it does in production.
            let mut tracker = Tracker::new(&ids, |size| quorums[size]);
            let (mut ok, mut failed) = (std::collections::BTreeSet::new(), std::collections::BTreeSet::new());
            for (member, succeeded) in events {
                if succeeded { tracker.ok(node(member)); ok.insert(member); failed.remove(&member); }
                else { tracker.fail(node(member)); if !ok.contains(&member) { failed.insert(member); } }
                let possible = sets.iter().all(|s| s.difference(&failed).count() >= quorums[s.len()]);
                let reached = sets.iter().all(|s| s.intersection(&ok).count() >= quorums[s.len()]);
                let expected = if reached { QuorumState::Reached }
                    else if possible { QuorumState::Pending } else { QuorumState::Impossible };
                prop_assert_eq!(tracker.state(), expected);
                prop_assert_eq!(tracker.missing().is_empty(), expected != QuorumState::Pending);
            }
        }
    }
}
