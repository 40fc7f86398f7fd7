//! Allocates the space of the next blocks while a disk is idle, and gives it back at shutdown. Does blocking I/O.

use super::disk_health::Health;
use super::volume::Volume;
use std::sync::atomic::Ordering;

/// Preallocation requires free space for this many segments.
const PREALLOCATION_MIN_FREE_SEGMENTS: u64 = 16;
/// (batches, bytes): until a disk has written this many batches since startup, preallocation is limited to this many bytes.
const WARM_UP_LIMITS: (u64, u64) = (64, 96 << 20);

impl Volume {
    /// Preallocates space for the next blocks while the disk is idle, if the disk benefits from it.
    pub(super) fn preallocate(&self) {
        let batches = self.batches.load(Ordering::Relaxed);
        let is_idle = self.batches_at_last_preallocation.swap(batches, Ordering::Relaxed) == batches;
        let min_free = self.config.segment_size.saturating_mul(PREALLOCATION_MIN_FREE_SEGMENTS);
        let has_space = || {
            self.config.space_limit.free().is_none_or(|free| free >= min_free)
                && self.refresh().is_some_and(|(_, available)| available >= min_free)
        };
        if !is_idle || !self.config.data_fsync || !self.disk.wants_preallocation() {
            return;
        }
        let max_bytes = if batches < WARM_UP_LIMITS.0 { WARM_UP_LIMITS.1 } else { u64::MAX };
        while self.health() == Health::Healthy && !self.queue.lock().is_busy() && has_space() {
            match self.packer.lock().preallocate(&*self.disk, max_bytes) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => return drop(self.write_failed(&error)),
            }
        }
    }

    /// Truncates unused preallocated space at shutdown.
    pub(super) fn close(&self) {
        if self.health().accepts_deletions()
            && let Err(error) = self.packer.lock().free_preallocated(&*self.disk)
        {
            tracing::debug!(disk = self.name, %error, "cannot truncate the preallocated space of the last segment");
        }
    }
}
