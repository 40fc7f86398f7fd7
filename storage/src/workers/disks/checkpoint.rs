//! Checkpointing and crash recovery for the write-ahead records that are stored next to blocks (`write_ahead.rs`). A background task
//! advances each disk's checkpoint, and at startup the records after the checkpoints are replayed.

use super::staged_rows;
use crate::blocks::{DiskAddress, DiskId, Location, StoredRedo};
use crate::commit::{CommitError, Job};
use crate::meta::{Batch, Space};
use crate::node::{Node, index_entry};
use crate::write_ahead::{self, CheckpointUpdate, Recovery, RedoRecord};
use futures::stream::{self, StreamExt as _};
use hayloft_common::codec;
use hayloft_common::schema::placement_hash_of_block;
use hayloft_proto_rpc::error::RpcError;
use std::sync::Arc;
use std::time::Duration;

/// The time between checkpoints.
const INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for a disk to report its append position, and for puts in flight to finish. On expiry, the checkpoint does not advance.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of records that are replayed concurrently.
const PARALLEL: usize = 64;

/// Starts the task that advances the checkpoints periodically.
pub fn watch(node: &Arc<Node>) {
    let node = node.clone();
    let env = node.env.clone();
    env.spawn("redo checkpoints", async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if let Err(error) = advance(&node, false).await {
                tracing::debug!(%error, "cannot advance the write-ahead checkpoints; retrying");
            }
        }
    });
}

/// Advances the checkpoints of active disks and removes those of idle ones. With `remove_all`, for a clean shutdown, it removes both kinds.
pub async fn advance(node: &Node, remove_all: bool) -> Result<(), RpcError> {
    let _updating = node.blocks.checkpoints.updating.lock().await;
    let update = node.blocks.checkpoints.plan_update(remove_all);
    if update.advance.is_empty() && update.remove.is_empty() {
        return Ok(());
    }
    let committed = commit_update(node, &update).await;
    node.blocks.checkpoints.finish_update(update, committed.is_ok());
    committed
}

/// Advances the checkpoints if a replay would read this closed segment.
pub(super) async fn advance_past(node: &Node, disk: DiskId, segment: u32) -> Result<(), RpcError> {
    let key = write_ahead::checkpoint_key(disk);
    let stored = node.rows.read_inline(move |rows| Ok(rows.engine.get(Space::Node, &key)?)).await?;
    match stored.and_then(|stored| Location::decode(&stored).ok()).map(|checkpoint| checkpoint.place) {
        Some(DiskAddress::Packed { segment: first, .. }) if first <= segment => advance(node, false).await,
        _ => Ok(()),
    }
}

async fn commit_update(node: &Node, update: &CheckpointUpdate) -> Result<(), RpcError> {
    let mut batch = Batch::new();
    for disk in &update.advance {
        // A disk that hangs or is missing keeps its old checkpoint.
        if let Ok(Ok(end)) = tokio::time::timeout(CHECKPOINT_TIMEOUT, node.blocks.store.end(*disk)).await {
            batch.extend(write_ahead::checkpoint_entry(&end));
        }
    }
    // Every put that wrote a record before those positions has started by now. Once these puts finish, their rows are in the engine, and
    // the synced commit below makes them durable.
    if !node.blocks.checkpoints.wait_for_puts(&node.env, CHECKPOINT_TIMEOUT).await {
        return Err(RpcError::Timeout);
    }
    for disk in &update.remove {
        batch.delete(Space::Node, write_ahead::checkpoint_key(*disk));
    }
    node.rows.plane()?.commit.submit(Job::entries(batch)).await?;
    Ok(())
}

/// Replays the records found at startup, then deletes their checkpoints. This must finish before the node serves requests.
pub async fn replay(node: &Arc<Node>, recovery: Recovery) -> Result<(), RpcError> {
    replay_all(node, recovery.records).await?;
    node.rows.blocking(move |rows| Ok(write_ahead::delete_checkpoints(&*rows.engine, recovery.read)?)).await
}

/// Replays records concurrently. Their order does not matter, because rows merge.
pub(crate) async fn replay_all(node: &Arc<Node>, records: Vec<StoredRedo>) -> Result<(), RpcError> {
    if !records.is_empty() {
        tracing::info!(records = records.len(), "replaying write-ahead records");
    }
    let mut replays = stream::iter(records).map(|stored| replay_one(node, stored)).buffer_unordered(PARALLEL);
    while let Some(result) = replays.next().await {
        result?;
    }
    staged_rows::recover(node).await
}

async fn replay_one(node: &Node, StoredRedo { block, location, redo }: StoredRedo) -> Result<(), RpcError> {
    let RedoRecord { mut epoch, write, staged } = match codec::decode(&redo) {
        Ok(redo) => redo,
        Err(error) => {
            tracing::error!(%block, %error, "skipping a write-ahead record that cannot be decoded");
            return Ok(());
        }
    };
    let _guard = node.blocks.locks.of(&block).write().await;
    let is_indexed = node.blocks.locate(block).await?.is_some_and(|at| node.blocks.store.is_readable(&at));
    let mut entries = if is_indexed { Batch::new() } else { index_entry(block, &location) };
    if let Some(staged) = staged {
        let key = node.rows.read_tables(move |tables, view| tables.staged_key(view, &staged));
        if let Some(key) = key.await? {
            entries.put(Space::Node, key, redo);
            // Use the current epoch, so that a layout forced while the node was stopped does not lose acknowledged rows.
            let layout = node.control.cluster.layout();
            if layout.holds(node.id, layout.partition_of(&placement_hash_of_block(&block))) {
                epoch = layout.epoch;
            }
        }
    }
    let job = Job::block(write, entries).without_sync().at_epoch(epoch);
    match node.rows.plane()?.commit.submit(job).await {
        Ok(_) | Err(CommitError::StaleEpoch) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
