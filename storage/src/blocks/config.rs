//! Configuration of the block store and its data directories.
//!
//! An *envelope* is the stored encoding of a block, which may be compressed.

use super::error::OpenError;
use super::index::DiskId;
use super::space_limit::SpaceLimit;
use crate::disk::{Disk, RealDisk};
use crate::limits;
use crate::reserve::Reserve;
use std::path::PathBuf;
use std::sync::Arc;

/// A data directory to be used.
#[derive(Clone)]
pub struct DiskConfig {
    pub disk: Arc<dyn Disk>,
    /// The maximum bytes of blocks, which is also the disk's placement weight. Defaults to the size of its file system.
    pub capacity: Option<u64>,
    /// Takes no new blocks and no deletions.
    pub read_only: bool,
    /// The id of the disk previously seen at this path. If it is set and the directory has no marker, the disk is considered unmounted and
    /// taken offline, instead of being initialized as a new one.
    pub known_id: Option<DiskId>,
}

impl DiskConfig {
    /// A real directory, with default settings.
    pub fn path(path: impl Into<PathBuf>) -> Self {
        Self::disk(Arc::new(RealDisk::new(path)))
    }

    /// Any [`Disk`] implementation, with default settings.
    pub fn disk(disk: Arc<dyn Disk>) -> Self {
        Self { disk, capacity: None, read_only: false, known_id: None }
    }
}

/// Why a block is being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Storage only: no read on this node is expected soon.
    Store,
    /// A read on this node is expected soon, so the data stays in the page cache.
    Read,
    /// The block is already on this disk and is being moved to reclaim space, so it may use a part of `disk_reserve`.
    Maintenance,
    /// The disk is full, but the block's object has only this many bytes, so it may use the allowance for small objects.
    SmallObject(u64),
}

/// Settings of the block store. Sizes are in bytes.
#[derive(Debug, Clone)]
pub struct BlockConfig {
    /// Envelopes shorter than this are packed into shared segment files. Longer ones get a file each.
    pub pack_below: usize,
    /// Deleting a packed envelope of at least this length punches a hole in its segment. Shorter ones stay readable until compaction.
    pub punch_from: usize,
    /// A segment takes no more records once it is this long.
    pub segment_size: u64,
    /// If false, nothing is synced, and a crash may lose acknowledged blocks.
    pub data_fsync: bool,
    /// Whether `put` verifies the hash of the uncompressed block. The size limit and the record's CRC apply regardless.
    pub verify_on_put: bool,
    /// Free space below which a disk counts as full.
    pub disk_reserve: u64,
    pub space_limit: Arc<SpaceLimit>,
    /// The reserve of the metadata's file system. Disks on other file systems get their own. With `None`, no disk has a reserve file.
    pub metadata_reserve: Option<Arc<Reserve>>,
    /// Longest envelope accepted.
    pub max_stored: usize,
    /// How many segment files of each disk are kept open.
    pub open_segments: usize,
    pub reads_per_disk: usize,
    pub writes_per_disk: usize,
    /// The maximum bytes waiting to be written to one disk.
    pub write_queue: usize,
}

impl Default for BlockConfig {
    fn default() -> Self {
        Self {
            pack_below: limits::DEFAULT_PACK_BELOW,
            punch_from: 0,
            segment_size: limits::DEFAULT_SEGMENT_SIZE,
            data_fsync: true,
            verify_on_put: true,
            disk_reserve: limits::DEFAULT_DISK_RESERVE,
            space_limit: Arc::default(),
            metadata_reserve: None,
            max_stored: limits::MAX_STORED_BLOCK,
            open_segments: limits::OPEN_SEGMENTS_PER_DISK,
            reads_per_disk: limits::DEFAULT_READS_PER_DISK,
            writes_per_disk: limits::DEFAULT_WRITES_PER_DISK,
            write_queue: limits::DEFAULT_WRITE_QUEUE,
        }
    }
}

impl BlockConfig {
    pub(super) fn check(&self) -> Result<(), OpenError> {
        let ranges = [
            ("the packing limit", self.pack_below as u64, 0, limits::MAX_STORED_BLOCK as u64),
            ("the segment size", self.segment_size, 4096, limits::MAX_SEGMENT_SIZE),
            ("the maximum stored block size", self.max_stored as u64, 1, limits::MAX_STORED_BLOCK as u64),
            ("reads per disk", self.reads_per_disk as u64, 1, 4096),
            ("writes per disk", self.writes_per_disk as u64, 1, 4096),
            ("the write queue", self.write_queue as u64, self.max_stored as u64, 1 << 31),
        ];
        for (what, value, low, high) in ranges {
            if !(low..=high).contains(&value) {
                return Err(OpenError::BadConfig { what, value, allowed: format!("{low} to {high}") });
            }
        }
        Ok(())
    }
}
