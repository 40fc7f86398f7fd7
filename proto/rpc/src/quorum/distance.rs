//! Estimates the network cost of a block transfer, for flow control and for choosing replicas. The cost depends on whether the block crosses this
//! site's WAN link ("the link"), on the round-trip time, and on each node's queue.

use crate::cluster::Cluster;
use crate::message::Class;
use crate::transport::flow_control::Direction;
use crate::transport::flow_control::window::InFlight;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::placement_hash_of_block;
use std::time::Duration;
use tokio::time::Instant;

/// Queueing delay up to this long is ignored: it does not justify avoiding the nearest node, or the one with the block in its page cache.
const NEGLIGIBLE_QUEUE: Duration = Duration::from_millis(250);
/// Bytes per second of a peer that has not been measured: about 5 Mbit/s.
const ASSUMED_RATE: f64 = 600_000.0;
/// Extra time allowed while this site's link is saturated, because its router then delays and drops packets for all peers.
const SATURATION_MARGIN: Duration = Duration::from_secs(2);
/// A node that is still making progress counts as lagging if another site is this many times as fast.
const LAG_FACTOR: u32 = 4;
/// No node counts as lagging sooner than this. Callers check at this interval.
pub(crate) const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The round-trip time of a transfer of `block`, excluding queueing delay; zero if unknown. `None` if it needs only nearby nodes in this zone.
pub fn round_trip(cluster: &Cluster, block: &Hash, direction: Direction) -> Option<Duration> {
    round_trip_to(cluster, &placement_hash_of_block(block), direction)
}

fn round_trip_to(cluster: &Cluster, placement_hash: &Hash, direction: Direction) -> Option<Duration> {
    let layout = cluster.layout();
    let partition = layout.partition_of(placement_hash);
    match direction {
        Direction::Download => {
            // The nearest node may have only a fragment, or nothing.
            let needed = if layout.has_shares(partition) { 2 } else { 1 };
            quorum_rtt(cluster, &layout.read_set(partition).ok()?, needed)
        }
        Direction::Upload => {
            let sets = layout.write_sets(partition).ok()?;
            sets.iter().filter_map(|set| quorum_rtt(cluster, set, cluster.write_quorum(set.len()))).max()
        }
    }
}

/// The round-trip time to the farthest of the `needed` nearest connected `nodes`, excluding this one. `None` if they are all nearby.
fn quorum_rtt(cluster: &Cluster, nodes: &[NodeId], needed: usize) -> Option<Duration> {
    let pool = cluster.pool();
    let distance = |node: &NodeId| {
        let stats =
            Some(pool.peer_stats(*node)).filter(|stats| stats.connected && *node != pool.local_id())?;
        Some(pool.is_distant(*node).then(|| stats.min_rtt.unwrap_or_default()))
    };
    let mut round_trips: Vec<Option<Duration>> = nodes.iter().filter_map(distance).collect();
    round_trips.sort_unstable();
    round_trips.truncate(needed);
    round_trips.pop()?
}

/// Waits for space in the link's window, if the block with this `placement_hash` crosses the link.
pub async fn admit<'a>(
    cluster: &'a Cluster,
    placement_hash: &Hash,
    direction: Direction,
    bytes: usize,
) -> Option<InFlight<'a>> {
    let round_trip = round_trip_to(cluster, placement_hash, direction)?;
    Some(cluster.pool().flow().window(direction).admit(bytes, round_trip).await)
}

/// A sort key that ranks sites by how soon they would finish a block. The default value means no penalty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cost {
    overdue_at: Option<Instant>,
    is_detour: bool,
    queue: Duration,
}

/// The cost of moving `bytes` to or from `node`, which is one of `choices`.
pub(crate) fn cost(
    cluster: &Cluster,
    node: NodeId,
    choices: &[NodeId],
    direction: Direction,
    bytes: usize,
) -> Cost {
    let meter = cluster.pool().meter(node);
    let backlog = meter.backlog(direction);
    let cost = Cost { overdue_at: backlog.overdue_at(), ..Cost::default() };
    if !cluster.pool().flow().is_remote(node) {
        return cost;
    }
    let mut wait = backlog.estimated_wait(bytes);
    if backlog.time_for(bytes).is_none() && !cluster.pool().flow().window(direction).has_capacity(bytes) {
        // A site of unknown speed must not fill the window, because only a block at another site can show that it lags.
        wait = wait.max(Duration::from_secs_f64(backlog.queued_bytes() as f64 / ASSUMED_RATE));
    }
    let queue = wait.saturating_sub(NEGLIGIBLE_QUEUE);
    Cost { is_detour: is_detour(cluster, node, choices), queue, ..cost }
}

/// Whether `node` is reached through a bridge that is itself one of `choices`. The bridge's link carries the block either way.
fn is_detour(cluster: &Cluster, node: NodeId, choices: &[NodeId]) -> bool {
    cluster.pool().carrier_to(node).is_some_and(|bridge| choices.contains(&bridge))
}

/// Whether another site's transfers since `began` show that it would move the block several times faster than `node`. If so,
/// the bottleneck is not the local link, which both use.
pub(crate) fn is_lagging(
    cluster: &Cluster,
    node: NodeId,
    others: &[NodeId],
    direction: Direction,
    bytes: usize,
    began: Instant,
) -> bool {
    if began.elapsed() < LAG_CHECK_INTERVAL {
        return false;
    }
    let pool = cluster.pool();
    let bytes = pool.meter(node).backlog(direction).bytes_queued_ahead(began, bytes);
    let sites = others.iter().filter(|other| **other != node && pool.flow().is_remote(**other));
    let times = sites
        .filter_map(|other| pool.meter(*other).backlog(direction).time_for_if_active_since(began, bytes));
    times.min().is_some_and(|time| began.elapsed() > time * LAG_FACTOR + saturation_margin(cluster))
}

fn saturation_margin(cluster: &Cluster) -> Duration {
    if cluster.pool().flow().is_saturated() { SATURATION_MARGIN } else { Duration::ZERO }
}

/// How long `node` may show no progress with a block of `bytes` before another node is asked as well.
pub(crate) fn stall_timeout(cluster: &Cluster, node: NodeId, direction: Direction, bytes: usize) -> Duration {
    let pool = cluster.pool();
    let transfer = pool.meter(node).backlog(direction).time_for(bytes).unwrap_or_else(|| match direction {
        Direction::Upload => Duration::from_secs_f64(bytes as f64 / ASSUMED_RATE),
        // The time to the reply's header does not depend on the transfer rate.
        Direction::Download => Duration::ZERO,
    });
    let margin = if pool.flow().is_remote(node) { saturation_margin(cluster) } else { Duration::ZERO };
    cluster.hedge_delay(node, Class::Bulk) + 2 * transfer + margin
}
