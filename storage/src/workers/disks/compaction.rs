//! The "compaction" worker: reclaims the space of released blocks by copying a segment's live blocks and then deleting its file.
//!
//! The steps are ordered so that a crash at any point loses nothing:
//!
//! 1. Close the segment to appends.
//! 2. Wait for all puts in flight. From then on, no new index entry points into the segment.
//! 3. Copy each live block durably, and update its index entry by compare-and-set under the block's lock.
//! 4. Check again that no index entry points into the segment, and delete the file.
//!
//! A reader that looked up the old location either has the file open already, or finds it missing and repeats the lookup
//! (`serve::block`). Only the index determines which blocks are live. The usage counters by which segments are selected are hints.
//!
//! Segments are chosen by the dead bytes that still take space. If removing one does not free its space, as beside a snapshot, its disk
//! *stalls*: nothing more is copied there until space comes back.

use super::checkpoint;
use super::hole_sweep::HoleSweep;
use crate::blocks::{DiskId, DiskUse, Location, SegmentUsage};
use crate::node::{Node, copy_at};
use crate::rounds::Round;
use crate::workers::support::block_copies::{
    Moved, close_segment, entries_in_segment, relocate, wait_for_puts,
};
use crate::workers::support::pull::read_blocking;
use crate::workers::support::scan_batch::ScanBatch;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use futures::stream::{self, StreamExt as _};
use hayloft_common::hash::Hash;
use hayloft_common::planted::PlantedBug;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "compaction";
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// A segment that could not be compacted is skipped for this long.
const SKIP_TIME: Duration = Duration::from_mins(10);
/// Blocks copied concurrently, so that one sync covers many.
const PARALLEL: usize = 32;
/// Bytes copied per batch: on an idle node, and on one in use.
const BATCH_BYTES: u64 = 32 << 20;
const BATCH_BYTES_IN_USE: u64 = 2 << 20;
/// On a disk that is low on space, segments are compacted from this percentage of dead bytes.
const LOW_SPACE_PERCENT: u64 = 10;
/// The percentage for a disk that has more dead bytes than free ones.
const FULL_PERCENT: u64 = 3;
/// The open segment is compacted only if it has this many dead bytes, or is entirely dead.
const MIN_DEAD_BYTES: u64 = 1 << 20;
/// Dead bytes that every segment has: its header.
const HEADER_BYTES: u64 = 64;
/// The timeout for a disk to report its open segment.
const DISK_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A stalled disk gets another attempt after this time, and after four times as long each further time.
const FIRST_STALL: Duration = Duration::from_hours(1);
const MAX_STALL: Duration = Duration::from_hours(30 * 24);
/// ZFS frees a removed file's space within seconds.
const SETTLING_TIME: Duration = Duration::from_secs(6);
const STALLED: &str =
    "compaction has stopped because it freed no space; if the file system has snapshots, delete them";

#[derive(Clone, Copy)]
struct Stall {
    /// The highest [`crate::blocks::BlockStore::other_usage`] during the stall. Other files may grow meanwhile, so only a fall from it shows
    /// that space has come back.
    peak: u64,
    /// The space of the segment whose removal freed nothing.
    held: u64,
    since: Duration,
    length: Duration,
}

#[derive(Default)]
pub struct Compaction {
    stalls: Mutex<BTreeMap<DiskId, Stall>>,
    /// Segments that could not be compacted, and until when they are skipped.
    skipped: Mutex<BTreeMap<(DiskId, u32), Duration>>,
    /// The segment in progress. Each step copies one batch; a restart starts it over.
    in_progress: Mutex<Option<SegmentProgress>>,
    holes: HoleSweep,
}

/// Requests a full pass over every segment with dead bytes, however few.
pub async fn start(background: &Arc<Background>) -> Result<(), WorkerError> {
    background.request_round(NAME).await
}

/// A segment being compacted, and the progress.
struct SegmentProgress {
    disk: DiskId,
    segment: u32,
    /// Where the next batch begins.
    offset: u64,
    /// The live blocks before `offset`.
    blocks: Vec<(Hash, Location)>,
    /// Whether any record before `offset` was unreadable.
    damaged: bool,
    copied_bytes: u64,
}

enum Batch {
    Unfinished(SegmentProgress),
    Freed,
    /// The segment is removed, but most of its space is still in use. The fields are those of [`Stall`].
    Fruitless {
        peak: u64,
        held: u64,
    },
}

/// The segments of a disk that compaction may choose from.
struct Candidates {
    disk: DiskUse,
    appending: Option<u32>,
    segments: BTreeMap<u32, SegmentUsage>,
    is_stalled: bool,
}

impl Worker<Background> for Compaction {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        1
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        if node.rows.plane().is_err() || !node.blocks.store.is_counted() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        let in_progress = self.in_progress.lock().take();
        if let Some(progress) = in_progress {
            return self.advance(background, progress, report).await;
        }
        let now_ms = node.env.wall_millis();
        let mut round = background.block_work.round(node, NAME).await?;
        if round.began_ms.is_none() && round.is_due(now_ms) {
            round = background.block_work.begin_round(node, NAME, now_ms, |_| {}).await?;
            self.stalls.lock().clear();
        }
        let is_requested = round.began_ms.is_some();
        let Some(progress) = self.choose(background, is_requested).await else {
            if self.holes.step(node).await? {
                return Ok(Next::Again);
            }
            let newest_stall = self.stalls.lock().values().map(|stall| stall.since).max();
            if newest_stall.is_some_and(|since| node.env.now() < since + SETTLING_TIME) {
                return Ok(Next::After(SETTLING_TIME));
            }
            report.notes(Vec::from_iter(newest_stall.map(|_| STALLED.to_owned())));
            if is_requested {
                let finish = |round: &mut Round| round.finish(now_ms);
                background.block_work.advance_round(node, NAME, round.number, finish).await?;
                let is_left_out =
                    |disk: &DiskUse| disk.is_low_on_space && self.stalls.lock().contains_key(&disk.disk);
                if node.blocks.store.disks().iter().any(is_left_out) {
                    return Err(WorkerError::Other(STALLED.into()));
                }
            }
            return Ok(Next::After(IDLE_INTERVAL));
        };
        if node.blocks.store.measure_holes(progress.disk, progress.segment).await? {
            return Ok(Next::Again);
        }
        self.advance(background, progress, report).await
    }
}

impl Compaction {
    async fn advance(
        &self,
        background: &Arc<Background>,
        progress: SegmentProgress,
        report: &Report,
    ) -> Result<Next, WorkerError> {
        let segment = (progress.disk, progress.segment);
        let batch = compact_batch(background, progress, report).await.inspect_err(|_| {
            // Skip this segment, so that it does not block the others.
            self.skipped.lock().insert(segment, background.node.env.now() + SKIP_TIME);
        })?;
        match batch {
            Batch::Unfinished(progress) => *self.in_progress.lock() = Some(progress),
            Batch::Fruitless { peak, held }
                if !background.node.control.planted.has(PlantedBug::CompactionUnchecked) =>
            {
                let mut stalls = self.stalls.lock();
                let length =
                    stalls.get(&segment.0).map_or(FIRST_STALL, |last| MAX_STALL.min(last.length * 4));
                stalls.insert(segment.0, Stall { peak, held, since: background.node.env.now(), length });
            }
            Batch::Freed | Batch::Fruitless { .. } => {}
        }
        Ok(Next::Again)
    }

    /// Ends a disk's stall if its space has come back. Returns whether copying there must still wait.
    async fn is_stalled(&self, node: &Node, disk: DiskId) -> bool {
        let Some(stall) = self.stalls.lock().get(&disk).copied() else { return false };
        let usage =
            tokio::time::timeout(DISK_QUERY_TIMEOUT, node.blocks.store.other_usage(disk, false)).await;
        let usage = usage.ok().and_then(Result::ok).unwrap_or(stall.peak);
        // The more is held, the less can other programs' deletions look like that of a snapshot.
        let held = stall.held.max(node.blocks.store.freed_bytes(disk));
        let is_over = stall.peak.saturating_sub(usage) > held / 2;
        if is_over || node.env.now() >= stall.since + stall.length * 2 {
            self.stalls.lock().remove(&disk);
        } else {
            self.stalls.lock().insert(disk, Stall { peak: stall.peak.max(usage), ..stall });
        }
        !is_over && node.env.now() < stall.since + stall.length
    }

    /// The eligible segment that frees the most for each byte that is copied.
    async fn choose(&self, background: &Arc<Background>, is_requested: bool) -> Option<SegmentProgress> {
        let node = &background.node;
        let now = node.env.now();
        self.skipped.lock().retain(|_, until| *until > now);
        let mut disks = Vec::new();
        for disk in node.blocks.store.disks().into_iter().filter(|disk| disk.writable) {
            let appending =
                tokio::time::timeout(DISK_QUERY_TIMEOUT, node.blocks.store.active_segment(disk.disk)).await;
            let Ok(Ok(appending)) = appending else { continue };
            // An operator may compact in order to erase deleted data, which is worth some space.
            let is_stalled =
                self.is_stalled(node, disk.disk).await && (!is_requested || disk.is_low_on_space);
            disks.push(Candidates {
                disk,
                appending,
                segments: node.blocks.store.segments(disk.disk),
                is_stalled,
            });
        }
        self.best(background, &disks, is_requested)?;
        // A new record looks dead until its index entry is committed. Wait for the puts in flight, then compare the file sizes from before the wait
        // with the live counts from after it. A timeout is ignored here, because `close_segment` waits again and reports it.
        let _ = wait_for_puts(node).await;
        for Candidates { disk, segments, .. } in &mut disks {
            let after = node.blocks.store.segments(disk.disk);
            let update = |(segment, before): (&u32, &SegmentUsage)| {
                Some((*segment, SegmentUsage { file_bytes: before.file_bytes, ..*after.get(segment)? }))
            };
            *segments = segments.iter().filter_map(update).collect();
        }
        self.best(background, &disks, is_requested)
    }

    fn best(
        &self,
        background: &Background,
        disks: &[Candidates],
        is_requested: bool,
    ) -> Option<SegmentProgress> {
        let min_percent =
            if is_requested { 0 } else { u64::from(background.settings.compact_dead_percent.max(1)) };
        let mut best: Option<(u64, DiskId, u32)> = None;
        for Candidates { disk, appending, segments, is_stalled } in disks {
            let store = &background.node.blocks.store;
            let min_percent = if store.reclaimable_bytes(disk.disk) > store.allowance(disk.disk) {
                min_percent.min(FULL_PERCENT)
            } else if disk.is_low_on_space {
                min_percent.min(LOW_SPACE_PERCENT)
            } else {
                min_percent
            };
            let allowance = if *is_stalled { 0 } else { store.compaction_allowance(disk.disk) };
            // If holes have freed nothing, btrfs may keep their extents for the blocks beside them. Only a compaction can tell.
            let counts_holes = is_requested || matches!(store.unreturned_bytes(disk.disk), (1.., true));
            for (&segment, usage) in segments.iter().filter(|(_, usage)| usage.live_bytes <= allowance) {
                let all_dead = usage.live_blocks == 0;
                let dead =
                    if counts_holes || all_dead { usage.dead_bytes() } else { usage.reclaimable_bytes() };
                let dead_percent = dead * 100 / (dead + usage.live_bytes).max(1);
                let open = *appending == Some(segment);
                let is_worthwhile = match (open, is_requested) {
                    (true, false) => dead >= MIN_DEAD_BYTES || (all_dead && dead > HEADER_BYTES),
                    (true, true) => dead > HEADER_BYTES,
                    (false, _) => dead > HEADER_BYTES || all_dead,
                };
                let skipped = self.skipped.lock().contains_key(&(disk.disk, segment));
                let better = best.as_ref().is_none_or(|(best_percent, ..)| dead_percent > *best_percent);
                if is_worthwhile && dead_percent >= min_percent && !skipped && better {
                    best = Some((dead_percent, disk.disk, segment));
                }
            }
        }
        let (_, disk, segment) = best?;
        Some(SegmentProgress {
            disk,
            segment,
            offset: 0,
            blocks: Vec::new(),
            damaged: false,
            copied_bytes: 0,
        })
    }
}

/// Copies the next batch of a segment, and removes the segment after the last.
async fn compact_batch(
    background: &Arc<Background>,
    progress: SegmentProgress,
    report: &Report,
) -> Result<Batch, WorkerError> {
    let node = &background.node;
    let SegmentProgress { disk, segment, offset, mut blocks, damaged, copied_bytes } = progress;
    if offset == 0 {
        close_segment(node, disk, segment).await?;
    }
    let bytes = if node.is_in_use() { BATCH_BYTES_IN_USE } else { BATCH_BYTES };
    let records = node.blocks.store.scan_segment(disk, segment, offset)?;
    let batch = read_blocking(node, move |node| Ok(ScanBatch::read(node, records, bytes)?)).await?;
    let damaged = damaged || batch.damaged;
    blocks.extend(&batch.live);
    let copied = copy(background, batch.live).await?;
    report.count(0, copied);
    let copied_bytes = copied_bytes + copied;
    if let Some(offset) = batch.next {
        return Ok(Batch::Unfinished(SegmentProgress {
            disk,
            segment,
            offset,
            blocks,
            damaged,
            copied_bytes,
        }));
    }
    if offset > 0 {
        // Close the segment again, because a disk that was reopened between two steps resumes appending to its last segment.
        close_segment(node, disk, segment).await?;
    }
    let is_counted_live =
        node.blocks.store.segments(disk).get(&segment).is_some_and(|usage| usage.live_blocks > 0);
    if damaged || is_counted_live {
        // The scan misses indexed blocks whose headers are unreadable, or zeroed so that they look like a hole.
        let remaining = entries_in_segment(node, disk, segment).await?;
        blocks.extend(&remaining);
        report.count(0, copy(background, remaining).await?);
    }
    if is_any_live(node, blocks).await? {
        return Err(WorkerError::Other(format!(
            "segment {segment} of disk {disk} still contains live blocks"
        )));
    }
    checkpoint::advance_past(node, disk, segment).await?;
    // The new index entries must be durable before the file is deleted, and so must the rows in its redo records.
    read_blocking(node, |node| Ok(node.rows.engine.sync()?)).await?;
    let removed = remove_segment(node, disk, segment, copied_bytes).await?;
    report.count(1, 0);
    tracing::debug!(%disk, segment, "compacted a segment");
    Ok(removed)
}

/// Removes a segment, and measures what that frees. Space that stays in use adds to the usage outside the block files.
async fn remove_segment(
    node: &Node,
    disk: DiskId,
    segment: u32,
    copied_bytes: u64,
) -> Result<Batch, WorkerError> {
    let store = &node.blocks.store;
    let usage = store.segments(disk).get(&segment).copied().unwrap_or_default();
    let allocated = usage.file_bytes.saturating_sub(usage.hole_bytes);
    // The margin of a half keeps other writers' bytes from looking like a snapshot.
    let before = store.other_usage(disk, false).await?;
    let level = before + allocated / 2;
    store.remove_segment(disk, segment).await?;
    let is_fruitless = copied_bytes > 0
        && store.other_usage(disk, false).await? > level
        && store.other_usage(disk, true).await? > level;
    Ok(if is_fruitless {
        Batch::Fruitless { peak: before + allocated, held: allocated }
    } else {
        Batch::Freed
    })
}

/// Rewrites blocks to the open segment of their disk, and returns the bytes copied.
async fn copy(background: &Arc<Background>, live: Vec<(Hash, Location)>) -> Result<u64, WorkerError> {
    let mut moves = stream::iter(live)
        .map(async |(block, from)| relocate(background, block, &from, from.disk).await)
        .buffer_unordered(PARALLEL);
    let mut copied = 0;
    while let Some(moved) = moves.next().await {
        if let Moved::Bytes(bytes) = moved? {
            copied += bytes;
        }
    }
    Ok(copied)
}

/// Whether any of the copies is still indexed or retained.
async fn is_any_live(node: &Arc<Node>, copies: Vec<(Hash, Location)>) -> Result<bool, WorkerError> {
    read_blocking(node, move |node| {
        let view = node.rows.engine.snapshot();
        for (block, location) in copies {
            if copy_at(&*view, &block, &location)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    })
    .await
}
