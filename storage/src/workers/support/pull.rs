//! Copies the rows of a partition that this node lacks from one peer. Anti-entropy and layout changes both use it.
//!
//! Rows are always pulled by the node that needs them, and are merged at the epoch of the request. If the layout changes in between,
//! they are discarded. After a successful pull, this node has merged every row that the peer held at the first request.
//!
//! Pulls of the same partition are serialized, because a concurrent one would fetch the same rows.

use crate::commit::Job;
use crate::node::Node;
use crate::tables::TablesError;
use crate::tables::compare::{self, Walk};
use crate::tables::queue::Entry;
use crate::workers::background::BLOCK_RESYNC;
use crate::workers::{Background, WorkerError};
use bytes::Bytes;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition};
use hayloft_common::schema::TableId;
use hayloft_common::times::{PULL_DEADLINE, PULLED_MAX_AGE};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::Message;
use hayloft_proto_rpc::message::sync::{MAX_TOTALS, ReadLeaves, ReadTotals, RowSum};
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode, WriteRows};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Rows and bytes merged per job, so that client writes are committed in between.
const JOB_ROWS: usize = 256;
const JOB_BYTES: usize = 256 << 10;

/// The peer to pull from, and the epoch at which it was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    pub peer: NodeId,
    pub epoch: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pulled {
    pub rows: u64,
    pub bytes: u64,
}

impl std::ops::AddAssign for Pulled {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.bytes += other.bytes;
    }
}

/// How a peer's partitions compare with this node's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// The tables in which the peer's rows differ from this node's. The peer may be the one that lacks rows.
    pub differing: BTreeMap<Partition, Vec<TableId>>,
    /// Partitions that the peer has no complete copy of.
    pub refused: BTreeSet<Partition>,
}

/// Compares partitions with a peer's, a few dozen per call.
pub async fn compare(
    node: &Arc<Node>,
    source: Source,
    partitions: &[Partition],
) -> Result<Compared, WorkerError> {
    let mut compared = Compared::default();
    for chunk in partitions.chunks(MAX_TOTALS) {
        let remote = call_peer(node, source, &ReadTotals { partitions: chunk.to_vec() }).await?;
        compared.refused.extend(remote.refused);
        let queried = chunk.to_vec();
        let local: BTreeMap<(TableId, Partition), RowSum> = read_blocking(node, move |node| {
            let view = node.rows.engine.snapshot();
            let mut local = BTreeMap::new();
            for partition in queried {
                for (table, sum) in compare::totals(&*view, partition)? {
                    local.insert((table, partition), sum);
                }
            }
            Ok(local)
        })
        .await?;
        for (table, partition, sum) in remote.totals {
            if chunk.contains(&partition) && local.get(&(table, partition)) != Some(&sum) {
                compared.differing.entry(partition).or_default().push(table);
            }
        }
    }
    Ok(compared)
}

/// The other nodes that store a partition's acknowledged writes, and how many of them must be read to see every write.
pub(crate) fn other_sources(
    node: &Node,
    layout: &ActiveLayout,
    partition: Partition,
) -> (Vec<NodeId>, usize) {
    let (mut others, quorum) = layout.sources(partition).unwrap_or_default();
    others.retain(|peer| *peer != node.id);
    let needed = quorum.min(others.len());
    (others, needed)
}

/// The peers from which a partition can be pulled now, nearest first, and how many of them make a quorum.
pub(crate) struct ReadySources {
    pub(crate) peers: Vec<NodeId>,
    pub(crate) needed: usize,
}

/// Returns the `partitions` for which a quorum of other nodes is reachable and has a complete copy. All peers are asked
/// concurrently, each about all of its partitions.
pub(crate) async fn ready_sources(
    node: &Arc<Node>,
    layout: &ActiveLayout,
    partitions: &[Partition],
) -> Result<BTreeMap<Partition, ReadySources>, WorkerError> {
    let cluster = &node.control.cluster;
    let mut ready = BTreeMap::new();
    let mut by_peer: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
    for partition in partitions {
        let (mut peers, needed) = other_sources(node, layout, *partition);
        peers.retain(|peer| cluster.pool().peer_stats(*peer).connected);
        cluster.order(&mut peers);
        for peer in &peers {
            by_peer.entry(*peer).or_default().push(*partition);
        }
        ready.insert(*partition, ReadySources { peers, needed });
    }
    let requests = by_peer.into_iter().map(|(peer, queried)| async move {
        let unavailable = match compare(node, Source { peer, epoch: layout.epoch }, &queried).await {
            Ok(compared) => compared.refused,
            Err(error) if error.is_transient() => queried.into_iter().collect(),
            Err(error) => return Err(error),
        };
        Ok((peer, unavailable))
    });
    for response in futures::future::join_all(requests).await {
        let (peer, unavailable) = response?;
        for partition in unavailable {
            if let Some(ready) = ready.get_mut(&partition) {
                ready.peers.retain(|other| *other != peer);
            }
        }
    }
    ready.retain(|_, ready| ready.peers.len() >= ready.needed);
    if ready.len() < partitions.len() {
        tracing::debug!(partitions = partitions.len() - ready.len(), "waiting for other replicas");
    }
    Ok(ready)
}

/// Pulls the rows of `tables` that this node lacks in one partition.
pub async fn pull_tables(
    background: &Arc<Background>,
    source: Source,
    partition: Partition,
    tables: &[TableId],
) -> Result<Pulled, WorkerError> {
    let _guard = background.sync.lock(partition).await;
    let mut pulled = Pulled::default();
    for table in tables {
        pulled += pull_table(background, source, *table, partition).await?;
    }
    Ok(pulled)
}

async fn pull_table(
    background: &Arc<Background>,
    source: Source,
    table: TableId,
    partition: Partition,
) -> Result<Pulled, WorkerError> {
    let node = &background.node;
    let remote = call_peer(node, source, &ReadLeaves { table, partition }).await?.leaves;
    let walk = read_blocking(node, move |node| {
        let local = compare::leaves(&*node.rows.engine.snapshot(), table, partition)?;
        Ok(Walk::plan(node.rows.leaf_index(), table, partition, &local, &remote))
    })
    .await?;
    let mut pulled = Pulled::default();
    let Some(mut walk) = walk else { return Ok(pulled) };
    loop {
        let (request, walked) = read_blocking(node, move |node| {
            let request = walk.next_request(&*node.rows.engine.snapshot())?;
            Ok((request, walk))
        })
        .await?;
        walk = walked;
        if walk.is_index_stale() {
            background.rebuild_leaf_index(partition, table);
        }
        let requested_at = node.env.now();
        let reply = call_peer(node, source, &request).await?;
        let has_more = walk.advance(&reply);
        pulled += merge(background, source.epoch, table, reply.rows, requested_at).await?;
        match has_more {
            Some(true) => {}
            Some(false) => return Ok(pulled),
            None => {
                let text = format!("{} returned pages of rows that make no progress", source.peer.short());
                return Err(WorkerError::Other(text));
            }
        }
    }
}

/// Merges rows that were requested at `requested_at`.
async fn merge(
    background: &Arc<Background>,
    epoch: u64,
    table: TableId,
    rows: Vec<ByteBuf>,
    requested_at: Duration,
) -> Result<Pulled, WorkerError> {
    let node = &background.node;
    let mut pulled = Pulled::default();
    let plane = node.rows.plane()?;
    let mut missing = false;
    let mut rows = rows.into_iter().peekable();
    while rows.peek().is_some() {
        let (mut job, mut bytes) = (Vec::new(), 0);
        while job.len() < JOB_ROWS && bytes < JOB_BYTES {
            let Some(row) = rows.next() else { break };
            bytes += row.len();
            job.push(RowBytes { table, bytes: row.into_vec() });
        }
        // A full node merges only the rows that add no data, such as deletions. The pull still fails, so that the partition does not count as
        // synchronized.
        let (job, refusal) = node.admit_each(job).await?;
        if node.env.now().saturating_sub(requested_at) > PULLED_MAX_AGE {
            return Err(RpcError::Timeout.into());
        }
        let count = job.len() as u64;
        let job = Job::rows(WriteRows::new(WriteMode::Merge, job)).at_epoch(epoch);
        let done = plane.commit.submit(job).await?;
        refusal.map_or(Ok(()), Err)?;
        missing |= !done.missing.is_empty();
        pulled += Pulled { rows: count, bytes: bytes as u64 };
    }
    if missing {
        background.workers.wake(BLOCK_RESYNC);
    }
    Ok(pulled)
}

/// Calls a peer at the source's epoch.
pub(crate) async fn call_peer<M: Message>(
    node: &Arc<Node>,
    source: Source,
    request: &M,
) -> Result<M::Reply, WorkerError> {
    Ok(node.control.cluster.request_at(source.epoch, source.peer, request, PULL_DEADLINE).await?)
}

/// Runs a call to the engine on a blocking thread.
pub(crate) async fn read_blocking<T: Send + 'static>(
    node: &Arc<Node>,
    work: impl FnOnce(&Node) -> Result<T, TablesError> + Send + 'static,
) -> Result<T, WorkerError> {
    let this = node.clone();
    let done = node.env.run_blocking(move || work(&this)).await;
    let stopped = |_| RpcError::remote(RemoteCode::ShuttingDown, "the node is stopping");
    Ok(done.map_err(stopped)??)
}

/// Removes finished entries from the work queue, unless they were queued again since they were read.
pub(crate) async fn dequeue(node: &Node, finished: Vec<(Bytes, Entry)>) -> Result<(), WorkerError> {
    if !finished.is_empty() {
        node.rows.plane()?.commit.submit(Job::done(finished)).await?;
    }
    Ok(())
}
