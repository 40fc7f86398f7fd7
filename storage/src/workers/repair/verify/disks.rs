//! The local checks of blocks: compares the index with the references and the disks, and counts queued work.

use super::digests::Digests;
use crate::blocks::{BlockError, DiskAddress, Location, ScanDepth, ScanItem, SegmentUsage};
use crate::data_disks::{COPY_SPACES, decode_copy};
use crate::meta::{KeyRange, Space};
use crate::node::{Node, copy_at};
use crate::tables::Overlay;
use crate::tables::queue::{Kind, Work};
use crate::workers::repair::block_scan::is_on_disk;
use crate::workers::repair::lag;
use crate::workers::state::findings::{StepFindings, UNREADABLE_COPY, UNREFERENCED_BLOCK};
use crate::workers::support::block_copies::verify_all;
use crate::workers::{Background, WorkerError};
use hayloft_common::hash::Hash;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Index entries read at once.
const PAGE: usize = 4096;

/// Discards the copies whose files were deleted or truncated, so that the other checks see their blocks as missing.
pub(super) async fn discard_absent(background: &Arc<Background>) -> Result<(), WorkerError> {
    // The highest offset that was found in each segment. Lower ones need no lookup, so each segment is opened only a few times.
    let mut confirmed = BTreeMap::new();
    for space in COPY_SPACES {
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let page = background.node.blocking(move |node| {
                let (keys, mut copies) = (KeyRange { from, to: None }, Vec::new());
                let next = node.rows.engine.scan_page(space, &keys, PAGE, &mut |key, value| {
                    copies.extend(decode_copy(space, key, value));
                })?;
                copies.retain(|(block, location)| match location.place {
                    DiskAddress::Plain => !is_on_disk(node, block, location),
                    DiskAddress::Packed { segment, offset } => {
                        let highest = confirmed.entry((location.disk, segment)).or_insert(None);
                        if *highest < Some(offset) && is_on_disk(node, block, location) {
                            *highest = Some(offset);
                        }
                        *highest < Some(offset)
                    }
                });
                Ok((confirmed, copies, next))
            });
            let absent;
            (confirmed, absent, next) = page.await?;
            verify_all(background, absent).await?;
        }
    }
    Ok(())
}

/// The lost blocks whose copy is still in the index, as it is after a bad sector.
pub(super) async fn lost_copies(background: &Background) -> Result<BTreeSet<Hash>, WorkerError> {
    let mut unreadable = BTreeSet::new();
    for block in background.block_work.lost() {
        unreadable.extend(read_error(&background.node, block).await?.map(|_| block));
    }
    Ok(unreadable)
}

/// Reports the copies that resync could neither read nor replace, but that may be intact, as after a denied permission.
pub(super) async fn unreadable_copies(
    background: &Background,
    found: &mut StepFindings,
) -> Result<(), WorkerError> {
    for (block, failure) in background.block_work.resync_errors(usize::MAX) {
        if !failure.lost
            && background.node.blocks.store.has_io_error(&block)
            && let Some(error) = read_error(&background.node, block).await?
        {
            found.add_problem(UNREADABLE_COPY, format!("{block}: {error}"));
        }
    }
    Ok(())
}

/// Reads an indexed copy again, because the cause of an I/O error may have been removed, or the block uploaded again.
async fn read_error(node: &Node, block: Hash) -> Result<Option<BlockError>, WorkerError> {
    let Some(location) = node.blocks.locate(block).await? else { return Ok(None) };
    Ok(node
        .blocks
        .store
        .get(&block, &location)
        .await
        .err()
        .filter(|error| matches!(error, BlockError::Io { .. })))
}

/// The node must have caught up. Until then, the absence of problems proves little.
pub(super) async fn completeness(
    background: &Arc<Background>,
    found: &mut StepFindings,
) -> Result<(), WorkerError> {
    let (shared, control) = (background.clone(), &background.node.control);
    let is_current = background.node.blocking(move |_| Ok(lag::assess(&shared)?.is_current)).await?;
    if control.cluster.layout().has_role(control.id) && !(is_current && control.not_serving().is_empty()) {
        found.pending("node that is catching up");
    }
    Ok(())
}

/// Every block in the index must have a live reference.
pub(super) async fn index(
    node: &Arc<Node>,
    digests: &Arc<Digests>,
    found: &mut StepFindings,
) -> Result<(), WorkerError> {
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let (digests, mut accumulated) = (digests.clone(), std::mem::take(found));
        let page = node.rows.read_tables(move |tables, view| {
            let (keys, mut unconfirmed) = (KeyRange { from, to: None }, Vec::new());
            let next = view.scan_page(Space::BlockIndex, &keys, PAGE, &mut |key, value| {
                let Ok(block) = key[..].try_into().map(Hash) else { return };
                accumulated.blocks += 1;
                match Location::decode(value) {
                    Ok(location) => accumulated.block_bytes += u64::from(location.len),
                    Err(_) => accumulated.add_problem("damaged index entry", block.to_string()),
                }
                unconfirmed.extend((!digests.confirms_block(&block)).then_some(block));
            })?;
            for block in unconfirmed {
                if tables.is_referenced(&Overlay::new(view), &block)? {
                    continue;
                }
                match view.get(Space::Queue, &Work::CheckBlock { block }.key(tables.partition(&block.0)))? {
                    Some(_) => accumulated.pending("block to be released"),
                    None => accumulated.add_problem(UNREFERENCED_BLOCK, block.to_string()),
                }
            }
            Ok((accumulated, next))
        });
        (*found, next) = page.await?;
    }
    Ok(())
}

/// Every block file must be in the index. Segments are left to the scrub, because reading their headers takes a seek for each block.
pub(super) async fn files(node: &Arc<Node>, found: &mut StepFindings) -> Result<(), WorkerError> {
    let store = &node.blocks.store;
    for disk in store.readable_disks().into_iter().filter(|_| store.is_counted()) {
        // The last segment is still being filled.
        let dead: u64 = store.segments(disk).values().rev().skip(1).map(SegmentUsage::dead_bytes).sum();
        if dead > 0 {
            *found.pending.entry("dead bytes in packed files").or_default() += dead;
        }
    }
    let unexpected = node.blocking(|node| {
        let (store, mut unexpected) = (&node.blocks.store, Vec::new());
        for disk in store.readable_disks() {
            // Skip a disk that has failed in the meantime; the health check reports it.
            let directories =
                (0..=u8::MAX).map_while(|first| store.scan_files(disk, first, ScanDepth::Names).ok());
            for item in directories.flatten() {
                match item {
                    // Left by an abandoned put or a crash. The block scan and the scrub remove it.
                    ScanItem::Block { hash, location } => {
                        if copy_at(&*node.rows.engine.snapshot(), &hash, &location)?.is_none() {
                            unexpected.push(("file without index entry", format!("{hash} on disk {disk}")));
                        }
                    }
                    ScanItem::Damaged { path, reason, .. } => {
                        unexpected.push(("damaged bytes on disk", format!("{path}: {reason}")));
                    }
                }
            }
        }
        Ok(unexpected)
    });
    for (kind, file) in unexpected.await? {
        found.pending(kind);
        tracing::info!(kind, file, "verification found an unexpected file");
    }
    Ok(())
}

/// Counts the queued work.
pub(super) async fn queue(node: &Arc<Node>, found: &mut StepFindings) -> Result<(), WorkerError> {
    for (kind, name) in [
        (Kind::DropVersion, "queued: versions to drop"),
        (Kind::DropParts, "queued: uploads to clean up"),
        (Kind::CheckBlock, "queued: blocks to look at"),
        (Kind::CheckRef, "queued: references to look at"),
        (Kind::Collect, "queued: tombstones"),
        (Kind::TrimBlock, "queued: blocks to trim"),
        (Kind::DropEvents, "queued: change feeds to trim"),
    ] {
        let count = node.blocking(move |node| {
            let mut count = 0;
            node.rows.engine.snapshot().for_each(Space::Queue, &kind.range(), &mut |_, _| count += 1)?;
            Ok(count)
        });
        let count: u64 = count.await?;
        if count > 0 {
            found.pending.insert(name, count);
        }
    }
    Ok(())
}
