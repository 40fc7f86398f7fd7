//! Shared helpers for the block store tests.
pub(crate) mod on_node;
pub(crate) mod single;

use bytes::Bytes;
use hayloft_common::block;
use hayloft_common::env::{BlockingJob, Env, RealTasks, TaskFuture, TaskHandle, Tasks};
use hayloft_common::hash::Hash;
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_storage::blocks::{
    BlockConfig, BlockIndex, BlockStore, DiskConfig, Identity, Location, MemoryIndex, OpenError, ScanDepth,
    ScanItem,
};
use hayloft_storage::disk::MemoryDisk;
use std::sync::Arc;

pub(crate) const IDENTITY: Identity = Identity { cluster: ClusterId([1; 16]), node: NodeId([2; 32]) };

/// Real tasks, with a custom runner for blocking work.
struct CustomBlocking(fn(BlockingJob));

impl Tasks for CustomBlocking {
    fn spawn(&self, name: &'static str, task: TaskFuture) -> TaskHandle {
        RealTasks.spawn(name, task)
    }

    fn run_blocking(&self, job: BlockingJob) {
        self.0(job);
    }
}

/// Runs blocking work inline, as the simulator does.
pub(crate) fn inline_env() -> Env {
    Env { tasks: Arc::new(CustomBlocking(|job| job())), ..Env::real() }
}

/// Runs blocking work as a task. On a single thread it then runs after all ready tasks, however fast the machine is.
pub(crate) fn in_turn_env() -> Env {
    let spawn = |job: BlockingJob| {
        RealTasks.spawn("blocking work", Box::pin(async move { job() }));
    };
    Env { tasks: Arc::new(CustomBlocking(spawn)), ..Env::real() }
}

pub(crate) fn without_reserve() -> BlockConfig {
    BlockConfig { disk_reserve: 0, ..BlockConfig::default() }
}

/// Small sizes, so that tests cross every boundary: blocks of 1 KiB or more get their own file, and a segment holds few records.
pub(crate) fn small() -> BlockConfig {
    BlockConfig { pack_below: 1024, punch_from: 512, segment_size: 4096, ..without_reserve() }
}

pub(crate) fn memory(disk: &MemoryDisk) -> DiskConfig {
    DiskConfig::disk(Arc::new(disk.clone()))
}

pub(crate) fn open(disks: &[&MemoryDisk], index: &MemoryIndex) -> BlockStore {
    try_open(disks.iter().map(|disk| memory(disk)).collect(), index).unwrap()
}

pub(crate) fn try_open(disks: Vec<DiskConfig>, index: &MemoryIndex) -> Result<BlockStore, OpenError> {
    open_store(disks, IDENTITY, small(), inline_env(), index)
}

/// Opens a store and counts what it holds.
pub(crate) fn open_store(
    disks: Vec<DiskConfig>,
    identity: Identity,
    config: BlockConfig,
    env: Env,
    index: &MemoryIndex,
) -> Result<BlockStore, OpenError> {
    let store = BlockStore::open(disks, identity, config, env)?;
    store.count(index);
    Ok(store)
}

/// Incompressible bytes that depend only on `seed`.
pub(crate) fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// The hash and envelope of an incompressible block of `len` bytes, generated from `seed`.
pub(crate) fn block(seed: u64, len: usize) -> (Hash, Bytes) {
    let plain = random_bytes(seed, len);
    (Hash::of(&plain), block::encode(&plain, None))
}

/// Puts a block and commits its location, as the daemon does.
pub(crate) async fn put(store: &BlockStore, index: &MemoryIndex, seed: u64, len: usize) -> Hash {
    let (hash, envelope) = block(seed, len);
    let location = store.put(hash, envelope).await.unwrap();
    store.entry_changed(index.insert(hash, location), Some(location));
    hash
}

/// Removes a block's index entry and then its bytes, as the daemon does. Returns where it was.
pub(crate) async fn release(store: &BlockStore, index: &MemoryIndex, hash: &Hash) -> Location {
    let location = index.remove(hash).unwrap();
    store.entry_changed(Some(location), None);
    store.delete(hash, &location).await.unwrap();
    location
}

pub(crate) async fn get(store: &BlockStore, index: &MemoryIndex, hash: &Hash) -> Bytes {
    store.get(hash, &index.get(hash).unwrap()).await.unwrap()
}

/// The index that a scan rebuilds (the last copy of a block wins), and the number of corrupt regions.
pub(crate) fn rebuild(store: &BlockStore) -> (MemoryIndex, usize) {
    let index = MemoryIndex::default();
    let mut damaged = 0;
    for item in store.scan(ScanDepth::Full) {
        match item {
            ScanItem::Block { hash, location } => drop(index.insert(hash, location)),
            ScanItem::Damaged { .. } => damaged += 1,
        }
    }
    (index, damaged)
}
