//! How far away a block is: whether its read or write crosses the link, the round trip to the farthest node that it waits for, and which
//! nodes have the shortest queue.

use crate::cluster::{Cluster, NEAR};
use crate::flow::Direction;
use crate::flow::window::InFlight;
use crate::message::Class;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::place_of_block;
use std::time::Duration;

/// A shorter queue is no reason to leave the nearest node, or the one that has the block in its page cache.
const NEGLIGIBLE_QUEUE: Duration = Duration::from_millis(250);
/// Bytes per second of a peer that has not been measured: about 5 Mbit/s.
const ASSUMED_RATE: f64 = 600_000.0;
/// While clients queue for this site's link, its router adds delay and drops packets, whichever peer they are for.
const SATURATION_MARGIN: Duration = Duration::from_secs(2);

/// The round trip for `block`, without queues; zero while it is unknown. `None` if nearby nodes of this zone are enough.
pub fn round_trip(cluster: &Cluster, block: &Hash, direction: Direction) -> Option<Duration> {
    round_trip_to(cluster, &place_of_block(block), direction)
}

fn round_trip_to(cluster: &Cluster, place: &Hash, direction: Direction) -> Option<Duration> {
    let layout = cluster.layout();
    let partition = layout.partition_of(place);
    match direction {
        Direction::Download => {
            // The nearest node may have only a fragment, or nothing.
            let needed = if layout.has_shares(partition) { 2 } else { 1 };
            reach(cluster, &layout.read_set(partition).ok()?, needed)
        }
        Direction::Upload => {
            let sets = layout.write_sets(partition).ok()?;
            sets.iter().filter_map(|set| reach(cluster, set, cluster.write_quorum(set.len()))).max()
        }
    }
}

/// The round trip within which `needed` of the other `nodes` are, or all that are connected.
fn reach(cluster: &Cluster, nodes: &[NodeId], needed: usize) -> Option<Duration> {
    let pool = cluster.pool();
    let distance = |node: &NodeId| {
        let stats =
            Some(pool.peer_stats(*node)).filter(|stats| stats.connected && *node != pool.local_id())?;
        let round_trip = stats.min_rtt.unwrap_or_default();
        let is_far = !stats.beside && (round_trip >= NEAR || pool.flow().is_remote(*node));
        Some(is_far.then_some(round_trip))
    };
    let mut round_trips: Vec<Option<Duration>> = nodes.iter().filter_map(distance).collect();
    round_trips.sort_unstable();
    round_trips.truncate(needed);
    round_trips.pop()?
}

/// Waits for room in the link's window, if the block at `place` crosses the link.
pub async fn admit<'a>(
    cluster: &'a Cluster,
    place: &Hash,
    direction: Direction,
    bytes: usize,
) -> Option<InFlight<'a>> {
    let round_trip = round_trip_to(cluster, place, direction)?;
    Some(cluster.pool().flow().window(direction).admit(bytes, round_trip).await)
}

/// A sort key that puts the node of another zone first with which a block of `bytes` would be done soonest. It is zero for short queues.
pub(crate) fn queue_delay(cluster: &Cluster, node: NodeId, direction: Direction, bytes: usize) -> Duration {
    if !cluster.pool().flow().is_remote(node) {
        return Duration::ZERO;
    }
    cluster.pool().meter(node).backlog(direction).wait_for(bytes).saturating_sub(NEGLIGIBLE_QUEUE)
}

/// How long `node` may show no progress with a block of `bytes` before another node is asked as well.
pub(crate) fn stall_timeout(cluster: &Cluster, node: NodeId, direction: Direction, bytes: usize) -> Duration {
    let pool = cluster.pool();
    let transfer = pool.meter(node).backlog(direction).time_for(bytes).unwrap_or_else(|| match direction {
        Direction::Upload => Duration::from_secs_f64(bytes as f64 / ASSUMED_RATE),
        // The head of the answer does not depend on the rate.
        Direction::Download => Duration::ZERO,
    });
    let is_crowded = pool.flow().is_remote(node) && pool.flow().is_saturated();
    cluster.hedge_delay(node, Class::Bulk)
        + 2 * transfer
        + if is_crowded { SATURATION_MARGIN } else { Duration::ZERO }
}
