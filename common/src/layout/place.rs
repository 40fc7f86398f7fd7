//! Places the copies of all partitions with the fewest moves, as a minimum-cost flow (see [`super::solve`]).
//!
//! In a large cluster, a flow network with an arc from every partition to every node is too big, so the solver uses column generation.
//! Each partition starts with a few candidate nodes (*offers*), including those that already hold it. The vertex potentials (*prices*)
//! of the solved network show which missing arcs could place more copies or save a move. Some of these arcs are added, and the network
//! is solved again. When no missing arc could help, the result is as good as that of the complete network.

use super::flow::Network;
use super::solve::Problem;

/// Up to this many (partition, node) pairs, the complete network is solved directly. A network of this size takes about 20 MB.
const MAX_COMPLETE: usize = 1 << 18;
/// The maximum number of candidate nodes (offers) that one round adds for a partition.
const OFFERS_PER_ROUND: usize = 12;
/// After this many rounds, the first assignment that places every copy is taken, even if another might move fewer.
const MAX_ROUNDS: usize = 16;

const SOURCE: usize = 0;
const SINK: usize = 1;
/// The vertex of the first node. The other nodes follow it, and then the vertices of the partitions.
const FIRST_NODE: usize = 2;

/// Assigns partitions of `size` bytes with the fewest new copies. `held` lists the current nodes of each partition. `None` if no
/// assignment exists.
pub(super) fn assign(problem: &Problem, size: u64, held: &[Vec<u16>]) -> Option<Vec<Vec<u16>>> {
    let slots = problem.node_slots(size);
    let placement = Placement { problem, slots: &slots, held };
    let solution = if slots.len().saturating_mul(held.len()) <= MAX_COMPLETE {
        placement.solve_complete()
    } else {
        placement.solve_sparse(OFFERS_PER_ROUND)
    };
    let mut assignment = solution.places_all.then_some(solution.assignment)?;
    problem.spread(&mut assignment, &slots, held);
    for copies in &mut assignment {
        copies.sort_unstable();
    }
    Some(assignment)
}

struct Placement<'a> {
    problem: &'a Problem,
    /// For each node, the number of partitions that it can take.
    slots: &'a [u64],
    /// For each partition, the nodes that hold it now.
    held: &'a [Vec<u16>],
}

struct Vertices {
    /// The source vertex for the copies that must go to different zones.
    spread: usize,
    /// The source vertex for the remaining copies, if there are any.
    free: Option<usize>,
    /// Each zone with an offered node, and its vertex.
    zones: Vec<(usize, usize)>,
}

/// A solved network.
struct Solution {
    assignment: Vec<Vec<u16>>,
    places_all: bool,
    vertices: Vec<Vertices>,
    prices: Vec<i32>,
}

impl Placement<'_> {
    fn solve_complete(&self) -> Solution {
        let all: Vec<usize> = (0..self.slots.len()).collect();
        self.solve_with_offers(&vec![all; self.held.len()])
    }

    /// Solves by column generation. Terminates because every round but the last adds an offer.
    fn solve_sparse(&self, per_round: usize) -> Solution {
        let mut offers: Vec<Vec<usize>> =
            self.held.iter().map(|nodes| nodes.iter().copied().map(usize::from).collect()).collect();
        self.add_offers(&mut offers, None, per_round);
        let mut rounds = 0;
        loop {
            let solution = self.solve_with_offers(&offers);
            rounds += 1;
            let is_good_enough = solution.places_all && rounds >= MAX_ROUNDS;
            if is_good_enough || !self.add_offers(&mut offers, Some(&solution), per_round) {
                return solution;
            }
        }
    }

    /// Adds up to `count` candidate nodes for each partition that could improve the previous solution, `last`. Nodes are drawn in
    /// proportion to their free slots. Returns whether any was added.
    fn add_offers(&self, offers: &mut [Vec<usize>], last: Option<&Solution>, count: usize) -> bool {
        let mut free_slots = self.slots.to_vec();
        let placed = last.map_or(self.held, |solution| solution.assignment.as_slice());
        for node in placed.iter().flatten().copied().map(usize::from) {
            free_slots[node] = free_slots[node].saturating_sub(1);
        }
        let mut candidates: Vec<(u64, usize)> = Vec::new();
        let mut has_added = false;
        for (partition, offered) in offers.iter_mut().enumerate() {
            let mut could_help = match last {
                Some(solution) => self.could_improve(solution, partition),
                None => vec![true; self.slots.len()],
            };
            for &node in &*offered {
                could_help[node] = false;
            }
            candidates.clear();
            for (node, helps) in could_help.into_iter().enumerate() {
                if helps && self.slots[node] > 0 {
                    // A full node is a candidate too, because one of its copies could move elsewhere. It gets a much lower weight than
                    // nodes with free slots.
                    let weight = (free_slots[node] << 16) + 1;
                    candidates.push((self.problem.node_rank(node, partition) / weight, node));
                }
            }
            if candidates.len() > count {
                candidates.select_nth_unstable(count);
                candidates.truncate(count);
            }
            has_added |= !candidates.is_empty();
            offered.extend(candidates.iter().map(|&(_, node)| node));
        }
        has_added
    }

    /// For each node, whether a new copy of `partition` on it has a negative reduced cost at the prices of `solution`.
    fn could_improve(&self, solution: &Solution, partition: usize) -> Vec<bool> {
        let (vertices, prices) = (&solution.vertices[partition], &solution.prices);
        // A zone without a vertex could be reached from either source at no cost.
        let lowest = prices[vertices.spread].min(vertices.free.map_or(i32::MAX, |free| prices[free]));
        let mut zone_prices = vec![lowest; self.problem.zones.len()];
        for &(zone, vertex) in &vertices.zones {
            zone_prices[zone] = prices[vertex];
        }
        let nodes = self.problem.zone.iter().zip(&prices[FIRST_NODE..]);
        nodes.map(|(&zone, &price)| zone_prices[zone] + 1 < price).collect()
    }

    /// Solves the network in which each partition can go only to its candidate nodes in `offers`.
    fn solve_with_offers(&self, offers: &[Vec<usize>]) -> Solution {
        let problem = self.problem;
        let free_copies = (problem.copies - problem.redundancy) as u32;
        let mut network = Network::new(FIRST_NODE + self.slots.len());
        let (mut vertices, mut arcs) = (Vec::with_capacity(offers.len()), Vec::new());
        for (partition, (offered, held)) in offers.iter().zip(self.held).enumerate() {
            let spread = network.add_vertex();
            network.add(SOURCE, spread, problem.redundancy as u32, 0);
            let free = (free_copies > 0).then(|| network.add_vertex());
            if let Some(free) = free {
                network.add(SOURCE, free, free_copies, 0);
            }
            let mut ordered = offered.clone();
            ordered.sort_by_cached_key(|&node| {
                let zone = problem.zone[node];
                (problem.zone_rank(zone, partition), zone, problem.node_rank(node, partition), node)
            });
            let mut zones = Vec::new();
            for members in ordered.chunk_by(|a, b| problem.zone[*a] == problem.zone[*b]) {
                let zone_vertex = network.add_vertex();
                zones.push((problem.zone[members[0]], zone_vertex));
                network.add(spread, zone_vertex, 1, 0);
                if let Some(free) = free {
                    network.add(free, zone_vertex, free_copies, 0);
                }
                for &node in members {
                    let cost = u8::from(!held.contains(&(node as u16)));
                    arcs.push((partition, node, network.add(zone_vertex, FIRST_NODE + node, 1, cost)));
                }
            }
            vertices.push(Vertices { spread, free, zones });
        }
        for (node, &slots) in self.slots.iter().enumerate() {
            network.add(FIRST_NODE + node, SINK, slots as u32, 0);
        }
        let (placed, prices) = network.solve(SOURCE, SINK);
        let mut assignment: Vec<Vec<u16>> = vec![Vec::new(); offers.len()];
        for (partition, node, arc) in arcs {
            if network.flow(arc) == 1 {
                assignment[partition].push(node as u16);
            }
        }
        let places_all = placed == (offers.len() * problem.copies) as u64;
        Solution { assignment, places_all, vertices, prices }
    }
}

#[cfg(test)]
mod tests {
    use super::super::role::{Parameters, Role, ZoneRedundancy};
    use super::*;
    use crate::id::NodeId;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn moves(solution: &Solution, held: &[Vec<u16>]) -> usize {
        let pairs = solution.assignment.iter().zip(held);
        pairs.map(|(now, before)| now.iter().filter(|node| !before.contains(node)).count()).sum()
    }

    proptest! {
        #[test]
        fn sparse_network_moves_as_few_copies_as_the_complete_network(
            nodes in prop::collection::vec((0u8..4, 100u64..2000), 12),
            before in prop::collection::vec(prop::collection::btree_set(0u16..12, 0..4), 16),
            redundancy in 1usize..4,
        ) {
            let mut roles = BTreeMap::new();
            for (i, &(zone, capacity)) in nodes.iter().enumerate() {
                let role = Role { zone: format!("z{zone}"), capacity, tags: Vec::new(), witness: false };
                roles.insert(NodeId([i as u8; 32]), role);
            }
            let zones: BTreeSet<u8> = nodes.iter().map(|&(zone, _)| zone).collect();
            let zone_redundancy = ZoneRedundancy::AtLeast(redundancy.min(zones.len()));
            let parameters = Parameters { replication_factor: 3, zone_redundancy, coding: false };
            let problem = Problem::new(&roles, &parameters, 4);
            let slots = problem.node_slots(problem.largest_size().unwrap());
            let held: Vec<Vec<u16>> = before.into_iter().map(|set| set.into_iter().collect()).collect();
            let placement = Placement { problem: &problem, slots: &slots, held: &held };
            let (complete, sparse) = (placement.solve_complete(), placement.solve_sparse(2));
            prop_assert!(complete.places_all && sparse.places_all);
            prop_assert_eq!(moves(&sparse, &held), moves(&complete, &held));
        }
    }
}
