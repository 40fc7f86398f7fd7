//! Periodic disk checks: detects hung disks and missing directories, and brings a disk back online when it returns.
//!
//! Each disk is checked in its own task, so that a hung disk does not delay the others. A deleted directory is recreated only if its path
//! is still on the same file system. Otherwise the disk is unmounted, and anything written there would be hidden once it is mounted again.
//! A recreated directory gets a new disk id, so index entries for the old disk do not apply to it.

use super::count::{Count, count_usage};
use super::disk_health::{Event, Health};
use super::error::{BlockError, OpenError};
use super::index::{BlockIndex, DiskId, Location};
use super::marker;
use super::read_failures::Cause;
use super::upkeep::has_blocks;
use super::volume::Volume;
use super::{AbsentDisk, BlockStore, Inner, RedoRecords, StoredRedo, new_disk_id};
use crate::budget::reserve_of;
use crate::limits::MAX_MISSED_CHECKS;
use futures::future::join_all;
use hayloft_common::hash::Hash;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long to wait for the disk checks. A slower check continues in the background.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub(crate) enum AcceptError {
    #[error("the node has no offline disk at this path: see `hayloft status`")]
    NotOffline,
    #[error("the path already has a Hayloft disk: mount an empty one there first")]
    NotEmpty,
    #[error(
        "no separate disk is mounted at this path: mount it, or run `hayloft storage accept-disk` on the node's machine"
    )]
    NotMounted,
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// A disk that was missing at startup and has reappeared, but is not yet in use.
#[derive(Clone)]
pub struct ReturnedDisk(Arc<Volume>);

impl ReturnedDisk {
    pub fn id(&self) -> DiskId {
        self.0.id
    }

    pub(crate) fn directory(&self) -> &Arc<dyn crate::disk::Disk> {
        &self.0.disk
    }

    /// Reads the disk's redo records, starting at `from`. Blocks its thread.
    pub fn redo_records_from(&self, from: &Location) -> io::Result<Vec<StoredRedo>> {
        RedoRecords::new(&self.0, from.place)?.collect()
    }
}

impl BlockStore {
    /// The periodic check of all disks. Call it every few seconds and no more often, because a disk that misses several counts as hanging.
    pub async fn refresh(&self) -> Result<(), BlockError> {
        for volume in self.0.disks.read().volumes.values() {
            volume.returns.lock().count_check();
            // Count missed checks rather than elapsed time, so that a suspended process does not conclude that its disks hang.
            if volume.is_checking.load(Ordering::Relaxed)
                && volume.missed_checks.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_MISSED_CHECKS
            {
                volume.event(Event::Hung);
            }
        }
        self.check_disks().await
    }

    /// As [`BlockStore::is_readable`], after a check of that disk. Call it after a failed read, to tell a lost block from an unmounted disk.
    pub async fn is_still_readable(&self, location: &Location) -> Result<bool, BlockError> {
        let Ok(volume) = self.volume(location) else { return Ok(false) };
        self.blocking_with_permit(volume.reads.clone(), move || {
            volume.check_health();
            Ok(volume.health().accepts_reads())
        })
        .await
    }

    /// After an I/O error, tells a bad sector in a block's record from a failing or absent disk.
    pub(crate) async fn has_bad_sector(&self, hash: Hash, location: Location) -> Result<bool, BlockError> {
        let Ok(volume) = self.volume(&location) else { return Ok(false) };
        let reads = volume.reads.clone();
        let is_bad =
            self.blocking_with_permit(reads, move || Ok(volume.has_bad_sector(&hash, &location))).await?;
        if is_bad {
            self.0.read_failures.record(&hash, &location, Cause::BadSector);
        }
        Ok(is_bad)
    }

    /// Whether [`BlockStore::has_bad_sector`] has held for this copy, and it was not read or written since. Does no I/O.
    pub(crate) fn has_known_bad_sector(&self, hash: &Hash, location: Location) -> bool {
        self.0.read_failures.cause(hash, &location) == Some(Cause::BadSector)
    }

    /// Whether the last read of this copy failed, or found it corrupt.
    pub(crate) fn has_failed_read(&self, hash: &Hash, location: &Location) -> bool {
        self.0.read_failures.cause(hash, location).is_some()
    }

    /// Whether the last read of any copy of this block failed with an I/O error.
    pub(crate) fn has_io_error(&self, hash: &Hash) -> bool {
        self.0.read_failures.has_io_error(hash)
    }

    /// Whether the last read of any copy of this block failed with an I/O error. Forgets those failures.
    pub fn take_unreadable(&self, hash: &Hash) -> bool {
        self.0.read_failures.clear_io_errors(hash)
    }

    /// Detects disks that were filled, freed, unmounted or deleted externally. Skips disks already under check. Waits at most `CHECK_TIMEOUT`.
    pub(super) async fn check_disks(&self) -> Result<(), BlockError> {
        let volumes: Vec<Arc<Volume>> = self.0.disks.read().volumes.values().cloned().collect();
        let checks = join_all(volumes.into_iter().map(|volume| self.check_health(volume)));
        match tokio::time::timeout(CHECK_TIMEOUT, checks).await {
            Ok(checks) => checks.into_iter().collect(),
            Err(_) => Ok(()),
        }
    }

    async fn check_health(&self, volume: Arc<Volume>) -> Result<(), BlockError> {
        if volume.is_checking.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let identity = self.0.identity;
        self.blocking(move || {
            volume.check_health();
            if matches!(volume.health(), Health::Failed { .. }) {
                let is_replaced =
                    matches!(marker::read(&*volume.disk, &identity), Ok(Some(id)) if id != volume.id);
                volume.is_replaced.store(is_replaced, Ordering::Relaxed);
            }
            volume.maintain_reserve();
            volume.try_writing();
            volume.missed_checks.store(0, Ordering::Relaxed);
            volume.is_checking.store(false, Ordering::Relaxed);
            volume.event(Event::Responsive);
            Ok(())
        })
        .await
    }

    /// Makes the empty directory in the place of an offline disk a new disk, which the next check opens. Blocks its thread.
    ///
    /// `system` is the file system of the metadata. A remote caller must not make the node fill it through an unused mount point.
    pub(crate) fn accept_disk(&self, path: &str, system: Option<u64>) -> Result<(), AcceptError> {
        let disks = self.0.disks.read();
        let failed = disks.volumes.values().filter(|volume| matches!(volume.health(), Health::Failed { .. }));
        let failed = failed.map(|volume| (&volume.disk, volume.is_retiring()));
        let mut offline = failed.chain(disks.absent.iter().map(|absent| (&absent.disk, absent.read_only)));
        let (disk, _) = offline
            .find(|(disk, is_retired)| !is_retired && disk.name() == path)
            .ok_or(AcceptError::NotOffline)?;
        let (disk, id) = (disk.clone(), new_disk_id(&self.0.env, &disks.volumes));
        drop(disks);
        if marker::owner(&*disk)?.is_some() {
            return Err(AcceptError::NotEmpty);
        }
        if disk.pool().is_none_or(|found| Some(found) == system) {
            return Err(AcceptError::NotMounted);
        }
        Ok(marker::initialize(&*disk, &self.0.identity, id)?)
    }

    /// The disks that can be read now.
    pub fn readable_disks(&self) -> BTreeSet<DiskId> {
        let disks = self.0.disks.read();
        let readable = disks.volumes.values().filter(|volume| volume.health().accepts_reads());
        readable.map(|volume| volume.id).collect()
    }

    /// How often files were found missing on a disk that stays in use: when it was opened, or after its directory was partly deleted.
    pub fn file_losses(&self) -> u64 {
        self.0.file_losses.load(Ordering::Relaxed)
    }

    /// Records that files are or may be missing, which starts a block scan.
    pub(crate) fn record_file_loss(&self) {
        self.0.file_losses.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether any disk is missing, so that [`BlockStore::reopen_missing_disks`] should be called.
    pub fn has_missing_disk(&self) -> bool {
        let disks = self.0.disks.read();
        !disks.absent.is_empty() || disks.volumes.values().any(|volume| volume.is_missing())
    }

    /// Whether the disk is configured but was missing at startup.
    pub fn is_absent(&self, disk: DiskId) -> bool {
        self.0.disks.read().absent.iter().any(|absent| absent.id == Some(disk))
    }

    /// The disks that were missing at startup and have reappeared, for [`BlockStore::reopen_missing_disks`]. Blocks its thread.
    pub fn returned(&self) -> Vec<ReturnedDisk> {
        let absent = self.0.disks.read().absent.clone();
        absent.iter().filter_map(|absent| self.0.open_if_mounted(absent)).map(ReturnedDisk).collect()
    }

    /// Sets whether no other node has this node's blocks. A directory that seems deleted may only have been moved, and recreating it gives up
    /// its blocks, so only an operator may then do that.
    pub(crate) fn set_has_only_copies(&self, has_only_copies: bool) {
        self.0.has_only_copies.store(has_only_copies, Ordering::Relaxed);
    }

    /// Brings missing disks back online: those that are mounted again, and, as new empty disks, directories that were deleted from a file
    /// system that is still mounted, if other nodes can refill them. Disks in `unindexed` stay offline. Returns whether anything changed. Blocks
    /// its thread.
    pub fn reopen_missing_disks(
        &self,
        returned: Vec<ReturnedDisk>,
        index: &dyn BlockIndex,
        unindexed: &BTreeSet<DiskId>,
    ) -> bool {
        let missing: Vec<Arc<Volume>> =
            self.0.disks.read().volumes.values().filter(|v| v.is_missing()).cloned().collect();
        let (mut changed, mut has_lost_files) = (false, false);
        for old in missing {
            // Skip the first two calls, so that a deletion of the directory that is in progress can finish.
            if old.reopen_attempts.fetch_add(1, Ordering::Relaxed) < 2 {
                continue;
            }
            if let Some(new) = self.0.reopen(&old) {
                let count = prepare_volume(&new, index, unindexed, new.id == old.id);
                has_lost_files |= count.has_lost_segments || new.id == old.id;
                let mut disks = self.0.disks.write();
                new.faults.lock().unrecorded =
                    old.faults.lock().unrecorded.take().filter(|_| new.id == old.id);
                disks.volumes.remove(&old.id);
                disks.volumes.insert(new.id, new);
                changed = true;
            }
        }
        for ReturnedDisk(new) in returned {
            has_lost_files |=
                prepare_volume(&new, index, unindexed, self.is_absent(new.id)).has_lost_segments;
            let mut disks = self.0.disks.write();
            disks.absent.retain(|other| other.path != new.name);
            disks.volumes.insert(new.id, new);
            changed = true;
        }
        // This starts a block scan, so the disks must be online first.
        if has_lost_files {
            self.record_file_loss();
        }
        changed
    }
}

/// Computes a disk's usage from the index before the disk is used.
///
/// A disk with unindexed blocks stays offline until the next start indexes it, because the blocks would otherwise be garbage collected. There are
/// two such cases: the last index rebuild missed the disk, or the disk is not the expected one and has blocks but no index entries.
fn prepare_volume(
    volume: &Arc<Volume>,
    index: &dyn BlockIndex,
    unindexed: &BTreeSet<DiskId>,
    is_expected: bool,
) -> Count {
    let count = count_usage(&[(volume.id, volume.clone())].into(), index);
    let is_indexed = is_expected || count.has_entries;
    if unindexed.contains(&volume.id) || !is_indexed && has_blocks(volume) {
        volume.event(Event::Unusable("its blocks are not indexed".into()));
    }
    volume.refresh();
    count
}

fn same_file_system(old: &Volume) -> bool {
    old.file_system.is_some() && old.disk.file_system().is_ok_and(|current| current == old.file_system)
}

impl Inner {
    /// Reopens a directory that was missing, if that is now safe.
    fn reopen(&self, old: &Volume) -> Option<Arc<Volume>> {
        let disk = &*old.disk;
        let id = match marker::read(disk, &self.identity) {
            Ok(Some(id)) if id == old.id => {
                // Only parts of it were deleted; what is left can be used.
                if !old.is_retiring() {
                    marker::make_dirs(disk).ok()?;
                }
                tracing::error!(disk = old.name, %id, "a data disk that was wholly or partly missing is back in use; checking its blocks");
                id
            }
            Ok(Some(id)) if !self.disks.read().volumes.contains_key(&id) => {
                tracing::error!(disk = old.name, was = %old.id, now = %id, "another data disk of this node is mounted in place of a missing one");
                id
            }
            Ok(None) if self.has_only_copies.load(Ordering::Relaxed) => return None,
            Ok(None) if !old.is_retiring() && same_file_system(old) => {
                let id = new_disk_id(&self.env, &self.disks.read().volumes);
                if let Err(error) = marker::create(disk, &self.identity, id) {
                    let reason = error.to_string();
                    tracing::debug!(disk = old.name, reason, "cannot recreate a deleted data directory yet");
                    return None;
                }
                tracing::error!(disk = old.name, was = %old.id, now = %id, "a data directory was deleted; recreating it and fetching its blocks from other nodes");
                id
            }
            _ => return None,
        };
        Some(self.open_volume(old.disk.clone(), id, old.capacity, old.is_retiring()))
            .filter(|new| new.health() != Health::Hanging && !matches!(new.health(), Health::Failed { .. }))
    }

    /// Opens a disk that was missing at startup, once its marker appears.
    fn open_if_mounted(&self, absent: &AbsentDisk) -> Option<Arc<Volume>> {
        let id = marker::read(&*absent.disk, &self.identity).ok()??;
        if self.disks.read().volumes.contains_key(&id) {
            return None;
        }
        let volume = self.open_volume(absent.disk.clone(), id, absent.capacity, absent.read_only);
        // An empty disk with another ID is a replacement that the operator has accepted.
        if !volume.health().accepts_reads()
            || absent.id.is_some_and(|known| known != id) && has_blocks(&volume)
        {
            return None;
        }
        tracing::info!(disk = absent.path, %id, "a data disk is online");
        Some(volume)
    }

    fn open_volume(
        &self,
        disk: Arc<dyn crate::disk::Disk>,
        id: DiskId,
        capacity: Option<u64>,
        read_only: bool,
    ) -> Arc<Volume> {
        // This disk may be smaller than those for which the reserve was chosen at the start.
        let mut config = self.config.clone();
        if let Some(reserve) = disk.space().ok().map(|space| reserve_of(space.total))
            && reserve < config.disk_reserve
        {
            Arc::make_mut(&mut config).disk_reserve = reserve;
        }
        Arc::new(Volume::open(disk, id, capacity, read_only, self.identity, config))
    }
}
