//! The block store, which keeps this node's blocks on one or more data disks. Most blocks are packed into segment files, and very large ones get a
//! file each. Every record is self-describing and checksummed. An *envelope* is the stored encoding of a block, which may be compressed.
//!
//! Guarantees, under the fault model of `disk/memory.rs`:
//! - *durable*: when [`BlockStore::put`] has returned a location, the block survives a crash (unless
//!   `data_fsync` is off);
//! - *never wrong bytes*: [`BlockStore::get`] returns the envelope that was put under that hash, or an
//!   error; a damaged, torn, truncated, misplaced or missing copy is an error;
//! - *bounded*: bytes waiting per disk, operations per disk and open files are limited; a hanging disk
//!   holds up only its own blocks;
//! - *not fatal*: a disk that fails, fills up or is read-only is skipped and reported.
//!
//! The store keeps no index, so it does not know which blocks are needed. `put` returns a location, which the caller commits and later
//! passes to `get` and `delete` (see the rules in `index.rs`). Concurrent calls for one hash are safe, except that the caller must not
//! delete a location while it puts the same block.
//!
//! All disk I/O runs on blocking threads, with one exception: a short block in the page cache is read inline if its segment is already
//! open. A cached 4 KiB read takes 2 µs, and a thread switch several times that. The read is non-blocking, so a cache miss never stalls the
//! runtime. Opening a large block's file may wait for the disk, so the whole read of such a block runs in one blocking task.

mod config;
mod count;
pub mod disk_health;
mod disk_records;
mod disk_reserve;
mod error;
mod faults;
pub mod format;
mod free_space;
mod index;
mod inventory;
mod marker;
mod pack;
pub mod place;
mod plain;
mod preallocation;
mod read_failures;
mod reconfigure;
mod retained;
mod returns;
mod scan;
mod small_objects;
mod space_limit;
mod stats;
mod upkeep;
mod usage;
mod volume;
mod watch;

pub use config::{BlockConfig, DiskConfig, Purpose};
pub use disk_health::Health;
pub(crate) use disk_records::{DiskRecord, DiskRecords};
pub use error::{BlockError, OpenError};
pub use hayloft_common::id::Identity;
pub use index::{
    BlockIndex, DiskAddress, DiskId, IndexObserver, Location, LocationError, MemoryIndex, RetainedCopy,
};
pub(crate) use marker::initialize;
pub use marker::{MARKER, adopt, inspect, move_to_cluster, owner};
pub use scan::{RedoRecords, Scan, ScanDepth, ScanItem, StoredRedo};
pub use space_limit::SpaceLimit;
pub use stats::DiskStats;
pub use upkeep::DiskUse;
pub use usage::SegmentUsage;
pub use watch::ReturnedDisk;

use crate::disk::Disk;
use crate::limits;
use bytes::Bytes;
use hayloft_common::block::{self, Envelope};
use hayloft_common::env::Env;
use hayloft_common::fragment;
use hayloft_common::hash::Hash;
use hayloft_common::limits::MAX_BLOCK_SIZE;
use hayloft_common::telemetry::metric::BlockMetrics;
use marker::{DiskProbe, identify};
use pack::Pending;
use parking_lot::{Mutex, RwLock};
use place::Candidate;
use read_failures::{Cause, ReadFailures};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use volume::{Ticket, Volume};

/// A configured disk that is not in use.
#[derive(Clone)]
struct AbsentDisk {
    disk: Arc<dyn Disk>,
    capacity: Option<u64>,
    read_only: bool,
    id: Option<DiskId>,
    path: String,
    /// `None` while a disk that was just added is being opened.
    reason: Option<String>,
}

type Volumes = BTreeMap<DiskId, Arc<Volume>>;

/// The current set of disks. Only `watch.rs` and `reconfigure.rs` change it.
struct Disks {
    volumes: Volumes,
    absent: Vec<AbsentDisk>,
    /// The retired disks that are still mounted. None of their files is open.
    retired: Vec<Arc<dyn Disk>>,
}

struct Inner {
    env: Env,
    config: Arc<BlockConfig>,
    identity: Identity,
    disks: RwLock<Disks>,
    /// Never locked before `disks`.
    inventory: Mutex<disk_records::Inventory>,
    /// See [`BlockStore::file_losses`].
    file_losses: AtomicU64,
    has_refused: AtomicBool,
    read_failures: ReadFailures,
    small_objects: small_objects::Sizes,
    counted: AtomicBool,
    is_retaining: AtomicBool,
    has_only_copies: AtomicBool,
    retained_changes: AtomicU64,
    metrics: OnceLock<BlockMetrics>,
}

/// The blocks of this node. Cheap to clone.
#[derive(Clone)]
pub struct BlockStore(Arc<Inner>);

impl BlockStore {
    /// Opens the data directories and writes markers into new ones. Blocks its thread. Only configuration errors are returned; a failing
    /// disk is taken offline. Disk usage is unknown until [`BlockStore::count`] has run.
    pub fn open(
        disks: Vec<DiskConfig>,
        identity: Identity,
        config: BlockConfig,
        env: Env,
    ) -> Result<Self, OpenError> {
        config.check()?;
        if disks.is_empty() {
            return Err(OpenError::NoDisks);
        }
        let config = Arc::new(config);
        let mut volumes = Volumes::new();
        let mut absent = Vec::new();
        for DiskConfig { disk, capacity, read_only, known_id } in disks {
            let id_if_new = match known_id {
                Some(id) => Err(marker::unmounted(id)),
                None if read_only => Err(format!("it has no `{MARKER}` file, and is configured read-only")),
                None => Ok(new_disk_id(&env, &volumes)),
            };
            let path = disk.name();
            match identify(&*disk, &identity, id_if_new, known_id)? {
                DiskProbe::Failed(reason) => {
                    tracing::error!(disk = path, reason, "data disk is offline");
                    absent.push(AbsentDisk {
                        disk,
                        capacity,
                        read_only,
                        id: known_id,
                        path,
                        reason: Some(reason),
                    });
                }
                DiskProbe::Marked(id) => {
                    if let Some(first) = volumes.get(&id) {
                        return Err(OpenError::SameDisk { first: first.name.clone(), second: path, id });
                    }
                    let volume = Volume::open(disk, id, capacity, read_only, identity, config.clone());
                    volumes.insert(id, Arc::new(volume));
                }
            }
        }
        for absent in &mut absent {
            if let Some(moved) = absent.id.and_then(|id| volumes.get(&id)) {
                let reason = format!("the disk that was mounted here is now at {}", moved.name);
                (absent.id, absent.reason) = (None, Some(reason));
            }
        }
        let disks = RwLock::new(Disks { volumes, absent, retired: Vec::new() });
        let file_losses = AtomicU64::new(0);
        let counted = AtomicBool::new(false);
        let metrics = OnceLock::new();
        Ok(Self(Arc::new(Inner {
            env,
            config,
            identity,
            disks,
            inventory: Mutex::default(),
            file_losses,
            has_refused: AtomicBool::new(false),
            read_failures: ReadFailures::default(),
            small_objects: small_objects::Sizes::default(),
            counted,
            is_retaining: AtomicBool::new(false),
            has_only_copies: AtomicBool::new(false),
            retained_changes: AtomicU64::new(0),
            metrics,
        })))
    }

    /// Starts recording metrics. Only the first call has an effect.
    pub fn observe(&self, metrics: BlockMetrics) {
        let _ = self.0.metrics.set(metrics);
    }

    /// Recomputes disk usage from the index, after a rebuild. Must not run concurrently with puts or deletes. Blocks its thread.
    pub fn recount(&self, index: &dyn BlockIndex) {
        for volume in self.0.disks.read().volumes.values() {
            volume.usage.lock().reset_live();
        }
        self.0.inventory.lock().reset_copies();
        self.count(index);
    }

    /// Whether disk usage has been counted. Until then, the disks appear emptier than they are, and puts may exceed a configured capacity.
    pub fn is_counted(&self) -> bool {
        self.0.counted.load(Ordering::Acquire)
    }

    /// Computes disk usage from `index`, which must be the index as it was when the store was opened.
    /// [`BlockStore::entry_changed`] may run concurrently. Also detects segments that were deleted or truncated while the store was closed.
    /// Call this once. Blocks its thread.
    pub fn count(&self, index: &dyn BlockIndex) {
        let volumes = self.0.disks.read().volumes.clone();
        let count = count::count_usage(&volumes, index);
        self.0.inventory.lock().add_copies(count.copies);
        if count.has_lost_segments {
            self.record_file_loss();
        }
        self.0.counted.store(true, Ordering::Release);
        for volume in volumes.values() {
            volume.refresh();
        }
    }

    /// Writes a block and returns its location once it is durable. If a disk fails or is full, the next one is tried.
    pub async fn put(&self, hash: Hash, envelope: Bytes) -> Result<Location, BlockError> {
        self.put_with_redo(Purpose::Store, hash, envelope, Bytes::new()).await
    }

    /// As [`BlockStore::put`]. A block with a non-empty redo record is packed, whatever its size, and followed by the record. Both are durable
    /// when this returns, and [`BlockStore::redo_records_from`] finds the record again.
    pub async fn put_with_redo(
        &self,
        purpose: Purpose,
        hash: Hash,
        envelope: Bytes,
        redo: Bytes,
    ) -> Result<Location, BlockError> {
        let (len, max) = (envelope.len(), self.0.config.max_stored);
        if len > max {
            return Err(BlockError::TooLarge { len, max });
        }
        self.verify(hash, &envelope).await?;
        let began = self.0.env.now();
        let put = self.put_verified_with_redo(purpose, hash, envelope, redo).await;
        if let (Some(metrics), Ok(_)) = (self.0.metrics.get(), &put) {
            metrics.bytes_written.inc_by(len as u64);
            metrics.write_duration.observe(self.0.env.now().saturating_sub(began).as_secs_f64());
        }
        put
    }

    /// Whether an envelope of this length is packed.
    pub fn packs(&self, len: usize) -> bool {
        len < self.0.config.pack_below
    }

    /// Whether puts are synced to disk (`data_fsync`).
    pub fn syncs(&self) -> bool {
        self.0.config.data_fsync
    }

    /// Reads a block's envelope from its indexed location.
    pub async fn get(&self, hash: &Hash, location: &Location) -> Result<Bytes, BlockError> {
        let began = self.0.env.now();
        let read = self.read(hash, location).await;
        match &read {
            Ok(_) => self.0.read_failures.clear(hash, location),
            Err(BlockError::Io { .. }) => self.0.read_failures.record(hash, location, Cause::Io),
            Err(error) if error.is_lost_copy() => self.0.read_failures.record(hash, location, Cause::Lost),
            Err(_) => {}
        }
        if let (Some(metrics), Ok(envelope)) = (self.0.metrics.get(), &read) {
            metrics.bytes_read.inc_by(envelope.len() as u64);
            metrics.read_duration.observe(self.0.env.now().saturating_sub(began).as_secs_f64());
        }
        read
    }

    async fn read(&self, hash: &Hash, location: &Location) -> Result<Bytes, BlockError> {
        let volume = self.volume(location)?;
        let health = volume.health();
        if !health.accepts_reads() {
            let (disk, reason) = (volume.name.clone(), health.to_string());
            return Err(BlockError::DiskFailed { disk, reason });
        }
        if location.len as usize > limits::MAX_STORED_BLOCK {
            let max = limits::MAX_STORED_BLOCK;
            return Err(BlockError::TooLarge { len: location.len as usize, max });
        }
        if (location.len as usize) < limits::LONG_RECORD
            && let Some(read) = volume.read_cached(hash, location)
        {
            return read;
        }
        let (reads, block, location) = (volume.reads.clone(), *hash, *location);
        self.blocking_with_permit(reads, move || volume.read(&block, &location)).await
    }

    /// Reads only a range of an uncompressed, whole block. After `None`, the caller must use [`Self::get`], which reports the cause.
    pub(crate) async fn get_unverified(
        &self,
        hash: Hash,
        location: Location,
        range: Range<u32>,
    ) -> Option<Bytes> {
        let volume = self.volume(&location).ok().filter(|volume| volume.health().accepts_reads())?;
        if location.fragment.is_some() || range.is_empty() || range.end >= location.len {
            return None;
        }
        let read = self.blocking_with_permit(volume.reads.clone(), move || {
            Ok(volume.read_range(&hash, &location, range))
        });
        let bytes = read.await.ok()??;
        if let Some(metrics) = self.0.metrics.get() {
            metrics.bytes_read.inc_by(bytes.len() as u64);
        }
        Some(bytes.into())
    }

    /// Locates a block so that another process can read it directly. Returns the file, and the envelope's offset, length and CRC-32C.
    pub async fn find(
        &self,
        hash: &Hash,
        location: &Location,
    ) -> Result<Option<(String, u64, u32, u32)>, BlockError> {
        let volume = self.volume(location)?;
        if !volume.health().accepts_reads() {
            return Ok(None);
        }
        let (hash, location) = (*hash, *location);
        self.blocking_with_permit(volume.reads.clone(), move || {
            let found = volume.find(&hash, &location)?;
            Ok(found.map(|(file, at, header)| (file, at, header.len, header.payload_crc)))
        })
        .await
    }

    /// Whether a location's disk is online and readable. Does no I/O. A put may be deduplicated against an existing index entry only if
    /// this is true.
    pub fn is_readable(&self, location: &Location) -> bool {
        self.volume(location).is_ok_and(|volume| volume.health().accepts_reads())
    }

    /// Frees a block's space. Its index entry must have been removed durably, and no other entry may name the same place (see
    /// [`Location::same_address`]). The deletion is not synced, so a crash may leave the data as an orphan. A missing block is not an error.
    pub async fn delete(&self, hash: &Hash, location: &Location) -> Result<(), BlockError> {
        self.0.read_failures.clear(hash, location);
        let volume = self.volume(location)?;
        if let Some(metrics) = self.0.metrics.get() {
            metrics.delete_counter.inc();
        }
        let (hash, location) = (*hash, *location);
        if location.place == DiskAddress::Plain {
            return self.blocking(move || volume.remove_plain(&hash).map(drop)).await;
        }
        volume.ensure_deletable()?;
        if (location.len as usize) < self.0.config.punch_from {
            return Ok(());
        }
        self.blocking_with_permit(volume.writes.clone(), move || {
            if let Err(error) = volume.punch(&hash, &location) {
                tracing::debug!(block = %hash, %error, "cannot free a block's space now; compaction will reclaim it");
            }
            volume.refresh();
            Ok(())
        })
        .await
    }

    /// The state of every configured disk that is not retired, and of those that hold data although they are not configured.
    pub async fn stats(&self) -> Result<Vec<DiskStats>, BlockError> {
        let (volumes, absent) = {
            let disks = self.0.disks.read();
            (disks.volumes.clone(), disks.absent.clone())
        };
        let unlisted = self.unlisted_disks();
        self.blocking(move || {
            let used = volumes.values().map(|volume| stats::volume_stats(volume));
            let absent = absent.iter().filter_map(|disk| {
                let offline = stats::offline_stats(disk.id, &disk.path, disk.reason.as_ref()?);
                Some(DiskStats { is_retiring: disk.read_only, ..offline })
            });
            let unlisted = unlisted.iter().map(|(id, path)| stats::unlisted_stats(*id, path));
            Ok(used.chain(absent).chain(unlisted).collect())
        })
        .await
    }

    /// Scans all readable disks, for rebuilding the index. The iterator blocks its thread.
    pub fn scan(&self, depth: ScanDepth) -> Scan {
        self.scan_disks(&self.readable_disks(), depth)
    }

    pub fn scan_disks(&self, disks: &BTreeSet<DiskId>, depth: ScanDepth) -> Scan {
        Scan::new(disks.iter().filter_map(|disk| self.volume_of(*disk).ok()), depth)
    }

    fn volume(&self, location: &Location) -> Result<Arc<Volume>, BlockError> {
        self.volume_of(location.disk)
    }

    fn volume_of(&self, disk: DiskId) -> Result<Arc<Volume>, BlockError> {
        self.0.disks.read().volumes.get(&disk).cloned().ok_or(BlockError::UnknownDisk { disk })
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BlockError> + Send + 'static,
    ) -> Result<T, BlockError> {
        self.0.env.run_blocking(work).await.map_err(|_| BlockError::Stopping)?
    }

    /// Runs `work` on a blocking thread under a permit of `limit`. The blocking task holds the permit, so a cancelled caller does not release it
    /// early.
    async fn blocking_with_permit<T: Send + 'static>(
        &self,
        limit: Arc<Semaphore>,
        work: impl FnOnce() -> Result<T, BlockError> + Send + 'static,
    ) -> Result<T, BlockError> {
        let permit = limit.acquire_owned().await.map_err(|_| BlockError::Stopping)?;
        self.blocking(move || {
            let _permit = permit;
            work()
        })
        .await
    }

    /// Rejects data that does not match the hash, so that a node never stores it under that hash.
    async fn verify(&self, hash: Hash, envelope: &Bytes) -> Result<(), BlockError> {
        if !self.0.config.verify_on_put {
            return Ok(());
        }
        let check = |envelope: &Bytes| block::open(envelope, &hash, MAX_BLOCK_SIZE).map(drop);
        let size = Envelope::parse(envelope).and_then(|parsed| parsed.plain_size());
        let checked = match size {
            Err(reason) => Err(reason),
            Ok(size) if size <= limits::INLINE_CHECK => check(envelope),
            Ok(_) => {
                let envelope = envelope.clone();
                self.blocking(move || Ok(block::open(&envelope, &hash, MAX_BLOCK_SIZE).map(drop))).await?
            }
        };
        checked.map_err(|reason| BlockError::Refused { hash, reason })
    }

    /// The writable disks for this block, in order of preference.
    async fn writable(&self, hash: &Hash) -> Result<Vec<Arc<Volume>>, BlockError> {
        let mut order = self.order(hash);
        if order.is_empty() {
            // Another process may have freed space on a full disk.
            self.0.disks.read().volumes.values().for_each(|volume| volume.reserve.record_use());
            self.check_disks().await?;
            order = self.order(hash);
        }
        if !order.is_empty() {
            return Ok(order);
        }
        let disks = self.0.disks.read();
        let volumes = disks.volumes.values();
        let states: Vec<(String, Health)> = volumes.map(|v| (v.name.clone(), v.health())).collect();
        if states.iter().any(|(_, health)| *health == Health::Full) {
            return Err(BlockError::NoSpace);
        }
        let absent = disks
            .absent
            .iter()
            .filter_map(|absent| Some(format!("{}: {}", absent.path, absent.reason.as_ref()?)));
        let states = states.iter().map(|(name, health)| format!("{name}: {health}")).chain(absent);
        Err(BlockError::ReadOnly { states: states.collect::<Vec<_>>().join("; ") })
    }

    fn order(&self, hash: &Hash) -> Vec<Arc<Volume>> {
        let disks = self.0.disks.read();
        let candidates: Vec<Candidate> = disks
            .volumes
            .values()
            .filter(|volume| volume.health().accepts_writes())
            .map(|volume| Candidate { disk: volume.id, weight: volume.weight })
            .collect();
        place::order(hash, &candidates).iter().filter_map(|disk| disks.volumes.get(disk).cloned()).collect()
    }

    async fn put_on(
        &self,
        volume: &Arc<Volume>,
        purpose: Purpose,
        hash: Hash,
        envelope: Bytes,
        redo: Bytes,
    ) -> Result<Location, BlockError> {
        let queue_space = reserve_queue_space(volume, envelope.len()).await?;
        // Fragments are always packed: a file is named by the block's hash, so it would overwrite the whole copy before the index is updated.
        let location =
            if self.packs(envelope.len()) || !redo.is_empty() || fragment::index_of(&envelope).is_some() {
                self.put_packed(volume, purpose, (hash, envelope, redo), queue_space).await?
            } else {
                let permit = volume.writes.clone().acquire_owned().await.map_err(|_| BlockError::Stopping)?;
                let target = volume.clone();
                self.blocking(move || {
                    let (_queue_space, _permit) = (queue_space, permit);
                    target.write_plain(purpose, hash, &envelope)
                })
                .await?
            };
        self.0.read_failures.clear(&hash, &location);
        Ok(location)
    }

    async fn put_packed(
        &self,
        volume: &Arc<Volume>,
        purpose: Purpose,
        (hash, payload, redo): (Hash, Bytes, Bytes),
        queue_space: OwnedSemaphorePermit,
    ) -> Result<Location, BlockError> {
        let (reply, response) = oneshot::channel();
        let ticket = Ticket { reply, queue_space, purpose };
        let pending = Pending { hash, payload, redo, cached: purpose == Purpose::Read, ticket };
        let needs_leader = volume.queue.lock().push(pending);
        if needs_leader {
            let leader = Leader { volume: volume.clone(), finished: false };
            self.0.env.tasks.run_blocking(Box::new(move || leader.run()));
        }
        response.await.map_err(|_| BlockError::Stopping)?
    }
}

/// The group commit leader, which writes a disk's queued blocks. If it is dropped before it finishes, because the node stops or the task
/// panics, the waiting puts fail.
struct Leader {
    volume: Arc<Volume>,
    finished: bool,
}

impl Leader {
    fn run(mut self) {
        self.volume.pack_all();
        self.finished = true;
    }
}

impl Drop for Leader {
    fn drop(&mut self) {
        if !self.finished {
            let abandoned = self.volume.queue.lock().abandon();
            drop(abandoned);
        }
    }
}

/// Reserves space for a block in a disk's write queue. Waits if the queue is full, and fails if too many puts are waiting already.
async fn reserve_queue_space(volume: &Arc<Volume>, len: usize) -> Result<OwnedSemaphorePermit, BlockError> {
    struct Waiting<'a>(&'a AtomicUsize);
    impl Drop for Waiting<'_> {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
    let _waiting = Waiting(&volume.waiting);
    if volume.waiting.fetch_add(1, Ordering::Relaxed) >= limits::MAX_WAITING_PUTS {
        return Err(BlockError::Busy { disk: volume.name.clone() });
    }
    volume.queue_space.clone().acquire_many_owned(len as u32).await.map_err(|_| BlockError::Stopping)
}

/// A disk id that no disk in use has.
fn new_disk_id(env: &Env, volumes: &Volumes) -> DiskId {
    loop {
        let id = DiskId(u32::from_le_bytes(env.random_bytes()));
        if !volumes.contains_key(&id) {
            return id;
        }
    }
}
