//! Writes a single-block object with lower latency, by overlapping the unconditional write of its metadata rows with the upload of its block
//! (`common/docs/single-block.md`).
//!
//! No node stores the rows before the block is durable on a write quorum. Nearby nodes get them when this gateway has seen that quorum.
//! Distant nodes get the rows once the nearby copies are durable, and then wait themselves for a distant copy to complete the quorum.

use crate::cluster::Cluster;
use crate::cluster::free_space::Space;
use crate::error::{RemoteCode, RpcError};
use crate::message::Class;
use crate::message::block::{AwaitBlock, PutBlock, WriteAfterBlock};
use crate::message::table::{WriteRows, WriteRowsReply};
use crate::quorum::calls::{self, Call};
use crate::quorum::error::QuorumError;
use crate::quorum::relay::{Admission, Relay};
use crate::transport::body::Body;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{QuorumState, Tracker};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::placement_hash_of_block;
use hayloft_common::stamp::Stamp;
use hayloft_common::times::{CALL_DEADLINE, TRANSFER_LIFETIME};
use hayloft_common::watch;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Below this round-trip time, sending rows early saves too little to pay for the extra calls.
const MIN_EARLY_RTT: Duration = Duration::from_millis(5);
/// The deadline of calls that wait for a block. The pool excludes calls with a deadline above one minute from a node's latency statistics. Callers
/// still give up after [`CALL_DEADLINE`].
const UNMEASURED_DEADLINE: Duration = Duration::from_secs(65);

/// How long a node counts as full after it has refused a write.
const FULL_NODE_TTL: Duration = Duration::from_mins(10);

/// Ends calls that continue in the background after the put of their block has failed or was cancelled.
const BLOCK_TIMEOUT: Duration = TRANSFER_LIFETIME;

/// The plain write of an object's rows, which name a block that is not stored yet.
pub struct SingleBlockWrite {
    pub place: Hash,
    pub stamp: Stamp,
    pub write: WriteRows,
    /// Whether the block's reference is recent enough to be committed. It is called before each send.
    pub is_fresh: Arc<dyn Fn() -> bool + Send + Sync>,
}

/// The nearby nodes that have stored the block. They are one node short of a write quorum.
#[derive(Clone)]
struct NearCopies {
    epoch: u64,
    nodes: Vec<NodeId>,
    /// A node is distant if its round-trip time is above this.
    max_near_rtt: Duration,
}

/// What the gateway knows about the block.
#[derive(Clone, Default)]
struct Progress {
    near: Option<NearCopies>,
    /// When the block was known to be durable on a write quorum.
    stored_at: Option<Duration>,
}

/// Sends rows that must wait for their block.
#[derive(Clone)]
pub(super) struct DeferredRowSender {
    cluster: Arc<Cluster>,
    block: Hash,
    is_fresh: Arc<dyn Fn() -> bool + Send + Sync>,
    progress: Arc<watch::Sender<Progress>>,
    /// The nodes that may have stored the rows through an early call whose outcome is unknown.
    unanswered: Arc<Mutex<BTreeSet<NodeId>>>,
    sends_rows_with_block: bool,
}

/// Returns the future that puts the block, and the sender of `rows`, which follows its progress.
pub(super) fn begin<'a>(
    relay: &'a Relay,
    admission: Admission<'a>,
    rows: &SingleBlockWrite,
    put: PutBlock,
    envelope: Bytes,
) -> Result<(impl Future<Output = Result<(), QuorumError>> + use<'a>, DeferredRowSender), QuorumError> {
    let (cluster, block) = (relay.cluster(), put.block);
    let sealed = cluster.sealed(&rows.write).map_err(|error| QuorumError::NoQuorum {
        wanted: 1,
        answered: 0,
        errors: vec![(cluster.pool().local_id(), error)],
    })?;
    let sealed = sealed.unwrap_or_else(|| rows.write.clone());
    let digest = sealed.digest();
    let progress = Arc::new(watch::Sender::new(Progress::default()));
    let sender = progress.clone();
    let sends_rows_with_block = !has_full_replica(cluster, &block);
    let store_block = async move {
        let write = sends_rows_with_block.then_some(sealed);
        let watch_near_copies = async {
            let near = if sends_rows_with_block { near_copies(cluster, block, digest).await } else { None };
            sender.set(Progress { near, stored_at: None });
            std::future::pending().await
        };
        let put = relay.put_admitted(admission, PutBlock { write, ..put }, envelope);
        let stored: Result<(), QuorumError> = tokio::select! { biased;
            stored = put => stored,
            never = watch_near_copies => never,
        };
        let stored =
            if sends_rows_with_block { stored.map_err(QuorumError::with_rows_stored) } else { stored };
        stored.map(|()| sender.set(Progress { near: None, stored_at: Some(cluster.env().now()) }))
    };
    let is_fresh = rows.is_fresh.clone();
    Ok((
        store_block,
        DeferredRowSender {
            cluster: cluster.clone(),
            block,
            is_fresh,
            progress,
            unanswered: Arc::default(),
            sends_rows_with_block,
        },
    ))
}

/// Whether a replica of the block is short of space, or has recently run out of it. If so, the rows are not sent along with the block. A node that recovers such rows
/// after a crash must first copy their block to a quorum, and with one replica full, that would need all the others.
fn has_full_replica(cluster: &Cluster, block: &Hash) -> bool {
    let layout = cluster.layout();
    let nodes = layout.read_set(layout.partition_of(&placement_hash_of_block(block))).unwrap_or_default();
    nodes.into_iter().any(|node| {
        cluster.free_space().of(node) == Space::Short
            || cluster.pool().meter(node).last_no_space.last().is_some_and(|at| at.elapsed() < FULL_NODE_TTL)
    })
}

/// Waits for the nearby copies of a block. Returns `Some` only if they all succeed and the quorum needs exactly one more, distant node.
async fn near_copies(cluster: &Arc<Cluster>, block: Hash, write: Hash) -> Option<NearCopies> {
    let layout = cluster.layout();
    let sets = layout.write_sets(layout.partition_of(&placement_hash_of_block(&block))).ok()?;
    let [set] = &sets[..] else { return None };
    let mut nodes: Vec<(Duration, NodeId)> = set
        .iter()
        .map(|node| (cluster.preference(*node), *node))
        .filter(|(preference, _)| !preference.down)
        .map(|(preference, node)| (preference.round_trip, node))
        .collect();
    nodes.sort_unstable();
    let [near @ .., (quorum_rtt, _)] = nodes.get(..cluster.write_quorum(set.len()))? else { return None };
    let max_near_rtt = *quorum_rtt / 4;
    if *quorum_rtt < MIN_EARLY_RTT || near.last()?.0 > max_near_rtt {
        return None;
    }
    let nodes: Vec<NodeId> = near.iter().map(|(_, node)| *node).collect();
    try_join_all(nodes.iter().map(|node| await_block(cluster, layout.epoch, *node, write))).await.ok()?;
    Some(NearCopies { epoch: layout.epoch, nodes, max_near_rtt })
}

async fn await_block(cluster: &Arc<Cluster>, epoch: u64, node: NodeId, write: Hash) -> Result<(), RpcError> {
    let request = AwaitBlock { write };
    let call = cluster.call_at(epoch, node, &request, Body::empty(), UNMEASURED_DEADLINE);
    tokio::time::timeout(CALL_DEADLINE, call).await.map_err(|_| RpcError::Timeout)?.map(drop)
}

/// On the node that receives `request`: waits until a write quorum has stored the block at `epoch`.
pub async fn await_quorum(
    cluster: &Arc<Cluster>,
    epoch: u64,
    request: &WriteAfterBlock,
) -> Result<(), RpcError> {
    let layout = cluster.layout();
    let sets =
        layout.write_sets(layout.partition_of(&placement_hash_of_block(&request.block))).unwrap_or_default();
    let mut tracker = Tracker::new(&sets, |size| cluster.write_quorum(size));
    let (known, others): (Vec<NodeId>, Vec<NodeId>) =
        tracker.nodes().partition(|node| request.stored_on.contains(node));
    for node in known {
        tracker.ok(node);
    }
    let write = request.write.digest();
    let await_node = |node| async move { await_block(cluster, epoch, node, write).await.map(|()| node) };
    let mut calls: FuturesUnordered<_> = others.into_iter().map(await_node).collect();
    while let Some(result) = calls.next().await {
        if let Ok(node) = result {
            tracker.ok(node);
        }
        if tracker.state() == QuorumState::Reached {
            return Ok(());
        }
    }
    Err(RpcError::remote(RemoteCode::NotFound, format!("block {} has not reached a quorum", request.block)))
}

impl DeferredRowSender {
    pub(super) fn start(&self, epoch: u64, node: NodeId, write: &Arc<WriteRows>) -> Call<WriteRowsReply> {
        let (this, write) = (self.clone(), write.clone());
        Box::pin(async move { (node, this.call(epoch, node, write).await.map(|(reply, _)| reply)) })
    }

    /// Whether the block's nodes get the rows too. They may then store them after a crash, whatever becomes of this write.
    pub(super) fn is_sent_with_block(&self) -> bool {
        self.sends_rows_with_block
    }

    pub(super) fn stored_at(&self) -> Option<Duration> {
        self.progress.get().stored_at
    }

    /// Whether `node` may hold the rows, whatever it answers to a later call.
    pub(super) fn may_be_stored_on(&self, node: NodeId) -> bool {
        self.unanswered.lock().contains(&node)
    }

    async fn call(
        &self,
        epoch: u64,
        node: NodeId,
        write: Arc<WriteRows>,
    ) -> Result<(WriteRowsReply, Body), RpcError> {
        // A node that cannot reach the block's nodes must not hold up the write.
        let overdue = async {
            let _ = tokio::time::timeout(BLOCK_TIMEOUT, self.wait_until_durable()).await;
            tokio::time::sleep(self.cluster.hedge_delay(node, Class::Small)).await;
        };
        let early = tokio::select! { biased;
            reply = self.call_early(epoch, node, &write) => reply,
            () = overdue => None,
        };
        if let Some(reply) = early {
            return Ok(reply);
        }
        let is_stored = tokio::time::timeout(BLOCK_TIMEOUT, self.wait_until_durable()).await.is_ok();
        if !is_stored || !(self.is_fresh)() {
            return Err(RpcError::Timeout);
        }
        calls::unicast(&self.cluster, epoch, node, &write).await
    }

    /// Sends the rows before the block has a quorum. `None` if the node is not distant or the call fails.
    async fn call_early(
        &self,
        epoch: u64,
        node: NodeId,
        write: &WriteRows,
    ) -> Option<(WriteRowsReply, Body)> {
        let near =
            self.progress.wait_for(|state| state.stored_at.is_some() || state.near.is_some()).await.near?;
        let is_distant = self.cluster.preference(node).round_trip > near.max_near_rtt;
        if near.epoch != epoch || !is_distant || !(self.is_fresh)() {
            return None;
        }
        let is_first = self.unanswered.lock().insert(node);
        let request = WriteAfterBlock { write: write.clone(), block: self.block, stored_on: near.nodes };
        let call = self.cluster.call_at(epoch, node, &request, Body::empty(), UNMEASURED_DEADLINE);
        let result = tokio::time::timeout(CALL_DEADLINE, call).await.ok()?;
        if is_first && !result.as_ref().is_err_and(RpcError::maybe_executed) {
            self.unanswered.lock().remove(&node);
        }
        result.ok()
    }

    /// Waits until the block is durable on a write quorum.
    async fn wait_until_durable(&self) {
        if !self.cluster.has_bug(PlantedBug::RowBeforeBlock) {
            self.progress.wait_for(|state| state.stored_at.is_some()).await;
        }
    }
}
