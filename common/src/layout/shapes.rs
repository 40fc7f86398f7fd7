//! Chooses each node's share of a block (all of it, a fragment, or nothing), once the layout's replica sets are known.
//!
//! With erasure coding, a partition has one of two *shapes*: *halves* (three fragments of half a block each) or a *pair* (two whole
//! copies, and nothing on the third node). Halves take less space in total, but a pair takes load off a small node. The mix that fits
//! the most coded data is found by bisection over the partition size, with a local search at each size. The search starts from the
//! previous shapes and changes a partition only if one of its nodes is over capacity, so little data moves.

use super::assignment::Layout;
use super::share::Share;
use super::share_rules::SHARE_HOLDERS;
use crate::fragment;
use crate::id::NodeId;

const PARITY: Share = Share::Fragment(fragment::PARITY);
/// Data is moved only if the partition size grows by more than `1 / MIN_GAIN`.
const MIN_GAIN: u64 = 200;
/// The bisection ends at a relative precision of `1 / PRECISION`.
const PRECISION: u64 = 4096;
/// Bounds the time of one local search, which normally ends after a few passes.
const MAX_PASSES: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Halves,
    /// Holds the slot (position in the replica set) that stores nothing.
    Pair(usize),
}

impl Shape {
    const ALL: [Self; 4] = [Self::Halves, Self::Pair(0), Self::Pair(1), Self::Pair(2)];

    fn of(shares: &[Share]) -> Self {
        shares.iter().position(|share| *share == Share::Nothing).map_or(Self::Halves, Self::Pair)
    }

    /// The amount of each block that `slot` stores, in half blocks.
    fn halves(self, slot: usize) -> u64 {
        match self {
            Self::Halves => 1,
            Self::Pair(empty) if empty == slot => 0,
            Self::Pair(_) => 2,
        }
    }
}

/// Chooses the shares for each replica set of `layout`, whose roles and parameters must be valid. Empty without erasure coding or a witness.
pub(super) fn choose(layout: &Layout, previous: Option<&Layout>) -> Vec<Vec<Share>> {
    if let Some(witness) = layout.roles.values().position(|role| role.witness) {
        let share = |node: &u16| if usize::from(*node) == witness { Share::Nothing } else { Share::Whole };
        return layout.assignment.iter().map(|set| set.iter().map(share).collect()).collect();
    }
    if !layout.parameters.coding {
        return Vec::new();
    }
    let inherited: Vec<Vec<Share>> =
        (0..layout.assignment.len()).map(|partition| inherit(layout, previous, partition)).collect();
    let search = Search {
        sets: &layout.assignment,
        capacities: layout.roles.values().map(|role| role.capacity).collect(),
    };
    let mut shapes: Vec<Shape> = inherited.iter().map(|shares| Shape::of(shares)).collect();
    // Repeated until nothing is gained, so that computing the same layout again changes no share.
    while let Some(better) = search.improve(&shapes) {
        shapes = better;
    }
    assign_shares(layout, &shapes, &inherited)
}

/// The largest partition size that fits, in bytes. Each node is given as (capacity, half blocks stored).
pub(super) fn largest_partition(nodes: impl Iterator<Item = (u64, u64)>) -> u64 {
    let sizes = nodes.filter_map(|(capacity, halves)| (2 * u128::from(capacity)).checked_div(halves.into()));
    sizes.min().map_or(0, |size| u64::try_from(size).unwrap_or(u64::MAX))
}

/// The previous share of each slot of a partition. A new node inherits the share of a node that left, preferably one in the same zone.
fn inherit(layout: &Layout, previous: Option<&Layout>, partition: usize) -> Vec<Share> {
    let ids = |layout: &Layout| -> Vec<NodeId> {
        layout.assignment[partition].iter().map(|node| layout.nodes[usize::from(*node)]).collect()
    };
    let Some((previous, shares)) = previous.and_then(|old| Some((old, old.shares.get(partition)?))) else {
        return vec![Share::Whole; SHARE_HOLDERS];
    };
    let mut unclaimed: Vec<(NodeId, Share)> = ids(previous).into_iter().zip(shares.iter().copied()).collect();
    let mut slots: Vec<(NodeId, Option<Share>)> = ids(layout).into_iter().map(|node| (node, None)).collect();
    let rules: [&dyn Fn(NodeId, NodeId) -> bool; 3] =
        [&|old, new| old == new, &|old, new| previous.zone_of(old) == layout.zone_of(new), &|_, _| true];
    for inherits in rules {
        for (node, share) in slots.iter_mut().filter(|(_, share)| share.is_none()) {
            let found = unclaimed.iter().position(|(old, _)| inherits(*old, *node));
            *share = found.map(|at| unclaimed.remove(at).1);
        }
    }
    slots.into_iter().map(|(_, share)| share.unwrap_or(Share::Whole)).collect()
}

struct Search<'a> {
    sets: &'a [Vec<u16>],
    capacities: Vec<u64>,
}

impl Search<'_> {
    /// The load of each node in half blocks, assuming that every partition holds one block.
    fn loads(&self, shapes: &[Shape]) -> Vec<u64> {
        let mut loads = vec![0; self.capacities.len()];
        for (set, shape) in self.sets.iter().zip(shapes) {
            for (slot, node) in set.iter().enumerate() {
                loads[usize::from(*node)] += shape.halves(slot);
            }
        }
        loads
    }

    fn size(&self, shapes: &[Shape]) -> u64 {
        largest_partition(self.capacities.iter().copied().zip(self.loads(shapes)))
    }

    /// Shapes that allow notably larger partitions than `start`, if any are found.
    fn improve(&self, start: &[Shape]) -> Option<Vec<Shape>> {
        let before = self.size(start);
        let total = self.capacities.iter().fold(0_u64, |sum, capacity| sum.saturating_add(*capacity));
        let (mut reached, mut too_large) = (before, (total / self.sets.len() as u64).saturating_add(1));
        let mut best = None;
        while too_large.saturating_sub(reached) > (reached / PRECISION).max(1) {
            let target = reached + (too_large - reached) / 2;
            let shapes = self.fit(start, target);
            let size = self.size(&shapes);
            if size < target {
                too_large = target;
            }
            if size > reached {
                (reached, best) = (size, Some(shapes));
            }
        }
        best.filter(|_| reached - before > before / MIN_GAIN)
    }

    /// Searches for shapes with which partitions of `size` bytes fit. It changes one shape at a time, as long as that lowers the sum of
    /// the nodes' squared overloads. Squaring lets a heavily overloaded node shift load to nodes that are just full, which then shift it
    /// further.
    fn fit(&self, start: &[Shape], size: u64) -> Vec<Shape> {
        let limit = |capacity: &u64| u64::try_from(2 * u128::from(*capacity) / u128::from(size));
        let limits: Vec<u64> = self.capacities.iter().map(|each| limit(each).unwrap_or(u64::MAX)).collect();
        let (mut shapes, mut loads) = (start.to_vec(), self.loads(start));
        for _ in 0..MAX_PASSES {
            let mut has_changed = false;
            for (set, shape) in self.sets.iter().zip(&mut shapes) {
                let current = *shape;
                let slots = || set.iter().map(|node| usize::from(*node)).enumerate();
                let cost = |next: Shape| -> u64 {
                    let load = |slot, node: usize| loads[node] - current.halves(slot) + next.halves(slot);
                    slots().map(|(slot, node)| load(slot, node).saturating_sub(limits[node]).pow(2)).sum()
                };
                let best = Shape::ALL.into_iter().min_by_key(|next| (cost(*next), *next != current));
                let Some(next) = best.filter(|next| *next != current) else { continue };
                for (slot, node) in slots() {
                    loads[node] = loads[node] - current.halves(slot) + next.halves(slot);
                }
                (*shape, has_changed) = (next, true);
            }
            if !has_changed {
                break;
            }
        }
        shapes
    }
}

/// Turns shapes into shares. Fragments that exist keep their slots. New parity fragments are spread evenly, because reads
/// prefer the two data fragments, and should load all nodes equally.
fn assign_shares(layout: &Layout, shapes: &[Shape], inherited: &[Vec<Share>]) -> Vec<Vec<Share>> {
    let is_coded = |shares: &[Share]| shares.iter().all(|share| matches!(share, Share::Fragment(_)));
    // For each node, its fragments minus three times its parity fragments: zero if exactly a third are parity.
    let mut parity_deficit = vec![0_i64; layout.nodes.len()];
    let count = |parity_deficit: &mut [i64], set: &[u16], shares: &[Share]| {
        for (node, share) in set.iter().zip(shares) {
            parity_deficit[usize::from(*node)] += if *share == PARITY { -2 } else { 1 };
        }
    };
    let partitions = || layout.assignment.iter().zip(shapes).zip(inherited);
    for ((set, shape), old) in partitions() {
        if *shape == Shape::Halves && is_coded(old) {
            count(&mut parity_deficit, set, old);
        }
    }
    let shares = partitions().map(|((set, shape), old)| match *shape {
        Shape::Pair(empty) => {
            (0..SHARE_HOLDERS).map(|slot| if slot == empty { Share::Nothing } else { Share::Whole }).collect()
        }
        Shape::Halves if is_coded(old) => old.clone(),
        Shape::Halves => {
            let parity =
                (0..SHARE_HOLDERS).max_by_key(|slot| parity_deficit[usize::from(set[*slot])]).unwrap_or(0);
            let mut shares = vec![PARITY, Share::Fragment(0), Share::Fragment(1)];
            shares.rotate_right(parity);
            count(&mut parity_deficit, set, &shares);
            shares
        }
    });
    shares.collect()
}
