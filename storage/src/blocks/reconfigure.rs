//! Adds, retires and closes disks while the store is open. The caller makes one such change at a time, and none while missing disks are reopened.

use super::error::OpenError;
use super::index::DiskId;
use super::marker::{self, DiskProbe, MARKER};
use super::{AbsentDisk, BlockStore, DiskConfig, new_disk_id};
use crate::disk::Disk;
use std::path::Path;
use std::sync::Arc;

fn is_same_path(first: &str, second: &str) -> bool {
    Path::new(first) == Path::new(second)
}

impl BlockStore {
    /// Follows a new list of disks. An added disk is opened as a missing one is when it returns. A disk that is open stays so, also if it is no
    /// longer listed. Blocks its thread.
    pub(crate) fn reconfigure(&self, configs: &[DiskConfig]) -> Result<(), OpenError> {
        let is_listed = |path: &str| configs.iter().any(|config| is_same_path(&config.disk.name(), path));
        // `hayloft disk` writes each entry for the disk that is mounted there now.
        for record in self.0.inventory.lock().records.disks.values_mut() {
            record.former_path = None;
        }
        self.0.disks.write().absent.retain(|absent| is_listed(&absent.path));
        for config in configs {
            let path = config.disk.name();
            let mut disks = self.0.disks.write();
            if let Some(absent) = disks.absent.iter_mut().find(|absent| is_same_path(&absent.path, &path)) {
                absent.read_only = config.read_only;
                continue;
            }
            let open = disks.volumes.values().find(|volume| is_same_path(&volume.name, &path)).cloned();
            drop(disks);
            match open {
                Some(volume) => volume.set_retiring(config.read_only),
                None if config.read_only => {}
                None => self.add(config)?,
            }
        }
        Ok(())
    }

    fn add(&self, DiskConfig { disk, capacity, .. }: &DiskConfig) -> Result<(), OpenError> {
        let path = disk.name();
        let missing = self.unlisted_disks().into_iter().find(|(_, last)| is_same_path(last, &path));
        let missing = missing.map(|(id, _)| id);
        let id_if_new = match missing {
            Some(id) => Err(marker::unmounted(id)),
            None => Ok(new_disk_id(&self.0.env, &self.0.disks.read().volumes)),
        };
        let (id, reason) = match marker::identify(&**disk, &self.0.identity, id_if_new, missing)? {
            DiskProbe::Marked(id) => (Some(id), None),
            DiskProbe::Failed(reason) if missing.is_some() => (missing, Some(reason)),
            DiskProbe::Failed(reason) => return Err(OpenError::NoMarker { disk: path, reason }),
        };
        let is_known = id.is_some_and(|id| self.0.inventory.lock().records.disks.contains_key(&id));
        let mut disks = self.0.disks.write();
        if let Some(first) = id.and_then(|id| disks.volumes.get(&id)) {
            return Err(OpenError::SameDisk { first: first.name.clone(), second: path, id: first.id });
        }
        disks.retired.retain(|retired| !is_same_path(&retired.name(), &path));
        // The blocks of a disk that the node does not expect are not in its index.
        let id = id.filter(|_| is_known);
        disks.absent.push(AbsentDisk {
            disk: disk.clone(),
            capacity: *capacity,
            read_only: false,
            id,
            path,
            reason,
        });
        Ok(())
    }

    /// Reports the added disks that could not be opened as offline.
    pub(crate) fn end_opening(&self) {
        for absent in &mut self.0.disks.write().absent {
            absent.reason.get_or_insert_with(|| "it cannot be read; see the node's log".into());
        }
    }

    /// Makes the empty directory `disk` a new disk, unless it has a marker. Blocks its thread.
    pub(crate) fn initialize_if_empty(&self, disk: &dyn Disk) -> Result<(), OpenError> {
        if marker::owner(disk)?.is_some() {
            return Ok(());
        }
        let id = new_disk_id(&self.0.env, &self.0.disks.read().volumes);
        marker::initialize(disk, &self.0.identity, id)
    }

    /// Whether a disk is retiring, and the index no longer uses it.
    pub(crate) fn is_emptied(&self, disk: DiskId) -> bool {
        self.volume_of(disk).is_ok_and(|volume| volume.is_retiring())
            && !self.0.inventory.lock().is_used(disk)
    }

    /// Gives up the data on the disks that were last at `path`, if they are retiring or not configured.
    pub(crate) fn give_up(&self, path: &str) {
        let mut lost: Vec<DiskId> = self
            .unlisted_disks()
            .into_iter()
            .filter(|(_, last)| is_same_path(last, path))
            .map(|(id, _)| id)
            .collect();
        let disks = self.0.disks.read();
        let open =
            disks.volumes.values().filter(|volume| volume.is_retiring() && is_same_path(&volume.name, path));
        let absent =
            disks.absent.iter().filter(|absent| absent.read_only && is_same_path(&absent.path, path));
        lost.extend(open.map(|volume| volume.id).chain(absent.filter_map(|absent| absent.id)));
        drop(disks);
        for disk in lost {
            tracing::warn!(disk = path, id = %disk, bytes = self.indexed_bytes(disk), "a data disk was given up");
            self.release(disk);
        }
    }

    /// Closes a disk, and no longer misses it.
    pub(crate) fn release(&self, disk: DiskId) {
        let mut disks = self.0.disks.write();
        disks.absent.retain(|absent| absent.id != Some(disk));
        if let Some(volume) = disks.volumes.remove(&disk).filter(|volume| volume.health().accepts_reads()) {
            disks.retired.push(volume.reserve.unwatched.clone());
        }
        if let Some(record) = self.0.inventory.lock().records.disks.get_mut(&disk) {
            record.is_released = true;
        }
    }

    /// Records a disk that was retired in an earlier run.
    pub(crate) fn add_retired(&self, disk: Arc<dyn Disk>) {
        self.0.disks.write().retired.push(disk);
    }

    /// The paths of the retired disks that are still mounted.
    pub fn retired_disks(&self) -> Vec<String> {
        self.0.disks.read().retired.iter().map(|disk| disk.name()).collect()
    }

    /// Forgets the retired disks that have been unmounted or erased. Blocks its thread.
    pub(crate) fn forget_removed_disks(&self) {
        let mut retired = self.0.disks.read().retired.clone();
        retired.retain(|disk| disk.exists(MARKER).unwrap_or(false));
        self.0.disks.write().retired = retired;
    }
}
