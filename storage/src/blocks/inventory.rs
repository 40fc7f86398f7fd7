//! What a node knows about each disk that it has used, by the ID in the disk's marker: its last path, its errors, and how much of the index
//! points to it.
//!
//! The index outranks the configuration. A disk that the index uses is *missing* until it returns or is *released*: by the end of its retirement,
//! by a new disk at its path, or by the operator.

use super::disk_health::{Event, Health};
use super::disk_records::DiskRecords;
use super::index::DiskId;
use super::{BlockError, BlockStore, Disks};
use crate::limits::MAX_BAD_PLACES;
use std::path::Path;

impl Disks {
    fn is_configured(&self, disk: DiskId) -> bool {
        self.volumes.contains_key(&disk) || self.absent.iter().any(|absent| absent.id == Some(disk))
    }
}

impl BlockStore {
    /// Sets the stored records. Call it once, right after the store is opened.
    pub(crate) fn load_records(&self, records: DiskRecords) {
        self.0.inventory.lock().records = records;
    }

    /// Brings the records up to date and returns them. Does no I/O.
    pub(crate) fn records(&self) -> DiskRecords {
        let (disks, is_counted) = (self.0.disks.read(), self.is_counted());
        let inventory = &mut *self.0.inventory.lock();
        for volume in disks.volumes.values() {
            let records = &mut inventory.records.disks;
            if !records.contains_key(&volume.id) {
                for (id, replaced) in &mut *records {
                    replaced.is_released |=
                        Path::new(&replaced.path) == Path::new(&volume.name) && !disks.is_configured(*id);
                }
            }
            let record = records.entry(volume.id).or_default();
            record.path.clone_from(&volume.name);
            record.is_released = false;
            if let Some((count, last)) = volume.faults.lock().unrecorded.take() {
                (record.errors, record.last_error) = (record.errors + count, Some(last));
            }
        }
        let unlisted = inventory.records.disks.keys().copied().filter(|id| !disks.is_configured(*id));
        let unused: Vec<DiskId> = unlisted.filter(|id| is_counted && !inventory.is_used(*id)).collect();
        for (id, record) in &mut inventory.records.disks {
            record.is_released |= unused.contains(id);
        }
        inventory.records.clone()
    }

    /// The disks that are missing although they are not configured, with their last paths.
    pub(crate) fn unlisted_disks(&self) -> Vec<(DiskId, String)> {
        let records = self.records().disks;
        let disks = self.0.disks.read();
        let unlisted =
            records.into_iter().filter(|(id, record)| !record.is_released && !disks.is_configured(*id));
        unlisted.map(|(id, record)| (id, record.path)).collect()
    }

    /// The bytes of the indexed and retained copies on a disk, also if it is offline.
    pub(crate) fn indexed_bytes(&self, disk: DiskId) -> u64 {
        self.0.inventory.lock().copies.get(&disk).map_or(0, |copies| copies.bytes.max(0) as u64)
    }

    pub(crate) fn record_scrub(&self, disk: DiskId, now_ms: u64) {
        if let Some(record) = self.0.inventory.lock().records.disks.get_mut(&disk) {
            record.last_scrub_ms = Some(now_ms);
        }
    }

    /// Counts a copy that was read again under its lock, and is corrupt. A single read can also fail because the copy has just been freed.
    pub(crate) fn record_corruption(&self, disk: DiskId, cause: &BlockError) {
        if let (Ok(volume), BlockError::Corrupt { reason, .. }) = (self.volume_of(disk), cause) {
            volume.count_error("a block was corrupt", reason);
        }
    }

    /// Makes a disk with many bad sectors read-only, which drains it. It stays in service if the other disks could not take its data.
    pub(crate) fn quarantine_worn_disks(&self) {
        let volumes = &self.0.disks.read().volumes;
        for worn in volumes.values().filter(|volume| volume.faults.lock().places.len() >= MAX_BAD_PLACES) {
            let others =
                volumes.values().filter(|other| other.id != worn.id && other.health() == Health::Healthy);
            if others.map(|other| other.available()).fold(0, u64::saturating_add)
                > self.indexed_bytes(worn.id)
            {
                worn.event(Event::WornOut);
            }
        }
    }
}
