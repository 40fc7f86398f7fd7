//! Reads the trim queue, and selects the block copies that are due to be reduced (*trimmed*) to this node's share.
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing.

use crate::blocks::Location;
use crate::meta::{Direction, KeyRange, Space, Step};
use crate::node::Node;
use crate::tables::queue::{Entry, Kind, Work};
use crate::tables::{Overlay, Tables, TablesError};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::layout::{ActiveLayout, Partition, Share};
use hayloft_common::schema::placement_hash_of_block;
use std::time::Duration;

/// Entries read in one step, which is the block limit of one `HaveBlocks` request.
const PAGE: usize = 4096;

/// A copy that may be trimmed once the other nodes confirm their shares.
pub(super) struct Candidate {
    pub(super) queued: (Bytes, Entry),
    pub(super) block: Hash,
    pub(super) partition: Partition,
    pub(super) location: Location,
    pub(super) target: Share,
    /// The digest of the live references.
    pub(super) references: Hash,
}

#[derive(Default)]
pub(super) struct Page {
    /// Sorted by location on disk.
    pub(super) due: Vec<Candidate>,
    /// Entries with nothing to trim.
    pub(super) finished: Vec<(Bytes, Entry)>,
    /// The blocks of entries that cannot be decoded.
    pub(super) damaged: Vec<Hash>,
    /// The number of copies that exceed their share, due or not, and their bytes.
    pub(super) blocks: u64,
    pub(super) bytes: u64,
    /// Where the next page begins.
    pub(super) next: Option<Vec<u8>>,
}

/// Reads a page from `from`. An entry is due after `grace`, by when a block's other references have usually arrived. Blocks its thread.
pub(super) fn read_page(
    node: &Node,
    layout: &ActiveLayout,
    from: Option<Vec<u8>>,
    grace: Duration,
) -> Result<Page, TablesError> {
    let view = node.rows.engine.snapshot();
    let (overlay, tables) = (Overlay::new(&*view), Tables::new(layout.current.bits));
    let all = Kind::TrimBlock.range();
    let range = KeyRange { from: from.unwrap_or(all.from), to: all.to };
    let (mut page, mut entries) = (Page::default(), Vec::new());
    view.scan(Space::Queue, &range, Direction::Forward, &mut |key, value| {
        if entries.len() + page.damaged.len() >= PAGE {
            page.next = Some(key.to_vec());
            return Step::Stop;
        }
        match codec::decode::<Entry>(value) {
            Ok(entry) => entries.push((key.clone(), entry)),
            Err(_) => page.damaged.extend(key.last_chunk().copied().map(Hash)),
        }
        Step::Next
    })?;
    let now_ms = node.env.wall_millis();
    for (key, entry) in entries {
        let Work::TrimBlock { block } = entry.work else { continue };
        let partition = layout.partition_of(&placement_hash_of_block(&block));
        let holding = node.holding(layout, &*view, &block)?;
        // A block with a damaged reference is not trimmed.
        let references = tables.references(&overlay, &block).ok().filter(|references| references.is_live);
        // A copy on an offline disk stays queued, because nothing queues it again when the disk returns.
        let is_offline = holding.location.is_some() && holding.held == Share::Nothing;
        let is_excess = layout.holds(node.id, partition) && (is_offline || holding.is_excess());
        let (true, Some(location), Some(references)) =
            (is_excess, holding.location, references.and_then(|r| r.digest))
        else {
            page.finished.push((key, entry));
            continue;
        };
        page.blocks += 1;
        page.bytes += u64::from(location.len);
        // Use the absolute difference, so that an entry that a wrong clock dated far in the future is also due.
        let is_due = u128::from(now_ms.abs_diff(entry.queued_ms)) >= grace.as_millis();
        if is_due && !is_offline && node.control.is_member(partition) && !layout.is_changed(partition) {
            let target = holding.target;
            page.due.push(Candidate { queued: (key, entry), block, partition, location, target, references });
        }
    }
    page.due.sort_by_key(|candidate| candidate.location);
    Ok(page)
}
