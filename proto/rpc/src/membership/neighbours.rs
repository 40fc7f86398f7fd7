//! Chooses the storage nodes that a member of a large cluster gossips with.
//!
//! The nodes form a ring in order of id. A member's neighbours are 1, 2, 4 … places before and after it, so the relation is
//! symmetric and an update needs a logarithmic number of hops. Ids are random, so the nodes of a zone are spread over the ring.

use hayloft_common::id::NodeId;
use std::collections::BTreeSet;

/// The maximum number of substitutes for one unresponsive neighbour. The limit keeps an isolated node from dialling the whole cluster.
const MAX_SUBSTITUTES: usize = 4;

/// The neighbours of `own` among `others`, which are sorted and do not include it. An unresponsive neighbour is kept, to detect its
/// recovery, and the next node on the ring is added as a substitute.
pub(super) fn neighbours(
    own: NodeId,
    others: &[NodeId],
    strides: u32,
    is_silent: impl Fn(NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let (count, own_index) = (others.len(), others.partition_point(|node| *node < own));
    let distances = (0..strides.clamp(1, usize::BITS)).map(|stride| 1_usize << stride);
    let mut chosen = BTreeSet::new();
    for distance in distances.take_while(|distance| *distance <= count.div_ceil(2)) {
        for is_forward in [true, false] {
            for steps in (distance..=count).take(1 + MAX_SUBSTITUTES) {
                let index = if is_forward { own_index + steps - 1 } else { own_index + count - steps };
                let node = others[index % count];
                chosen.insert(node);
                if !is_silent(node) {
                    break;
                }
            }
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u16) -> NodeId {
        let mut id = [0; 32];
        id[..2].copy_from_slice(&number.to_be_bytes());
        NodeId(id)
    }

    fn chosen_by(own: NodeId, count: u16, strides: u32, silent: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let others: Vec<NodeId> = (0..count).map(node).filter(|other| *other != own).collect();
        neighbours(own, &others, strides, |other| silent.contains(&other))
    }

    /// The hops after which an update from node 1 has reached every live node; `None` if it never does.
    fn hops(count: u16, strides: u32, lost: &BTreeSet<NodeId>, silent: &BTreeSet<NodeId>) -> Option<usize> {
        let mut reached = BTreeSet::from([node(1)]);
        for hop in 1..=20 {
            let next = reached.iter().flat_map(|own| chosen_by(*own, count, strides, silent));
            let next: Vec<NodeId> = next.filter(|other| !lost.contains(other)).collect();
            reached.extend(next);
            if reached.len() + lost.len() == usize::from(count) {
                return Some(hop);
            }
        }
        None
    }

    #[test]
    fn neighbours_are_few_and_mutual() {
        let none = BTreeSet::new();
        assert!(chosen_by(node(0), 1, 16, &none).is_empty());
        for count in [2, 3, 33, 64, 300] {
            for own in (0..count).step_by(7).map(node) {
                let chosen = chosen_by(own, count, 16, &none);
                assert!((1..=16).contains(&chosen.len()), "{count} nodes");
                assert!(chosen.iter().all(|other| chosen_by(*other, count, 16, &none).contains(&own)));
            }
        }
    }

    #[test]
    fn update_reaches_300_nodes_in_a_few_hops_after_the_loss_of_a_zone() {
        let zone: BTreeSet<NodeId> = (0..300).step_by(3).map(node).collect();
        assert!(hops(300, 16, &zone, &zone).is_some_and(|hops| hops <= 6));
    }

    #[test]
    fn substitutes_close_the_gaps_in_a_ring() {
        let lost = BTreeSet::from([node(0), node(4)]);
        assert_eq!(hops(9, 1, &lost, &BTreeSet::new()), None);
        assert!(hops(9, 1, &lost, &lost).is_some());
    }

    #[test]
    fn an_isolated_node_does_not_dial_the_whole_cluster() {
        let all: BTreeSet<NodeId> = (0..1000).map(node).collect();
        assert!(chosen_by(node(7), 1000, 16, &all).len() <= 18 * (1 + MAX_SUBSTITUTES));
    }
}
