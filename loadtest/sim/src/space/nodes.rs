//! Small and unequal disks, hidden quotas and hosts' limits, and the check that the nodes stay within them.

use crate::log::FAULT;
use crate::net::HostId;
use crate::world::{SHARED_RESERVE, SHARED_SEGMENT, World};
use hayloft_storage::disk::{Disk as _, MemoryDisk};
use hayloft_storage::hosting::apply_limit;
use hayloft_storage::meta::View;
use hayloft_storage::{recovery, reserve};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The space for new data that a node gets.
const FREE_BYTES: Range<u64> = 1 << 20..3 << 19;
/// By how much `deploy/docs/hosting.md` lets records exceed a limit, apart from compaction.
const RECORD_MARGIN: u64 = 4 << 20;
/// What small objects may use of a disk's reserve.
const SMALL_OBJECTS: u64 = SHARED_RESERVE / 8 * 3;

#[derive(Clone, Copy)]
struct Bound {
    /// Whether the disks' limits are quotas, which their free space does not show.
    is_hidden: bool,
    /// The host's limit. Without one, the disks are small.
    limit: Option<u64>,
    /// What the node may store in all.
    bytes: u64,
    /// The largest segment that a compaction may copy. Segments that were written before the disks were shared can be large.
    segment: u64,
    /// The size at which the metadata alone has taken the space for new data.
    max_metadata: u64,
}

pub(super) struct Nodes {
    world: World,
    bounds: BTreeMap<HostId, Bound>,
    /// The size of each node's database.
    databases: Arc<Mutex<BTreeMap<HostId, u64>>>,
}

impl Nodes {
    /// Restarts the nodes with their metadata on their first data disk. A commit that does not fit there breaks the engine.
    pub(super) async fn share_disks(world: &World) -> Self {
        let databases: Arc<Mutex<BTreeMap<HostId, u64>>> = Arc::default();
        let (sizes, shared) = (databases.clone(), world.clone());
        world.on_commit(move |commit| {
            let touched = |view: &dyn View| -> u64 {
                let sizes = commit
                    .batch
                    .iter()
                    .filter_map(|(space, key, _)| Some(key.len() + view.get(space, key).ok()??.len()));
                sizes.sum::<usize>() as u64
            };
            let mut sizes = sizes.lock();
            let size = sizes
                .entry(commit.host)
                .and_modify(|size| {
                    *size = (*size + touched(commit.after)).saturating_sub(touched(commit.before));
                })
                .or_insert_with(|| commit.after.stats().bytes());
            if !shared.disk(commit.host, 0).set_other_bytes(*size) {
                shared.metadata(commit.host).set_full(true);
            }
        });
        for host in world.storage_hosts().filter(|host| !world.is_gone(*host)) {
            world.crash(host, true, 0);
            world.share_disk(host);
            world.start(host);
        }
        tokio::time::sleep(Duration::from_secs(30)).await;
        Self { world: world.clone(), bounds: BTreeMap::new(), databases }
    }

    /// Leaves each node with a role little space: on its disks, or under its host's limit.
    pub(super) async fn shrink(&mut self, random: &mut StdRng) {
        for host in self.world.storage_hosts().filter(|host| !self.world.is_gone(*host)) {
            let Some(node) = self.world.node(host) else { continue };
            if !node.control.cluster.layout().has_role(node.id) {
                continue;
            }
            let (free, disks) = (random.random_range(FREE_BYTES), self.world.disks(host));
            let has_limit = random.random_bool(0.5);
            if has_limit {
                // The reserve files shrink to fit a limit, which would add to the free space.
                self.set_limit(host, Some(self.used(host) + free));
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
            let mut bytes = self.used(host) + free;
            if has_limit {
                // The last 3/32 of a small limit are only for small objects.
                bytes += SMALL_OBJECTS.min(bytes * 3 / 29);
            }
            let limit = has_limit.then_some(bytes);
            let is_hidden = limit.is_none() && random.random_bool(0.5);
            let weights: Vec<u64> = disks.iter().map(|_| random.random_range(1..8)).collect();
            for (disk, weight) in disks.iter().zip(&weights).filter(|_| limit.is_none()) {
                let Ok(space) = disk.space() else { continue };
                let working_space = mirror_bytes(disk);
                let size = space.total - space.available
                    + working_space
                    + free * weight / weights.iter().sum::<u64>();
                if is_hidden {
                    disk.set_quota(Some(size));
                } else {
                    disk.set_capacity(size + SHARED_RESERVE);
                }
                bytes += working_space;
            }
            let name = self.world.name(host);
            self.world
                .log
                .event(FAULT, format!("{name} has {free} bytes left; limit: {limit:?}; quota: {is_hidden}"));
            let store = &node.blocks.store;
            let segments = store.disks().into_iter().flat_map(|disk| store.segments(disk.disk).into_values());
            let segment = segments.map(|segment| segment.file_bytes).fold(SHARED_SEGMENT, u64::max);
            let max_metadata = self.metadata(host) + free;
            self.bounds.insert(host, Bound { is_hidden, limit, bytes, segment, max_metadata });
        }
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.bounds.keys().copied()
    }

    pub(super) fn has_quota(&self, host: HostId) -> bool {
        self.bounds.get(&host).is_some_and(|bound| bound.is_hidden)
    }

    /// Lets the engine write again once its database fits, and then restarts a node whose engine has failed, as the daemon does.
    fn reopen_engine(&self, host: HostId) {
        let size = self.databases.lock().get(&host).copied().unwrap_or(0);
        if self.world.is_up(host) && self.world.node(host).is_none() && self.world.metadata(host).is_full() {
            // The daemon releases the reserve file before it tries again to start. There may be none.
            drop(self.world.disk(host, 0).remove(reserve::FILE));
        }
        if self.world.disk(host, 0).set_other_bytes(size) {
            self.world.metadata(host).set_full(false);
            if self
                .world
                .node(host)
                .is_some_and(|node| node.rows.engine.is_poisoned() && node.can_reopen_engine())
            {
                self.restart(host, 0);
            }
        }
    }

    pub(super) fn restart(&self, host: HostId, seed: u64) {
        self.world.crash(host, true, seed);
        self.databases.lock().remove(&host);
        self.world.start(host);
    }

    /// What `du` would show.
    fn used(&self, host: HostId) -> u64 {
        let files: u64 = self.world.disks(host).iter().map(MemoryDisk::used).sum();
        files + self.databases.lock().get(&host).copied().unwrap_or(0)
    }

    /// The database and its mirrors.
    fn metadata(&self, host: HostId) -> u64 {
        let mirrors: u64 = self.world.disks(host).iter().map(mirror_bytes).sum();
        mirrors + self.databases.lock().get(&host).copied().unwrap_or(0)
    }

    /// Whether deleting cannot help any node, because its metadata has grown by more than the space that it was given.
    pub(super) fn are_full_of_metadata(&self) -> bool {
        self.bounds.iter().all(|(host, bound)| self.metadata(*host) > bound.max_metadata)
    }

    fn set_limit(&self, host: HostId, limit: Option<u64>) {
        if let Some(background) = self.world.background(host) {
            apply_limit(background.node.blocks.store.space_limit(), limit, std::slice::from_ref(&background));
        }
    }

    /// Applies the limits every second, as the daemon does, until a node exceeds its bound by more than the stated margin.
    pub(super) async fn watch(&self) -> anyhow::Error {
        loop {
            for (&host, &Bound { is_hidden, limit, bytes, segment, .. }) in &self.bounds {
                self.set_limit(host, limit);
                if is_hidden {
                    self.reopen_engine(host);
                }
                let used = self.used(host);
                if used > bytes + self.margin(host, RECORD_MARGIN) + segment {
                    return anyhow::anyhow!("{} is overfilled: {self}", self.world.name(host));
                }
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// A disk's margin applies to each disk, and a host's to all together.
    fn margin(&self, host: HostId, bytes: u64) -> u64 {
        let has_limit = self.bounds.get(&host).is_some_and(|bound| bound.limit.is_some());
        if has_limit { bytes } else { bytes * self.world.disks(host).len() as u64 }
    }

    /// Blocks never exceed a host's limit, and use only the small objects' part of a reserve, apart from those that were `in_flight` when the node became full.
    pub(super) fn check_blocks(&self, in_flight: u64) -> anyhow::Result<()> {
        for (&host, bound) in &self.bounds {
            let blocks: u64 = self
                .world
                .disks(host)
                .iter()
                .map(|disk| disk.used().saturating_sub(mirror_bytes(disk)))
                .sum();
            let allowance = if bound.limit.is_some() { 0 } else { self.margin(host, SMALL_OBJECTS) };
            anyhow::ensure!(
                blocks <= bound.bytes + allowance + in_flight,
                "{} is overfilled: its blocks take {blocks} of {} bytes",
                self.world.name(host),
                bound.bytes
            );
        }
        Ok(())
    }

    pub(super) fn enlarge(&self) {
        for host in self.hosts() {
            self.world.restore_space(host);
            self.world.disks(host).iter().for_each(|disk| disk.set_quota(None));
            self.reopen_engine(host);
            self.set_limit(host, None);
        }
    }
}

/// What uses each node's space.
impl fmt::Display for Nodes {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (&host, bound) in &self.bounds {
            let live = self.world.node(host).map_or(0, |node| node.blocks.store.live_bytes());
            let (name, used, metadata) = (self.world.name(host), self.used(host), self.metadata(host));
            write!(
                out,
                "[{name}: {used} of {} bytes; live blocks {live}, metadata {metadata}]",
                bound.bytes
            )?;
        }
        Ok(())
    }
}

fn mirror_bytes(disk: &MemoryDisk) -> u64 {
    disk.salvage(recovery::DIRECTORY).used()
}
