//! Recovery of the rows that were staged in redo records before a crash (`common/docs/single-block.md`). A *staged row* is an object's row that was
//! saved in the redo record of the object's only block, before being applied to the tables.
//!
//! A staged row may have been acknowledged, so the node refuses requests that depend on it until it is *decided*: applied or dropped
//! (`serve::undecided`). Its block may exist only on this node, so recovery first replicates the block to a write quorum. Each row is decided
//! independently.

use crate::commit::Job;
use crate::meta::{Batch, Space};
use crate::node::{Node, StagedRow};
use crate::tables::staged;
use crate::workers::Background;
use crate::write_ahead::RedoRecord;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use hayloft_common::cas::{self, Prepared, Wanted};
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Partition, PartitionState, Share};
use hayloft_common::limits::MAX_BLOCK_SIZE;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{
    BlockRefRow, ObjectRow, Row as _, TableId, placement_hash_of, placement_hash_of_block,
};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_common::{block, codec, fragment};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::block::PutBlock;
use hayloft_proto_rpc::message::cas::PrepareRow;
use hayloft_proto_rpc::message::sync::HaveBlocks;
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode, WriteRows};
use hayloft_proto_rpc::quorum::fetch;
use hayloft_proto_rpc::quorum::{self, QuorumError, Verdict};
use hayloft_proto_rpc::transport::body::Body;
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of concurrent block puts.
const PARALLEL: usize = 4;
const RETRY: BackOff = BackOff { first: Duration::from_millis(100), longest: Duration::from_secs(1) };
/// Added to the pause for each undecided row, because every attempt reads and sends its block.
const RETRY_PER_ROW: Duration = Duration::from_millis(5);
/// The timeout for asking other replicas about a row. It is short because requests for the object are refused meanwhile, and recovery is safe
/// without an answer.
const PEER_DEADLINE: Duration = Duration::from_secs(2);
/// The maximum number of keys listed in one warning.
const WARN_KEYS: usize = 20;
/// Failed attempts between two warnings.
const WARN_EVERY: u32 = 30;
/// Failed attempts after which a copy that this node cannot read counts as lost. Until then, its disk may still come back online.
const READ_ATTEMPTS: u32 = 30;

/// Which losses a recovery attempt may treat as permanent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Assume {
    Nothing,
    UnreadableCopiesAreLost,
    OtherNodesAreLost,
}

fn assumption(node: &Node, failures: u32) -> Assume {
    if node.control.planted.has(PlantedBug::ReplayWithoutQuorum) {
        Assume::OtherNodesAreLost
    } else if failures < READ_ATTEMPTS {
        Assume::Nothing
    } else {
        Assume::UnreadableCopiesAreLost
    }
}

/// Marks the staged rows as undecided, and starts a task that decides them. The node must not serve any partition yet.
pub(super) async fn recover(node: &Arc<Node>) -> Result<(), RpcError> {
    let entries = entries(node).await?;
    if entries.is_empty() {
        return Ok(());
    }
    tracing::info!(count = entries.len(), "completing uploads that were in progress when this node stopped");
    for (key, value) in entries {
        if let Some(row) = staged_row(key.clone(), &value) {
            node.control.staged.insert(row);
        } else {
            tracing::error!("skipping staged rows that cannot be decoded");
            delete_entries(node, vec![key]).await?;
        }
    }
    let node = node.clone();
    node.env.clone().spawn("staged rows", async move {
        let mut failures = 0;
        while let Err(error) = decide_all(&node, assumption(&node, failures)).await {
            failures += 1;
            let undecided = node.control.staged.matching(|_| true);
            if failures % WARN_EVERY == 3 {
                warn(&undecided, &error);
            }
            tokio::time::sleep(RETRY.wait(failures) + RETRY_PER_ROW * undecided.len() as u32).await;
        }
        tracing::info!("the uploads are complete; this node serves their keys again");
    });
    Ok(())
}

fn warn(undecided: &[Arc<StagedRow>], error: &RpcError) {
    let name = |staged: &Arc<StagedRow>| format!("{}/{}", staged.row.bucket, staged.row.key);
    let keys: Vec<String> = undecided.iter().take(WARN_KEYS).map(name).collect();
    tracing::warn!(
        count = undecided.len(), ?keys, %error,
        "this node withholds the keys of interrupted uploads until it has copied their blocks to a write quorum; start the other nodes, \
         free space on them, or overwrite or delete these keys. If the other nodes are lost, run `hayloft meta trust`"
    );
}

/// Starts a task that requests anti-entropy whenever a partition's last staged row is decided, because anti-entropy skips the partition until then.
pub(crate) fn compare_when_decided(background: &Arc<Background>) {
    let background = background.clone();
    background.node.env.clone().spawn("staged rows watch", async move {
        loop {
            background.node.control.staged.partition_decided().await;
            background.sync.request_compare();
        }
    });
}

/// Applies the staged rows without copying their blocks, because an operator has said that the other nodes are lost.
pub(crate) async fn trust(node: &Arc<Node>) -> Result<(), RpcError> {
    decide_all(node, Assume::OtherNodesAreLost).await
}

async fn entries(node: &Node) -> Result<Vec<(Bytes, Bytes)>, RpcError> {
    let read = node.rows.blocking(|rows| {
        let mut entries = Vec::new();
        rows.engine.for_each(Space::Node, &staged::all(), &mut |key, value| {
            entries.push((key.clone(), value.clone()));
        })?;
        Ok(entries)
    });
    read.await
}

/// An entry's block reference and staged write.
fn decode(value: &[u8]) -> Option<(RowBytes, WriteRows)> {
    let RedoRecord { write, staged, .. } = codec::decode(value).ok()?;
    write.rows.into_iter().next().zip(staged)
}

fn staged_row(entry: Bytes, value: &[u8]) -> Option<StagedRow> {
    let (_, write) = decode(value)?;
    let row = codec::decode(&write.rows.first()?.bytes).ok()?;
    let partition = Partition(staged::partition_of(&entry)?);
    Some(StagedRow { entry, partition, row, has_events: !write.events.is_empty() })
}

/// Deletes staged entries. This commit's sync also makes the applied rows durable.
async fn delete_entries(node: &Node, keys: Vec<Bytes>) -> Result<(), RpcError> {
    let batch = Batch::of_deletes(Space::Node, keys);
    node.rows.plane()?.commit.submit(Job::entries(batch)).await?;
    Ok(())
}

/// Makes one attempt for every row. Fails if any stays undecided.
async fn decide_all(node: &Node, assume: Assume) -> Result<(), RpcError> {
    let attempt = |row: Arc<StagedRow>| async move { decide(node, &row, assume).await.map(|()| row) };
    let rows = node.control.staged.matching(|_| true);
    let results: Vec<_> = stream::iter(rows).map(attempt).buffer_unordered(PARALLEL).collect().await;
    let keys = results.iter().flatten().map(|row| row.entry.clone()).collect();
    delete_entries(node, keys).await?;
    for row in results.iter().flatten() {
        node.control.staged.remove(row);
    }
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Applies a staged row, unless it is superseded, was never acknowledged, or its partition has left this node.
async fn decide(node: &Node, staged: &Arc<StagedRow>, assume: Assume) -> Result<(), RpcError> {
    let entry = entry_if_needed(node, staged, assume).await?;
    let Some((reference, write)) = entry.and_then(|(_, value)| decode(&value)) else { return Ok(()) };
    let (tables, row) = (node.rows.plane()?.tables, staged.clone());
    let events = WriteRows::new(WriteMode::Merge, write.events.clone());
    if !node.rows.blocking(move |rows| Ok(tables.supersedes(&*rows.engine.snapshot(), &row.row))).await? {
        let write = match replicate(node, reference, assume).await {
            Ok(true) if assume == Assume::OtherNodesAreLost || !fence(node, &staged.row).await => write,
            Ok(_) => return Ok(()),
            Err(error) => copy_from_peers(node, &staged.row).await.ok_or(error)?,
        };
        apply(node, staged, write, assume).await?;
    }
    // Store the events even if the write has been superseded, because it may have been acknowledged.
    if staged.has_events { apply(node, staged, events, assume).await } else { Ok(()) }
}

/// Fetches another replica's row of the object, if it is at least as new as `row`. Such a row is safe to apply, because no node stores a row before
/// its block is on a write quorum.
async fn copy_from_peers(node: &Node, row: &ObjectRow) -> Option<WriteRows> {
    let (cluster, read) = (&node.control.cluster, staged::read_request_for(row));
    let is_as_new = |copy: ObjectRow| {
        copy.stamp >= row.stamp && staged::read_request_for(&copy) == read && copy.validate().is_ok()
    };
    for other in other_replicas(node, &placement_hash_of(&read.partition_key)) {
        let epoch = cluster.layout().epoch;
        if cluster.pool().peer_stats(other).connected
            && let Ok((reply, _)) = cluster.call_at(epoch, other, &read, Body::empty(), PEER_DEADLINE).await
            && let Some(bytes) = reply.row
            && codec::decode(&bytes).is_ok_and(is_as_new)
        {
            let copy = RowBytes { table: TableId::Object, bytes: bytes.into_vec() };
            return Some(WriteRows::new(WriteMode::Merge, vec![copy]));
        }
    }
    None
}

/// Fences the write on the other replicas. Returns true if all promise to refuse it and none has stored it, which proves that it never was or will be
/// acknowledged. Such a write is dropped, because applying it would change the object long after the upload failed.
async fn fence(node: &Node, row: &ObjectRow) -> bool {
    let Some(ballot) = row.stamp.successor().map(cas::ballot) else { return false };
    let (cluster, others) =
        (&node.control.cluster, other_replicas(node, &placement_hash_of(&row.partition_key())));
    let layout = cluster.layout();
    if others.is_empty()
        || layout.is_changing()
        || !others.iter().all(|id| cluster.pool().peer_stats(*id).connected)
    {
        return false;
    }
    let request = PrepareRow { row: staged::read_request_for(row), ballot, wanted: Wanted::Anything };
    let query_peer =
        |other: &NodeId| cluster.call_at(layout.epoch, *other, &request, Body::empty(), PEER_DEADLINE);
    let is_older =
        |stored: &[u8]| codec::decode::<ObjectRow>(stored).is_ok_and(|stored| stored.stamp < row.stamp);
    futures::future::try_join_all(others.iter().map(query_peer)).await.is_ok_and(|responses| {
        responses.iter().all(|(response, _)| {
            matches!(response.reply, Prepared::Promised { .. })
                && response.row.as_ref().is_none_or(|stored| is_older(stored))
        })
    })
}

fn other_replicas(node: &Node, placement: &Hash) -> Vec<NodeId> {
    let layout = node.control.cluster.layout();
    let mut others = layout.write_sets(layout.partition_of(placement)).unwrap_or_default().concat();
    others.retain(|other| *other != node.id);
    others
}

async fn apply(node: &Node, staged: &StagedRow, rows: WriteRows, assume: Assume) -> Result<(), RpcError> {
    let Some((epoch, _)) = entry_if_needed(node, staged, assume).await? else { return Ok(()) };
    match node.rows.submit_at(epoch, Job::rows(rows).without_sync()).await {
        // These errors also decide the row. An invalid write was refused before the crash too, and a corrupt stored row will be replaced by another
        // node's.
        Ok(_) | Err(RpcError::Remote { code: RemoteCode::BadRequest | RemoteCode::Corrupt, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The current epoch and the row's entry, unless its partition has moved away or was dropped.
async fn entry_if_needed(
    node: &Node,
    staged: &StagedRow,
    assume: Assume,
) -> Result<Option<(u64, Bytes)>, RpcError> {
    let (layout, key) = (node.control.cluster.layout(), staged.entry.clone());
    let state = node.control.layout_store.state(staged.partition);
    if !layout.holds(node.id, staged.partition) || state == PartitionState::Leftover {
        return Ok(None);
    }
    let entry = node.rows.blocking(move |rows| Ok(rows.engine.get(Space::Node, &key)?)).await?;
    // Do not apply rows to a partition that is about to be copied again from other replicas, which also drops this entry. A row applied meanwhile
    // could revive an object whose tombstone was garbage collected.
    let is_lost = [state, node.control.layout_store.state(staged.partition)] != [PartitionState::Member; 2];
    if entry.is_some() && is_lost && assume != Assume::OtherNodesAreLost {
        return Err(RpcError::remote(RemoteCode::NotReady, "the partition is waiting to be refilled"));
    }
    Ok(entry.map(|entry| (layout.epoch, entry)))
}

/// Puts a block and its reference on a write quorum. False if the upload was never acknowledged, or has been replaced and released.
async fn replicate(node: &Node, reference: RowBytes, assume: Assume) -> Result<bool, RpcError> {
    let Ok(BlockRefRow { block, .. }) = codec::decode(&reference.bytes) else { return Ok(false) };
    let cluster = &node.control.cluster;
    let envelope = match own_copy(node, block, assume).await? {
        Some(envelope) if fragment::index_of(&envelope).is_none() => envelope,
        _ if assume == Assume::OtherNodesAreLost => return Ok(false),
        fragment => {
            let check = |envelope: Bytes| block::open(&envelope, &block, MAX_BLOCK_SIZE).map(|_| envelope);
            match fetch::block(cluster, block, crate::limits::MAX_STORED_BLOCK, fragment, check).await {
                Ok(found) => found.value,
                Err(QuorumError::NoQuorum { errors, .. }) if errors.iter().all(|(_, e)| e.is_bad_copy()) => {
                    return Ok(false);
                }
                Err(error) => return Err(not_ready(&error)),
            }
        }
    };
    if assume == Assume::OtherNodesAreLost {
        return Ok(true);
    }
    let put = PutBlock::new(block, reference);
    let Err(error) =
        quorum::write(cluster, placement_hash_of_block(&block), put, envelope, |()| Verdict::Accept).await
    else {
        return Ok(true);
    };
    let errors = if let QuorumError::NoQuorum { errors, .. } = &error { &errors[..] } else { &[] };
    let is_full = |error: &RpcError| matches!(error, RpcError::Remote { code: RemoteCode::NoSpace, .. });
    let is_released = errors.iter().any(|(_, error)| error.is_conflict());
    if is_released
        || (errors.iter().any(|(_, error)| is_full(error)) && is_stored_only_locally(node, block).await)
    {
        return Ok(false);
    }
    Err(not_ready(&error))
}

/// Whether there are other replicas, and all answer that they lack the block.
async fn is_stored_only_locally(node: &Node, block: Hash) -> bool {
    let cluster = &node.control.cluster;
    let (layout, others) = (cluster.layout(), other_replicas(node, &placement_hash_of_block(&block)));
    let request = HaveBlocks { blocks: vec![block] };
    let query_peer =
        |other: &NodeId| cluster.call_at(layout.epoch, *other, &request, Body::empty(), CALL_DEADLINE);
    let responses = futures::future::try_join_all(others.iter().map(query_peer)).await.unwrap_or_default();
    !responses.is_empty() && responses.iter().all(|(reply, _)| reply.shares() == [Share::Nothing])
}

async fn own_copy(node: &Node, block: Hash, assume: Assume) -> Result<Option<Bytes>, RpcError> {
    // Hold the block's lock, because a copy that compaction moves during the read would appear lost.
    let _lock = node.blocks.locks.of(&block).read().await;
    let Some(location) = node.blocks.locate(block).await? else { return Ok(None) };
    match node.blocks.store.get(&block, &location).await {
        Err(error)
            if assume == Assume::Nothing
                && !(error.is_lost_copy() && node.blocks.store.is_readable(&location)) =>
        {
            Err(error.into())
        }
        read => Ok(read.ok()),
    }
}

fn not_ready(error: &QuorumError) -> RpcError {
    RpcError::remote(RemoteCode::NotReady, error.to_string())
}
