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
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use hayloft_common::layout::{Partition, PartitionState};
use hayloft_common::limits::MAX_BLOCK_SIZE;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{BlockRefRow, place_of_block};
use hayloft_common::{block, codec, fragment};
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::fanout::{self, FanoutError, Verdict};
use hayloft_proto::fetch;
use hayloft_proto::message::block::PutBlock;
use hayloft_proto::message::table::RowBytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Blocks that are put at once.
const PARALLEL: usize = 4;
const RETRY: BackOff = BackOff { first: Duration::from_millis(100), longest: Duration::from_secs(1) };
/// Failed attempts between two warnings.
const WARN_EVERY: u32 = 30;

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
        while let Err(error) = apply_all(&node, node.control.planted.has(PlantedBug::ReplayAlone)).await {
            failures += 1;
            if failures % WARN_EVERY == 3 {
                tracing::warn!(
                    %error,
                    "this node serves no metadata until it has copied the blocks of its last uploads to a quorum; start the other \
                     nodes, or run `hayloft meta trust` if they are lost"
                );
            }
            tokio::time::sleep(RETRY.wait(failures)).await;
        }
        node.control.recoveries.fetch_sub(1, Ordering::SeqCst);
    });
    Ok(())
}

/// Applies the staged rows without copying their blocks, because an operator has said that the other nodes are lost.
pub(crate) async fn trust(node: &Arc<Node>) -> Result<(), RpcError> {
    apply_all(node, true).await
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

async fn apply_all(node: &Node, is_alone: bool) -> Result<(), RpcError> {
    let finish = |(key, value): (Bytes, Bytes)| async move {
        apply(node, &key, &value, is_alone).await?;
        let mut done = Batch::new();
        done.delete(Space::Node, key);
        node.rows.plane()?.commit.submit(Job::entries(done)).await?;
        Ok::<(), RpcError>(())
    };
    let mut results = stream::iter(entries(node).await?).map(finish).buffer_unordered(PARALLEL);
    while let Some(result) = results.next().await {
        result?;
    }
    Ok(())
}

/// Applies the rows of an entry, unless they are no longer needed. After an error it must be called again.
async fn apply(node: &Node, key: &Bytes, value: &Bytes, is_alone: bool) -> Result<(), RpcError> {
    let Ok(RedoRecord { write, staged: Some(rows), .. }) = codec::decode(value) else {
        tracing::error!("skipping staged rows that cannot be decoded");
        return Ok(());
    };
    let Some(reference) = write.rows.into_iter().next() else { return Ok(()) };
    if epoch_if_needed(node, key).await?.is_none() || !replicate(node, reference, is_alone).await? {
        return Ok(());
    }
    let Some(epoch) = epoch_if_needed(node, key).await? else { return Ok(()) };
    match node.rows.submit_at(epoch, Job::rows(rows)).await {
        // The write was refused before the crash too, or the stored row is corrupt and will be replaced by another node's.
        Ok(_) | Err(RpcError::Remote { code: RemoteCode::BadRequest | RemoteCode::Corrupt, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The current epoch, unless the entry's partition is being dropped or was dropped. The entry goes with the partition.
async fn epoch_if_needed(node: &Node, key: &Bytes) -> Result<Option<u64>, RpcError> {
    let (layout, key) = (node.control.cluster.layout(), key.clone());
    let is_member = staged::partition_of(&key).map(Partition).is_some_and(|partition| {
        layout.holds(node.id, partition)
            && node.control.layout_store.state(partition) == PartitionState::Member
    });
    let exists = node.rows.blocking(move |rows| Ok(rows.engine.get(Space::Node, &key)?.is_some())).await?;
    Ok((is_member && exists).then_some(layout.epoch))
}

/// Puts a block and its reference on a write quorum. False if no node has the block, or if the version has been replaced and released.
async fn replicate(node: &Node, reference: RowBytes, is_alone: bool) -> Result<bool, RpcError> {
    let Ok(BlockRefRow { block, .. }) = codec::decode(&reference.bytes) else { return Ok(false) };
    let cluster = &node.control.cluster;
    let envelope = match own_copy(node, block).await? {
        Some(envelope) if fragment::index_of(&envelope).is_none() => envelope,
        _ if is_alone => return Ok(false),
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
    if is_alone {
        return Ok(true);
    }
    let put = PutBlock::new(block, reference);
    match fanout::write(cluster, place_of_block(&block), put, envelope, |()| Verdict::Accept).await {
        Ok(_) => Ok(true),
        Err(FanoutError::NoQuorum { errors, .. }) if errors.iter().any(|(_, e)| e.is_conflict()) => Ok(false),
        Err(error) => Err(not_ready(&error)),
    }
}

async fn own_copy(node: &Node, block: Hash) -> Result<Option<Bytes>, RpcError> {
    let Some(location) = node.blocks.locate(block).await? else { return Ok(None) };
    Ok(node.blocks.store.get(&block, &location).await.ok())
}

fn not_ready(error: &FanoutError) -> RpcError {
    RpcError::remote(RemoteCode::NotReady, error.to_string())
}
