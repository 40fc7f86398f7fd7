//! Looking after the disks while the store runs: whether each still answers and is all there, and taking one back into
//! use that was gone.
//!
//! Each disk is looked at in a job of its own, so that one which hangs holds up nobody. A directory that was deleted is
//! made anew only if it would lie on the file system it was on: else its disk is not mounted, and what would be written
//! there would disappear behind the mounted disk. A new directory is a new disk: nothing that the index says of the
//! old one holds for it.

use super::disk_health::{Event, Health};
use super::error::BlockError;
use super::index::{BlockIndex, DiskId, Location};
use super::marker::{self, MarkerFault};
use super::volume::Volume;
use super::{Absent, BlockStore, Inner, RedoRecords, StoredRedo, new_disk_id};
use crate::limits::MAX_MISSED_CHECKS;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long to wait for the disks to be looked at; a slow one goes on by itself.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A disk that was not there at the start and is now, but not yet in use.
#[derive(Clone)]
pub struct Returned(Arc<Volume>);

impl Returned {
    pub fn id(&self) -> DiskId {
        self.0.id
    }

    /// Reads the disk's redo records, starting at `from`. Blocks its thread.
    pub fn redo_records_from(&self, from: &Location) -> io::Result<Vec<StoredRedo>> {
        RedoRecords::new(&self.0, from.place)?.collect()
    }
}

impl BlockStore {
    /// Looks at all disks again; to be called every some seconds, so that a disk which someone filled, freed, unmounted
    /// or deleted is noticed. Does not wait for long for a disk that hangs.
    pub async fn refresh(&self) -> Result<(), BlockError> {
        let volumes: Vec<Arc<Volume>> = self.0.disks.read().volumes.values().cloned().collect();
        let looks = join_all(volumes.into_iter().map(|volume| self.look(volume)));
        match tokio::time::timeout(CHECK_TIMEOUT, looks).await {
            Ok(looks) => looks.into_iter().collect(),
            Err(_) => Ok(()),
        }
    }

    async fn look(&self, volume: Arc<Volume>) -> Result<(), BlockError> {
        if volume.looking.swap(true, Ordering::Relaxed) {
            // Counted in looks, not in time: a process that was stopped for an hour has not waited for its disks.
            if volume.missed_checks.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_MISSED_CHECKS {
                volume.event(Event::Hangs);
            }
            return Ok(());
        }
        self.blocking(move || {
            volume.look();
            volume.missed_checks.store(0, Ordering::Relaxed);
            volume.looking.store(false, Ordering::Relaxed);
            volume.event(Event::Answers);
            Ok(())
        })
        .await
    }

    /// The disks that can be read now.
    pub fn readable_disks(&self) -> BTreeSet<DiskId> {
        let disks = self.0.disks.read();
        let readable = disks.volumes.values().filter(|volume| volume.health().takes_reads());
        readable.map(|volume| volume.id).collect()
    }

    /// Counts how often a directory of which parts had been deleted was opened again under its name: blocks on it may
    /// be missing then.
    pub fn reopened(&self) -> u64 {
        self.0.reopened.load(Ordering::Relaxed)
    }

    /// Whether some disk is gone, so that [`BlockStore::revive`] is worth a try.
    pub fn has_gone(&self) -> bool {
        let disks = self.0.disks.read();
        !disks.absent.is_empty() || disks.volumes.values().any(|volume| volume.is_gone())
    }

    /// Whether the disk is configured and was not there when this node started.
    pub fn is_absent(&self, disk: DiskId) -> bool {
        self.0.disks.read().absent.iter().any(|absent| absent.id == Some(disk))
    }

    /// The disks that were not there at the start and are now, for [`BlockStore::revive`]. Blocks its thread.
    pub fn returned(&self) -> Vec<Returned> {
        let absent = self.0.disks.read().absent.clone();
        absent.iter().filter_map(|absent| self.0.mounted(absent)).map(Returned).collect()
    }

    /// Takes disks back into use that were gone: mounted again, or deleted on a file system that is still there (then
    /// as a new, empty disk). Returns whether anything changed. Blocks its thread.
    pub fn revive(&self, returned: Vec<Returned>, index: &dyn BlockIndex) -> bool {
        let gone: Vec<Arc<Volume>> =
            self.0.disks.read().volumes.values().filter(|v| v.is_gone()).cloned().collect();
        let mut changed = false;
        for old in gone {
            // Not at once: whoever is deleting the directory should come to an end.
            if old.revivals.fetch_add(1, Ordering::Relaxed) < 2 {
                continue;
            }
            if let Some(new) = self.0.reopen(&old) {
                count(&new, index);
                if new.id == old.id {
                    self.0.reopened.fetch_add(1, Ordering::Relaxed);
                }
                let mut disks = self.0.disks.write();
                disks.volumes.remove(&old.id);
                disks.volumes.insert(new.id, new);
                changed = true;
            }
        }
        for Returned(new) in returned {
            count(&new, index);
            let mut disks = self.0.disks.write();
            disks.absent.retain(|other| other.id != Some(new.id));
            disks.volumes.insert(new.id, new);
            changed = true;
        }
        changed
    }
}

/// Counts what the index says that a disk holds, before it is in use.
fn count(volume: &Volume, index: &dyn BlockIndex) {
    index.for_each(&mut |_, location| {
        if location.disk == volume.id {
            volume.usage.lock().add(&location);
        }
    });
    volume.refresh();
}

fn same_file_system(old: &Volume) -> bool {
    old.file_system.is_some() && old.disk.file_system().is_ok_and(|now| now == old.file_system)
}

impl Inner {
    /// Opens a directory that was gone, if that may be done now.
    fn reopen(&self, old: &Volume) -> Option<Arc<Volume>> {
        let disk = &*old.disk;
        let id = match marker::read(disk, &self.identity) {
            Ok(Some(id)) if id == old.id => {
                // Only parts of it were deleted; what is left can be used.
                if !old.read_only {
                    marker::make_dirs(disk).ok()?;
                }
                tracing::error!(disk = old.name, %id, "a data disk that was wholly or partly missing is back in use; checking its blocks");
                id
            }
            Ok(Some(id)) if !self.disks.read().volumes.contains_key(&id) => {
                tracing::error!(disk = old.name, was = %old.id, now = %id, "another data disk of this node is mounted in place of a missing one; using it");
                id
            }
            Ok(None) if !old.read_only && same_file_system(old) => {
                let id = new_disk_id(&self.env, &self.disks.read().volumes);
                if let Err(error) = marker::create(disk, &self.identity, id) {
                    let reason = match error {
                        MarkerFault::Refused(error) => error.to_string(),
                        MarkerFault::Failed(reason) | MarkerFault::Damaged(reason) => reason,
                    };
                    tracing::debug!(disk = old.name, reason, "cannot recreate a deleted data directory yet");
                    return None;
                }
                tracing::error!(disk = old.name, was = %old.id, now = %id, "a data directory was deleted; recreating it and fetching its blocks from other nodes");
                id
            }
            _ => return None,
        };
        Some(self.open_volume(old.disk.clone(), id, old.capacity, old.read_only))
            .filter(|new| new.health() != Health::Hanging && !matches!(new.health(), Health::Failed { .. }))
    }

    /// Opens a disk that was not there at the start, once its marker is.
    fn mounted(&self, absent: &Absent) -> Option<Arc<Volume>> {
        let known = absent.id?;
        let id = marker::read(&*absent.disk, &self.identity).ok()??;
        if id != known || self.disks.read().volumes.contains_key(&id) {
            return None;
        }
        let volume = self.open_volume(absent.disk.clone(), id, absent.capacity, absent.read_only);
        if !volume.health().takes_reads() {
            return None;
        }
        tracing::info!(disk = absent.path, %id, "a data disk is back online");
        Some(volume)
    }

    fn open_volume(
        &self,
        disk: Arc<dyn crate::disk::Disk>,
        id: DiskId,
        capacity: Option<u64>,
        read_only: bool,
    ) -> Arc<Volume> {
        Arc::new(Volume::open(disk, id, capacity, read_only, self.identity, self.config.clone()))
    }
}
