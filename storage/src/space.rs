//! Free space: what a data disk reports, and the space budget of the metadata's file system.
//!
//! The engine stops accepting writes after a failed journal write, because it cannot know what reached the disk. Writes are therefore refused with
//! `NoSpace` before the file system is full. Reads continue.

use crate::blocks::DiskStats;
use crate::budget::{Budget, Priority, ROW_COPIES, reserve_of, small_rows_allowance};
use crate::disk::{Disk, Space};
use crate::reserve::{self, Reserve};
use hayloft_common::env::Env;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use parking_lot::Mutex;
use std::sync::Arc;

const MIN_FREE_BYTES: u64 = 256 << 10;

/// The last measured free space of the metadata file system.
pub struct MetadataSpace {
    disk: Option<Arc<dyn Disk>>,
    /// See [`Disk::pool`].
    file_system: Option<u64>,
    reserve: Option<Arc<Reserve>>,
    last_measured: Mutex<Option<Measurement>>,
}

struct Measurement {
    space: Space,
    budget: Budget,
    /// The estimated space of the rows that were admitted since.
    claimed: u64,
}

impl Measurement {
    fn allowance(&self, priority: Priority) -> u64 {
        self.budget.allowance(priority, self.space.available.saturating_sub(self.claimed))
    }

    fn admits(&self, priority: Priority, bytes: u64) -> bool {
        let small = small_rows_allowance(self.budget.reserve(), priority, bytes);
        let free = self.space.available.saturating_add(small).saturating_sub(self.claimed);
        self.budget.allowance(priority, free) > bytes
    }
}

impl MetadataSpace {
    /// Monitors the file system of `disk`. If `disk` is `None`, writes are never refused.
    pub fn new(disk: Option<Arc<dyn Disk>>) -> Self {
        let file_system = disk.as_ref().and_then(|disk| disk.pool());
        Self { disk, file_system, reserve: None, last_measured: Mutex::default() }
    }

    /// Also keeps a reserve file there. Blocks its thread.
    #[must_use]
    pub(crate) fn with_reserve(self) -> Self {
        let Some(disk) = self.disk else { return self };
        let reserve = Reserve::open(disk.clone(), reserve::FILE);
        Self { disk: Some(reserve.watch(disk)), reserve: Some(reserve), ..self }
    }

    pub(crate) fn reserve(&self) -> Option<Arc<Reserve>> {
        self.reserve.clone()
    }

    /// Whether the file system is full, or has run out of space since the start.
    pub(crate) fn was_short(&self) -> bool {
        self.reserve.as_deref().is_some_and(Reserve::was_short)
            || matches!(self.usable_and_total(), Some((0, _)))
    }

    /// Queries the free space again.
    pub async fn refresh(&self, env: &Env) {
        self.measure(env, |_, _| {}).await;
    }

    /// As [`Self::refresh`]. `add_needs` completes the budget of the given file system, and may block.
    pub(crate) async fn measure(
        &self,
        env: &Env,
        add_needs: impl FnOnce(&Budget, Option<u64>) + Send + 'static,
    ) {
        let Some(disk) = self.disk.clone() else { return };
        let file_system = self.file_system;
        let measured = env.run_blocking(move || {
            let budget = Budget::new(reserve_of(disk.space()?.total));
            add_needs(&budget, file_system);
            std::io::Result::Ok(Measurement { space: disk.space()?, budget, claimed: 0 })
        });
        match measured.await {
            Ok(Ok(measurement)) => *self.last_measured.lock() = Some(measurement),
            Ok(Err(error)) => tracing::warn!(%error, "cannot read the free space of metadata_dir"),
            Err(_) => {}
        }
    }

    /// Whether so many rows were admitted that the periodic measurement may come too late. Blocks and other programs use the same space.
    /// It is also outdated by a hidden limit that was found since, or that an idle node has not tested for long.
    pub(crate) fn is_outdated(&self) -> bool {
        let is_stale = self.reserve.as_deref().filter(|reserve| reserve.is_stale());
        is_stale.inspect(|reserve| reserve.consume(0)).is_some()
            || self.last_measured.lock().as_ref().is_some_and(|last| {
                let is_limited = self.reserve.as_deref().is_some_and(Reserve::has_hidden_limit);
                last.claimed > last.budget.floor(Priority::Deletion)
                    || is_limited != last.budget.has_hidden_limit()
            })
    }

    /// The file system's ID, if known, and its current space. Blocks its thread.
    pub(crate) fn file_system(&self) -> Option<(Option<u64>, Space)> {
        Some((self.file_system, self.disk.as_ref()?.space().ok()?))
    }

    /// Available and total bytes, if known.
    pub fn available_and_total(&self) -> Option<(u64, u64)> {
        self.last_measured.lock().as_ref().map(|last| (last.space.available, last.space.total))
    }

    /// The bytes that new data may still use, and the total, if known.
    pub(crate) fn usable_and_total(&self) -> Option<(u64, u64)> {
        self.last_measured.lock().as_ref().map(|last| (last.allowance(Priority::NewData), last.space.total))
    }

    /// Whether a compaction may write this many bytes.
    pub fn has_free_space(&self, bytes: u64) -> bool {
        self.last_measured.lock().as_ref().is_none_or(|last| last.allowance(Priority::Compaction) > bytes)
    }

    /// If deletions fail for lack of space, the bytes that let them and their compactions work.
    pub(crate) fn shortfall(&self) -> Option<u64> {
        let last = self.last_measured.lock();
        let last = last.as_ref().filter(|last| last.allowance(Priority::Deletion) == 0)?;
        Some(last.budget.mirror_rewrite_floor().saturating_sub(last.space.available))
    }

    /// Whether the engine would fail at its next write. It asks the file system, which needs no disk access.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.file_system().is_some_and(|(_, space)| space.available < MIN_FREE_BYTES)
    }

    /// Fails if the file system is too full even for deletions.
    pub fn check(&self) -> Result<(), RpcError> {
        self.claim(Priority::Deletion, 0)
    }

    /// Counts rows of this size, or refuses them.
    pub(crate) fn claim(&self, priority: Priority, bytes: u64) -> Result<(), RpcError> {
        self.admit(priority, bytes, bytes * ROW_COPIES)
    }

    /// As [`Self::claim`], without counting the rows.
    pub(crate) fn check_for(&self, priority: Priority, bytes: u64) -> Result<(), RpcError> {
        self.admit(priority, bytes, 0)
    }

    fn admit(&self, priority: Priority, bytes: u64, charge: u64) -> Result<(), RpcError> {
        let Some(last) = &mut *self.last_measured.lock() else { return Ok(()) };
        let is_admitted = last.admits(priority, bytes);
        if let Some(reserve) = self.reserve.as_ref().filter(|_| bytes > 0) {
            reserve.consume(if is_admitted { charge / ROW_COPIES } else { 0 });
        }
        if is_admitted {
            last.claimed += charge;
            return Ok(());
        }
        let text = if priority == Priority::Deletion {
            "no space: the disk of metadata_dir is too full even for deletions; move other files off it, or enlarge it"
        } else {
            "no space: the disk of metadata_dir is full; delete data, or see `hayloft status`"
        };
        Err(RpcError::remote(RemoteCode::NoSpace, text))
    }
}

/// The bytes that only compaction and deletions may use on a file system of `total` bytes.
pub fn reserve(total: u64) -> u64 {
    Priority::Maintenance.floor(reserve_of(total))
}

/// Bytes that can still be written to a data disk: none if it takes no writes.
pub fn disk_free(disk: &DiskStats) -> u64 {
    if disk.health.accepts_writes() { disk.available } else { 0 }
}

/// A data disk's total size: its configured capacity, or else the size of its file system.
pub fn disk_size(disk: &DiskStats) -> u64 {
    disk.weight.min(disk.total)
}

/// Divides a file system's space evenly among the data directories on it, so that sums count it once.
pub fn divide_shared_space(mut disks: Vec<DiskStats>) -> Vec<DiskStats> {
    let in_use: Vec<u64> = disks
        .iter()
        .filter(|disk| disk.health.accepts_writes())
        .filter_map(|disk| disk.file_system)
        .collect();
    for disk in &mut disks {
        let directories = in_use.iter().filter(|id| Some(**id) == disk.file_system).count().max(1) as u64;
        disk.available /= directories;
        disk.total /= directories;
    }
    disks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_the_disk_within_bounds() {
        assert_eq!(reserve(48 << 20), 4 << 20);
        assert_eq!(reserve(10 << 30), (10 << 30) / 100);
        assert_eq!(reserve(4 << 40), 512 << 20);
    }

    #[test]
    fn a_burst_of_new_data_leaves_space_for_deletions() {
        let metadata = MetadataSpace::new(None);
        assert!(metadata.check().is_ok());
        let (space, budget) = (Space { available: 20 << 20, total: 48 << 20 }, Budget::new(8 << 20));
        *metadata.last_measured.lock() = Some(Measurement { space, budget, claimed: 0 });
        let admitted = |priority| (0..100).filter(|_| metadata.claim(priority, 1 << 18).is_ok()).count();
        assert_eq!(admitted(Priority::NewData), 18);
        assert!(metadata.is_outdated() && metadata.check().is_ok());
        assert!(metadata.claim(Priority::NewData, 1000).is_ok(), "a lock still fits");
        assert_eq!(admitted(Priority::Deletion), 7);
        let error = metadata.claim(Priority::Deletion, 1 << 18).unwrap_err();
        assert!(matches!(error, RpcError::Remote { code: RemoteCode::NoSpace, .. }));
    }
}
