//! Empties a disk that can be read but takes no writes, because it is retiring or has had a fault. The "rebalance" worker runs it.
//!
//! A pass has three phases:
//!
//! 1. Read the segments in order, and move their live blocks. The next batch is read while the last one is written.
//! 2. Walk the index for what remains: large blocks, and those behind a bad sector. Repeat until a walk finds nothing.
//! 3. Copy the recovery points, also if some blocks are left. An empty retiring disk is then closed.
//!
//! Nothing is deleted from the disk, and the index alone says what is left. A pass that fails or is interrupted therefore just begins again.

use super::copy_pages::read_page;
use crate::blocks::{BlockError, DiskId, DiskUse, Location};
use crate::meta::Space;
use crate::node::Node;
use crate::workers::state::drain_status::DrainStatus;
use crate::workers::support::block_copies::{Moved, queue_for_resync, relocate, wait_for_puts};
use crate::workers::support::disk_records::save_records;
use crate::workers::support::pull::read_blocking;
use crate::workers::support::scan_batch::ScanBatch;
use crate::workers::{Background, Report, WorkerError};
use crate::write_ahead::checkpoint_key;
use futures::stream::{self, StreamExt as _};
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The bytes of a batch, and the blocks that are moved concurrently so that one sync covers many: on an idle node, and on one in use.
const BATCH: (u64, usize) = (32 << 20, 256);
const BATCH_IN_USE: (u64, usize) = (4 << 20, 32);
/// Large blocks that are moved concurrently.
const PARALLEL_FILES: usize = 8;
const RETRY: BackOff = BackOff { first: Duration::from_secs(2), longest: Duration::from_hours(1) };
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The obstacle of a drain that lacks space.
pub const OTHER_DISKS_FULL: &str = "the other disks are full or offline";

enum Phase {
    /// No pass runs before this time.
    Waiting(Duration),
    /// `read` has the live blocks before `next`, which is a segment and an offset.
    Segments {
        read: Vec<(Hash, Location)>,
        next: (u32, u64),
    },
    Index {
        from: Vec<u8>,
        has_found: bool,
        failures: Failures,
    },
    Points,
    Done,
}

#[derive(Default)]
struct Failures {
    unreadable: u64,
    other: Option<WorkerError>,
}

#[derive(Default)]
struct State {
    /// Each disk's phase, and its number of failed passes.
    disks: BTreeMap<DiskId, (Phase, u32)>,
    /// Each readable disk, whether it is writable, and whether it is retiring. A change ends all waiting.
    roles: Vec<(DiskId, bool, bool)>,
}

#[derive(Default)]
pub(super) struct Drain(Mutex<State>);

fn is_drained(disk: &DiskUse) -> bool {
    disk.readable && !disk.writable
}

impl Drain {
    /// Does one step for one disk. Returns false if all are empty or waiting.
    pub(super) async fn step(&self, background: &Arc<Background>, report: &Report) -> bool {
        let (node, store) = (&background.node, &background.node.blocks.store);
        let Some((disk, phase, failed_passes)) = self.take_due(background) else { return false };
        if matches!(phase, Phase::Waiting(_)) {
            let began = (node.env.now(), store.indexed_bytes(disk));
            background.drains.lock().entry(disk).or_insert(DrainStatus { began, obstacle: None }).began =
                began;
        }
        let before = store.indexed_bytes(disk);
        let result = advance(background, disk, phase, report).await;
        let left = store.indexed_bytes(disk);
        let mut drains = background.drains.lock();
        let Some(status) = drains.get_mut(&disk) else { return true };
        // The last byte stands for the recovery points.
        let total = status.began.1.max(left) + 1;
        report.progress(total - left - u64::from(!matches!(result, Ok(Phase::Done))), total);
        let next = match result {
            Ok(phase) => {
                status.obstacle.take_if(|_| left < before || matches!(phase, Phase::Done));
                (phase, failed_passes)
            }
            Err(error) => {
                tracing::warn!(%disk, %error, "cannot move all data off a disk; retrying");
                // A first failure is usually transient, such as a block that another node is about to replace.
                status.obstacle = (failed_passes > 0).then_some(error.to_string());
                (Phase::Waiting(node.env.now() + RETRY.wait(failed_passes + 1)), failed_passes + 1)
            }
        };
        self.0.lock().disks.insert(disk, next);
        true
    }

    fn take_due(&self, background: &Background) -> Option<(DiskId, Phase, u32)> {
        let (node, state) = (&background.node, &mut *self.0.lock());
        let disks = node.blocks.store.disks();
        let readable = disks.iter().filter(|disk| disk.readable);
        let roles = readable.map(|disk| (disk.disk, disk.writable, disk.is_retiring)).collect();
        if std::mem::replace(&mut state.roles, roles) != state.roles {
            state.disks.clear();
            background.drains.lock().clear();
        }
        let is_due = |disk: &&DiskUse| match state.disks.get(&disk.disk) {
            Some((Phase::Waiting(until), _)) => *until <= node.env.now(),
            Some((Phase::Done, _)) => false,
            _ => true,
        };
        let disk =
            disks.iter().filter(|disk| is_drained(disk) && node.blocks.store.is_counted()).find(is_due)?.disk;
        let (phase, failed_passes) = state.disks.remove(&disk).unwrap_or((Phase::Waiting(Duration::ZERO), 0));
        Some((disk, phase, failed_passes))
    }

    /// Fails while a retiring disk still has data, so that the worker does not look finished.
    pub(super) fn check_finished(background: &Background) -> Result<(), WorkerError> {
        let disks = background.node.blocks.store.disks();
        match disks.iter().find(|disk| disk.is_retiring && is_drained(disk)) {
            Some(_) => {
                Err(WorkerError::Other("a retiring disk is not empty yet; see `hayloft disk list`".into()))
            }
            None => Ok(()),
        }
    }
}

/// Returns the next phase.
async fn advance(
    background: &Arc<Background>,
    disk: DiskId,
    phase: Phase,
    report: &Report,
) -> Result<Phase, WorkerError> {
    let (node, store) = (&background.node, &background.node.blocks.store);
    match phase {
        Phase::Waiting(_) if store.indexed_bytes(disk) > 0 && store.preferred(&Hash::default()).is_none() => {
            Err(WorkerError::Other(OTHER_DISKS_FULL.into()))
        }
        Phase::Waiting(_) => Ok(Phase::Segments { read: Vec::new(), next: (0, 0) }),
        Phase::Segments { read, next } => {
            let (bytes, parallel) = if node.is_in_use() { BATCH_IN_USE } else { BATCH };
            // The next phase retries what fails here.
            let (moved, batch) = tokio::join!(biased; move_all(background, read, parallel, report), read_batch(node, disk, next, bytes));
            moved?;
            match batch? {
                Some(phase) => Ok(phase),
                None => begin_walk(node).await,
            }
        }
        Phase::Index { from, has_found, mut failures } => {
            let page = read_page(node, from, move |_, _, location| location.disk == disk).await?;
            let has_found = has_found || !page.copies.is_empty();
            let more = move_all(background, page.copies, PARALLEL_FILES, report).await?;
            (failures.unreadable, failures.other) =
                (failures.unreadable + more.unreadable, failures.other.or(more.other));
            let error = match (page.next, failures) {
                (Some(from), failures) => return Ok(Phase::Index { from, has_found, failures }),
                (None, Failures { other: Some(error), .. }) => error,
                (None, Failures { unreadable: count @ 1.., .. }) => {
                    WorkerError::Other(format!("blocks that cannot be read: {count}"))
                }
                (None, _) if has_found => return begin_walk(node).await,
                (None, _) => return Ok(Phase::Points),
            };
            // The operator may give up the disk now, which must cost only what cannot be read.
            copy_points(background, disk).await?;
            Err(error)
        }
        Phase::Points => finish(background, disk).await,
        Phase::Done => Ok(Phase::Done),
    }
}

/// Reads the first segment with live blocks from a position on. `None` if there is none.
async fn read_batch(
    node: &Arc<Node>,
    disk: DiskId,
    (first, offset): (u32, u64),
    bytes: u64,
) -> Result<Option<Phase>, WorkerError> {
    let segments = node.blocks.store.segments(disk);
    let Some((&segment, _)) = segments.range(first..).find(|(_, usage)| usage.live_blocks > 0) else {
        return Ok(None);
    };
    let records = node.blocks.store.scan_segment(disk, segment, if segment == first { offset } else { 0 })?;
    let batch = read_blocking(node, move |node| Ok(ScanBatch::read(node, records, bytes)?)).await?;
    let next = batch.next.map_or((segment.saturating_add(1), 0), |offset| (segment, offset));
    Ok(Some(Phase::Segments { read: batch.live, next }))
}

/// Waits for the puts that began while the disk still took writes. No index entry can point to it anew after that.
async fn begin_walk(node: &Arc<Node>) -> Result<Phase, WorkerError> {
    wait_for_puts(node).await?;
    Ok(Phase::Index { from: Vec::new(), has_found: false, failures: Failures::default() })
}

/// Moves each copy to its preferred disk. One that cannot be read is fetched from another node. Fails only if no disk takes blocks.
async fn move_all(
    background: &Arc<Background>,
    copies: Vec<(Hash, Location)>,
    parallel: usize,
    report: &Report,
) -> Result<Failures, WorkerError> {
    let store = &background.node.blocks.store;
    let move_one = async |(block, from): (Hash, Location)| match store.preferred(&block) {
        Some(to) => Some((block, relocate(background, block, &from, to).await)),
        None => None,
    };
    let results: Vec<_> = stream::iter(copies).map(move_one).buffer_unordered(parallel).collect().await;
    let (mut failures, mut unreadable) = (Failures::default(), Vec::new());
    let is_full = results.iter().any(Option::is_none);
    for (block, moved) in results.into_iter().flatten() {
        match moved {
            Ok(Moved::Bytes(bytes)) => report.count(1, bytes),
            Ok(Moved::Outdated | Moved::Lost) => {}
            Err(WorkerError::Block(BlockError::Io { action: "read", .. })) => unreadable.push(block),
            Err(error) => failures.other = Some(error),
        }
    }
    failures.unreadable = unreadable.len() as u64;
    if !unreadable.is_empty() {
        queue_for_resync(background, unreadable).await?;
    }
    if is_full { Err(WorkerError::Other(OTHER_DISKS_FULL.into())) } else { Ok(failures) }
}

async fn copy_points(background: &Background, disk: DiskId) -> Result<(), WorkerError> {
    let moved = background.recovery.move_from(disk).await;
    moved.map_err(|error| WorkerError::Other(format!("the recovery points cannot be copied: {error}")))
}

async fn finish(background: &Arc<Background>, disk: DiskId) -> Result<Phase, WorkerError> {
    let (node, store) = (&background.node, &background.node.blocks.store);
    let is_retiring = store.disks().iter().any(|other| other.disk == disk && other.is_retiring);
    // After a crash, a checkpoint would make the node look for write-ahead records on this disk.
    if is_retiring
        && read_blocking(node, move |node| Ok(node.rows.engine.get(Space::Node, &checkpoint_key(disk))?))
            .await?
            .is_some()
    {
        tokio::time::sleep(CHECKPOINT_POLL_INTERVAL).await;
        return Ok(Phase::Points);
    }
    // This also makes the new index entries durable.
    copy_points(background, disk).await?;
    if is_retiring {
        let mut saved = background.saved_disks.lock().await;
        if !store.is_emptied(disk) {
            return Err(WorkerError::Other("the disk has taken new blocks meanwhile".into()));
        }
        // The record comes first, because the disk may be unplugged as soon as it is closed.
        let mut records = store.records();
        records.disks.entry(disk).or_default().is_released = true;
        save_records(node, &mut saved, records).await?;
        store.release(disk);
        tracing::info!(%disk, "a data disk is retired, and safe to remove");
    }
    Ok(Phase::Done)
}
