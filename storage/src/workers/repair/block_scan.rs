//! The "block scan" worker: compares references, the block index and the disks, and queues the differences for the resync worker. Its
//! only direct changes are to remove block files that have no index entry, and index entries that have no data.
//!
//! It makes three passes, none of which reads block contents. They check that every live reference in a partition of this node has an
//! index entry with an existing, readable location, that every index entry has a live reference, and that every file of a large block
//! has an index entry. Copies that exceed this node's share are queued for trimming. A node's *share* of a block is the part that it stores: the
//! whole block, one erasure-coded fragment, or nothing.
//!
//! A scan runs after an unclean shutdown, when a disk is lost, removed from the configuration or partly deleted, after a change to a layout with
//! shares, and on demand (`hayloft repair blocks`). It resumes after a restart.

use super::copy_digest;
use crate::blocks::{DiskId, Location, ScanDepth, ScanItem};
use crate::meta::{Direction, KeyRange, MetaError, Space, Step};
use crate::node::{Node, copy_at};
use crate::rounds::{self, BLOCK_SCAN, Round};
use crate::tables::digest::Digest;
use crate::tables::stored::Stored;
use crate::tables::{Overlay, TablesError, key};
use crate::workers::support::block_copies::{queue_for_resync, remove_unindexed, verify_all};
use crate::workers::support::pull::read_blocking;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use hayloft_common::hash::Hash;
use hayloft_common::schema::{TableId, placement_hash_of_block};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = BLOCK_SCAN;
/// References or index entries examined in one step.
const PAGE: usize = 4096;
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The most block directories examined in one step.
const DIRECTORIES: u8 = 16;
/// How long a disk may take to list one directory.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct BlockScan {
    /// The store's count of file losses when the last round began.
    file_losses: Mutex<u64>,
    digest: Mutex<Option<(RoundAndEpoch, Arc<Digest>)>>,
}

/// The scan round and the layout epoch for which a digest is valid.
type RoundAndEpoch = (u64, u64);

pub async fn start(background: &Arc<Background>) -> Result<(), WorkerError> {
    background.request_round(NAME).await
}

/// Whether a disk was lost whose blocks are not all queued yet, so that the queue understates what the node lacks. Blocks its thread.
pub(crate) fn has_unqueued_losses(node: &Node) -> Result<bool, MetaError> {
    let readable = node.blocks.store.readable_disks();
    Ok(rounds::stored(&*node.rows.engine, NAME)?.disks.keys().any(|disk| !readable.contains(disk)))
}

/// Whether files may be missing whose blocks are not all queued yet.
pub(super) fn has_unscanned_losses(background: &Background) -> bool {
    let store = &background.node.blocks.store;
    !store.is_counted() || store.file_losses() != *background.block_work.scanned_losses.lock()
}

/// The values in [`Round::disks`]. A lost disk stays in that map until the first pass has queued its blocks.
const PRESENT: u64 = 0;
const LOST: u64 = 1;

/// The passes of a round (one complete scan). The first byte of the round's cursor identifies the current pass.
const REFERENCES: u8 = 0;
const INDEX: u8 = 1;
const FILES: u8 = 2;

impl Worker<Background> for BlockScan {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        1
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        if node.rows.plane().is_err() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        let mut round = background.block_work.round(node, NAME).await?;
        let disks_changed = self.disks_changed(node, &round);
        if round.began_ms.is_none() || disks_changed {
            // A disk that is lost during a round restarts the round.
            let (now, disks) = (node.env.wall_millis(), present_disks(node));
            let first = round.number == 0 && round.wanted.is_none();
            // A delayed scan starts early once the layout is synced, because the delay only gives block references time to arrive.
            let due = round.is_due(now) || (round.wanted.is_some() && is_layout_synced(node));
            if !disks_changed && !first && !due {
                if disks.keys().any(|disk| !round.disks.contains_key(disk)) {
                    background.block_work.change_round(node, NAME, |round| round.disks.extend(disks)).await?;
                }
                return Ok(Next::After(IDLE_INTERVAL));
            }
            let total = estimate_entry_count(node);
            let init = |round: &mut Round| {
                round.cursor = vec![REFERENCES];
                (round.all, round.faults) = (total, 0);
                round.disks = round.disks.keys().map(|disk| (*disk, LOST)).collect();
                round.disks.extend(disks);
            };
            round = background.block_work.begin_round(node, NAME, now, init).await?;
            *self.file_losses.lock() = node.blocks.store.file_losses();
            report.progress(0, total);
            tracing::info!("block scan started: comparing the index with references and disks");
        }
        self.advance(background, &round, report).await
    }
}

/// Whether this node has synced the current layout version.
fn is_layout_synced(node: &Node) -> bool {
    node.control.synced() >= node.control.cluster.layout().current.version
}

/// The disks that can be read.
fn present_disks(node: &Node) -> BTreeMap<DiskId, u64> {
    node.blocks.store.readable_disks().into_iter().map(|disk| (disk, PRESENT)).collect()
}

fn estimate_entry_count(node: &Node) -> u64 {
    let spaces = node.rows.engine.stats().spaces;
    let wanted = [Space::Table(TableId::BlockRef), Space::BlockIndex];
    spaces.iter().filter(|space| wanted.contains(&space.space)).map(|space| space.entries).sum()
}

impl BlockScan {
    /// Whether a disk or some of its files were lost, so that blocks found by the last or current round may be missing.
    fn disks_changed(&self, node: &Node, round: &Round) -> bool {
        let current = present_disks(node);
        let lost = round.disks.iter().any(|(disk, state)| *state == PRESENT && !current.contains_key(disk));
        lost || node.blocks.store.file_losses() != *self.file_losses.lock()
    }

    /// The digest of references against the block index, computed on first use. Only blocks in its unmatched hash groups need a lookup.
    async fn digest(
        &self,
        node: &Arc<Node>,
        round: &Round,
        report: &Report,
    ) -> Result<Arc<Digest>, WorkerError> {
        let layout = node.control.cluster.layout();
        let current = (round.number, layout.epoch);
        if let Some((_, digest)) = self.digest.lock().clone().filter(|(valid_for, _)| *valid_for == current) {
            return Ok(digest);
        }
        report.notes(vec!["scanning the metadata".into()]);
        let held: Vec<_> = layout.held_by(node.id).collect();
        let digest = Arc::new(copy_digest::compute(node, &held, is_on_disk).await?);
        *self.digest.lock() = Some((current, digest.clone()));
        Ok(digest)
    }

    async fn advance(
        &self,
        background: &Arc<Background>,
        round: &Round,
        report: &Report,
    ) -> Result<Next, WorkerError> {
        let node = &background.node;
        let (pass, position) =
            round.cursor.split_first().map_or((REFERENCES, &[][..]), |(pass, position)| (*pass, position));
        let (cursor, examined, found) = match pass {
            REFERENCES => {
                self.references(background, self.digest(node, round, report).await?, position.to_vec())
                    .await?
            }
            INDEX => {
                self.index(background, self.digest(node, round, report).await?, position.to_vec()).await?
            }
            _ => self.files(node, position, report).await?,
        };
        let now = node.env.wall_millis();
        let ended = cursor.is_none();
        let disks = present_disks(node);
        let record_step = |round: &mut Round| {
            round.done += examined;
            round.faults += found;
            if let Some(cursor) = cursor {
                if cursor.first() != Some(&REFERENCES) {
                    round.disks.retain(|_, state| *state == PRESENT);
                }
                round.cursor = cursor;
            } else {
                round.finish(now);
                // Record the disks added during the round. The next step detects one that was lost.
                round.disks.extend(disks);
            }
        };
        background.block_work.advance_round(node, NAME, round.number, record_step).await?;
        report.count(examined, 0);
        // `round.all` is an estimate, which includes overwritten entries.
        let done = round.done + examined;
        report.progress(done, if ended { done } else { round.all.max(done) });
        report.notes(vec![format!("problems found so far: {}", round.faults + found)]);
        if ended {
            *self.digest.lock() = None;
            let found = round.faults + found;
            tracing::info!(found, "block scan finished");
        }
        Ok(Next::Again)
    }

    /// Queues referenced blocks that have no usable index entry.
    async fn references(
        &self,
        background: &Arc<Background>,
        digest: Arc<Digest>,
        from: Vec<u8>,
    ) -> Result<StepResult, WorkerError> {
        let node = &background.node;
        let (page, Differences { missing, absent, excess }) =
            read_blocking(node, move |node| read_references(node, &digest, from)).await?;
        background.trim_blocks(&excess).await?;
        let found = queue_for_resync(background, missing).await?;
        verify_all(background, absent).await?;
        if found > 0 {
            background.sync.record_old_blocks(node.env.now());
        }
        if page.next_key.is_none() {
            *background.block_work.scanned_losses.lock() = *self.file_losses.lock();
        }
        Ok((Some(page.next(REFERENCES, INDEX)), page.examined, found))
    }

    /// Queues index entries that have no live reference or cannot be decoded.
    async fn index(
        &self,
        background: &Arc<Background>,
        digest: Arc<Digest>,
        from: Vec<u8>,
    ) -> Result<StepResult, WorkerError> {
        let node = &background.node;
        let tables = node.rows.plane()?.tables;
        let read = read_blocking(node, move |node| {
            let view = node.rows.engine.snapshot();
            let overlay = Overlay::new(&*view);
            let (mut page, mut blocks) = (Page::default(), Vec::new());
            let range = KeyRange { from, to: None };
            view.scan(Space::BlockIndex, &range, Direction::Forward, &mut |key, value| {
                if blocks.len() >= PAGE {
                    page.next_key = Some(key.to_vec());
                    return Step::Stop;
                }
                page.examined += 1;
                if let Ok(block) = <[u8; 32]>::try_from(&key[..]) {
                    blocks.push((Hash(block), Location::decode(value).is_ok()));
                }
                Step::Next
            })?;
            let mut unneeded = Vec::new();
            for (block, readable) in blocks {
                if !readable || !digest.is_matched(&block.0) && !tables.is_referenced(&overlay, &block)? {
                    unneeded.push(block);
                }
            }
            Ok((page, unneeded))
        });
        let (page, unneeded) = read.await?;
        let found = queue_for_resync(background, unneeded).await?;
        Ok((Some(page.next(INDEX, FILES)), page.examined, found))
    }

    /// Removes block files without an index entry, a few directories of each disk at a time.
    async fn files(
        &self,
        node: &Arc<Node>,
        position: &[u8],
        report: &Report,
    ) -> Result<StepResult, WorkerError> {
        let first = position.first().copied().unwrap_or_default();
        let (mut last, mut listed, mut found) = (first, 0, 0);
        for directory in first..=first.saturating_add(DIRECTORIES - 1) {
            last = directory;
            for disk in node.blocks.store.disks().into_iter().filter(|disk| disk.writable) {
                let list = unindexed(node, disk.disk, directory);
                let Ok(list) = tokio::time::timeout(LIST_TIMEOUT, list).await else {
                    let error = format!("disk {} timed out listing a directory and was skipped", disk.disk);
                    report.error(node.env.now(), &error);
                    continue;
                };
                let (files, unindexed) = list?;
                listed += files;
                for block in unindexed {
                    found += u64::from(remove_unindexed(node, block, disk.disk).await?);
                }
            }
            if listed >= PAGE {
                break;
            }
        }
        Ok((last.checked_add(1).map(|next| vec![FILES, next]), 0, found))
    }
}

/// The next cursor (`None` ends the round), the number of entries examined, and the number of problems found.
type StepResult = (Option<Vec<u8>>, u64, u64);

/// The progress of one page.
#[derive(Default)]
struct Page {
    /// Where the pass continues.
    next_key: Option<Vec<u8>>,
    examined: u64,
}

impl Page {
    fn next(&self, pass: u8, next_pass: u8) -> Vec<u8> {
        match &self.next_key {
            Some(key) => [&[pass], key.as_slice()].concat(),
            None => vec![next_pass],
        }
    }
}

/// The live blocks of a page of which this node does not have exactly its share.
#[derive(Default)]
struct Differences {
    missing: Vec<Hash>,
    /// The `missing` blocks that have an index entry, but no data there.
    absent: Vec<(Hash, Location)>,
    excess: Vec<Hash>,
}

/// Reads a page of references.
fn read_references(node: &Node, digest: &Digest, from: Vec<u8>) -> Result<(Page, Differences), TablesError> {
    let view = node.rows.engine.snapshot();
    let layout = node.control.cluster.layout();
    let (mut page, mut blocks) = (Page::default(), Vec::new());
    let range = KeyRange { from, to: None };
    page.next_key = view.scan_page(Space::Table(TableId::BlockRef), &range, PAGE, &mut |key, value| {
        page.examined += 1;
        // A damaged reference may be live, and is not in the digest.
        let stored = Stored::parse(TableId::BlockRef, key, value);
        if let Some(block) = key::referenced_block(key)
            && stored.map_or(true, |stored| stored.live && !digest.is_matched(&block.0))
            && blocks.last() != Some(&block)
        {
            blocks.push(block);
        }
    })?;
    let mut found = Differences::default();
    for block in blocks {
        if !layout.holds(node.id, layout.partition_of(&placement_hash_of_block(&block))) {
            continue;
        }
        let holding = node.holding(&layout, &*view, &block)?;
        let absent = holding.location.filter(|location| !is_on_disk(node, &block, location));
        if holding.needs_fetch() || absent.is_some() {
            found.missing.push(block);
            found.absent.extend(absent.map(|location| (block, location)));
        } else if holding.is_excess() {
            found.excess.push(block);
        }
    }
    Ok((page, found))
}

/// The number of files in one directory of a disk, and the blocks among them without an index entry.
async fn unindexed(node: &Arc<Node>, disk: DiskId, first: u8) -> Result<(usize, Vec<Hash>), WorkerError> {
    read_blocking(node, move |node| {
        let Ok(files) = node.blocks.store.scan_files(disk, first, ScanDepth::Names) else {
            return Ok((0, Vec::new()));
        };
        let (mut listed, mut unindexed) = (0, Vec::new());
        for item in files {
            listed += 1;
            let ScanItem::Block { hash, location } = item else { continue };
            if copy_at(&*node.rows.engine.snapshot(), &hash, &location)?.is_none() {
                unindexed.push(hash);
            }
        }
        Ok((listed, unindexed))
    })
    .await
}

/// Whether the disk has data at `location`. True if the disk cannot be checked now, because disk failures are handled elsewhere.
pub(super) fn is_on_disk(node: &Node, block: &Hash, location: &Location) -> bool {
    node.blocks.store.is_present(block, location).unwrap_or(true)
}
