//! The data and metadata disks of the simulated storage nodes.

use super::commits::Commit;
use super::{Losses, Storage, World};
use crate::knobs::Knobs;
use crate::log::FAULT;
use crate::net::HostId;
use hayloft_storage::blocks::DiskConfig;
use hayloft_storage::daemon::Running;
use hayloft_storage::disk::Disk as _;
use hayloft_storage::disk_changes::{self, Request};
use hayloft_storage::{disk, meta, recovery};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The reserve and the segment size of small disks that data and metadata share.
pub(crate) const SHARED_RESERVE: u64 = 8 << 20;
pub(crate) const SHARED_SEGMENT: u64 = 128 << 10;

impl Storage {
    pub(super) fn new(host: HostId, knobs: &Knobs) -> Self {
        Self {
            metadata: meta::memory::MemoryDisk::new(),
            metadata_space: disk::MemoryDisk::new("metadata"),
            disks: (0..knobs.disks).map(|n| new_disk(n, host, knobs)).collect(),
            retiring: BTreeSet::new(),
            disks_created: knobs.disks,
            shares_disk: false,
            space_limit: Arc::default(),
            restart: false,
            is_corrupted: false,
            losses: Losses::default(),
            running: Arc::default(),
            at_crash: None,
        }
    }
}

/// An empty disk. Every second disk uses preallocation, as a hard disk does, unless its segments would take too much memory.
fn new_disk(number: usize, host: HostId, knobs: &Knobs) -> disk::MemoryDisk {
    let disk = disk::MemoryDisk::new(format!("disk{number}"));
    disk.set_preallocation((number + host).is_multiple_of(2) && knobs.blocks.segment_size <= 1 << 20);
    disk
}

impl World {
    /// A data disk of a storage node.
    pub(crate) fn disk(&self, host: HostId, disk: usize) -> disk::MemoryDisk {
        self.state.lock().storage[host].disks[disk].clone()
    }

    pub(crate) fn disks(&self, host: HostId) -> Vec<disk::MemoryDisk> {
        self.state.lock().storage[host].disks.clone()
    }

    pub(crate) fn losses(&self, host: HostId) -> Losses {
        self.state.lock().storage[host].losses.clone()
    }

    pub(crate) fn record_damaged_mirror(&self, host: HostId, disk: usize) {
        let storage = &mut self.state.lock().storage[host];
        storage.losses.mirrors.insert(storage.disks[disk].name());
    }

    pub(crate) fn record_lost_disk(&self, host: HostId, disk: usize) {
        self.record_damaged_mirror(host, disk);
        self.state.lock().storage[host].losses.has_lost_disk = true;
    }

    /// Erases the metadata of a node that is down, and the metadata mirror (the backup on its data disks).
    pub(crate) fn wipe_metadata_and_mirror(&self, host: HostId) {
        let storage = &mut self.state.lock().storage[host];
        storage.metadata.wipe();
        storage.disks.iter().for_each(|disk| disk.wipe_dir(recovery::DIRECTORY));
        storage.losses.mirror_resets += 1;
    }

    /// Erases the metadata of a node that is down, and in half of the cases its mirror too.
    pub(crate) fn lose_metadata(&self, host: HostId) {
        if self.rng(&format!("mirror at {:?}", self.log.now())).random_bool(0.5) {
            self.log.event(FAULT, format!("{} also loses its metadata mirror", self.name(host)));
            self.wipe_metadata_and_mirror(host);
        } else {
            self.metadata(host).wipe();
        }
    }

    /// The simulated disk of a storage node's metadata engine.
    pub(crate) fn metadata(&self, host: HostId) -> meta::memory::MemoryDisk {
        self.state.lock().storage[host].metadata.clone()
    }

    /// Replaces a data disk with an empty disk. The node must be down.
    pub(crate) fn new_disk(&self, host: HostId, disk: usize) {
        self.record_lost_disk(host, disk);
        let mut state = self.state.lock();
        let storage = &mut state.storage[host];
        storage.retiring.remove(&storage.disks[disk].name());
        storage.disks[disk] = new_disk(storage.disks_created, host, &self.knobs);
        storage.disks_created += 1;
    }

    /// The present position of a disk in the node's list.
    pub(crate) fn position_of(&self, host: HostId, name: &str) -> Option<usize> {
        self.state.lock().storage[host].disks.iter().position(|disk| disk.name() == name)
    }

    /// Lists another disk in the node's configuration. This and the next functions take effect at its next start, or with [`World::apply_disks`].
    pub(crate) fn add_disk(&self, host: HostId) {
        let storage = &mut self.state.lock().storage[host];
        storage.disks.push(new_disk(storage.disks_created, host, &self.knobs));
        storage.disks_created += 1;
    }

    pub(crate) fn set_retiring(&self, host: HostId, name: String, is_retiring: bool) {
        let retiring = &mut self.state.lock().storage[host].retiring;
        if is_retiring {
            retiring.insert(name);
        } else {
            retiring.remove(&name);
        }
    }

    pub(crate) fn shuffle_disks(&self, host: HostId, random: &mut StdRng) {
        self.state.lock().storage[host].disks.shuffle(random);
    }

    /// Takes a disk out of the machine and its configuration.
    pub(crate) fn pull_disk(&self, host: HostId, disk: usize) {
        let storage = &mut self.state.lock().storage[host];
        let pulled = storage.disks.remove(disk);
        storage.retiring.remove(&pulled.name());
        pulled.unplug();
    }

    pub(crate) fn retiring_disks(&self, host: HostId) -> BTreeSet<String> {
        self.state.lock().storage[host].retiring.clone()
    }

    pub(super) fn disk_configs(&self, host: HostId, disks: &[disk::MemoryDisk]) -> Vec<DiskConfig> {
        let retiring = self.retiring_disks(host);
        let config = |disk: &disk::MemoryDisk| DiskConfig {
            read_only: retiring.contains(&disk.name()),
            ..DiskConfig::disk(Arc::new(disk.clone()))
        };
        disks.iter().map(config).collect()
    }

    /// The names of the disks that a node has had, and has no more.
    pub(super) fn former_disks(&self, host: HostId) -> Vec<String> {
        let created = self.state.lock().storage[host].disks_created;
        (0..created)
            .map(|number| format!("disk{number}"))
            .filter(|name| self.position_of(host, name).is_none())
            .collect()
    }

    /// Does what `hayloft disk` does to a running node: applies its list of disks, and gives up the former ones.
    pub(crate) fn apply_disks(&self, host: HostId) {
        let Some(background) = self.background(host) else { return };
        let (this, env) = (self.clone(), background.node.env.clone());
        env.spawn("change disks", async move {
            let (disks, lost) = (this.disk_configs(host, &this.disks(host)), this.former_disks(host));
            if let Err(error) = disk_changes::apply(&background, disks, Request { lost }).await {
                this.log.event(FAULT, format!("{} cannot change its disks: {error}", this.name(host)));
            }
        });
    }

    /// Fills the metadata disk. The node can measure `free_bytes`; without them, its writes fail without warning.
    pub(crate) fn fill_metadata(&self, host: HostId, free_bytes: Option<u64>) {
        let state = self.state.lock();
        if let Some(free_bytes) = free_bytes {
            state.storage[host].metadata_space.set_capacity(free_bytes);
        } else {
            state.storage[host].metadata.set_full(true);
        }
    }

    /// From its next start, a node keeps its metadata on its first data disk, as a default installation does.
    pub(crate) fn share_disk(&self, host: HostId) {
        let storage = &mut self.state.lock().storage[host];
        storage.shares_disk = true;
        for (id, disk) in (0..).zip(&storage.disks) {
            disk.set_file_system(id);
            disk.set_preallocation(false);
        }
    }

    /// Restores the free space on all disks of a host.
    pub(crate) fn restore_space(&self, host: HostId) {
        let state = self.state.lock();
        let Some(storage) = state.storage.get(host) else { return };
        storage.disks.iter().chain([&storage.metadata_space]).for_each(|disk| disk.set_capacity(1 << 40));
        storage.metadata.set_full(false);
    }

    /// Records that a node needs a restart to recover from a fault.
    pub(crate) fn require_restart(&self, host: HostId) {
        self.state.lock().storage[host].restart = true;
    }

    /// Records that a bit of a node's block files was flipped.
    pub(crate) fn record_corruption(&self, host: HostId) {
        let storage = &mut self.state.lock().storage[host];
        storage.is_corrupted = true;
        storage.losses.flipped_bits += 1;
    }

    /// Whether a node may have undetected corrupt copies. Only a scrub checks blocks that are never read.
    pub(crate) fn may_have_corrupt_blocks(&self, host: HostId) -> bool {
        self.state.lock().storage[host].is_corrupted && !self.knobs.scrubs_in_time()
    }

    /// Whether a node needs a restart to bring a failed disk or metadata engine back online.
    pub(crate) fn needs_restart(&self, host: HostId) -> bool {
        let state = self.state.lock();
        let storage = &state.storage[host];
        let running = storage.running.lock();
        let broken = |running: &Running| {
            running.node.rows.engine.is_poisoned()
                || running.node.blocks.store.disks().iter().filter(|disk| disk.writable).count()
                    < storage.disks.len() - storage.retiring.len()
        };
        storage.restart || running.as_ref().is_some_and(broken)
    }

    /// Stops injecting failed syncs and torn metadata snapshots on a host.
    pub(crate) fn heal_disks(&self, host: HostId) {
        let state = self.state.lock();
        state.hosts[host].roster.set_fault(None);
        let Some(storage) = state.storage.get(host) else { return };
        storage.disks.iter().for_each(|disk| disk.fail_syncs(0));
        storage.metadata.tear_snapshots(false);
    }

    /// Calls `hook` for every commit of the nodes that start from now on.
    pub(crate) fn on_commit(&self, hook: impl Fn(&Commit<'_>) + Send + Sync + 'static) {
        self.state.lock().commit_hooks.push(Arc::new(hook));
    }

    /// Returns a snapshot of a node's metadata.
    ///
    /// For a crashed node, returns the state just before the crash, because the engine on disk may lack rows that the node will replay from its data
    /// disks. That state is saved only in runs that use [`World::on_commit`].
    pub(crate) fn metadata_view(&self, host: HostId) -> Option<Arc<dyn meta::View>> {
        match self.node(host) {
            Some(node) => Some(node.rows.engine.snapshot()),
            None => self.state.lock().storage[host].at_crash.clone(),
        }
    }
}
