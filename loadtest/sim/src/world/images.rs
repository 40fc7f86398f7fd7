//! Snapshots of a storage node's virtual machine, from which it is restored or cloned.

use super::commits::observed;
use super::daemons::CrashedHandler;
use super::{World, address};
use crate::net::HostId;
use crate::seams::{SimEntropy, SimTasks};
use hayloft_common::env::Env;
use hayloft_storage::daemon::{self, Parts};
use hayloft_storage::{disk, meta};
use rand::Rng as _;
use std::sync::Arc;
use std::time::Duration;

/// What was durable on a node's disks at one moment.
pub(crate) struct Image {
    metadata: meta::memory::MemoryDisk,
    disks: Vec<disk::MemoryDisk>,
}

impl World {
    pub(crate) fn image(&self, host: HostId) -> Image {
        let storage = &self.state.lock().storage[host];
        Image {
            metadata: storage.metadata.copy(),
            disks: storage.disks.iter().map(disk::MemoryDisk::copy).collect(),
        }
    }

    /// Rolls a node's disks back to `image`. The node must be down.
    pub(crate) fn restore(&self, host: HostId, image: &Image) {
        let storage = &mut self.state.lock().storage[host];
        storage.losses.mirror_resets += 1;
        storage.metadata = image.metadata.copy();
        storage.disks = image.disks.iter().map(disk::MemoryDisk::copy).collect();
    }

    /// As [`World::restore`], for the database alone.
    pub(crate) fn restore_database(&self, host: HostId, image: &Image) {
        self.state.lock().storage[host].metadata = image.metadata.copy();
    }

    /// As [`World::restore`], for one data disk alone.
    pub(crate) fn restore_data_disk(&self, host: HostId, image: &Image, disk: usize) {
        self.record_lost_disk(host, disk);
        self.state.lock().storage[host].disks[disk] = image.disks[disk].copy();
    }

    /// The host on which a clone runs. The number before it belongs to the test driver.
    pub(crate) fn clone_host(&self) -> HostId {
        self.hosts().end + 1
    }

    /// Runs a copy of a node at another address for `time`, and then destroys the copy.
    pub(crate) async fn run_clone(&self, original: HostId, time: Duration) -> anyhow::Result<()> {
        let host = self.clone_host();
        for other in self.hosts() {
            let (base, jitter) = self.knobs.latency[self.zone(original)][self.zone(other)];
            self.network.set_latency(host, other, base, jitter);
        }
        let mut random = self.rng(&format!("clone at {:?}", self.log.now()));
        let tasks = SimTasks::new(random.next_u64());
        let env = Env {
            clock: self.tester.clock.clone(),
            entropy: Arc::new(SimEntropy::new(random.next_u64())),
            tasks: Arc::new(tasks.clone()),
            net: Arc::new(self.network.host(host)),
        };
        let Image { metadata, disks } = self.image(original);
        // Report the clone's commits as the original's, because the clone can take its place in a quorum.
        let engine = observed(original, metadata, self.state.lock().commit_hooks.clone())?;
        let parts = self.storage_parts(original, env, engine, &disks)?;
        let clone = daemon::start(Parts { rpc_bind_addr: address(host), ..parts }).await?;
        self.attach(original, &clone.node.control.cluster);
        tokio::time::sleep(time).await;
        self.network.crash(host, true);
        tasks.crash();
        clone.node.control.cluster.pool().set_local(Arc::new(CrashedHandler));
        Ok(())
    }
}
