//! How far away a block is: the round trip to the farthest node that its read or write has to wait for. It sizes the windows of transfers
//! (`common::window`).

use crate::cluster::Cluster;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::place_of_block;
use std::time::Duration;

/// What is done with a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Read,
    Write,
}

/// The round trip for `block`, without queues. Zero while it is unknown.
pub fn round_trip(cluster: &Cluster, block: &Hash, direction: Direction) -> Duration {
    let layout = cluster.layout();
    let partition = layout.partition_of(&place_of_block(block));
    match direction {
        Direction::Read => {
            // The nearest node may have only a fragment, or nothing.
            let needed = if layout.has_shares(partition) { 2 } else { 1 };
            reach(cluster, &layout.read_set(partition).unwrap_or_default(), needed)
        }
        Direction::Write => {
            let sets = layout.write_sets(partition).unwrap_or_default();
            let quorums = sets.iter().map(|set| reach(cluster, set, cluster.write_quorum(set.len())));
            quorums.max().unwrap_or_default()
        }
    }
}

/// The round trip within which `needed` of the other `nodes` are, or all that are connected.
fn reach(cluster: &Cluster, nodes: &[NodeId], needed: usize) -> Duration {
    let pool = cluster.pool();
    let others = nodes.iter().filter(|node| **node != pool.local_id()).map(|node| pool.peer_stats(*node));
    let mut round_trips: Vec<Duration> =
        others.filter(|stats| stats.connected).filter_map(|stats| stats.min_rtt).collect();
    round_trips.sort_unstable();
    round_trips.truncate(needed);
    round_trips.pop().unwrap_or_default()
}
