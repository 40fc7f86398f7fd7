//! Keeps a node's data disks and block index consistent: records which disk is at which path, handles disks that return, and rebuilds the index from
//! the disks alone.
//!
//! A node that lost its metadata (new engine, disks full of blocks) rebuilds its index at startup, before it serves requests. Until then, no file on
//! its disks may be treated as an orphan.

use crate::blocks::{
    self, BlockConfig, BlockIndex, BlockStore, DiskConfig, DiskId, DiskRecord, DiskRecords, DiskStats,
    Location, OpenError, RetainedCopy, ScanDepth, ScanItem,
};
use crate::meta::format::{self, INDEX_KEY};
use crate::meta::{Batch, Engine, KeyRange, MetaError, Space, View};
use crate::rounds::{self, BLOCK_SCAN};
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The key of a flag that is set while the node runs. If it exists at startup, the previous run crashed.
const RUNNING_KEY: &[u8] = b"running";
/// The IDs of the known disks that were offline during a rebuild. Their entries may be outdated, so they stay offline until another rebuild.
const UNINDEXED_KEY: &[u8] = b"unindexed disks";
const RECORDS_KEY: &[u8] = b"records of disks";
/// Index entries per commit.
const BATCH: usize = 4096;
/// Blocks between two reports of progress.
const PROGRESS_INTERVAL: u64 = 20_000;
/// After metadata loss: the longest wait for references from other nodes before unreferenced blocks are released. The wait ends earlier once the node
/// has fully synced.
const UNREFERENCED_GRACE: Duration = Duration::from_hours(6);

/// The keyspaces that store locations of block copies: the block index, and the copies retained for recovery points.
pub(crate) const COPY_SPACES: [Space; 2] = [Space::BlockIndex, Space::Retained];

/// Decodes an entry of one of [`COPY_SPACES`].
pub(crate) fn decode_copy(space: Space, key: &[u8], value: &[u8]) -> Option<(Hash, Location)> {
    match space {
        Space::Retained => RetainedCopy::decode(key, value).map(|copy| (copy.block, copy.location)),
        _ => key.try_into().ok().map(Hash).zip(Location::decode(value).ok()),
    }
}

/// The block index in the metadata engine, or in a frozen view of it.
pub struct EngineIndex(pub Arc<dyn View>);

impl BlockIndex for EngineIndex {
    fn get(&self, hash: &Hash) -> Option<Location> {
        let entry = self.0.get(Space::BlockIndex, hash.as_bytes()).ok()??;
        Location::decode(&entry).ok()
    }

    fn for_each_retained(&self, visit: &mut dyn FnMut(Location)) {
        let scanned = self.0.for_each(Space::Retained, &KeyRange::all(), &mut |key, value| {
            if let Some(copy) = RetainedCopy::decode(key, value) {
                visit(copy.location);
            }
        });
        if let Err(error) = scanned {
            tracing::error!(%error, "cannot count the retained blocks; disk usage will be underreported");
        }
    }

    fn for_each(&self, visit: &mut dyn FnMut(Hash, Location)) {
        let scanned = self.0.for_each(Space::BlockIndex, &KeyRange::all(), &mut |key, value| {
            if let (Ok(hash), Ok(location)) = (<[u8; 32]>::try_from(&key[..]), Location::decode(value)) {
                visit(Hash(hash), location);
            } else {
                tracing::error!(key = hex::encode(key), "skipping a corrupt block index entry");
            }
        });
        if let Err(error) = scanned {
            tracing::error!(%error, "cannot count the block index; disk usage will be underreported");
        }
    }
}

/// Why the disks can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DisksError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Block(#[from] blocks::BlockError),
}

/// Opens the data disks at startup. Blocks its thread, for a long time if the index must be rebuilt.
pub async fn open(
    engine: &Arc<dyn Engine>,
    disks: Vec<DiskConfig>,
    identity: blocks::Identity,
    config: BlockConfig,
    env: &Env,
) -> Result<BlockStore, DisksError> {
    let store = open_store(&**engine, disks, identity, config, env)?;
    let crashed = engine.get(Space::Node, RUNNING_KEY)?.is_some();
    if engine.get(Space::Node, INDEX_KEY)?.is_none()
        || !unindexed(&**engine)?.is_disjoint(&store.readable_disks())
    {
        if store.has_block_data() {
            tracing::error!(
                "the block index is incomplete, because the metadata was lost or restored, or a rebuild was interrupted or missed a disk; rebuilding it"
            );
            rebuild(engine, &store, env, &mut log_progress)?;
        } else {
            mark_indexed(&**engine, &store)?;
        }
    } else {
        index_unknown_disks(&**engine, &store, env)?;
        if crashed {
            rounds::request_at_start(&**engine, BLOCK_SCAN, env.wall_millis())?;
        }
    }
    // First, because a new path may replace the only other trace of a disk.
    save_records(&**engine, &store.records())?;
    record_paths(&**engine, &store.stats().await?)?;
    engine.commit(Batch::of_put(Space::Node, RUNNING_KEY, "1"), true)?;
    if !store.is_counted() {
        // Count in the background: with millions of blocks, it would delay startup too long.
        let (counting, index) = (store.clone(), EngineIndex(engine.snapshot()));
        env.tasks.run_blocking(Box::new(move || counting.count(&index)));
    }
    Ok(store)
}

/// Opens all disks but those whose retirement has ended. Their mirrors would bring back recovery points that have long expired.
fn open_store(
    engine: &dyn Engine,
    disks: Vec<DiskConfig>,
    identity: blocks::Identity,
    config: BlockConfig,
    env: &Env,
) -> Result<BlockStore, DisksError> {
    let (mut records, mut in_use, mut retired) = (load_records(engine)?, Vec::new(), Vec::new());
    let entries: Vec<_> =
        disks.iter().map(|disk| (disk.disk.name(), disk.read_only, disk.capacity)).collect();
    for mut disk in load_known_ids(engine, disks)? {
        let marked = blocks::owner(&*disk.disk).ok().flatten().map(|(_, id)| id);
        if let Some(record) = marked.and_then(|id| records.disks.get_mut(&id)) {
            // A retirement follows its disk when mount points are swapped, or the move would reverse.
            let is_swapped = disk.known_id.is_some_and(|known| Some(known) != marked);
            let former = record.former_path.take().or_else(|| is_swapped.then(|| record.path.clone()));
            let entry = entries.iter().find(|(path, ..)| Some(path) == former.as_ref());
            if let Some((_, read_only, capacity)) = entry.filter(|entry| entry.1 != disk.read_only) {
                (disk.read_only, disk.capacity, record.former_path) = (*read_only, *capacity, former);
            }
        }
        let is_released = |id| records.disks.get(&id).is_some_and(|record| record.is_released);
        if disk.read_only && marked.or(disk.known_id).is_some_and(is_released) {
            retired.push(disk.disk);
        } else {
            in_use.push(disk);
        }
    }
    let store = BlockStore::open(in_use, identity, config, env.clone())?;
    store.load_records(records);
    for disk in retired {
        store.add_retired(disk);
    }
    store.forget_removed_disks();
    Ok(store)
}

/// Also covers the disks of which release 0.5 has recorded only the path.
fn load_records(engine: &dyn Engine) -> Result<DiskRecords, MetaError> {
    let mut records: DiskRecords = match engine.get(Space::Node, RECORDS_KEY)? {
        Some(stored) => {
            codec::decode(&stored).map_err(|error| MetaError::corrupt("the record of data disks", error))?
        }
        None => DiskRecords::default(),
    };
    let prefix = disk_key("");
    engine.for_each(Space::Node, &KeyRange::prefix(&prefix), &mut |key, ids| {
        for id in decode_ids(ids) {
            let path = String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
            records.disks.entry(id).or_insert(DiskRecord { path, ..DiskRecord::default() });
        }
    })?;
    Ok(records)
}

/// Writes nothing if they are stored already, because the change would wake the disks.
pub(crate) fn save_records(engine: &dyn Engine, records: &DiskRecords) -> Result<(), MetaError> {
    let encoded = codec::encode(records);
    if engine.get(Space::Node, RECORDS_KEY)?.as_deref() == Some(&encoded[..]) {
        return Ok(());
    }
    engine.commit(Batch::of_put(Space::Node, RECORDS_KEY, encoded), true)
}

/// Indexes the disks that the metadata has no record of, such as one that was not mounted during a rebuild. Compaction and the block scan would
/// otherwise erase them. Index entries that already point to a readable disk are kept.
fn index_unknown_disks(engine: &dyn Engine, store: &BlockStore, env: &Env) -> Result<(), MetaError> {
    let unknown = &store.readable_disks() - &known_disks(engine)?;
    let before = EngineIndex(engine.snapshot());
    let is_new = |item: &ScanItem| match item {
        ScanItem::Block { hash, .. } => !before.get(hash).is_some_and(|known| store.is_readable(&known)),
        ScanItem::Damaged { .. } => true,
    };
    let mut added = Rebuilt::default();
    let items = store.scan_disks(&unknown, ScanDepth::Headers).filter(is_new);
    index_all(engine, items, &Fragments::new(), &mut added, &mut log_progress)?;
    if added != Rebuilt::default() {
        tracing::warn!(blocks = added.blocks, "indexed a data disk that the metadata did not know");
        let not_before_ms = env.wall_millis() + UNREFERENCED_GRACE.as_millis() as u64;
        rounds::request_at_start(engine, BLOCK_SCAN, not_before_ms)?;
    }
    Ok(())
}

/// The disks whose paths are recorded.
pub(crate) fn known_disks(engine: &dyn View) -> Result<BTreeSet<DiskId>, MetaError> {
    let mut known = BTreeSet::new();
    engine.for_each(Space::Node, &KeyRange::prefix(&disk_key("")), &mut |_, id| {
        known.extend(decode_ids(id));
    })?;
    Ok(known)
}

/// The known disks that the last rebuild missed.
pub(crate) fn unindexed(engine: &dyn Engine) -> Result<BTreeSet<DiskId>, MetaError> {
    Ok(decode_ids(&engine.get(Space::Node, UNINDEXED_KEY)?.unwrap_or_default()).collect())
}

fn decode_ids(bytes: &[u8]) -> impl Iterator<Item = DiskId> {
    bytes.as_chunks().0.iter().map(|id| DiskId(u32::from_le_bytes(*id)))
}

/// Records that the index covers the readable disks, and no others.
fn mark_indexed(engine: &dyn Engine, store: &BlockStore) -> Result<(), MetaError> {
    let missed = &(&known_disks(engine)? | &unindexed(engine)?) - &store.readable_disks();
    let ids: Vec<u8> = missed.iter().flat_map(|disk| disk.0.to_le_bytes()).collect();
    let mut batch = Batch::of_put(Space::Node, UNINDEXED_KEY, ids);
    batch.put(Space::Node, INDEX_KEY, Vec::from(*b"1"));
    engine.commit(batch, true)
}

fn log_progress(rebuilt: &Rebuilt) {
    tracing::info!(blocks = rebuilt.blocks, "rebuilding the block index");
}

/// Reassigns an unused node's empty disks to its new cluster after the secret was corrected (see [`format::claim`]). Runs at every start until the
/// node has a layout, so it is safe to interrupt.
pub fn reassign_unused_disks(
    engine: &dyn Engine,
    disks: &[DiskConfig],
    identity: &blocks::Identity,
) -> Result<(), MetaError> {
    if format::is_unused(engine)? {
        for disk in disks {
            // Only log errors here. Opening the disk later hits the same error, and decides whether the node can start without the disk.
            if let Err(error) = blocks::move_to_cluster(&*disk.disk, identity) {
                tracing::warn!(%error, "cannot check which cluster a data directory belongs to");
            }
        }
    }
    Ok(())
}

/// Records a clean shutdown, so that the next start skips the checks that follow a crash.
pub fn close(engine: &dyn Engine) -> Result<(), MetaError> {
    engine.commit(Batch::of_delete(Space::Node, RUNNING_KEY), true)?;
    if let Err(error) = engine.prepare_restart() {
        tracing::warn!(%error, "cannot flush the metadata; the next start will replay its journals");
    }
    Ok(())
}

fn disk_key(name: &str) -> Vec<u8> {
    [b"disk:", name.as_bytes()].concat()
}

/// The keys and disks recorded for `path` in any spelling (`/mnt/a`, `/mnt/a/`), the exact one first.
pub(crate) fn known_at(engine: &dyn Engine, path: &Path) -> Result<Vec<(Vec<u8>, DiskId)>, MetaError> {
    let (prefix, exact) = (disk_key(""), disk_key(&path.display().to_string()));
    let mut known = Vec::new();
    engine.for_each(Space::Node, &KeyRange::prefix(&prefix), &mut |key, id| {
        let name = String::from_utf8_lossy(&key[prefix.len()..]);
        if let (true, Ok(id)) = (Path::new(&*name) == path, id[..].try_into()) {
            known.push((key.to_vec(), DiskId(u32::from_le_bytes(id))));
        }
    })?;
    known.sort_by_key(|(key, _)| *key != exact);
    Ok(known)
}

/// Sets each disk's `known_id` to the id recorded for its path, so that an unmounted disk is not mistaken for a new one.
pub fn load_known_ids(engine: &dyn Engine, mut disks: Vec<DiskConfig>) -> Result<Vec<DiskConfig>, MetaError> {
    for disk in &mut disks {
        disk.known_id = known_at(engine, Path::new(&disk.disk.name()))?.first().map(|(_, id)| *id);
    }
    Ok(disks)
}

/// Records which disk is at which path. A recorded disk counts as indexed, so offline disks are not recorded.
pub(crate) fn record_paths(engine: &dyn Engine, disks: &[DiskStats]) -> Result<(), MetaError> {
    let mut batch = Batch::new();
    for disk in disks {
        let Some(id) = disk.id.filter(|_| disk.health.accepts_reads()) else { continue };
        let key = disk_key(&disk.path);
        if engine.get(Space::Node, &key)?.as_deref() != Some(&id.0.to_le_bytes()[..]) {
            batch.put(Space::Node, key, id.0.to_le_bytes().to_vec());
        }
    }
    if batch.is_empty() { Ok(()) } else { engine.commit(batch, true) }
}

/// Forgets which disk was known at `path`, so that an empty directory there is taken for a new disk. Returns that disk.
/// The node must be stopped.
pub fn accept(engine: &dyn Engine, path: &Path) -> Result<Option<DiskId>, MetaError> {
    let known = known_at(engine, path)?;
    let Some(&(_, id)) = known.first() else { return Ok(None) };
    engine.commit(Batch::of_deletes(Space::Node, known.into_iter().map(|(key, _)| key)), true)?;
    Ok(Some(id))
}

/// Rebuilds the index of a stopped node from its disks.
pub async fn rebuild_stopped(
    engine: &Arc<dyn Engine>,
    disks: Vec<DiskConfig>,
    identity: blocks::Identity,
    config: BlockConfig,
    env: &Env,
    progress: &mut dyn FnMut(&Rebuilt),
) -> Result<Rebuilt, DisksError> {
    let store = open_store(&**engine, disks, identity, config, env)?;
    let rebuilt = rebuild(engine, &store, env, progress)?;
    // First, because a new path may replace the only other trace of a disk.
    save_records(&**engine, &store.records())?;
    record_paths(&**engine, &store.stats().await?)?;
    Ok(rebuilt)
}

/// What a rebuild of the index found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rebuilt {
    /// The number of distinct blocks found, and their total size.
    pub blocks: u64,
    pub bytes: u64,
    /// Additional copies of the same blocks: deleted and put again, or moved, and not compacted yet.
    pub duplicates: u64,
    /// Regions of invalid data.
    pub damaged: u64,
    /// Old index entries removed before the scan.
    pub dropped: u64,
    /// Known disks that were not mounted.
    pub missed_disks: usize,
}

/// Rebuilds the index by scanning the disks. Entries of unreadable disks are kept. It is safe to interrupt and repeat. The node must not be serving
/// requests. Blocks its thread.
pub fn rebuild(
    engine: &Arc<dyn Engine>,
    store: &BlockStore,
    env: &Env,
    progress: &mut dyn FnMut(&Rebuilt),
) -> Result<Rebuilt, MetaError> {
    // Mark the index as incomplete, so that the next start repeats an interrupted rebuild.
    engine.commit(Batch::of_delete(Space::Node, INDEX_KEY), true)?;
    let retained = retained_fragments(&**engine)?;
    let mut rebuilt = Rebuilt { dropped: clear_entries_before_scan(&**engine, store)?, ..Rebuilt::default() };
    index_all(&**engine, store.scan(ScanDepth::Headers), &retained, &mut rebuilt, progress)?;
    // References lost with the metadata are restored from other nodes. Blocks that are still unreferenced afterwards are released.
    let has_lost_references = engine.is_empty(Space::Table(hayloft_common::schema::TableId::BlockRef))?;
    let not_before_ms =
        env.wall_millis() + if has_lost_references { UNREFERENCED_GRACE.as_millis() as u64 } else { 0 };
    rounds::request_at_start(&**engine, BLOCK_SCAN, not_before_ms)?;
    mark_indexed(&**engine, store)?;
    store.recount(&EngineIndex(engine.clone()));
    rebuilt.missed_disks = unindexed(&**engine)?.into_iter().filter(|disk| store.is_absent(*disk)).count();
    let Rebuilt { blocks, bytes, duplicates, damaged, dropped, .. } = rebuilt;
    tracing::warn!(
        blocks,
        bytes,
        duplicates,
        damaged,
        dropped,
        "the block index has been rebuilt from the disks"
    );
    Ok(rebuilt)
}

/// A set of erasure-coded fragments, each as its block's hash and its fragment index.
type Fragments = BTreeSet<(Hash, u8)>;

/// The fragments of earlier layouts that only recovery points need. A rebuild must not index them in place of the current layout's fragments.
fn retained_fragments(engine: &dyn Engine) -> Result<Fragments, MetaError> {
    let mut fragments = Fragments::new();
    engine.for_each(Space::Retained, &KeyRange::all(), &mut |key, value| {
        fragments.extend(
            RetainedCopy::decode(key, value).and_then(|copy| Some((copy.block, copy.location.fragment?))),
        );
    })?;
    Ok(fragments)
}

/// Removes the entries of disks that are about to be scanned, and entries that cannot be decoded.
fn clear_entries_before_scan(engine: &dyn Engine, store: &BlockStore) -> Result<u64, MetaError> {
    let mut dropped = 0;
    for space in COPY_SPACES {
        let mut from = Some(Vec::new());
        while let Some(start) = from {
            let mut batch = Batch::new();
            let range = KeyRange { from: start, to: None };
            from = engine.scan_page(space, &range, BATCH, &mut |key, value| {
                if decode_copy(space, key, value).is_none_or(|(_, location)| store.is_readable(&location)) {
                    batch.delete(space, key.to_vec());
                    dropped += 1;
                }
            })?;
            if !batch.is_empty() {
                engine.commit(batch, false)?;
            }
        }
    }
    Ok(dropped)
}

fn index_all(
    engine: &dyn Engine,
    items: impl Iterator<Item = ScanItem>,
    retained: &Fragments,
    rebuilt: &mut Rebuilt,
    progress: &mut dyn FnMut(&Rebuilt),
) -> Result<(), MetaError> {
    let mut found: Vec<(Hash, Location)> = Vec::with_capacity(BATCH);
    for item in items {
        match item {
            ScanItem::Block { hash, location } => found.push((hash, location)),
            ScanItem::Damaged { path, offset, bytes, reason, .. } => {
                rebuilt.damaged += 1;
                tracing::warn!(
                    path,
                    offset,
                    bytes,
                    reason,
                    "skipping a corrupt region that contains no valid block"
                );
            }
        }
        if found.len() >= BATCH {
            let before = rebuilt.blocks / PROGRESS_INTERVAL;
            index_blocks(engine, &mut found, retained, rebuilt)?;
            if rebuilt.blocks / PROGRESS_INTERVAL > before {
                progress(rebuilt);
            }
        }
    }
    index_blocks(engine, &mut found, retained, rebuilt)
}

/// Adds scanned blocks to the index. The last occurrence of a block wins, which on one disk is the newest, but a fragment never replaces a whole
/// copy.
fn index_blocks(
    engine: &dyn Engine,
    found: &mut Vec<(Hash, Location)>,
    retained: &Fragments,
    rebuilt: &mut Rebuilt,
) -> Result<(), MetaError> {
    let mut batch = Batch::new();
    for (hash, location) in found.drain(..) {
        let known = match batch.get(Space::BlockIndex, hash.as_bytes()) {
            Some(entry) => entry.cloned(),
            None => engine.get(Space::BlockIndex, hash.as_bytes())?,
        };
        if let Some(known) = known {
            rebuilt.duplicates += 1;
            let is_whole = Location::decode(&known).is_ok_and(|known| known.fragment.is_none());
            if is_whole && location.fragment.is_some() {
                continue;
            }
            if let Ok(known) = Location::decode(&known)
                && !location.share().covers(known.share())
            {
                // The disks hold two different fragments of this block. Index one and retain the other, which a recovery point may need.
                let was_retained = location.fragment.is_some_and(|index| retained.contains(&(hash, index)));
                let other = RetainedCopy {
                    block: hash,
                    location: if was_retained { location } else { known },
                    point: None,
                };
                batch.put(Space::Retained, RetainedCopy::key(&hash, &other.location), other.value());
                if was_retained {
                    continue;
                }
            }
        } else {
            rebuilt.blocks += 1;
            rebuilt.bytes += u64::from(location.len);
        }
        batch.put(Space::BlockIndex, hash.as_bytes().to_vec(), location.encode());
    }
    if batch.is_empty() { Ok(()) } else { engine.commit(batch, false) }
}
