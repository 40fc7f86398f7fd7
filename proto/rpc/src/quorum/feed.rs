//! The calls of a change feed that are not ordinary quorum calls: fencing reads, watches, and leases (`common/docs/change-feed.md`).
//!
//! A change feed is the log of a bucket's object events. A *fencing read* first raises a watermark on the replicas to the timestamp up to which it
//! reads, so that a concurrent writer can tell that its event came too late.

use crate::cluster::Cluster;
use crate::message::feed::{AwaitChange, EventPage, LeaseState, ReadEvents, Shard, UseLease, Watched};
use crate::quorum::driver::{Driver, Wait};
use crate::quorum::error::QuorumError;
use crate::transport::body::Body;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{QuorumState, Tracker};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::feed::Watermarks;
use hayloft_common::schema::placement_hash_of;
use hayloft_common::stamp::Stamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// How long a node may take to answer a lease request before the next one is asked.
const LEASE_DEADLINE: Duration = Duration::from_secs(2);
/// The deadline of a watch. The pool excludes calls with a deadline above one minute from a node's latency statistics.
const AWAIT_DEADLINE: Duration = Duration::from_secs(65);
/// How often the caller polls when the replicas cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The change feed watermarks that the nodes of a write quorum had when they stored a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// The watermarks of all replies, merged.
    pub marks: Watermarks,
    lowest_generation: Option<u64>,
}

impl Receipt {
    pub fn add(&mut self, marks: Watermarks) {
        self.marks = self.marks.merged(marks);
        self.lowest_generation = Some(self.lowest_generation.unwrap_or(u64::MAX).min(marks.generation));
    }

    /// Whether the write needs an event. It does unless the whole quorum agrees that the feed is closed, because only then does every
    /// reader also see the feed as closed.
    pub fn is_open(&self) -> bool {
        self.marks.is_open() || self.lowest_generation.is_some_and(|lowest| lowest != self.marks.generation)
    }
}

impl FromIterator<Watermarks> for Receipt {
    fn from_iter<I: IntoIterator<Item = Watermarks>>(all: I) -> Self {
        let mut receipt = Self::default();
        all.into_iter().for_each(|marks| receipt.add(marks));
        receipt
    }
}

/// The replies to [`ReadEvents`] of at least a write quorum.
pub struct Pages {
    pub pages: Vec<(NodeId, EventPage)>,
    /// The replica sets and their write quorums, with no answer counted.
    pub quorums: Tracker,
}

impl Pages {
    pub fn is_write_quorum(&self, nodes: &[NodeId]) -> bool {
        let mut tracker = self.quorums.fresh();
        for node in nodes {
            tracker.ok(*node);
        }
        tracker.state() == QuorumState::Reached
    }
}

/// Whether all pages hold the same events, each received directly from its writer. Further replies would then add no certainty.
fn is_unanimous(pages: &[(NodeId, EventPage)]) -> bool {
    pages.windows(2).all(|pair| pair[0].1.events == pair[1].1.events)
        && pages.iter().flat_map(|(_, page)| &page.events).all(|event| event.is_direct)
}

/// Sends `read` to every write set, as a write is sent. If the replies of the quorum differ, the other nodes get a short time to answer too.
pub async fn read_events(cluster: &Arc<Cluster>, read: ReadEvents) -> Result<Pages, QuorumError> {
    let (placement_hash, read) = (placement_hash_of(&read.shard.partition_key()), Arc::new(read));
    // Retries need no time limit, because a late retry only raises the fence to the same timestamp again.
    let mut driver = Driver::for_read(cluster);
    loop {
        let mut attempt = driver.attempt();
        let mut sets = attempt.write_sets(&placement_hash)?;
        if cluster.has_bug(PlantedBug::FenceOldSetOnly) {
            sets = vec![replicas(cluster, read.shard)?];
        }
        let mut tracker = attempt.write_tracker(&sets);
        attempt.call_all(tracker.nodes(), &read, &Bytes::new());
        let mut pages = Vec::new();
        loop {
            let wait = match tracker.state() {
                QuorumState::Pending => Wait::UntilDeadline,
                QuorumState::Reached if !is_unanimous(&pages) => Wait::HedgeDelay,
                QuorumState::Reached | QuorumState::Impossible => break,
            };
            match attempt.next(wait).await {
                None => break,
                Some((node, Ok(page))) => {
                    tracker.ok(node);
                    pages.push((node, page));
                }
                Some((node, Err(_))) => _ = tracker.fail(node),
            }
        }
        if tracker.state() == QuorumState::Reached {
            attempt.detach();
            return Ok(Pages { pages, quorums: tracker.fresh() });
        }
        driver.retry(attempt, tracker.wanted()).await?;
    }
}

fn replicas(cluster: &Cluster, shard: Shard) -> Result<Vec<NodeId>, QuorumError> {
    let layout = cluster.layout();
    layout.read_set(layout.partition_of_key(&shard.partition_key())).map_err(|_| QuorumError::NoLayout)
}

/// Asks the shard's first replica that answers. All gateways try them in the same order.
pub async fn use_lease(cluster: &Cluster, request: &UseLease) -> Result<LeaseState, QuorumError> {
    let mut nodes = replicas(cluster, request.shard)?;
    nodes.sort_by_key(|node| !cluster.pool().peer_stats(*node).connected);
    let mut errors = Vec::new();
    for node in nodes {
        match cluster.call(node, request, Body::empty(), LEASE_DEADLINE).await {
            Ok((state, _)) => return Ok(state),
            Err(error) => errors.push((node, error)),
        }
    }
    Err(QuorumError::NoQuorum { wanted: 1, answered: 0, errors })
}

/// How a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// Some replica has this newer value.
    Changed(Stamp),
    /// A read quorum has seen no change for [`crate::message::feed::AWAIT_TIME`].
    Quiet,
    /// The replicas could not be watched, so the caller must poll.
    Unknown,
}

/// Limits concurrent watches to a fraction of a connection's streams, so that they never block other calls.
#[derive(Clone)]
pub struct WatchSlots(Arc<Semaphore>);

impl WatchSlots {
    pub fn new(cluster: &Cluster) -> Self {
        Self(Arc::new(Semaphore::new(cluster.pool().max_streams() as usize / 4)))
    }
}

/// Waits at the replicas of a shard for a change. It is only a hint: the caller reads from a quorum after each wake-up.
pub struct Watch {
    cluster: Arc<Cluster>,
    slots: WatchSlots,
    shard: Shard,
    watched: Watched,
    /// The last value reported by each node. Tracked per node, because a write that one node has reported may reach a quorum only later.
    seen: BTreeMap<NodeId, Stamp>,
}

impl Watch {
    pub fn new(cluster: Arc<Cluster>, slots: WatchSlots, shard: Shard, watched: Watched) -> Self {
        Self { cluster, slots, shard, watched, seen: BTreeMap::new() }
    }

    /// Waits until a replica has a value above `floor` that it has not reported yet. Cancel-safe.
    pub async fn wait(&mut self, floor: Stamp) -> Wake {
        let mut epochs = self.cluster.epochs();
        epochs.mark_unchanged();
        let woken = tokio::select! { biased;
            woken = self.wait_at_replicas(floor) => woken,
            _ = epochs.changed() => return Wake::Unknown,
        };
        if woken == Wake::Unknown {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        woken
    }

    async fn wait_at_replicas(&mut self, floor: Stamp) -> Wake {
        let Self { cluster, slots, shard, watched, seen } = self;
        let (Ok(_slot), Ok(nodes)) = (slots.0.try_acquire(), replicas(cluster, *shard)) else {
            return Wake::Unknown;
        };
        let (cluster, quorum) = (&**cluster, cluster.read_quorum(nodes.len()));
        let call = |&node: &NodeId| {
            let seen = seen.get(&node).map_or(floor, |seen| floor.max(*seen));
            let request = AwaitChange { shard: *shard, watched: watched.clone(), seen };
            async move {
                let reply = cluster.call(node, &request, Body::empty(), AWAIT_DEADLINE).await;
                (node, reply.ok().map(|(current, _)| (current > seen).then_some(current)))
            }
        };
        let mut calls: FuturesUnordered<_> = nodes.iter().map(call).collect();
        let mut unchanged = 0;
        while let Some((node, reply)) = calls.next().await {
            match reply {
                Some(Some(current)) => {
                    seen.insert(node, current);
                    return Wake::Changed(current);
                }
                Some(None) => unchanged += 1,
                None => {}
            }
            if unchanged >= quorum {
                return Wake::Quiet;
            }
            if unchanged + calls.len() < quorum {
                break;
            }
        }
        Wake::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_needs_no_event_only_if_its_quorum_agrees_that_the_feed_is_closed() {
        let is_open = |generations: [u64; 2]| {
            Receipt::from_iter(
                generations.map(|generation| Watermarks { generation, ..Watermarks::default() }),
            )
            .is_open()
        };
        assert!(!is_open([0, 0]) && !is_open([2, 2]));
        assert!(is_open([0, 1]) && is_open([1, 1]) && is_open([2, 1]) && is_open([0, 2]));
    }
}
