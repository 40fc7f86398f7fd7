//! The local checks of blocks: compares the index with the references and the disks, and counts queued work.

use crate::blocks::{DiskAddress, Location, ScanDepth, ScanItem};
use crate::meta::{Direction, KeyRange, Space, Step};
use crate::node::{Node, copy_at};
use crate::tables::Overlay;
use crate::tables::queue::{Kind, Work};
use crate::workers::WorkerError;
use crate::workers::state::findings::{StepFindings, UNREFERENCED_BLOCK};
use hayloft_common::hash::Hash;
use std::sync::Arc;

/// Index entries read at once.
const PAGE: usize = 4096;

/// Every block in the index must have a live reference.
pub(super) async fn index(node: &Arc<Node>, found: &mut StepFindings) -> Result<(), WorkerError> {
    let mut from = Some(Vec::new());
    while let Some(start) = from {
        let tables = node.rows.plane()?.tables;
        let (page, next) = node
            .blocking(move |node| {
                let view = node.rows.engine.snapshot();
                let mut entries: Vec<(Hash, Option<Location>)> = Vec::new();
                let mut next = None;
                let range = KeyRange { from: start, to: None };
                view.scan(Space::BlockIndex, &range, Direction::Forward, &mut |key, value| {
                    if entries.len() >= PAGE {
                        next = Some(key.to_vec());
                        return Step::Stop;
                    }
                    if let Ok(hash) = <[u8; 32]>::try_from(&key[..]) {
                        entries.push((Hash(hash), Location::decode(value).ok()));
                    }
                    Step::Next
                })?;
                let overlay = Overlay::new(&*view);
                let mut page = Vec::new();
                for (hash, location) in entries {
                    let referred = tables.is_referenced(&overlay, &hash)?;
                    let key = Work::CheckBlock { block: hash }.key(tables.partition(&hash.0));
                    let queued = view.get(Space::Queue, &key)?.is_some();
                    page.push((hash, location, referred, queued));
                }
                Ok((page, next))
            })
            .await?;
        for (hash, location, referred, queued) in page {
            found.blocks += 1;
            match location {
                None => found.wrong("damaged index entry", hash.to_string()),
                Some(location) => found.block_bytes += u64::from(location.len),
            }
            if !referred && queued {
                found.pending("block to be released");
            } else if !referred {
                found.wrong(UNREFERENCED_BLOCK, hash.to_string());
            }
        }
        from = next;
    }
    Ok(())
}

/// Every file on the disks must be in the index; dead records of packed files wait for compaction.
pub(super) async fn files(node: &Arc<Node>, found: &mut StepFindings) -> Result<(), WorkerError> {
    let (dead, stray, damaged) = node
        .blocking(move |node| {
            let (mut dead, mut stray, mut damaged) = (0u64, Vec::new(), Vec::new());
            for item in node.blocks.store.scan(ScanDepth::Headers) {
                match item {
                    ScanItem::Block { hash, location } => {
                        let known = copy_at(&*node.rows.engine.snapshot(), &hash, &location)?.is_some();
                        match location.place {
                            _ if known => {}
                            DiskAddress::Packed { .. } => dead += u64::from(location.len),
                            DiskAddress::Plain => stray.push(format!("{hash} on disk {}", location.disk)),
                        }
                    }
                    ScanItem::Damaged { path, offset, bytes, reason, .. } => {
                        damaged.push(format!("{path} at {offset}, {bytes} bytes: {reason}"));
                    }
                }
            }
            Ok((dead, stray, damaged))
        })
        .await?;
    if dead > 0 {
        found.pending.insert("dead bytes in packed files", dead);
    }
    for file in stray {
        // Left by an abandoned put or a crash. The block scan and the scrub remove it.
        found.pending("file without index entry");
        tracing::info!(file, "verification found a block file without an index entry");
    }
    for place in damaged {
        // Not counted as a problem: a torn write was never acknowledged, and bit rot is found through the block's index entry.
        found.pending("damaged bytes on disk");
        tracing::info!(place, "verification found a corrupt region on a disk");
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
