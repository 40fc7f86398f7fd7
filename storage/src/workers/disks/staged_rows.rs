//! Recovery of the rows that were staged in redo records before a crash (`common/docs/single-block.md`).
//!
//! Such rows may have been acknowledged, so the node serves no rows until it has applied them. Their block may also have reached no other
//! node, so it is first put on a write quorum. Blocks are served meanwhile, which lets all nodes recover at once.

use crate::commit::Job;
use crate::meta::{Batch, Direction, Space, Step};
use crate::node::Node;
use crate::tables::staged;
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
use hayloft_common::schema::{BlockRefRow, ObjectRow, Row as _, TableId, place_of, place_of_block};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_common::{block, codec, fragment};
use hayloft_proto::body::Body;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::fanout::{self, FanoutError, Verdict};
use hayloft_proto::fetch;
use hayloft_proto::message::block::PutBlock;
use hayloft_proto::message::cas::PrepareRow;
use hayloft_proto::message::sync::HaveBlocks;
use hayloft_proto::message::table::{ReadRow, RowBytes, WriteRows};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Blocks that are put at once.
const PARALLEL: usize = 4;
const RETRY: BackOff = BackOff { first: Duration::from_millis(100), longest: Duration::from_secs(1) };
/// Short, because the node serves no rows meanwhile, and a row that is not fenced is merely applied late.
const FENCE_DEADLINE: Duration = Duration::from_secs(2);
/// Failed attempts between two warnings.
const WARN_EVERY: u32 = 30;
/// Failed attempts after which a copy that this node cannot read counts as lost. Its disk may only be returning.
const READ_ATTEMPTS: u32 = 30;

/// What an attempt may assume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Assume {
    Nothing,
    UnreadableCopiesAreLost,
    OtherNodesAreLost,
}

fn assumption(node: &Node, failures: u32) -> Assume {
    if node.control.planted.has(PlantedBug::ReplayAlone) {
        Assume::OtherNodesAreLost
    } else if failures < READ_ATTEMPTS {
        Assume::Nothing
    } else {
        Assume::UnreadableCopiesAreLost
    }
}

/// If there are staged rows, stops serving rows until a background task has applied them.
pub(super) async fn recover(node: &Arc<Node>) -> Result<(), RpcError> {
    let count = entries(node).await?.len();
    if count == 0 {
        return Ok(());
    }
    tracing::info!(count, "completing uploads that were in progress when this node stopped");
    node.control.recoveries.fetch_add(1, Ordering::SeqCst);
    let node = node.clone();
    node.env.clone().spawn("staged rows", async move {
        let mut failures = 0;
        while let Err(error) = apply_all(&node, assumption(&node, failures)).await {
            failures += 1;
            if failures % WARN_EVERY == 3 {
                tracing::warn!(
                    %error,
                    "this node serves no metadata until it has copied the blocks of its last uploads to a write quorum; start the \
                     other nodes or free space on them, or end the wait with `hayloft meta trust`"
                );
            }
            tokio::time::sleep(RETRY.wait(failures)).await;
        }
        node.control.recoveries.fetch_sub(1, Ordering::SeqCst);
        tracing::info!("the uploads are complete; this node serves metadata again");
    });
    Ok(())
}

/// Applies the staged rows without copying their blocks, because an operator has said that the other nodes are lost.
pub(crate) async fn trust(node: &Arc<Node>) -> Result<(), RpcError> {
    apply_all(node, Assume::OtherNodesAreLost).await
}

async fn entries(node: &Node) -> Result<Vec<(Bytes, Bytes)>, RpcError> {
    node.rows
        .blocking(|rows| {
            let mut entries = Vec::new();
            rows.engine.scan(Space::Node, &staged::all(), Direction::Forward, &mut |key, value| {
                entries.push((key.clone(), value.clone()));
                Step::Next
            })?;
            Ok(entries)
        })
        .await
}

/// Blocks are copied concurrently. Rows are applied in the order of their stamps, so that none loses its event to a later one.
async fn apply_all(node: &Node, assume: Assume) -> Result<(), RpcError> {
    let prepare = |(key, value): (Bytes, Bytes)| async move {
        let rows = rows_to_apply(node, &key, &value, assume).await?;
        Ok::<_, RpcError>((key, rows))
    };
    let mut prepared = stream::iter(entries(node).await?).map(prepare).buffered(PARALLEL);
    let mut ready = Vec::new();
    let mut result = Ok(());
    while let Some(next) = prepared.next().await {
        match next {
            Ok(entry) => ready.push(entry),
            Err(error) => {
                result = Err(error);
                break;
            }
        }
    }
    drop(prepared);
    let mut done = Batch::new();
    for (key, rows) in ready {
        if let Some(rows) = rows {
            apply(node, &key, rows).await?;
        }
        done.delete(Space::Node, key);
    }
    // This sync also makes the rows durable.
    node.rows.plane()?.commit.submit(Job::entries(done)).await?;
    result
}

/// The rows of an entry, once their block is on a write quorum. `None` if they are not needed.
async fn rows_to_apply(
    node: &Node,
    key: &Bytes,
    value: &Bytes,
    assume: Assume,
) -> Result<Option<WriteRows>, RpcError> {
    let Ok(RedoRecord { write, staged, .. }) = codec::decode(value) else {
        tracing::error!("skipping staged rows that cannot be decoded");
        return Ok(None);
    };
    let Some(reference) = write.rows.into_iter().next() else { return Ok(None) };
    let is_needed = epoch_if_needed(node, key).await?.is_some() && replicate(node, reference, assume).await?;
    let Some(rows) = staged.filter(|_| is_needed) else { return Ok(None) };
    let is_void = assume != Assume::OtherNodesAreLost && fence(node, &rows).await;
    Ok((!is_void).then_some(rows))
}

/// Makes the other replicas refuse a write. True if all of them do, and none has stored it: it then was never acknowledged and never will
/// be. Applying it would change an object behind the back of its change feed, or in a bucket that has been deleted.
async fn fence(node: &Node, write: &WriteRows) -> bool {
    let Some(row) = write.rows.first().and_then(|row| codec::decode::<ObjectRow>(&row.bytes).ok()) else {
        return false;
    };
    let Some(ballot) = row.stamp.right_above().map(cas::ballot) else { return false };
    let (cluster, others) = (&node.control.cluster, other_replicas(node, &place_of(&row.partition_key())));
    let layout = cluster.layout();
    if others.is_empty()
        || layout.is_changing()
        || !others.iter().all(|id| cluster.pool().peer_stats(*id).connected)
    {
        return false;
    }
    let read =
        ReadRow { table: TableId::Object, partition_key: row.partition_key(), sort_key: row.sort_key() };
    let request = PrepareRow { row: read, ballot, wanted: Wanted::Anything };
    let ask = |other: &NodeId| cluster.call_at(layout.epoch, *other, &request, Body::empty(), FENCE_DEADLINE);
    let is_older =
        |stored: &[u8]| codec::decode::<ObjectRow>(stored).is_ok_and(|stored| stored.stamp < row.stamp);
    futures::future::try_join_all(others.iter().map(ask)).await.is_ok_and(|answers| {
        answers.iter().all(|(answer, _)| {
            matches!(answer.reply, Prepared::Promised { .. })
                && answer.row.as_ref().is_none_or(|stored| is_older(stored))
        })
    })
}

fn other_replicas(node: &Node, place: &Hash) -> Vec<NodeId> {
    let layout = node.control.cluster.layout();
    let mut others = layout.write_sets(layout.partition_of(place)).unwrap_or_default().concat();
    others.retain(|other| *other != node.id);
    others
}

async fn apply(node: &Node, key: &Bytes, rows: WriteRows) -> Result<(), RpcError> {
    let Some(epoch) = epoch_if_needed(node, key).await? else { return Ok(()) };
    match node.rows.submit_at(epoch, Job::rows(rows).without_sync()).await {
        // The write was refused before the crash too, or the stored row is corrupt and will be replaced by another node's.
        Ok(_) | Err(RpcError::Remote { code: RemoteCode::BadRequest | RemoteCode::Corrupt, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The current epoch, unless the entry's partition has moved away. The entry is dropped with the partition's rows.
async fn epoch_if_needed(node: &Node, key: &Bytes) -> Result<Option<u64>, RpcError> {
    let (layout, key) = (node.control.cluster.layout(), key.clone());
    let is_member = staged::partition_of(&key).map(Partition).is_some_and(|partition| {
        layout.holds(node.id, partition)
            && node.control.layout_store.state(partition) != PartitionState::Leftover
    });
    let exists = node.rows.blocking(move |rows| Ok(rows.engine.get(Space::Node, &key)?.is_some())).await?;
    Ok((is_member && exists).then_some(layout.epoch))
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
                Err(FanoutError::NoQuorum { errors, .. }) if errors.iter().all(|(_, e)| e.is_bad_copy()) => {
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
        fanout::write(cluster, place_of_block(&block), put, envelope, |()| Verdict::Accept).await
    else {
        return Ok(true);
    };
    let errors = if let FanoutError::NoQuorum { errors, .. } = &error { &errors[..] } else { &[] };
    let is_full = |error: &RpcError| matches!(error, RpcError::Remote { code: RemoteCode::NoSpace, .. });
    let is_released = errors.iter().any(|(_, error)| error.is_conflict());
    if is_released || (errors.iter().any(|(_, error)| is_full(error)) && is_only_here(node, block).await) {
        return Ok(false);
    }
    Err(not_ready(&error))
}

/// Whether there are other replicas, and all answer that they lack the block.
async fn is_only_here(node: &Node, block: Hash) -> bool {
    let cluster = &node.control.cluster;
    let (layout, others) = (cluster.layout(), other_replicas(node, &place_of_block(&block)));
    let request = HaveBlocks { blocks: vec![block] };
    let ask = |other: &NodeId| cluster.call_at(layout.epoch, *other, &request, Body::empty(), CALL_DEADLINE);
    let answers = futures::future::try_join_all(others.iter().map(ask)).await.unwrap_or_default();
    !answers.is_empty() && answers.iter().all(|(reply, _)| reply.shares() == [Share::Nothing])
}

async fn own_copy(node: &Node, block: Hash, assume: Assume) -> Result<Option<Bytes>, RpcError> {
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

fn not_ready(error: &FanoutError) -> RpcError {
    RpcError::remote(RemoteCode::NotReady, error.to_string())
}
