//! The "scrub" worker: reads every block once per `scrub_interval` and verifies its checksum, to detect corruption (bit rot). A corrupt
//! copy is discarded and fetched from another node. A block file without an index entry is removed.
//!
//! The disks are read one after another, each sequentially and without pauses, so that they can sleep for the rest of the interval. A periodic
//! scrub keeps to `maintenance_window` until it is overdue. Each disk's position is stored in the metadata engine, so a scrub resumes after a
//! restart. An unresponsive disk is skipped and does not delay the others.
//!
//! A scrub ends by starting a block scan, which finds blocks that are in the index but not on disk.

use super::block_scan;
use crate::blocks::format::plain_hash;
use crate::blocks::{DiskId, Location, ScanItem, SegmentUsage};
use crate::node::{Node, copy_at};
use crate::rounds::Round;
use crate::tables::TablesError;
use crate::workers::support::block_copies::{entries_in_segment, remove_unindexed, verify};
use crate::workers::support::pull::read_blocking;
use crate::workers::support::scan_batch::ScanBatch;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use hayloft_common::codec::{self, Format};
use hayloft_common::hash::Hash;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "scrub";
const PAUSED_NOTE: &str = "paused: run `hayloft repair scrub resume` to continue";
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Bytes read in one step.
const STEP_BYTES: u64 = 32 << 20;
/// How long a disk may take for one step.
const STEP_TIMEOUT: Duration = Duration::from_mins(2);
/// A disk that timed out is skipped for this long.
const SKIP_TIME: Duration = Duration::from_mins(10);
const DAY_MS: u64 = 24 * 3_600_000;

#[derive(Default)]
pub struct Scrub(Mutex<State>);

#[derive(Default)]
struct State {
    /// Disks that timed out, and until when they are skipped (monotonic clock).
    skipped: BTreeMap<DiskId, Duration>,
    /// For each disk, the live blocks found so far in the segment being read, and its usage at the start.
    live_counts: BTreeMap<DiskId, LiveCount>,
}

#[derive(Clone, Copy, Default)]
struct LiveCount {
    segment: u32,
    blocks: u64,
    before: SegmentUsage,
}

/// A round's position on each disk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Cursor {
    disks: BTreeMap<DiskId, Position>,
}

impl Format for Cursor {
    const NAME: &'static str = "position of a scrub";
}

/// How far a disk has been read: segments up to `offset` in `segment`, then block files up to `after` in `directory`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    segment: u32,
    offset: u64,
    /// Whether all segments are done, so that the scrub is now reading the files of large blocks.
    files: bool,
    directory: u8,
    after: Option<Hash>,
    done: bool,
    bytes: u64,
}

/// Requests a new round (a full pass over all disks), because a running round may already be past the damage that the operator suspects.
///
/// A running periodic round is cancelled. A running operator-requested round (`asked`) finishes first, so that repeated requests cannot keep the
/// scrub from ever reaching the end of a disk.
pub async fn start(background: &Arc<Background>) -> Result<(), WorkerError> {
    let node = &background.node;
    let now = node.env.wall_millis();
    let change = |round: &mut Round| {
        round.paused = false;
        round.wanted = Some(now);
        if !round.asked {
            round.began_ms = None;
        }
    };
    background.block_work.change_round(node, NAME, change).await?;
    background.workers.wake(NAME);
    Ok(())
}

/// Pauses or resumes scrubbing. A pause survives restarts.
pub async fn pause(background: &Arc<Background>, paused: bool) -> Result<(), WorkerError> {
    background.block_work.change_round(&background.node, NAME, |round| round.paused = paused).await?;
    background.workers.wake(NAME);
    Ok(())
}

/// Cancels the current round. The next one begins after the usual interval.
pub async fn cancel(background: &Arc<Background>) -> Result<(), WorkerError> {
    let node = &background.node;
    let now = node.env.wall_millis();
    let change = |round: &mut Round| {
        round.wanted = None;
        if round.began_ms.is_some() {
            round.began_ms = Some(now);
            round.finish(now);
        }
    };
    background.block_work.change_round(node, NAME, change).await
}

/// The scrub's worker variables. Times are Unix seconds.
pub async fn variables(background: &Arc<Background>) -> Result<BTreeMap<String, String>, WorkerError> {
    let node = &background.node;
    let round = if node.rows.plane().is_ok() {
        background.block_work.round(node, NAME).await?
    } else {
        Round::default()
    };
    let format_time = |ms: Option<u64>| ms.map_or_else(|| "never".to_owned(), |ms| (ms / 1000).to_string());
    let interval = background.settings.scrub_interval.as_millis() as u64;
    let next = round.last.map(|(began, _)| began + interval);
    Ok(BTreeMap::from([
        ("scrub-paused".to_owned(), round.paused.to_string()),
        ("scrub-began".to_owned(), format_time(round.began_ms)),
        ("scrub-last-began".to_owned(), format_time(round.last.map(|(began, _)| began))),
        ("scrub-last-ended".to_owned(), format_time(round.last.map(|(_, ended)| ended))),
        ("scrub-next".to_owned(), format_time(round.began_ms.or(round.wanted).or(next))),
        ("scrub-bad-copies".to_owned(), round.faults.to_string()),
    ]))
}

impl Worker<Background> for Scrub {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        4
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        if node.rows.plane().is_err() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        let now = node.env.wall_millis();
        let mut round = background.block_work.round(node, NAME).await?;
        report.set_paused(round.paused);
        if round.paused {
            if round.began_ms.is_some() {
                report.progress(round.done, round.all.max(round.done));
            }
            report.notes(vec![PAUSED_NOTE.into()]);
            return Ok(Next::After(IDLE_INTERVAL));
        }
        report.notes(vec![format!("corrupt copies found: {}", round.faults)]);
        let interval = background.settings.scrub_interval.as_millis() as u64;
        let is_in_window =
            background.settings.maintenance_window.is_none_or(|window| window.contains_local(now));
        if round.began_ms.is_none() {
            let due = is_in_window && round.last.is_none_or(|(began, _)| is_next_due(began, now, interval));
            if !due && !round.is_due(now) {
                report.clear_unfinished_progress();
                return Ok(Next::After(IDLE_INTERVAL));
            }
            let all = bytes_on_disks(node).await?;
            let init = |round: &mut Round| (round.all, round.faults) = (all, 0);
            round = background.block_work.begin_round(node, NAME, now, init).await?;
        }
        if round.done > round.all {
            // Data was added since the round began.
            round.all = bytes_on_disks(node).await?.max(round.done);
        }
        report.progress(round.done, round.all);
        if !is_in_window && !round.asked && !is_overdue(&round, now, interval) {
            report.notes(vec!["waiting for `maintenance_window`".into()]);
            return Ok(Next::After(IDLE_INTERVAL));
        }
        self.advance(background, &round, report).await?;
        Ok(Next::Again)
    }
}

/// Whether the next periodic round is due, given that the last one began at `began_ms`. It is also due if the clock was set back to well before
/// `began_ms`: by more than a day or one interval, whichever is shorter.
fn is_next_due(began_ms: u64, now_ms: u64, interval_ms: u64) -> bool {
    began_ms + interval_ms <= now_ms || began_ms > now_ms + interval_ms.min(DAY_MS)
}

/// Whether a round has used 90 % of its interval. It then no longer keeps to the window, which is too short for it.
fn is_overdue(round: &Round, now_ms: u64, interval_ms: u64) -> bool {
    round.began_ms.is_some_and(|began| now_ms.saturating_sub(began) >= interval_ms / 10 * 9)
}

async fn bytes_on_disks(node: &Arc<Node>) -> Result<u64, WorkerError> {
    let disks = node.blocks.store.stats().await?;
    Ok(disks.iter().map(|disk| disk.live_bytes + disk.retained_bytes + disk.dead_bytes).sum())
}

/// What one step found on a disk.
#[derive(Default)]
struct StepResult {
    position: Position,
    bytes: u64,
    blocks: u64,
    /// Live blocks found in the current segment.
    live: u64,
    /// The segment that was read to its end in this step, if it was.
    segment_done: Option<u32>,
    /// Segments in which something could not be read.
    damaged: BTreeSet<u32>,
    /// Block files that are damaged, and those without an index entry.
    damaged_files: Vec<Hash>,
    unindexed: Vec<Hash>,
}

impl Scrub {
    async fn advance(
        &self,
        background: &Arc<Background>,
        round: &Round,
        report: &Report,
    ) -> Result<(), WorkerError> {
        let node = &background.node;
        let mut cursor: Cursor = codec::decode(&round.cursor).unwrap_or_default();
        let now = node.env.now();
        self.0.lock().skipped.retain(|_, until| *until > now);
        let next = {
            let state = self.0.lock();
            let disks = node.blocks.store.disks();
            let open = disks
                .iter()
                .filter(|disk| disk.readable && !disk.is_retiring && !state.skipped.contains_key(&disk.disk));
            let mut positions =
                open.map(|disk| (disk.disk, cursor.disks.get(&disk.disk).copied().unwrap_or_default()));
            positions.find(|(_, position)| !position.done)
        };
        let Some((disk, position)) = next else {
            // `round.all` includes freed space, which is not read.
            report.progress(round.done, round.done);
            return self.finish(background, round).await;
        };
        let read = read_blocking(node, move |node| read_next(node, disk, position));
        let Ok(read) = tokio::time::timeout(STEP_TIMEOUT, read).await else {
            self.0.lock().skipped.insert(disk, node.env.now() + SKIP_TIME);
            return Err(WorkerError::Other(format!("disk {disk} timed out on a read and was skipped")));
        };
        let mut found = read?;
        let live = self.count_live(node, disk, position, &found);
        // A zeroed record looks like a hole, so only the count of live blocks reveals it.
        let undercounted = live.filter(|live| live.blocks < live.before.live_blocks);
        found.damaged.extend(undercounted.map(|live| live.segment));
        let faults = self.handle_findings(background, disk, &found).await?;
        report.count(found.blocks, found.bytes);
        report.progress((round.done + found.bytes).min(round.all), round.all);
        if found.position.done {
            node.blocks.store.record_scrub(disk, node.env.wall_millis());
        }
        cursor.disks.insert(disk, Position { bytes: position.bytes + found.bytes, ..found.position });
        let encoded = codec::encode(&cursor);
        let record_step = |round: &mut Round| {
            round.cursor = encoded;
            round.done += found.bytes;
            round.faults += faults;
        };
        background.block_work.advance_round(node, NAME, round.number, record_step).await
    }

    async fn finish(&self, background: &Arc<Background>, round: &Round) -> Result<(), WorkerError> {
        let node = &background.node;
        if !self.0.lock().skipped.is_empty() {
            tracing::warn!("the scrub skipped disks that did not respond; check them");
        }
        let now = node.env.wall_millis();
        tracing::info!(bytes = round.done, bad_copies = round.faults, "scrub finished");
        background.block_work.advance_round(node, NAME, round.number, |round| round.finish(now)).await?;
        background.recovery.request_verification();
        block_scan::start(background).await
    }

    /// Discards corrupt copies and removes unindexed files. Returns the number of corrupt copies.
    async fn handle_findings(
        &self,
        background: &Arc<Background>,
        disk: DiskId,
        found: &StepResult,
    ) -> Result<u64, WorkerError> {
        let node = &background.node;
        let mut faults = 0;
        for segment in &found.damaged {
            for (block, location) in entries_in_segment(node, disk, *segment).await? {
                faults += u64::from(verify(background, block, &location).await?);
            }
        }
        for block in &found.damaged_files {
            match node.blocks.copy_at(*block, Location::of_file(disk, 0)).await? {
                Some(at) => {
                    faults += u64::from(verify(background, *block, &at).await?);
                }
                None => drop(remove_unindexed(node, *block, disk).await),
            }
        }
        for block in &found.unindexed {
            // This fails on a disk that refuses deletions.
            if let Err(error) = remove_unindexed(node, *block, disk).await {
                tracing::debug!(%block, %error, "cannot remove an unindexed block file yet");
            }
        }
        Ok(faults)
    }

    /// The live count of a segment, once it was read completely and its usage did not change meanwhile.
    fn count_live(&self, node: &Node, disk: DiskId, from: Position, found: &StepResult) -> Option<LiveCount> {
        let mut state = self.0.lock();
        if found.position.files && from.files {
            return None;
        }
        let segment = found.segment_done.unwrap_or(found.position.segment);
        let usage = node.blocks.store.segments(disk).get(&segment).copied().unwrap_or_default();
        let live_counts = state.live_counts.entry(disk).or_default();
        if from.segment != segment || from.offset == 0 {
            *live_counts = LiveCount { segment, before: usage, ..LiveCount::default() };
        }
        live_counts.blocks += found.live;
        let is_complete =
            live_counts.segment == segment && found.segment_done.is_some() && live_counts.before == usage;
        (is_complete && !found.damaged.contains(&segment)).then_some(*live_counts)
    }
}

/// Reads a disk from a position on. Blocks its thread.
fn read_next(node: &Node, disk: DiskId, position: Position) -> Result<StepResult, TablesError> {
    if position.files { read_files(node, disk, position) } else { read_segment(node, disk, position) }
}

fn read_segment(node: &Node, disk: DiskId, position: Position) -> Result<StepResult, TablesError> {
    let mut found = StepResult { position, ..StepResult::default() };
    let mut segments =
        node.blocks.store.segments(disk).into_keys().filter(|segment| *segment >= position.segment);
    let Some(segment) = segments.next() else {
        found.position.files = true;
        return Ok(found);
    };
    let offset = if segment == position.segment { position.offset } else { 0 };
    let Ok(records) = node.blocks.store.scan_segment(disk, segment, offset) else { return Ok(found) };
    let batch = ScanBatch::read(node, records, STEP_BYTES)?;
    (found.bytes, found.blocks) = (batch.bytes, batch.record_count());
    found.live = batch.live.len() as u64;
    found.damaged.extend(batch.damaged.then_some(segment));
    found.segment_done = batch.next.is_none().then_some(segment);
    (found.position.segment, found.position.offset) =
        batch.next.map_or((segment.saturating_add(1), 0), |offset| (segment, offset));
    Ok(found)
}

fn read_files(node: &Node, disk: DiskId, position: Position) -> Result<StepResult, TablesError> {
    let mut found = StepResult { position, ..StepResult::default() };
    while found.bytes < STEP_BYTES && !found.position.done {
        let Position { directory, after, .. } = found.position;
        let Ok(files) = node.blocks.store.scan_files_after(disk, directory, after) else { return Ok(found) };
        let mut ended = true;
        for item in files {
            if found.bytes >= STEP_BYTES {
                ended = false;
                break;
            }
            found.read_file(node, item)?;
        }
        if ended {
            found.position.after = None;
            match directory.checked_add(1) {
                Some(next) => found.position.directory = next,
                None => found.position.done = true,
            }
        }
    }
    Ok(found)
}

impl StepResult {
    fn read_file(&mut self, node: &Node, item: ScanItem) -> Result<(), TablesError> {
        match item {
            ScanItem::Block { hash, location } => {
                self.bytes += u64::from(location.len);
                self.blocks += 1;
                if copy_at(&*node.rows.engine.snapshot(), &hash, &location)?.is_none() {
                    self.unindexed.push(hash);
                }
                self.position.after = Some(hash);
            }
            ScanItem::Damaged { path, bytes, .. } => {
                self.bytes += bytes;
                if let Some(hash) = path.rsplit('/').next().and_then(plain_hash) {
                    self.damaged_files.push(hash);
                    self.position.after = Some(hash);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_back_at_most_doubles_the_interval() {
        let began = 1 << 40;
        for interval in [60_000, DAY_MS, 30 * DAY_MS] {
            assert!(!is_next_due(began, began - 1000, interval));
            for now in (0..40).map(|bits| began - (1 << bits)) {
                assert!(
                    is_next_due(began, now, interval) || is_next_due(began, now + 2 * interval, interval)
                );
            }
        }
    }

    #[test]
    fn cursor_encoding_is_stable() {
        crate::golden::check::<Cursor>();
    }

    #[test]
    fn a_round_is_overdue_before_its_interval_ends() {
        let round = Round { began_ms: Some(1_000), ..Round::default() };
        assert!(!is_overdue(&round, 1_899, 1_000) && is_overdue(&round, 1_900, 1_000));
        assert!(!is_overdue(&round, 0, 1_000), "the clock was set back");
    }
}
