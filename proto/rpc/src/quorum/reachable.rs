//! Reads from whichever replicas can be reached, and reports which partitions have no quorum (`deploy/docs/offline-reads.md`).
//!
//! A read without a quorum may miss acknowledged writes, so its result must never be the basis of a write, repair or deletion.

use crate::cluster::Cluster;
use crate::error::{RemoteCode, RpcError};
use crate::message::Message;
use crate::quorum::QuorumError;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Partition;
use hayloft_common::times::CALL_DEADLINE;
use std::collections::BTreeSet;
use std::time::Duration;

/// A node counts as unreachable when nothing has arrived from it for this long after a ping, plus [`SILENT_ROUND_TRIPS`]. Its
/// connection is closed much later.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Round trips added to the ping timeout, to allow for queueing on the link.
const SILENT_ROUND_TRIPS: u32 = 4;
/// How long a read that has one reply waits for each further one.
const FURTHER_REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Allows one retry, because the first attempt may fail on an outdated layout.
const ATTEMPTS: usize = 2;

/// How many partitions lack a quorum of reachable nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outage {
    pub partitions: usize,
    pub without_read_quorum: usize,
    pub without_write_quorum: usize,
}

impl Outage {
    /// Derives the outage from the state of the connections, without a call. Unreachable nodes are dialled again at once, so that the end of an
    /// outage is detected without waiting for their backoff.
    pub fn of(cluster: &Cluster) -> Self {
        let layout = cluster.layout();
        let layout = layout.read_layout();
        let unreachable = unreachable(cluster, layout.storage_nodes());
        let mut outage = Self { partitions: layout.partitions(), ..Self::default() };
        if unreachable.is_empty() {
            return outage;
        }
        for node in &unreachable {
            cluster.pool().probe(*node);
        }
        for nodes in (0..outage.partitions).filter_map(|p| layout.nodes_of(Partition(p as u16)).ok()) {
            let reachable = nodes.iter().filter(|node| !unreachable.contains(node)).count();
            outage.without_read_quorum += usize::from(reachable < cluster.read_quorum(nodes.len()));
            outage.without_write_quorum += usize::from(reachable < cluster.write_quorum(nodes.len()));
        }
        outage
    }

    pub fn stops_some_reads(self) -> bool {
        self.without_read_quorum > 0
    }

    pub fn stops_some_writes(self) -> bool {
        self.without_write_quorum > 0
    }

    pub fn stops_all_writes(self) -> bool {
        self.stops_some_writes() && self.without_write_quorum == self.partitions
    }
}

/// Returns the nodes known to be unreachable. Excludes nodes whose first connection attempt is still in progress.
fn unreachable(cluster: &Cluster, nodes: &[NodeId]) -> BTreeSet<NodeId> {
    let (pool, now) = (cluster.pool(), cluster.env().now());
    let known = pool.peers();
    let is_unreachable = |node: &NodeId| {
        let stats = pool.peer_stats(*node);
        let allowed = PING_TIMEOUT + stats.srtt.unwrap_or_default() * SILENT_ROUND_TRIPS;
        let is_silent = stats.silent_since.is_some_and(|since| now.saturating_sub(since) > allowed);
        is_silent || known.binary_search(node).is_err() || pool.dial_error(*node).is_some()
    };
    nodes.iter().copied().filter(is_unreachable).collect()
}

/// The replies of the reachable replicas for `placement_hash`: at least one, and at most a read quorum.
///
/// If a node answers `message` with `NotReady`, the `stale` request is sent as a fallback.
pub async fn read<M: Message, S: Message<Reply = M::Reply>>(
    cluster: &Cluster,
    placement_hash: Hash,
    message: &M,
    stale: &S,
) -> Result<Vec<M::Reply>, QuorumError> {
    for _ in 0..ATTEMPTS {
        let layout = cluster.layout();
        let nodes =
            layout.read_set(layout.partition_of(&placement_hash)).map_err(|_| QuorumError::NoLayout)?;
        let (unreachable, wanted) = (unreachable(cluster, &nodes), cluster.read_quorum(nodes.len()));
        let reachable = nodes.into_iter().filter(|node| !unreachable.contains(node));
        let mut calls: FuturesUnordered<_> =
            reachable.map(|node| call(cluster, layout.epoch, node, message, stale)).collect();
        let (mut replies, mut errors) = (Vec::new(), Vec::new());
        while replies.len() < wanted {
            let next = if replies.is_empty() {
                calls.next().await
            } else {
                tokio::time::timeout(FURTHER_REPLY_TIMEOUT, calls.next()).await.ok().flatten()
            };
            match next {
                Some(Ok(reply)) => replies.push(reply),
                Some(Err(error)) => errors.push(error),
                None => break,
            }
        }
        if !replies.is_empty() {
            return Ok(replies);
        }
        if cluster.layout().epoch == layout.epoch {
            return Err(QuorumError::NoQuorum { wanted: 1, answered: 0, errors });
        }
    }
    Err(QuorumError::LayoutChanging)
}

async fn call<M: Message, S: Message<Reply = M::Reply>>(
    cluster: &Cluster,
    epoch: u64,
    node: NodeId,
    message: &M,
    stale: &S,
) -> Result<M::Reply, (NodeId, RpcError)> {
    let mut result = cluster.request_at(epoch, node, message, CALL_DEADLINE).await;
    if let Err(refusal @ RpcError::Remote { code: RemoteCode::NotReady, .. }) = result {
        result = cluster.request_at(epoch, node, stale, CALL_DEADLINE).await.or(Err(refusal));
    }
    result.map_err(|error| (node, error))
}
