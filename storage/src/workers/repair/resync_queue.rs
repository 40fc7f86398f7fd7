//! Reads the resync queue: selects the blocks that are due, and decides what to do with each.
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing. To *release* a block is to
//! remove its index entry and free its bytes.

use crate::blocks::Location;
use crate::meta::{Direction, KeyRange, Space, Step, View};
use crate::node::Node;
use crate::tables::queue::{Entry, Kind, Work};
use crate::tables::stored::Stored;
use crate::tables::{Overlay, Tables, TablesError};
use crate::workers::Background;
use bytes::Bytes;
use hayloft_common::codec::{self, CodecError};
use hayloft_common::hash::Hash;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{TableId, placement_hash_of_block};
use std::collections::BTreeMap;
use std::time::Duration;

/// The key of a flag that is set while a new node that adopted existing data disks waits for its role and its rows. No block is released meanwhile,
/// because any of them may turn out to be needed.
pub(crate) const ADOPTING_KEY: &[u8] = b"adopting";
/// Blocks processed in one step, which is the limit of one `HaveBlocks` request.
const BATCH: usize = 4096;
/// Entries read in one step, due or not.
const MAX_SCANNED: usize = 32_768;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Fetch the block. Holds the index entry of the local copy, if that is unreadable or smaller than this node's share.
    Fetch(Option<Location>),
    /// Read the local copy to verify it.
    Check(Location),
    Release {
        ignore_references: bool,
    },
    /// Nothing to do.
    Finished,
}

pub(super) struct Task {
    pub(super) key: Bytes,
    pub(super) entry: Entry,
    pub(super) block: Hash,
    pub(super) action: Action,
    /// An operator has acknowledged the block's loss, so the task is done if no node has it.
    pub(super) is_loss_acknowledged: bool,
}

/// A page of the queue, with an action for each due entry.
#[derive(Default)]
pub(super) struct Page {
    pub(super) tasks: Vec<Task>,
    /// Where the next page begins.
    pub(super) next: Option<Vec<u8>>,
    pub(super) seen: u64,
    pub(super) min_delay: Option<Duration>,
    /// Unreferenced blocks that are still in their grace period, and when they were queued.
    pub(super) waiting: Vec<(Hash, u64)>,
    /// Blocks queued with a future timestamp, because the clock was wrong.
    pub(super) future_dated: Vec<Hash>,
    /// Entries that cannot be decoded.
    pub(super) damaged: Vec<Bytes>,
}

impl Page {
    pub(super) fn wait(&mut self, pause: Duration) {
        self.min_delay = Some(self.min_delay.map_or(pause, |before| before.min(pause)));
    }
}

/// Reads a page from `from`, and chooses an action for each due entry. Blocks its thread.
pub(super) fn read_page(
    background: &Background,
    tables: Tables,
    from: Option<Vec<u8>>,
    waiting: &BTreeMap<Hash, u64>,
    now: Duration,
    now_ms: u64,
) -> Result<Page, TablesError> {
    let view = background.node.rows.engine.snapshot();
    let mut page = Page::default();
    let mut entries = Vec::new();
    let range =
        KeyRange { from: from.unwrap_or_else(|| Kind::CheckBlock.range().from), ..Kind::CheckBlock.range() };
    let grace_ms = background.settings.block_grace.as_millis() as u64;
    view.scan(Space::Queue, &range, Direction::Forward, &mut |key, value| {
        if entries.len() >= BATCH || page.seen >= MAX_SCANNED as u64 {
            page.next = Some(key.to_vec());
            return Step::Stop;
        }
        page.seen += 1;
        let entry = match codec::decode::<Entry>(value) {
            Ok(entry) => entry,
            // Written by a newer release, so it stays queued for that release.
            Err(CodecError::UnknownFormat { .. }) => return Step::Next,
            Err(_) => {
                page.damaged.push(key.clone());
                return Step::Next;
            }
        };
        let Work::CheckBlock { block } = entry.work else {
            page.damaged.push(key.clone());
            return Step::Next;
        };
        let pause = background.block_work.not_before(&block).map(|at| at.saturating_sub(now));
        if let Some(pause) = pause.filter(|pause| !pause.is_zero()) {
            page.wait(pause);
        } else if entry.queued_ms > now_ms + grace_ms {
            page.future_dated.push(block);
        } else if let Some(remaining_ms) =
            (entry.queued_ms + grace_ms).checked_sub(now_ms).filter(|remaining_ms| *remaining_ms > 0)
            && waiting.get(&block) == Some(&entry.queued_ms)
        {
            page.wait(Duration::from_millis(remaining_ms));
        } else {
            entries.push((key.clone(), entry, block));
        }
        Step::Next
    })?;
    let overlay = Overlay::new(&*view);
    for (key, entry, block) in entries {
        let age = now_ms.saturating_sub(entry.queued_ms);
        let may_release = age >= grace_ms && has_all_references(background, &block);
        if let Some(action) = evaluate(&background.node, tables, &overlay, &block, may_release)? {
            let is_referenced = matches!(action, Action::Fetch(_) | Action::Check(_));
            let is_loss_acknowledged =
                is_referenced && tables.is_block_loss_acknowledged(&overlay, &block)?;
            page.tasks.push(Task { key, entry, block, action, is_loss_acknowledged });
        } else {
            page.wait(Duration::from_millis(grace_ms.saturating_sub(age)).max(Duration::from_secs(1)));
            page.waiting.push((block, entry.queued_ms));
        }
    }
    Ok(page)
}

/// Clears the resync errors of blocks whose loss an operator has acknowledged (*purged*). Cluster health would otherwise report them as lost until
/// their backoff ends. Blocks its thread.
pub(super) fn forget_purged(background: &Background, tables: Tables) -> Result<(), TablesError> {
    let view = background.node.rows.engine.snapshot();
    let overlay = Overlay::new(&*view);
    for block in background.block_work.lost() {
        if tables.is_block_loss_acknowledged(&overlay, &block)? {
            background.block_work.clear(&block);
        }
    }
    Ok(())
}

/// Whether no reference to the block is still to be pulled. A partition that returns to this node begins without rows, but its blocks need not be
/// transferred again, and may be the last copies.
fn has_all_references(background: &Background, block: &Hash) -> bool {
    let control = &background.node.control;
    let layout = control.cluster.layout();
    let (version, partition) = (layout.current.version, layout.partition_of_key(block.as_bytes()));
    let is_syncing_shares =
        layout.has_shares(partition) && (layout.old.is_none() || layout.is_changed(partition));
    let is_synced =
        control.synced() >= version || !is_syncing_shares && background.sync.has_pulled(version, partition);
    !layout.holds(control.id, partition) || control.is_member(partition) && is_synced
}

/// The action for a block; `None` if it must wait.
pub(super) fn evaluate(
    node: &Node,
    tables: Tables,
    overlay: &Overlay<'_>,
    block: &Hash,
    may_release: bool,
) -> Result<Option<Action>, TablesError> {
    if node.control.planted.has(PlantedBug::ReleaseEarly)
        && has_deleted_reference(tables, overlay.view(), block)?
    {
        return Ok(Some(Action::Release { ignore_references: true }));
    }
    let layout = node.control.cluster.layout();
    let partition = layout.partition_of(&placement_hash_of_block(block));
    let is_replica = layout.holds(node.id, partition);
    if !tables.is_referenced(overlay, block)? {
        if overlay.view().get(Space::Node, ADOPTING_KEY)?.is_some() {
            // The block scan that ends the adoption queues the block again.
            return Ok(Some(Action::Finished));
        }
        return Ok(may_release.then_some(Action::Release { ignore_references: false }));
    }
    if !is_replica {
        return Ok(Some(Action::Finished));
    }
    let holding = node.holding(&layout, overlay.view(), block)?;
    Ok(Some(match holding.location {
        location if holding.needs_fetch() => Action::Fetch(location),
        Some(location) => Action::Check(location),
        None => Action::Finished,
    }))
}

pub(super) fn has_deleted_reference(
    tables: Tables,
    view: &dyn View,
    block: &Hash,
) -> Result<bool, TablesError> {
    let key = tables.key(block.as_bytes(), &[]);
    let mut deleted = false;
    let range = KeyRange::prefix(key.base());
    view.scan(Space::Table(TableId::BlockRef), &range, Direction::Forward, &mut |key, value| {
        deleted |= Stored::parse(TableId::BlockRef, key, value).is_ok_and(|stored| !stored.live);
        if deleted { Step::Stop } else { Step::Next }
    })?;
    Ok(deleted)
}
