//! Maintenance operations for the background workers: scanning a disk incrementally, moving blocks between disks, finding and removing
//! segments with dead space, and freeing orphaned blocks.
//!
//! The store has no access to the index. Before removing anything, the caller must ensure under the block's lock that no index entry refers
//! to it or is about to (see `workers/disks/compaction.rs`).

use super::disk_health::Health;
use super::error::BlockError;
use super::format::{BLOCKS, HEADER, plain_path, segment_path};
use super::index::{DiskAddress, DiskId, Location};
use super::usage::SegmentUsage;
use super::volume::Volume;
use super::{BlockStore, Purpose, RedoRecords, Scan, ScanDepth, SpaceLimit};
use crate::disk::Access;
use bytes::Bytes;
use hayloft_common::fragment;
use hayloft_common::hash::Hash;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The state of a disk that matters for block placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUse {
    pub disk: DiskId,
    /// The placement weight; 0 if the disk takes no new blocks.
    pub weight: u64,
    /// Whether it accepts writes, now or once space is freed.
    pub writable: bool,
    pub readable: bool,
    pub is_retiring: bool,
    /// Whether the disk is full, has used 90% of its capacity, or is on a machine that has used 90% of its space limit.
    pub is_low_on_space: bool,
}

impl BlockStore {
    /// The disks in use, in order of id.
    pub fn disks(&self) -> Vec<DiskUse> {
        let describe = |volume: &Arc<Volume>| {
            let health = volume.health();
            let (writable, readable) = (health.accepts_deletions(), health.accepts_reads());
            let is_low_on_space = health == Health::Full
                || volume.available() <= volume.weight / 10
                || self.space_limit().is_nearly_reached();
            DiskUse {
                disk: volume.id,
                weight: volume.weight,
                writable,
                readable,
                is_retiring: volume.is_retiring(),
                is_low_on_space,
            }
        };
        self.0.disks.read().volumes.values().map(describe).collect()
    }

    /// Whether new data is refused for lack of space: the host's limit is reached, or all disks that work are full.
    pub(crate) fn is_full(&self) -> bool {
        let states: Vec<Health> =
            self.0.disks.read().volumes.values().map(|volume| volume.health()).collect();
        self.space_limit().is_reached()
            || states.contains(&Health::Full) && !states.contains(&Health::Healthy)
    }

    /// The preferred disk for a block: the first writable one in placement order.
    pub fn preferred(&self, hash: &Hash) -> Option<DiskId> {
        self.order(hash).first().map(|volume| volume.id)
    }

    /// Fails as a put of this block would if all disks are full, read-only or offline.
    pub async fn check_writable(&self, hash: &Hash) -> Result<(), BlockError> {
        self.writable(hash).await.map(drop)
    }

    /// As [`BlockStore::put`], on one disk and no other.
    pub async fn put_to(
        &self,
        disk: DiskId,
        purpose: Purpose,
        hash: Hash,
        envelope: Bytes,
    ) -> Result<Location, BlockError> {
        // Fragments skip verification: they come only from this node's own disks, and were verified when first written.
        if fragment::index_of(&envelope).is_none() {
            self.verify(hash, &envelope).await?;
        }
        let volume = self.volume_of(disk)?;
        self.put_on(&volume, purpose, hash, envelope, Bytes::new()).await
    }

    /// As [`BlockStore::put`], for bytes that the caller has checked against the hash.
    pub async fn put_verified(
        &self,
        purpose: Purpose,
        hash: Hash,
        envelope: Bytes,
    ) -> Result<Location, BlockError> {
        self.put_verified_with_redo(purpose, hash, envelope, Bytes::new()).await
    }

    /// As [`BlockStore::put_verified`], with a redo record unless that is empty.
    pub(super) async fn put_verified_with_redo(
        &self,
        purpose: Purpose,
        hash: Hash,
        envelope: Bytes,
        redo: Bytes,
    ) -> Result<Location, BlockError> {
        let bytes = (envelope.len() + redo.len()) as u64;
        let _claim = self.space_limit().claim_block(bytes).ok_or(BlockError::NoSpace)?;
        let mut last = None;
        for volume in self.writable(&hash).await? {
            match self.put_on(&volume, purpose, hash, envelope.clone(), redo.clone()).await {
                Err(error) if error.is_disk_error() => last = Some(error),
                other => return other,
            }
        }
        Err(last.unwrap_or(BlockError::NoSpace))
    }

    /// Whether a location's file exists and is long enough. Does not read the block. Blocks the calling thread.
    pub fn is_present(&self, hash: &Hash, location: &Location) -> Result<bool, BlockError> {
        let volume = self.volume(location)?;
        volume.is_present(hash, location).map_err(|error| BlockError::io(&volume.name, "look up", &error))
    }

    /// The space limit set by the machine's owner. It does not apply to [`BlockStore::put_to`], which only moves blocks within this node.
    pub fn space_limit(&self) -> &SpaceLimit {
        &self.0.config.space_limit
    }

    /// The space that block files take on the disks that have not failed, including deleted and retained blocks. A block that has moved off a
    /// retiring disk counts once.
    pub fn file_bytes(&self) -> u64 {
        let disks = self.0.disks.read();
        let working =
            disks.volumes.values().filter(|volume| !matches!(volume.health(), Health::Failed { .. }));
        let bytes = |volume: &Arc<Volume>| {
            let (is_retiring, usage) = (volume.is_retiring(), volume.usage.lock());
            if is_retiring { usage.live_bytes() + usage.retained_bytes() } else { usage.allocated_bytes() }
        };
        working.map(bytes).sum()
    }

    /// The bytes of all blocks in the index.
    pub fn live_bytes(&self) -> u64 {
        self.0.disks.read().volumes.values().map(|volume| volume.usage.lock().live_bytes()).sum()
    }

    /// The number of fragments in the index, and their bytes.
    pub fn fragments(&self) -> (u64, u64) {
        let disks = self.0.disks.read();
        let counts = disks.volumes.values().map(|volume| volume.usage.lock().fragments());
        counts.fold((0, 0), |sum, count| (sum.0 + count.0, sum.1 + count.1))
    }

    /// Updates the live usage after a block's index entry has changed from `old` to `new`. Must be called once for every change.
    pub fn entry_changed(&self, old: Option<Location>, new: Option<Location>) {
        self.0.inventory.lock().copy_changed(old, new);
        let disks = self.0.disks.read();
        if let Some(new) = new
            && let Some(volume) = disks.volumes.get(&new.disk)
        {
            volume.usage.lock().add(&new);
        }
        if let Some(old) = old
            && let Some(volume) = disks.volumes.get(&old.disk)
        {
            volume.usage.lock().remove(&old);
        }
    }

    /// Starts preallocation in the background on the disks that are idle and benefit from it.
    pub fn preallocate(&self) {
        for volume in self.0.disks.read().volumes.values().cloned() {
            if !volume.is_preallocating.swap(true, Ordering::AcqRel) {
                self.0.env.tasks.run_blocking(Box::new(move || {
                    volume.preallocate();
                    volume.is_preallocating.store(false, Ordering::Release);
                }));
            }
        }
    }

    /// The end of a disk's packed blocks. All later puts are stored after it. May wait for the disk.
    pub async fn end(&self, disk: DiskId) -> Result<Location, BlockError> {
        let volume = self.volume_of(disk)?;
        self.blocking(move || Ok(volume.end())).await
    }

    /// The redo records of a disk, starting at a position from [`BlockStore::end`] or at a block's location.
    pub fn redo_records_from(&self, from: &Location) -> Result<RedoRecords, BlockError> {
        let volume = self.volume(from)?;
        RedoRecords::new(&volume, from.place).map_err(|error| BlockError::io(&volume.name, "list", &error))
    }

    /// Whether the segment that `position` is in is missing, or ends before it. Blocks its thread.
    pub(crate) fn ends_before(&self, position: &Location) -> bool {
        let (Ok(volume), DiskAddress::Packed { segment, offset }) = (self.volume(position), position.place)
        else {
            return false;
        };
        let len = volume.disk.open(&segment_path(segment), Access::Read).and_then(|file| file.len());
        // The end of a disk may be the start of a segment that does not exist yet, or whose header a crash has lost.
        len.unwrap_or(0).max(HEADER as u64) < u64::from(offset) + u64::from(position.len)
    }

    /// Prepares the disks for shutdown by truncating unused preallocated space. No put may follow. Blocks its thread.
    pub fn close(&self) {
        let volumes = self.0.disks.read().volumes.clone();
        for volume in volumes.values() {
            volume.close();
        }
    }

    /// The usage of each segment of a disk, from which compaction chooses its candidates.
    pub fn segments(&self, disk: DiskId) -> BTreeMap<u32, SegmentUsage> {
        self.volume_of(disk).map_or_default(|volume| volume.usage.lock().segments())
    }

    /// The segment of a disk that is appended to. May wait for the disk.
    pub async fn active_segment(&self, disk: DiskId) -> Result<Option<u32>, BlockError> {
        let volume = self.volume_of(disk)?;
        self.blocking(move || Ok(volume.active_segment())).await
    }

    /// Closes a segment to further appends. It may still contain puts that have no index entry yet.
    pub async fn close_segment(&self, disk: DiskId, segment: u32) -> Result<(), BlockError> {
        let volume = self.volume_of(disk)?;
        self.blocking(move || {
            volume.close_segment(segment);
            Ok(())
        })
        .await
    }

    /// Removes a closed segment. No index entry may point into it, now or later.
    pub async fn remove_segment(&self, disk: DiskId, segment: u32) -> Result<(), BlockError> {
        let volume = self.volume_of(disk)?;
        self.blocking(move || volume.remove_segment(segment)).await
    }

    /// Removes a large block's file, and returns whether it existed. No index entry may point to it, now or later.
    pub async fn remove_orphan(&self, disk: DiskId, hash: Hash) -> Result<bool, BlockError> {
        let volume = self.volume_of(disk)?;
        self.blocking(move || volume.remove_plain(&hash)).await
    }

    /// Scans and verifies the records of one segment, from `offset` to the end of its completed writes.
    pub fn scan_segment(&self, disk: DiskId, segment: u32, offset: u64) -> Result<Scan, BlockError> {
        let volume = self.volume_of(disk)?;
        let end = volume.usage.lock().file_bytes_of(segment).unwrap_or_default();
        Ok(Scan::segment_of(volume, segment, offset.max(HEADER as u64)..end))
    }

    /// The large blocks of a disk whose hashes begin with the byte `first`.
    pub fn scan_files(&self, disk: DiskId, first: u8, depth: ScanDepth) -> Result<Scan, BlockError> {
        let volume = self.volume_of(disk)?;
        Ok(Scan::directory_of(volume, format!("{BLOCKS}/{first:02x}"), depth))
    }

    /// As [`BlockStore::scan_files`], but reads the blocks in full and starts with the one that follows `after`.
    pub fn scan_files_after(&self, disk: DiskId, first: u8, after: Option<Hash>) -> Result<Scan, BlockError> {
        Ok(self.scan_files(disk, first, ScanDepth::Full)?.after(after.map(|hash| plain_path(&hash).1)))
    }

    /// Whether any disk holds anything that looks like blocks. Blocks its thread.
    pub fn has_block_data(&self) -> bool {
        let volumes = self.0.disks.read().volumes.clone();
        volumes.values().any(|volume| has_blocks(volume))
    }
}

pub(super) fn has_blocks(volume: &Volume) -> bool {
    let packed = volume.usage.lock().segments().values().any(|s| s.file_bytes > HEADER as u64);
    packed
        || (0..=u8::MAX).any(|first| {
            let files = volume.disk.list(&format!("{BLOCKS}/{first:02x}"));
            files.is_ok_and(|files| !files.is_empty())
        })
}
