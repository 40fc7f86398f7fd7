//! Applies the space budget to the data disks, and tests whether a disk that has refused a write accepts writes again.

use super::disk_health::{Event, Health};
use super::error::BlockError;
use super::format::TMP;
use super::index::DiskId;
use super::volume::Volume;
use super::{BlockStore, Purpose};
use crate::budget::{Budget, Priority};
use crate::disk::Space;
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
        let shared = disks
            .volumes
            .values()
            .filter(|volume| file_system.is_some() && volume.file_system == file_system);
        shared.map(|volume| volume.budget.clone()).collect()
    }

    /// The ID of a disk's file system, if known, and its unused bytes as of the last check.
    pub(crate) fn file_system(&self, disk: DiskId) -> (Option<u64>, u64) {
        self.volume_of(disk).map_or((None, 0), |volume| (volume.file_system, volume.free_bytes.load(Relaxed)))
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

    /// Queries the file system's free space. Returns it together with the space available for new blocks.
    pub(super) fn refresh(&self) -> Option<(Space, u64)> {
        let space = self.disk.space().ok()?;
        self.free_bytes.store(space.available, Relaxed);
        let available = self.available();
        self.event(Event::Space { available, reserve: 0 });
        Some((space, available))
    }

    /// Fails if the disk does not accept a block for this purpose, after the `queued` bytes before it in its batch.
    pub(super) fn admit(&self, purpose: Purpose, queued: usize) -> Result<(), BlockError> {
        let priority = if purpose == Purpose::Maintenance { Priority::Compaction } else { Priority::NewData };
        let is_full = self.ensure_online()? == Health::Full && priority == Priority::NewData;
        if is_full || self.allowance(priority) <= queued as u64 { Err(BlockError::NoSpace) } else { Ok(()) }
    }

    /// Repeats a refused write on a temporary file, if the file system reports free space. Quotas and pools of disks can refuse writes regardless.
    pub(super) fn try_writing(&self) {
        if self.health() != Health::Full || !self.monitor.lock().needs_trial_write || self.available() == 0 {
            return;
        }
        let path = format!("{TMP}/trial");
        // Random bytes, because a compressing file system needs no space for zeros.
        let mut bytes = vec![0; self.last_write_bytes.load(Relaxed).clamp(1, MAX_TRIAL_BYTES)];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        let written = self.disk.create_filled(&path, &[&bytes], true).and_then(|file| file.sync());
        if written.and(self.disk.remove(&path)).is_ok() {
            self.monitor.lock().needs_trial_write = false;
            self.refresh();
        }
    }
}
