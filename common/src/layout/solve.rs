//! Models partition placement as a flow problem, and finds the largest feasible partition size for [`super::compute`].
//!
//! One unit of flow is one copy. Each partition sends `redundancy` units that must go to different zones, and `copies - redundancy` free
//! units that may go anywhere. A node takes at most one unit of each partition, and `capacity / size` units in total. An assignment
//! exists if and only if the network can carry all units.
//!
//! Feasibility can be tested without computing a flow. All partitions have the same constraints and all capacities are integers, so it
//! is enough to test a network in which the partitions are merged. That network has two sources: the units that need different zones,
//! and the free units. Its minimum cut is a sum over the zones, either for the first source or for both ([`Problem::shortfall`]). The
//! cut for the free units alone is never the smallest.
//!
//! Bisection over this test finds the largest size. [`super::place`] then computes the assignment as a minimum-cost flow, in which a
//! copy costs 1 on a node that does not hold it yet.

use super::role::{Parameters, Role};
use crate::hash::Hash;
use crate::id::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The solver's input. Nodes are indexed in order of id, and zones in order of name.
pub(super) struct Problem {
    pub(super) partitions: usize,
    pub(super) copies: usize,
    /// The number of distinct zones that each partition must span.
    pub(super) redundancy: usize,
    pub(super) zones: Vec<String>,
    /// The capacity of each node in bytes. A witness (a metadata-only node) counts as unlimited.
    pub(super) capacity: Vec<u64>,
    /// The zone of each node, as an index into `zones`.
    pub(super) zone: Vec<usize>,
    /// For each zone its nodes.
    members: Vec<Vec<usize>>,
    /// For each zone, a lower bound on the partition size used to count its nodes' slots (how many partitions each can hold).
    min_size: Vec<u64>,
    /// The seeds of the pseudorandom preference order, one for each node and each zone.
    node_key: Vec<u64>,
    zone_key: Vec<u64>,
}

/// Why a partition size is infeasible: a group of copies (those that must be in distinct zones, or all) exceeds the zones' slots.
pub(super) struct Shortfall {
    /// The maximum number of the group's copies in one zone. Zones with fewer slots are full, and limit the partition size.
    pub(super) zone_limit: u64,
}

impl Problem {
    pub(super) fn new(roles: &BTreeMap<NodeId, Role>, parameters: &Parameters, bits: u8) -> Self {
        let names: BTreeSet<&str> = roles.values().map(|role| role.zone.as_str()).collect();
        let zones: Vec<String> = names.into_iter().map(str::to_owned).collect();
        let number = |role: &Role| zones.partition_point(|name| *name < role.zone);
        let zone: Vec<usize> = roles.values().map(number).collect();
        let mut members = vec![Vec::new(); zones.len()];
        for (node, &zone) in zone.iter().enumerate() {
            members[zone].push(node);
        }
        let key = |bytes: &[u8]| Hash::of(bytes).top64();
        let capacity = |role: &Role| if role.witness { u64::MAX } else { role.capacity };
        Self {
            partitions: 1 << bits,
            copies: parameters.replication_factor,
            redundancy: parameters.effective_zone_redundancy(zones.len()),
            capacity: roles.values().map(capacity).collect(),
            min_size: vec![0; zones.len()],
            node_key: roles.keys().map(|node| key(node.as_bytes())).collect(),
            zone_key: zones.iter().map(|name| key(name.as_bytes())).collect(),
            zones,
            zone,
            members,
        }
    }

    /// Makes the nodes of each zone take partitions in proportion to their capacities, even if that moves copies. Erasure-coded data can
    /// use a zone's spare capacity, but only on nodes that hold partitions.
    ///
    /// Call this only if each zone holds at most one copy of a partition. The largest partition size is then unaffected.
    pub(super) fn fill_zones_evenly(&mut self) {
        let all = self.partitions as u64;
        let size_of = |nodes: &Vec<usize>| {
            largest(u64::MAX, |size| nodes.iter().map(|&node| self.slots(node, size)).sum::<u64>() >= all)
        };
        self.min_size = self.members.iter().map(size_of).collect();
    }

    /// The number of partitions of `size` bytes that `node` can take.
    fn slots(&self, node: usize, size: u64) -> u64 {
        (self.capacity[node] / size.max(self.min_size[self.zone[node]])).min(self.partitions as u64)
    }

    /// The number of partitions of `size` bytes that each node can take.
    pub(super) fn node_slots(&self, size: u64) -> Vec<u64> {
        (0..self.capacity.len()).map(|node| self.slots(node, size)).collect()
    }

    /// The rank of `node` in a pseudorandom preference order for `partition`. The order spreads a node's partitions over many peers,
    /// which then share the repair if the node is lost. Adding a node does not change the order of the others.
    pub(super) fn node_rank(&self, node: usize, partition: usize) -> u64 {
        mix(self.node_key[node] ^ mix(partition as u64))
    }

    /// As [`Self::node_rank`], for a zone.
    pub(super) fn zone_rank(&self, zone: usize, partition: usize) -> u64 {
        mix(self.zone_key[zone] ^ mix(partition as u64))
    }

    /// The number of partitions of `size` bytes that each zone can take, ignoring the zone redundancy.
    pub(super) fn zone_slots(&self, size: u64) -> Vec<u64> {
        self.members.iter().map(|nodes| nodes.iter().map(|&node| self.slots(node, size)).sum()).collect()
    }

    /// The maximum number of copies that the zone redundancy allows in one zone.
    pub(super) fn zone_limit(&self) -> u64 {
        (self.partitions * (self.copies - self.redundancy + 1)) as u64
    }

    /// Why partitions of `size` bytes do not fit; `None` if an assignment exists.
    pub(super) fn shortfall(&self, size: u64) -> Option<Shortfall> {
        let slots = self.zone_slots(size);
        let all = self.partitions as u64;
        let spread = self.redundancy as u64 * all;
        let free = (self.copies - self.redundancy) as u64 * all;
        // (copies to place, limit per zone): first for the copies that need distinct zones, then for all copies.
        [(spread, all), (spread + free, all + free)]
            .into_iter()
            .find(|&(need, limit)| slots.iter().map(|&slots| slots.min(limit)).sum::<u64>() < need)
            .map(|(_, zone_limit)| Shortfall { zone_limit })
    }

    /// The largest partition size in bytes for which an assignment exists, if there is any.
    pub(super) fn largest_size(&self) -> Option<u64> {
        let fits =
            largest(self.capacity.iter().max()?.saturating_add(1), |size| self.shortfall(size).is_none());
        (fits > 0).then_some(fits)
    }

    /// Balances new copies across nodes in proportion to their capacity. It reassigns a new copy while that lowers the sum, over all nodes, of
    /// (copies received)² / capacity. The number of moves does not change.
    pub(super) fn spread(&self, assignment: &mut [Vec<u16>], slots: &[u64], held: &[Vec<u16>]) {
        let node_count = self.capacity.len();
        let (mut stored, mut received) = (vec![0u64; node_count], vec![0u64; node_count]);
        for (copies, held) in assignment.iter().zip(held) {
            for node in copies {
                stored[usize::from(*node)] += 1;
                received[usize::from(*node)] += u64::from(!held.contains(node));
            }
        }
        // The k-th copy adds (2k - 1) / capacity to the sum. Cross-multiply to avoid the division.
        let cheaper = |(a, ka): (usize, u64), (b, kb): (usize, u64)| {
            u128::from(2 * ka - 1) * u128::from(self.capacity[b])
                < u128::from(2 * kb - 1) * u128::from(self.capacity[a])
        };
        let mut improved = true;
        while improved {
            improved = false;
            for (copies, held) in assignment.iter_mut().zip(held) {
                for slot in 0..copies.len() {
                    let source = usize::from(copies[slot]);
                    if held.contains(&copies[slot]) {
                        continue;
                    }
                    let mut best = (source, received[source]);
                    for node in 0..node_count {
                        let candidate = (node, received[node] + 1);
                        if stored[node] < slots[node]
                            && cheaper(candidate, best)
                            && !copies.contains(&(node as u16))
                            && self.may_replace(copies, slot, node)
                        {
                            best = candidate;
                        }
                    }
                    let (destination, _) = best;
                    if destination != source {
                        copies[slot] = destination as u16;
                        for count in [&mut stored, &mut received] {
                            count[source] -= 1;
                            count[destination] += 1;
                        }
                        improved = true;
                    }
                }
            }
        }
    }

    /// Whether `copies` still span enough zones if `node` replaces the copy at `slot`.
    fn may_replace(&self, copies: &[u16], slot: usize, node: usize) -> bool {
        let zone_at =
            |at: usize| if at == slot { self.zone[node] } else { self.zone[usize::from(copies[at])] };
        if self.zone[node] == self.zone[usize::from(copies[slot])] {
            return true;
        }
        let is_new_zone = |at: &usize| (0..*at).all(|before| zone_at(before) != zone_at(*at));
        (0..copies.len()).filter(is_new_zone).count() >= self.redundancy
    }
}

/// The largest size below `too_large` that fits, by bisection; 0 if none does.
fn largest(mut too_large: u64, does_fit: impl Fn(u64) -> bool) -> u64 {
    let mut fits = 0;
    while too_large - fits > 1 {
        let middle = fits + (too_large - fits) / 2;
        if does_fit(middle) {
            fits = middle;
        } else {
            too_large = middle;
        }
    }
    fits
}

/// The finaliser of splitmix64 (Steele, Lea and Flood, 2014): every bit of the result depends on all of
/// the input.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
