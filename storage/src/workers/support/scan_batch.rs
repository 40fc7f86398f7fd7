//! Reads a segment sequentially, one batch at a time. The batch is then in the page cache, so its blocks can be copied or sent without
//! a seek.

use crate::blocks::format::record_size;
use crate::blocks::{DiskAddress, Location, Scan, ScanItem};
use crate::meta::MetaError;
use crate::node::{Node, copy_at};
use hayloft_common::hash::Hash;

/// The maximum number of live blocks in a batch.
const MAX_BLOCKS: usize = 1024;

/// The records in one contiguous part of a segment.
#[derive(Default)]
pub(crate) struct ScanBatch {
    /// The live records: those in the block index, and those retained for recovery points.
    pub(crate) live: Vec<(Hash, Location)>,
    pub(crate) dead: Vec<(Hash, Location)>,
    pub(crate) bytes: u64,
    /// Whether anything could not be read.
    pub(crate) damaged: bool,
    /// Where the next batch begins; `None` at the end of the segment.
    pub(crate) next: Option<u64>,
}

impl ScanBatch {
    pub(crate) fn record_count(&self) -> u64 {
        (self.live.len() + self.dead.len()) as u64
    }

    /// Reads about `bytes` of the records. Blocks its thread.
    pub(crate) fn read(node: &Node, records: Scan, bytes: u64) -> Result<Self, MetaError> {
        let mut batch = Self::default();
        for item in records {
            let (hash, location) = match item {
                ScanItem::Block { hash, location } => (hash, location),
                ScanItem::Damaged { bytes, .. } => {
                    batch.damaged = true;
                    batch.bytes += bytes;
                    continue;
                }
            };
            if copy_at(&*node.rows.engine.snapshot(), &hash, &location)? == Some(location) {
                batch.live.push((hash, location));
            } else {
                batch.dead.push((hash, location));
            }
            let size = record_size(location.len as usize);
            batch.bytes += size;
            if let DiskAddress::Packed { offset, .. } = location.place
                && (batch.bytes >= bytes || batch.live.len() >= MAX_BLOCKS)
            {
                batch.next = Some(u64::from(offset) + size);
                break;
            }
        }
        Ok(batch)
    }
}
