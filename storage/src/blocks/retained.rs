//! Block store support for recovery points: accounting of retained copies, and access to the data directories for the metadata mirror.
//!
//! A *retained copy* is a block copy that was removed from the index, but stays on disk because a recovery point may need it.

use super::BlockStore;
use super::error::BlockError;
use super::index::{DiskId, IndexObserver, Location};
use crate::disk::Disk;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl BlockStore {
    pub(crate) fn set_retaining(&self, is_on: bool) {
        self.0.is_retaining.store(is_on, Ordering::SeqCst);
    }

    /// A counter that increases whenever the entry of a retained copy changes.
    pub(crate) fn retained_changes(&self) -> u64 {
        self.0.retained_changes.load(Ordering::SeqCst)
    }

    pub fn retained_bytes(&self) -> u64 {
        self.0.disks.read().volumes.values().map(|volume| volume.usage.lock().retained_bytes()).sum()
    }

    /// A disk's directory, after checking that the disk is still mounted there. Blocks its thread.
    pub(crate) fn mounted_directory(&self, disk: DiskId) -> Result<Arc<dyn Disk>, BlockError> {
        let volume = self.volume_of(disk)?;
        volume.check_health();
        let health = volume.health();
        if !health.accepts_reads() {
            return Err(BlockError::DiskFailed { disk: volume.name.clone(), reason: health.to_string() });
        }
        Ok(volume.disk.clone())
    }
}

impl IndexObserver for BlockStore {
    fn entry_changed(&self, old: Option<Location>, new: Option<Location>) {
        BlockStore::entry_changed(self, old, new);
    }

    fn retained_changed(&self, old: Option<Location>, new: Option<Location>) {
        self.0.inventory.lock().copy_changed(old, new);
        for (location, blocks) in [(new, 1), (old, -1)] {
            if let Some(location) = location
                && let Ok(volume) = self.volume(&location)
            {
                volume.usage.lock().change_retained(&location, blocks);
            }
        }
        self.0.retained_changes.fetch_add(1, Ordering::SeqCst);
    }

    fn is_retaining(&self) -> bool {
        self.0.is_retaining.load(Ordering::SeqCst)
    }
}
