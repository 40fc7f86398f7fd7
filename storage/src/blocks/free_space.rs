//! Applies the space budget to the data disks, and tests whether a disk that has refused a write accepts writes again.

use super::disk_health::{Event, Health};
use super::error::BlockError;
use super::format::{TMP, segment_path};
use super::index::{DiskId, Location};
use super::volume::Volume;
use super::{BlockStore, Purpose};
use crate::budget::{Budget, Priority, reserve_of, small_object_allowance};
use crate::disk::{Access, Space};
use crate::reserve::Needs;
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const MAX_TRIAL_BYTES: usize = 4 << 20;

impl BlockStore {
    pub(crate) fn budget(&self, disk: DiskId) -> Result<Arc<Budget>, BlockError> {
        Ok(self.volume_of(disk)?.budget.clone())
    }

    /// The budgets of the data disks on a file system.
    pub(crate) fn budgets_on(&self, file_system: Option<u64>) -> Vec<Arc<Budget>> {
        let disks = self.0.disks.read();
        let shared =
            disks.volumes.values().filter(|volume| file_system.is_some() && volume.pool == file_system);
        shared.map(|volume| volume.budget.clone()).collect()
    }

    /// The ID of a disk's file system, if known, and its unused bytes as of the last check.
    pub(crate) fn file_system(&self, disk: DiskId) -> (Option<u64>, u64) {
        self.volume_of(disk).map_or((None, 0), |volume| (volume.pool, volume.free_bytes.load(Relaxed)))
    }

    /// The devices below the readable disks. Empty if those of any disk are unknown.
    pub(crate) fn devices(&self) -> Vec<String> {
        let volumes = self.readable_disks().into_iter().filter_map(|disk| self.volume_of(disk).ok());
        let devices: Vec<_> = volumes.map(|volume| volume.devices.clone()).collect();
        if devices.iter().any(Vec::is_empty) { Vec::new() } else { devices.concat() }
    }

    /// The bytes that new data may use on this disk and within the host's limit, as of the last check.
    pub(crate) fn allowance(&self, disk: DiskId) -> u64 {
        let on_disk = self.volume_of(disk).map_or(0, |volume| volume.available());
        on_disk.min(self.space_limit().free().unwrap_or(u64::MAX))
    }

    pub(crate) fn reclaimable_bytes(&self, disk: DiskId) -> u64 {
        self.volume_of(disk).map_or(0, |volume| volume.usage.lock().reclaimable_bytes())
    }

    /// The bytes that a compaction may copy on this disk, as of its last check.
    pub(crate) fn compaction_allowance(&self, disk: DiskId) -> u64 {
        self.volume_of(disk).map_or(0, |volume| volume.allowance(Priority::Compaction))
    }

    /// The bytes that were deleted from a disk since its file system last gave space back.
    pub(crate) fn freed_bytes(&self, disk: DiskId) -> u64 {
        self.volume_of(disk).map_or(0, |volume| volume.returns.lock().freed())
    }

    /// The bytes that were deleted from a disk but have not become free, if that matters; and whether the file system has had time to free them.
    pub(crate) fn unreturned_bytes(&self, disk: DiskId) -> (u64, bool) {
        self.volume_of(disk).map_or((0, false), |volume| {
            let (usable, returns) = (volume.allowance(Priority::NewData), volume.returns.lock());
            (returns.missing(usable), returns.is_settled())
        })
    }

    /// A figure that rises and falls with the used space outside a disk's block files. With `settles`, the file system first frees what it can.
    pub(crate) async fn other_usage(&self, disk: DiskId, settles: bool) -> Result<u64, BlockError> {
        let volume = self.volume_of(disk)?;
        self.blocking(move || {
            if settles && let Err(error) = volume.disk.settle() {
                tracing::debug!(disk = volume.name, %error, "cannot sync the file system");
            }
            volume.refresh();
            Ok(volume.returns.lock().other())
        })
        .await
    }

    /// Measures a segment's holes again, because ZFS shows them late. Returns whether they have grown.
    pub(crate) async fn measure_holes(&self, disk: DiskId, segment: u32) -> Result<bool, BlockError> {
        let volume = self.volume_of(disk)?;
        self.blocking(move || {
            let file = volume.disk.open(&segment_path(segment), Access::Read);
            // The compaction that follows reports a file that cannot be read.
            let Ok(holes) = file.and_then(|file| file.hole_bytes()) else { return Ok(false) };
            let mut usage = volume.usage.lock();
            let before = usage.hole_bytes_of(segment);
            usage.set_hole_bytes(segment, holes);
            Ok(usage.hole_bytes_of(segment) > before)
        })
        .await
    }

    /// The space of the node's reserve files.
    pub(crate) fn reserve_file_bytes(&self) -> u64 {
        let own: u64 = self.0.disks.read().volumes.values().map(|volume| volume.reserve.own_bytes()).sum();
        own + self.0.config.metadata_reserve.as_ref().map_or(0, |reserve| reserve.held_bytes())
    }

    /// Whether a file system of the node has less space than it reports.
    pub(crate) fn has_hidden_limit(&self) -> bool {
        let is_limited = |volume: &Arc<Volume>| volume.reserve.has_hidden_limit() || volume.is_refusing();
        self.0.config.metadata_reserve.as_ref().is_some_and(|reserve| reserve.has_hidden_limit())
            || self.0.disks.read().volumes.values().any(is_limited)
    }

    /// Repeats a [`BlockStore::put_with_redo`] that has failed with `NoSpace`, and has therefore verified the block.
    pub(crate) async fn put_in_allowance(
        &self,
        version: VersionId,
        hash: Hash,
        envelope: Bytes,
        redo: Bytes,
    ) -> Result<Location, BlockError> {
        let object_bytes = self.0.small_objects.add(version, envelope.len() as u64);
        let volumes = self.0.disks.read().volumes.clone();
        let usable = volumes.values().filter(|volume| volume.health().accepts_deletions());
        let volume = usable.max_by_key(|volume| volume.available_for(object_bytes));
        let volume =
            volume.filter(|volume| volume.available_for(object_bytes) > 0).ok_or(BlockError::NoSpace)?;
        let bytes = (envelope.len() + redo.len()) as u64;
        let _claim = self.space_limit().claim_block_of(object_bytes, bytes).ok_or(BlockError::NoSpace)?;
        self.put_on(volume, Purpose::SmallObject(object_bytes), hash, envelope, redo).await
    }

    pub(crate) fn accepts_new_blocks(&self) -> bool {
        !self.space_limit().is_reached()
            && self.0.disks.read().volumes.values().any(|volume| volume.health().accepts_writes())
    }

    /// Records that this node may have missed a write. Polling the disks would overlook a short period without space.
    pub(crate) fn record_refusal(&self) {
        self.0.has_refused.store(true, Relaxed);
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.0.has_refused.load(Relaxed)
    }

    pub(crate) fn take_refusal(&self) -> bool {
        self.0.has_refused.swap(false, Relaxed)
    }
}

impl Volume {
    fn allowance(&self, priority: Priority) -> u64 {
        self.budget.allowance(priority, self.free_bytes.load(Relaxed))
    }

    /// Space left for new blocks, within the budget and the configured capacity.
    pub(super) fn available(&self) -> u64 {
        let below_capacity = |capacity: u64| capacity.saturating_sub(self.usage.lock().allocated_bytes());
        self.capacity.map_or(u64::MAX, below_capacity).min(self.allowance(Priority::NewData))
    }

    /// As [`Self::available`], with the allowance of an object of this size. That lies above a configured capacity.
    pub(super) fn available_for(&self, object_bytes: u64) -> u64 {
        let with_allowance =
            |bytes: u64, reserve| bytes.saturating_add(small_object_allowance(reserve, object_bytes));
        let below_capacity = self.capacity.map_or(u64::MAX, |capacity| {
            with_allowance(capacity, reserve_of(capacity)).saturating_sub(self.usage.lock().allocated_bytes())
        });
        let free = with_allowance(self.free_bytes.load(Relaxed), self.budget.reserve());
        below_capacity.min(self.budget.allowance(Priority::NewData, free))
    }

    /// Checks the reserve file, if this disk has its own.
    pub(super) fn maintain_reserve(&self) {
        if self.health().accepts_deletions() {
            let (stored, limit) = (self.usage.lock().allocated_bytes(), &self.config.space_limit);
            let needs = Needs { stored, working: 0, host: limit.limit().zip(limit.free()) };
            if limit.count_growth(|| self.reserve.own_bytes(), || self.reserve.maintain(needs, &self.budget))
            {
                self.refresh();
            }
        }
    }

    /// Whether a write has failed for lack of space, although the file system reports some.
    fn is_refusing(&self) -> bool {
        self.health() == Health::Full && self.monitor.lock().needs_trial_write && self.available() > 0
    }

    /// Queries the file system's free space. Returns it together with the space available for new blocks.
    pub(super) fn refresh(&self) -> Option<(Space, u64)> {
        let space = self.disk.space().ok()?;
        self.free_bytes.store(space.available, Relaxed);
        self.reserve.scale(&self.budget);
        let allocated = self.usage.lock().allocated_bytes();
        self.returns.lock().observe(space.total.saturating_sub(space.available), allocated);
        let available = self.available();
        self.event(Event::Space { available, reserve: 0 });
        Some((space, available))
    }

    /// Fails if the disk does not accept a block for this purpose, after the `queued` bytes before it in its batch.
    pub(super) fn admit(&self, purpose: Purpose, queued: usize) -> Result<(), BlockError> {
        if let Purpose::SmallObject(object_bytes) = purpose {
            self.ensure_online()?;
            let has_space = self.available_for(object_bytes) > queued as u64;
            return if has_space { Ok(()) } else { Err(BlockError::NoSpace) };
        }
        let priority = if purpose == Purpose::Maintenance { Priority::Compaction } else { Priority::NewData };
        let is_full = self.ensure_online()? == Health::Full && priority == Priority::NewData;
        if is_full || self.allowance(priority) <= queued as u64 { Err(BlockError::NoSpace) } else { Ok(()) }
    }

    /// Repeats a refused write on a temporary file, if there seems to be free space. A quota or a pool may refuse this directory alone.
    pub(super) fn try_writing(&self) {
        if !self.is_refusing() || !self.reserve.is_trial_due() {
            return;
        }
        let path = format!("{TMP}/trial");
        // Random bytes, because a compressing file system needs no space for zeros.
        let mut bytes = vec![0; self.last_write_bytes.load(Relaxed).clamp(1, MAX_TRIAL_BYTES)];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        let disk = &self.reserve.unwatched;
        let written = disk.create_filled(&path, &[&bytes], true).and_then(|file| file.sync());
        if written.and(disk.remove(&path)).is_ok() {
            self.monitor.lock().needs_trial_write = false;
            self.refresh();
        }
    }
}
