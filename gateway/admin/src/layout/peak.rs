//! Estimates each node's disk usage under a layout, and its peak during a change that involves erasure coding or a witness. A node's *share* of a partition
//! says whether it stores full blocks, fragments or no blocks.
//!
//! Nothing is freed until the change ends, so a node stores enough for both its old and its new share. Blocks spread evenly over the
//! partitions, so two numbers describe the data: the standard and the coded bytes in one partition.

use hayloft_common::id::NodeId;
use hayloft_common::layout::{Layout, Share};
use hayloft_common::schema::StorageClass;
use std::collections::BTreeMap;

/// A node's reported disk usage.
pub(crate) struct Usage {
    pub(crate) node: NodeId,
    /// The total size of the node's blocks, including fragments.
    pub(crate) bytes: u64,
    pub(crate) fragment_bytes: u64,
}

/// Per-node storage cost of each class, in half blocks, if every partition has one block: a full copy counts 2 and a fragment 1.
struct HalfBlockCounts {
    standard: BTreeMap<NodeId, u64>,
    coded: BTreeMap<NodeId, u64>,
}

impl HalfBlockCounts {
    /// Computes the costs under `layout`, or during its change to `next` if given.
    fn new(layout: &Layout, next: Option<&Layout>) -> Self {
        Self {
            standard: layout.halves_by_node(StorageClass::Standard, next),
            coded: layout.halves_by_node(StorageClass::Coded, next),
        }
    }
}

fn count_of(counts: &BTreeMap<NodeId, u64>, node: NodeId) -> u128 {
    counts.get(&node).copied().map_or(0, u128::from)
}

/// For each node, the number of partitions for which it stores fragments.
fn fragment_partitions(layout: &Layout) -> BTreeMap<NodeId, u64> {
    let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (index, share) in layout.assignment.iter().flatten().zip(layout.shares.iter().flatten()) {
        if let (Some(node), Share::Fragment(_)) = (layout.nodes.get(usize::from(*index)), share) {
            *counts.entry(*node).or_default() += 1;
        }
    }
    counts
}

/// The logical bytes of each storage class in one partition. Coded blocks that are still stored as full copies count as standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionBytes {
    standard: u128,
    coded: u128,
}

impl PartitionBytes {
    /// Estimates the sizes from the usage reports of nodes that store their data according to `layout`.
    pub(crate) fn estimate(layout: &Layout, usage: impl Iterator<Item = Usage>) -> Self {
        let (mut bytes, mut fragment_bytes, mut fragments) = (0, 0, 0);
        let (mut standard_halves, mut coded_halves) = (0, 0);
        let stores_blocks = |usage: &Usage| layout.roles.get(&usage.node).is_some_and(|role| !role.witness);
        let (halves, with_fragments) = (HalfBlockCounts::new(layout, None), fragment_partitions(layout));
        // Skip empty nodes: one that has lost its data would skew the estimate.
        for usage in usage.filter(|usage| usage.bytes > 0 && stores_blocks(usage)) {
            bytes += u128::from(usage.bytes);
            fragment_bytes += u128::from(usage.fragment_bytes);
            fragments += count_of(&with_fragments, usage.node);
            standard_halves += count_of(&halves.standard, usage.node);
            coded_halves += count_of(&halves.coded, usage.node);
        }
        let coded = (2 * fragment_bytes).checked_div(fragments).unwrap_or(0);
        let standard = (2 * bytes).saturating_sub(coded * coded_halves).checked_div(standard_halves);
        Self { standard: standard.unwrap_or(0), coded }
    }

    /// Limits the sizes to those of `total` bytes in `partitions`. Disks also hold blocks that are deleted or have moved away, which no node copies.
    pub(crate) fn at_most(self, total: u64, partitions: usize) -> Self {
        let (limit, sum) = (u128::from(total).div_ceil(partitions as u128), self.standard + self.coded);
        if sum <= limit {
            self
        } else {
            Self { standard: self.standard * limit / sum, coded: self.coded * limit / sum }
        }
    }

    /// The bytes that each node stores under `layout`, or during its change to `next` if given.
    pub(crate) fn by_node(self, layout: &Layout, next: Option<&Layout>) -> BTreeMap<NodeId, u64> {
        let halves = HalfBlockCounts::new(layout, next);
        halves.standard.keys().map(|node| (*node, self.bytes_on(*node, &halves))).collect()
    }

    fn bytes_on(self, node: NodeId, halves: &HalfBlockCounts) -> u64 {
        let doubled =
            self.standard * count_of(&halves.standard, node) + self.coded * count_of(&halves.coded, node);
        u64::try_from(doubled / 2).unwrap_or(u64::MAX)
    }
}

/// A node that a change would fill beyond its capacity.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Overflow {
    pub(super) node: NodeId,
    pub(super) peak: u64,
    pub(super) capacity: u64,
}

/// The first node that has to fetch data and lacks the space for it. Changes between layouts without shares are not checked.
/// `retained` gives the bytes that only a node's recovery points need.
pub(super) fn overflow(
    before: &Layout,
    next: &Layout,
    sizes: PartitionBytes,
    retained: impl Fn(NodeId) -> u64,
) -> Option<Overflow> {
    if before.shares.is_empty() && next.shares.is_empty() {
        return None;
    }
    let (current, during) = (HalfBlockCounts::new(before, None), HalfBlockCounts::new(before, Some(next)));
    next.roles.iter().filter(|(_, role)| !role.witness).find_map(|(&node, role)| {
        // A node that is being shrunk still has its old capacity during the change.
        let old = before.roles.get(&node).filter(|old| !old.witness).map_or(0, |old| old.capacity);
        let (blocks, capacity) = (sizes.bytes_on(node, &during), role.capacity.max(old));
        let peak = blocks.saturating_add(retained(node));
        (peak > capacity && blocks > sizes.bytes_on(node, &current)).then_some(Overflow {
            node,
            peak,
            capacity,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::layout::{Parameters, Role, ZoneRedundancy, compute};

    const GIB: u64 = 1 << 30;

    /// Builds a layout from `(node number, capacity in GiB)` pairs, with each node in its own zone.
    fn layout(previous: Option<&Layout>, nodes: [(u8, u64); 3], coding: bool) -> Layout {
        let role = |(n, gib): (u8, u64)| {
            let role = Role { zone: format!("z{n}"), capacity: gib * GIB, tags: Vec::new(), witness: false };
            (NodeId([n; 32]), role)
        };
        let parameters =
            Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding };
        compute(previous, &nodes.map(role).into(), &parameters, 8).unwrap().0
    }

    fn reported(layout: &Layout, gib: u64, fragment_gib: u64) -> PartitionBytes {
        let usage = |n| Usage { node: NodeId([n; 32]), bytes: gib * GIB, fragment_bytes: fragment_gib * GIB };
        PartitionBytes::estimate(layout, [1, 2].into_iter().map(usage))
    }

    #[test]
    fn disabling_coding_needs_space_for_twice_the_fragments() {
        let nodes = [(1, 8), (2, 8), (3, 8)];
        let coded = layout(None, nodes, true);
        let plain = layout(Some(&coded), nodes, false);
        assert_eq!(overflow(&coded, &plain, reported(&coded, 5, 3), |_| 0), None);
        assert!(overflow(&coded, &plain, reported(&coded, 5, 3), |_| GIB).is_some());
        let expected = Overflow { node: NodeId([1; 32]), peak: 9 * GIB, capacity: 8 * GIB };
        assert_eq!(overflow(&coded, &plain, reported(&coded, 5, 4), |_| 0), Some(expected));
        let recoded = layout(Some(&plain), nodes, true);
        assert_eq!(overflow(&plain, &recoded, reported(&plain, 9, 0), |_| 0), None, "nothing is fetched");
    }

    #[test]
    fn replacement_needs_space_only_for_the_share_it_takes_over() {
        let coded = layout(None, [(1, 8), (2, 8), (3, 8)], true);
        let full = reported(&coded, 8, 8);
        assert_eq!(
            overflow(&coded, &layout(Some(&coded), [(1, 8), (2, 8), (4, 8)], true), full, |_| 0),
            None
        );
        let smaller = layout(Some(&coded), [(1, 8), (2, 8), (4, 4)], true);
        assert!(overflow(&coded, &smaller, full, |_| 0).is_some());
        assert_eq!(overflow(&coded, &smaller, reported(&coded, 4, 4), |_| 0), None);
    }
}
