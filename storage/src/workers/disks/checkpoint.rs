//! Checkpointing and crash recovery for the write-ahead records that are stored next to blocks (`write_ahead.rs`). A background task
//! advances each disk's checkpoint, and at startup the records after the checkpoints are replayed.

use crate::blocks::Noted;
use crate::commit::{CommitError, Job};
use crate::meta::{Batch, Space};
use crate::node::{Node, index_entry};
use crate::notes::{self, Found, MarksToMove, Note};
use futures::stream::{self, StreamExt as _};
use hayloft_common::codec;
use hayloft_proto::error::RpcError;
use std::sync::Arc;
use std::time::Duration;

/// The time between checkpoints.
const INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for a disk to report where its blocks end, and for puts in flight to finish. On expiry, the checkpoint does not advance.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of notes that are replayed concurrently.
const PARALLEL: usize = 64;

/// Starts the task that advances the checkpoints periodically.
pub fn watch(node: &Arc<Node>) {
    let node = node.clone();
    let env = node.env.clone();
    env.spawn("notes", async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if let Err(error) = move_marks(&node, false).await {
                tracing::debug!(%error, "cannot advance the write-ahead checkpoints; retrying");
            }
        }
    });
}

/// Advances the checkpoints of active disks and removes those of idle ones. With `away`, for a clean shutdown, it removes both kinds.
pub async fn move_marks(node: &Node, away: bool) -> Result<(), RpcError> {
    let marks = node.blocks.notes.marks_to_move(away);
    if marks.up.is_empty() && marks.away.is_empty() {
        return Ok(());
    }
    let moved = write_marks(node, &marks).await;
    node.blocks.notes.are_moved(marks, moved.is_ok());
    moved
}

async fn write_marks(node: &Node, marks: &MarksToMove) -> Result<(), RpcError> {
    let mut batch = Batch::new();
    for disk in &marks.up {
        // A disk that hangs or is missing keeps its old checkpoint.
        if let Ok(Ok(end)) = tokio::time::timeout(CHECKPOINT_TIMEOUT, node.blocks.store.end(*disk)).await {
            notes::set_mark(&mut batch, &end);
        }
    }
    // Every put that wrote a note before those positions has started by now. Once these puts finish, their rows are in the engine, and
    // the synced commit below makes them durable.
    if !node.blocks.notes.wait_for_puts(&node.env, CHECKPOINT_TIMEOUT).await {
        return Err(RpcError::Timeout);
    }
    for disk in &marks.away {
        batch.delete(Space::Node, notes::mark_key(*disk));
    }
    node.rows.plane()?.commit.submit(Job::entries(batch)).await?;
    Ok(())
}

/// Replays the notes found at startup, then deletes their checkpoints. This must finish before the node serves requests.
pub async fn carry_out(node: &Arc<Node>, found: Found) -> Result<(), RpcError> {
    carry_out_all(node, found.notes).await?;
    node.rows.blocking(move |rows| Ok(notes::forget(&*rows.engine, found.read)?)).await
}

/// Replays notes concurrently. Their order does not matter, because rows merge.
pub(crate) async fn carry_out_all(node: &Arc<Node>, notes: Vec<Noted>) -> Result<(), RpcError> {
    if !notes.is_empty() {
        tracing::info!(notes = notes.len(), "replaying write-ahead records");
    }
    let mut carried = stream::iter(notes).map(|noted| carry_out_one(node, noted)).buffer_unordered(PARALLEL);
    while let Some(done) = carried.next().await {
        done?;
    }
    Ok(())
}

async fn carry_out_one(node: &Node, Noted { block, location, note }: Noted) -> Result<(), RpcError> {
    let Note { epoch, write } = match codec::decode(&note) {
        Ok(note) => note,
        Err(error) => {
            tracing::error!(%block, %error, "skipping a write-ahead record that cannot be decoded");
            return Ok(());
        }
    };
    let _alone = node.blocks.locks.of(&block).write().await;
    let known = node.blocks.locate(block).await?.is_some_and(|at| node.blocks.store.is_readable(&at));
    let index = if known { Batch::new() } else { index_entry(block, &location) };
    let job = Job::block(write, index).noted().at_epoch(epoch);
    match node.rows.plane()?.commit.submit(job).await {
        Ok(done) if !known && done.is_written() => node.blocks.store.remember(&location),
        Ok(_) | Err(CommitError::StaleEpoch) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
