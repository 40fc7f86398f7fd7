//! Operations on this node's copy of one block: store, move, trim, discard as corrupt, and release.
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing. To *trim* a copy is to reduce
//! it to that share. A *retained copy* is a block copy that was removed from the index, but stays on disk because a recovery point may need it.
//!
//! Invariant B8: a task that removes or replaces a copy holds the block's lock exclusively, from reading the index to its last change
//! on disk. A put holds the lock shared, from its first byte to its commit. An index entry therefore never points to removed bytes.

use super::block_fragments;
use super::disk_records::try_save_records;
use crate::blocks::{BlockError, DiskAddress, DiskId, Location, Purpose, RetainedCopy};
use crate::budget::Priority;
use crate::commit::Job;
use crate::data_disks::{COPY_SPACES, decode_copy};
use crate::meta::{Batch, KeyRange, Space};
use crate::node::{Node, index_entry, retained_at};
use crate::tables::queue::{self, Work};
use crate::workers::state::block_state::StrayBytes;
use crate::workers::support::pull::read_blocking;
use crate::workers::{Background, WorkerError};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Share;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{StorageClass, placement_hash_of_block};
use hayloft_proto_rpc::error::RpcError;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{RwLockWriteGuard, SemaphorePermit};

/// How long to wait for puts that hold the same lock. New puts are blocked during the wait.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a disk operation under a block's lock. A write may still complete later: see [`PutGuard`].
const DISK_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of discarded whole copies tracked so that resync restores them whole. For further blocks, it restores only this node's share.
const MAX_LOST_WHOLE: usize = 100_000;
/// Index entries read at once.
const INDEX_PAGE: usize = 65_536;

/// Locks a block exclusively, which excludes all puts.
async fn lock<'a>(node: &'a Node, block: &Hash) -> Result<RwLockWriteGuard<'a, ()>, WorkerError> {
    let lock = node.blocks.locks.of(block).write();
    tokio::time::timeout(LOCK_TIMEOUT, lock)
        .await
        .map_err(|_| WorkerError::Other("timed out waiting for puts that hold the block's lock".into()))
}

/// Waits until every put that was under way has had its index entry committed, or has failed.
pub(crate) async fn wait_for_puts(node: &Arc<Node>) -> Result<(), WorkerError> {
    for lock in node.blocks.locks.all() {
        let waited = tokio::time::timeout(LOCK_TIMEOUT, lock.write()).await;
        drop(waited.map_err(|_| WorkerError::Other("timed out waiting for puts in flight".into()))?);
    }
    // A cancelled put has released its lock, but may still have a job in the commit queue.
    Ok(node.rows.plane()?.commit.barrier().await?)
}

async fn with_timeout<T>(operation: impl Future<Output = Result<T, BlockError>>) -> Result<T, WorkerError> {
    match tokio::time::timeout(DISK_TIMEOUT, operation).await {
        Ok(done) => Ok(done?),
        Err(_) => Err(WorkerError::Other("timed out waiting for the block's disk".into())),
    }
}

/// Stores this node's share of a fetched and verified block, and returns the bytes written. Writes nothing if the node has that share by now; the
/// copy at `unreadable` does not count. The `memory` permit is released once the block is on disk.
pub(crate) async fn store(
    background: &Arc<Background>,
    block: Hash,
    envelope: Bytes,
    unreadable: Option<Location>,
    memory: Option<SemaphorePermit<'_>>,
) -> Result<u64, WorkerError> {
    let node = &background.node;
    let _guard = lock(node, &block).await?;
    let (old, required) = required_share(node, block).await?;
    if node.blocks.held(old.filter(|old| Some(*old) != unreadable)).covers(required) {
        return Ok(0);
    }
    let fragment = match required {
        Share::Fragment(index) => block_fragments::make(node, block, &envelope, index).await?,
        Share::Nothing | Share::Whole => None,
    };
    let mut put_guard = background.block_work.guard_put(&node.env, block);
    let stored = fragment.clone().unwrap_or_else(|| envelope.clone());
    let whole = fragment.map(|_| envelope);
    let new = with_timeout(node.blocks.store.put_verified(Purpose::Store, block, stored)).await?;
    put_guard.set_location(new);
    if let Some(whole) = whole {
        block_fragments::verify(node, block, &new, whole).await?;
    }
    drop(memory);
    node.rows.plane()?.commit.submit(Job::entries(index_entry(block, &new))).await?;
    put_guard.committed();
    if let Some(old) = old.filter(|old| !old.same_address(&new)) {
        free(node, &block, &old).await;
    }
    Ok(u64::from(new.len))
}

/// The entries to commit for a new copy: its index entry and, if this node may need less than the whole block, a work item to trim it
/// later.
pub(crate) fn entries_of_copy(node: &Node, block: Hash, location: &Location) -> Batch {
    let layout = node.control.cluster.layout();
    let partition = layout.partition_of(&placement_hash_of_block(&block));
    let mut entries = index_entry(block, location);
    if location.fragment.is_none() && layout.minimum_share(node.id, partition) != Share::Whole {
        let work = [(partition.0, Work::TrimBlock { block })];
        entries.extend(queue::entries(work, node.env.wall_millis()));
    }
    entries
}

/// Returns a retained copy to the index, if the node lacks its share of a referenced block and that copy is intact. Returns whether the node has its
/// share now.
pub(crate) async fn reinstate(background: &Arc<Background>, block: Hash) -> Result<bool, WorkerError> {
    let node = &background.node;
    if node.blocks.retained_copies(block).await?.is_empty() {
        // A concurrent call may have taken the copy.
        let (location, required) = required_share(node, block).await?;
        return Ok(node.blocks.held(location).covers(required));
    }
    let _guard = lock(node, &block).await?;
    let (old, required) = required_share(node, block).await?;
    if node.blocks.held(old).covers(required) {
        return Ok(true);
    }
    for location in node.blocks.retained_copies(block).await? {
        if !location.share().covers(required) {
            continue;
        }
        match node.blocks.store.get(&block, &location).await {
            Ok(_) => {
                let mut entries = entries_of_copy(node, block, &location);
                entries.delete(Space::Retained, RetainedCopy::key(&block, &location));
                node.rows.plane()?.commit.submit(Job::entries(entries)).await?;
                if let Some(old) = old {
                    free(node, &block, &old).await;
                }
                return Ok(true);
            }
            Err(error @ BlockError::Busy { .. }) => return Err(error.into()),
            // The block is fetched instead, and a scrub reports the point as damaged.
            Err(error) => tracing::warn!(%block, %error, "cannot read a block of a recovery point"),
        }
    }
    Ok(false)
}

/// A block's index entry, and the share that a repair must store.
async fn required_share(node: &Arc<Node>, block: Hash) -> Result<(Option<Location>, Share), WorkerError> {
    let layout = node.control.cluster.layout();
    let partition = layout.partition_of(&placement_hash_of_block(&block));
    if !layout.has_shares(partition) {
        return Ok((node.blocks.locate(block).await?, Share::Whole));
    }
    let new_share = layout.current.share(node.id, partition, StorageClass::Coded);
    let holding =
        read_blocking(node, move |node| node.holding(&layout, &*node.rows.engine.snapshot(), &block)).await?;
    if node.control.planted.has(PlantedBug::FetchReplacesFragment) && !holding.held.covers(new_share) {
        return Ok((holding.location, new_share));
    }
    Ok((holding.location, holding.wanted))
}

/// The result of trimming a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trimmed {
    /// The bytes freed: none if a fragment would be no smaller.
    Freed(u64),
    /// The copy or its references changed after the other nodes confirmed.
    Outdated,
}

/// Reduces the copy at `from` to `target`. Every other node must have confirmed its share at `epoch`, for these references.
pub(crate) async fn trim(
    background: &Arc<Background>,
    block: Hash,
    from: &Location,
    target: Share,
    (epoch, references): (u64, Hash),
    priority: Priority,
) -> Result<Trimmed, WorkerError> {
    let node = &background.node;
    let _guard = lock(node, &block).await?;
    if node.blocks.locate(block).await?.as_ref() != Some(from) {
        return Ok(Trimmed::Outdated);
    }
    let (mut new, mut put_guard) = (None, None);
    if let Share::Fragment(index) = target {
        let whole = node.blocks.store.get(&block, from).await?;
        let Some(fragment) = block_fragments::make(node, block, &whole, index).await? else {
            return Ok(Trimmed::Freed(0));
        };
        let put_guard = put_guard.insert(background.block_work.guard_put(&node.env, block));
        let put = node.blocks.store.put_verified(Purpose::Store, block, fragment.clone());
        let location = match with_timeout(put).await {
            Err(WorkerError::Block(BlockError::NoSpace)) if priority == Priority::Compaction => {
                with_timeout(node.blocks.store.put_to(from.disk, Purpose::Maintenance, block, fragment))
                    .await?
            }
            written => written?,
        };
        put_guard.set_location(location);
        block_fragments::verify(node, block, &location, whole).await?;
        new = Some(location);
    }
    let (old_entry, new_entry) = (from.encode().into(), new.map(|new| new.encode().into()));
    let job = if node.control.planted.has(PlantedBug::TrimStaleAnswer) {
        Job::relocate(block, old_entry, new_entry)
    } else {
        Job::trim(block, old_entry, new_entry, references)
    };
    if node.rows.plane()?.commit.submit(job.at_epoch(epoch)).await?.done.first() != Some(&true) {
        return Ok(Trimmed::Outdated);
    }
    if let Some(put_guard) = put_guard {
        put_guard.committed();
    }
    free(node, &block, from).await;
    Ok(Trimmed::Freed(u64::from(from.len.saturating_sub(new.map_or(0, |new| new.len)))))
}

/// Frees the bytes at `location`, unless they are an indexed or retained copy. If that fails, they stay until the disk is scrubbed.
pub(crate) async fn free(node: &Arc<Node>, block: &Hash, location: &Location) {
    if matches!(node.blocks.copy_at(*block, *location).await, Ok(None))
        && let Err(error) = node.blocks.store.delete(block, location).await
    {
        tracing::debug!(%block, %error, "cannot delete a block's data yet");
    }
}

/// Records that `point` needs a retained copy, or frees the copy if none does. Does nothing if its entry has changed meanwhile, or
/// the node's points are no longer `points`.
pub(crate) async fn keep_or_free(
    background: &Background,
    copy: RetainedCopy,
    point: Option<u64>,
    points: &[u64],
) -> Result<(), WorkerError> {
    let (node, RetainedCopy { block, location, .. }) = (&background.node, copy);
    let _guard = lock(node, &block).await?;
    // Compare the recovery points as well as the entry. An unpacked block can be stored again at the same address, included in a new point and
    // released again, which leaves an identical entry.
    if background.recovery.point_ids() != points
        || node.rows.read_inline(move |rows| Ok(retained_at(&*rows.engine, &block, &location)?)).await?
            != Some(copy)
    {
        return Ok(());
    }
    let key = RetainedCopy::key(&block, &location);
    let entry = match point {
        Some(_) => Batch::of_put(Space::Retained, key, RetainedCopy { point, ..copy }.value()),
        None => Batch::of_delete(Space::Retained, key),
    };
    node.rows.plane()?.commit.submit(Job::entries(entry)).await?;
    if point.is_none() {
        free(node, &block, &location).await;
    }
    Ok(())
}

/// The result of moving a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moved {
    /// The bytes moved.
    Bytes(u64),
    /// The index entry has changed meanwhile, so there is nothing to do.
    Outdated,
    /// The copy is corrupt: its entry was removed, and the block is queued for fetching.
    Lost,
}

/// Copies a block from `from` to the disk `to`, which may be the same disk, and frees it at `from`.
pub(crate) async fn relocate(
    background: &Arc<Background>,
    block: Hash,
    from: &Location,
    to: DiskId,
) -> Result<Moved, WorkerError> {
    let node = &background.node;
    let _guard = lock(node, &block).await?;
    if node.blocks.copy_at(block, *from).await?.as_ref() != Some(from) {
        return Ok(Moved::Outdated);
    }
    let envelope = match node.blocks.store.get(&block, from).await {
        Err(error) if error.is_lost_copy() => {
            if !with_timeout(node.blocks.store.is_still_readable(from)).await? {
                return Err(error.into());
            }
            discard_locked(background, block, from, &error).await?;
            return Ok(Moved::Lost);
        }
        read => read?,
    };
    let len = envelope.len() as u64;
    let mut put_guard = background.block_work.guard_put(&node.env, block);
    let purpose = if to == from.disk { Purpose::Maintenance } else { Purpose::Store };
    let new = with_timeout(node.blocks.store.put_to(to, purpose, block, envelope)).await?;
    if new.same_address(from) {
        put_guard.committed();
        return Ok(Moved::Outdated);
    }
    put_guard.set_location(new);
    let job = Job::relocate(block, from.encode().into(), Some(new.encode().into()));
    let done = node.rows.plane()?.commit.submit(job).await?;
    if done.done.first() != Some(&true) {
        return Ok(Moved::Outdated);
    }
    put_guard.committed();
    // A packed block that stays on its disk need not be freed: compaction is about to delete its whole segment.
    if to != from.disk || from.place == DiskAddress::Plain {
        free(node, &block, from).await;
    }
    Ok(Moved::Bytes(len))
}

/// Discards a corrupt or missing copy: queues the block for fetching, removes its index entry and frees its bytes. Does nothing if the index
/// entry has changed meanwhile.
pub(crate) async fn discard_copy(
    background: &Arc<Background>,
    block: Hash,
    location: &Location,
    cause: &BlockError,
) -> Result<bool, WorkerError> {
    let node = &background.node;
    let _guard = lock(node, &block).await?;
    if node.blocks.copy_at(block, *location).await?.as_ref() != Some(location) {
        return Ok(false);
    }
    // Read again, because the corruption may be transient, as with a bad cable.
    match node.blocks.store.get(&block, location).await {
        Err(error) if error.is_lost_copy() => {}
        _ => return Ok(false),
    }
    // A block whose disk was just unmounted is not lost either.
    if !with_timeout(node.blocks.store.is_still_readable(location)).await? {
        return Ok(false);
    }
    discard_locked(background, block, location, cause).await?;
    Ok(true)
}

/// Reads a copy. Discards it if it is corrupt, and queues the block after an I/O error. Returns true in both cases.
pub(crate) async fn verify(
    background: &Arc<Background>,
    block: Hash,
    location: &Location,
) -> Result<bool, WorkerError> {
    let node = &background.node;
    match node.blocks.store.get(&block, location).await {
        Err(error) if error.is_lost_copy() => discard_copy(background, block, location, &error).await,
        Err(BlockError::Io { .. }) => {
            // A copy that only recovery points keep cannot be fetched again. It stays, because it may read later.
            if node.blocks.locate(block).await?.as_ref() == Some(location) {
                queue_for_resync(background, vec![block]).await?;
            } else if node.blocks.store.has_bad_sector(block, *location).await? {
                background.recovery.record_lost_block(block, *location).await;
            }
            Ok(true)
        }
        Err(error @ BlockError::Busy { .. }) => Err(error.into()),
        _ => Ok(false),
    }
}

/// As [`verify`], for copies whose files seem to be missing or too short.
pub(crate) async fn verify_all(
    background: &Arc<Background>,
    copies: Vec<(Hash, Location)>,
) -> Result<(), WorkerError> {
    // Concurrently, so that one sync covers many.
    for batch in copies.chunks(32) {
        futures::future::try_join_all(
            batch.iter().map(|(block, location)| verify(background, *block, location)),
        )
        .await?;
    }
    Ok(())
}

/// The indexed and retained copies in one segment. Reads the whole index, a page at a time.
pub(crate) async fn entries_in_segment(
    node: &Arc<Node>,
    disk: DiskId,
    segment: u32,
) -> Result<Vec<(Hash, Location)>, WorkerError> {
    let mut found = Vec::new();
    // A copy can move between the keyspaces in either direction during the scan.
    for space in [Space::Retained].into_iter().chain(COPY_SPACES) {
        let mut from = Some(Vec::new());
        while let Some(start) = from {
            let read = read_blocking(node, move |node| {
                let mut page = Vec::new();
                let range = KeyRange { from: start, to: None };
                let engine = &node.rows.engine;
                let next = engine.scan_page(space, &range, INDEX_PAGE, &mut |key, value| {
                    if let Some((block, location)) = decode_copy(space, key, value)
                        && is_in_segment(&location, disk, segment)
                    {
                        page.push((block, location));
                    }
                })?;
                Ok((page, next))
            });
            let (page, next) = read.await?;
            found.extend(page);
            from = next;
        }
    }
    found.sort_by_key(|(block, _)| *block);
    found.dedup();
    Ok(found)
}

/// Closes the segment and waits for puts in flight. Afterwards no new index entry points into it.
pub(crate) async fn close_segment(node: &Arc<Node>, disk: DiskId, segment: u32) -> Result<(), WorkerError> {
    node.blocks.store.close_segment(disk, segment).await?;
    wait_for_puts(node).await
}

fn is_in_segment(location: &Location, disk: DiskId, segment: u32) -> bool {
    location.disk == disk
        && matches!(location.place, DiskAddress::Packed { segment: at, .. } if at == segment)
}

async fn discard_locked(
    background: &Arc<Background>,
    block: Hash,
    location: &Location,
    cause: &BlockError,
) -> Result<(), WorkerError> {
    let node = &background.node;
    node.blocks.store.record_corruption(location.disk, cause);
    try_save_records(background).await;
    let (commit, remove) = (&node.rows.plane()?.commit, Job::relocate(block, location.encode().into(), None));
    if node.blocks.locate(block).await?.as_ref() == Some(location) {
        tracing::warn!(%block, error = %cause, "this node's copy of a block is lost; fetching it from another node");
        let layout = node.control.cluster.layout();
        if location.fragment.is_none()
            && layout.has_shares(layout.partition_of(&placement_hash_of_block(&block)))
        {
            let mut lost = node.blocks.lost_whole_copies.lock();
            if lost.len() < MAX_LOST_WHOLE {
                lost.insert(block);
            }
        }
        background.check_blocks(&[block]).await?;
        background.sync.record_old_blocks(node.env.now());
        commit.submit(remove.clone()).await?;
    } else {
        tracing::error!(%block, error = %cause, "a block that this node kept for its recovery points is lost");
        background.recovery.record_lost_block(block, *location).await;
    }
    // Removing the index entry may have turned the copy into a retained one. Remove that too, because a corrupt copy is useless to a recovery
    // point.
    if node.blocks.copy_at(block, *location).await?.is_some() {
        commit.submit(remove).await?;
    }
    free(node, &block, location).await;
    Ok(())
}

/// Removes the index entry and the bytes of an unreferenced block. Returns false if it is referenced again.
pub(crate) async fn release(
    node: &Arc<Node>,
    block: Hash,
    ignore_references: bool,
) -> Result<bool, WorkerError> {
    let _guard = lock(node, &block).await?;
    let job = if ignore_references { Job::release_ignoring_references(block) } else { Job::release(block) };
    let Some(entry) = node.rows.plane()?.commit.submit(job).await?.released else {
        return Ok(!node.blocks.has_entry(block).await?);
    };
    match Location::decode(&entry) {
        Ok(location) => free(node, &block, &location).await,
        Err(error) => tracing::error!(%block, %error, "cannot decode the location of a released block"),
    }
    Ok(true)
}

/// Frees the bytes of a failed put, if no index entry points to them.
pub(crate) async fn free_stray(node: &Arc<Node>, stray: &StrayBytes) -> Result<(), WorkerError> {
    let block = stray.block;
    let _guard = lock(node, &block).await?;
    node.rows.plane()?.commit.barrier().await?;
    match stray.location {
        Some(location) => free(node, &block, &location).await,
        None => {
            for disk in node.blocks.store.disks().into_iter().filter(|disk| disk.writable) {
                remove_file(node, block, disk.disk).await?;
            }
        }
    }
    Ok(())
}

/// Removes a block file found on a disk, unless an index entry points to it. Returns whether it was removed.
pub(crate) async fn remove_unindexed(node: &Node, block: Hash, disk: DiskId) -> Result<bool, WorkerError> {
    let _guard = lock(node, &block).await?;
    node.rows.plane()?.commit.barrier().await?;
    remove_file(node, block, disk).await
}

/// As [`remove_unindexed`], for a caller that holds the block's lock.
async fn remove_file(node: &Node, block: Hash, disk: DiskId) -> Result<bool, WorkerError> {
    if node.blocks.copy_at(block, Location::of_file(disk, 0)).await?.is_some() {
        return Ok(false);
    }
    Ok(node.blocks.store.remove_orphan(disk, block).await?)
}

/// Queues the blocks that are not in the resync queue yet, and returns their number. Requeueing a block would restart its grace period,
/// and hide for how long it has been missing.
pub(crate) async fn queue_for_resync(background: &Background, blocks: Vec<Hash>) -> Result<u64, RpcError> {
    let node = &background.node;
    let tables = node.rows.plane()?.tables;
    let unqueued = node
        .blocking(move |node| {
            let view = node.rows.engine.snapshot();
            let mut unqueued = Vec::new();
            for block in blocks {
                let key = Work::CheckBlock { block }.key(tables.partition(block.as_bytes()));
                if view.get(Space::Queue, &key)?.is_none() {
                    unqueued.push(block);
                }
            }
            Ok(unqueued)
        })
        .await?;
    background.check_blocks(&unqueued).await?;
    Ok(unqueued.len() as u64)
}
