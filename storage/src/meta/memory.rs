//! The metadata engine in memory, for tests and the simulator.
//!
//! Fault model.
//! - *Power loss* ([`MemoryDisk::crash`]): keeps every batch up to the last durable one, plus the first few later
//!   batches, in commit order. The seed chooses how many. Handles opened earlier become invalid: every
//!   call on them fails with [`MetaError::Closed`].
//! - *Kill* (dropping the engine): keeps everything, as the operating system's cache does.
//! - *Failed write* ([`Fault::Write`]): nothing of the batch is kept; the engine is poisoned.
//! - *Failed sync* ([`Fault::Sync`]): the batch counts as written but not synced, so a crash may keep it or
//!   lose it; the engine is poisoned. The caller must treat the outcome as unknown.
//! - *Failed read* ([`Fault::Read`]): one read fails.
//! - *Torn snapshots* ([`MemoryDisk::tear_snapshots`]): every second snapshot shows the rows written since
//!   that call, but not their entries in the `Detail` keyspace (inline data, block lists).
//! - *Full disk* ([`MemoryDisk::set_full`]): as failed writes, until space is freed and the engine is opened again.
//! - *Lost disk* ([`MemoryDisk::wipe`]): nothing is left.
//! - Out of scope: torn batches and bit rot (fjall's journal and tables carry checksums).
//!
//! Latency is not modelled. Reads are consistent without holding up writers: a snapshot shares the maps and
//! a writer copies only the pieces it changes (`map`).

mod map;

use super::key::check_key;
use super::{
    Batch, Direction, Engine, Entries, KeyRange, MetaError, Snapshot, Space, SpaceStats, Stats, Step, View,
    Visitor,
};
use bytes::Bytes;
use map::Map;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

type Maps = [Arc<Map>; Space::COUNT];

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Write,
    Sync,
    Read,
}

/// The simulated disk under the engine. Its state survives a process restart.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// What readers see.
    live: Maps,
    /// The state that survives a crash.
    stable: Maps,
    /// Batches in `live` and not in `stable`, in commit order.
    unsynced: Vec<Batch>,
    /// Increased by a crash; handles of an older generation are invalid.
    generation: u64,
    open: bool,
    poisoned: bool,
    full: bool,
    fault: Option<(Fault, u32)>,
    torn: bool,
    snapshots: u64,
    /// The previous values of the details replaced since torn snapshots were enabled.
    details_before: BTreeMap<Bytes, Option<Bytes>>,
    commits: u64,
    syncs: u64,
}

impl MemoryDisk {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Copies this disk's durable state to a new disk, like a snapshot of a stopped VM.
    #[must_use]
    pub fn copy(&self) -> Self {
        let stable = self.0.lock().stable.clone();
        Self(Arc::new(Mutex::new(State { live: stable.clone(), stable, ..State::default() })))
    }

    /// Opens the engine. Fails if it is already open.
    pub fn open(&self) -> Result<MemoryEngine, MetaError> {
        let mut state = self.0.lock();
        if state.open {
            return Err(MetaError::Locked { path: PathBuf::from("<memory>") });
        }
        state.open = true;
        state.poisoned = false;
        Ok(MemoryEngine { disk: self.clone(), generation: state.generation })
    }

    /// Simulates power loss (see the module's fault model). `seed` decides how many unsynced batches survive.
    pub fn crash(&self, seed: u64) {
        let mut state = self.0.lock();
        let surviving = (seed % (state.unsynced.len() as u64 + 1)) as usize;
        let unsynced = std::mem::take(&mut state.unsynced);
        for batch in unsynced.into_iter().take(surviving) {
            apply(&mut state.stable, batch);
        }
        let stable = state.stable.clone();
        state.live = stable;
        state.generation += 1;
        (state.open, state.poisoned, state.fault) = (false, false, None);
    }

    /// Makes one operation of this kind fail, after `after` successful ones.
    pub fn inject(&self, fault: Fault, after: u32) {
        self.0.lock().fault = Some((fault, after));
    }

    /// Sets whether writes fail because the disk is full.
    pub fn set_full(&self, full: bool) {
        self.0.lock().full = full;
    }

    /// Sets whether every second snapshot is torn.
    pub fn tear_snapshots(&self, torn: bool) {
        let mut state = self.0.lock();
        state.torn = torn;
        state.details_before.clear();
    }

    pub fn is_full(&self) -> bool {
        self.0.lock().full
    }

    /// Erases everything, as if the metadata directory were removed while its node was down. Open handles become invalid.
    pub fn wipe(&self) {
        let mut state = self.0.lock();
        (state.live, state.stable) = (Maps::default(), Maps::default());
        state.unsynced.clear();
        state.generation += 1;
        (state.open, state.poisoned, state.full, state.fault) = (false, false, false, None);
    }

    /// Commits and syncs so far.
    pub fn counts(&self) -> (u64, u64) {
        let state = self.0.lock();
        (state.commits, state.syncs)
    }
}

impl State {
    fn fault_fires(&mut self, kind: Fault) -> bool {
        match &mut self.fault {
            Some((fault, remaining)) if *fault == kind => {
                if *remaining > 0 {
                    *remaining -= 1;
                    return false;
                }
                self.fault = None;
                true
            }
            _ => false,
        }
    }

    fn sync(&mut self) -> Result<(), MetaError> {
        if self.fault_fires(Fault::Sync) {
            self.poisoned = true;
            return Err(MetaError::Io { operation: "a sync", reason: "injected".to_owned() });
        }
        for batch in std::mem::take(&mut self.unsynced) {
            apply(&mut self.stable, batch);
        }
        self.syncs += 1;
        Ok(())
    }
}

fn apply(maps: &mut Maps, batch: Batch) {
    for (space, key, value) in batch.into_ops() {
        let map = Arc::make_mut(&mut maps[space.index()]);
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        }
    }
}

/// The engine on a [`MemoryDisk`]. Dropping it simulates killing the process: all committed batches are kept.
pub struct MemoryEngine {
    disk: MemoryDisk,
    generation: u64,
}

impl Drop for MemoryEngine {
    fn drop(&mut self) {
        let mut state = self.disk.0.lock();
        if state.generation == self.generation {
            state.open = false;
        }
    }
}

impl MemoryEngine {
    fn with<T>(&self, work: impl FnOnce(&mut State) -> Result<T, MetaError>) -> Result<T, MetaError> {
        let mut state = self.disk.0.lock();
        if state.generation != self.generation {
            return Err(MetaError::Closed);
        }
        work(&mut state)
    }

    fn read(&self, space: Space) -> Result<Arc<Map>, MetaError> {
        self.with(|state| {
            if state.fault_fires(Fault::Read) {
                return Err(MetaError::Io { operation: "a read", reason: "injected".to_owned() });
            }
            Ok(state.live[space.index()].clone())
        })
    }
}

impl View for MemoryEngine {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        check_key(key)?;
        Ok(self.read(space)?.get(key).cloned())
    }

    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError> {
        // The map is shared, not locked: the visitor may read other keyspaces meanwhile.
        scan_map(&*self.read(space)?, range, direction, visit)
    }
}

impl Engine for MemoryEngine {
    fn commit(&self, batch: Batch, durable: bool) -> Result<(), MetaError> {
        batch.check_keys()?;
        self.with(|state| {
            if state.poisoned {
                return Err(MetaError::Poisoned);
            }
            if state.full || state.fault_fires(Fault::Write) {
                state.poisoned = true;
                let reason = if state.full { "no space left" } else { "injected" };
                return Err(MetaError::Io { operation: "a write", reason: reason.to_owned() });
            }
            state.commits += 1;
            // The batch may survive a crash even if its sync fails. Readers see it only if the sync succeeds.
            state.unsynced.push(batch.clone());
            if durable {
                state.sync()?;
            }
            if state.torn {
                let details = &state.live[Space::Detail.index()];
                for (key, _) in batch.with_prefix(Space::Detail, &[]) {
                    let before = || details.get(key).cloned();
                    state.details_before.entry(key.clone()).or_insert_with(before);
                }
            }
            apply(&mut state.live, batch);
            Ok(())
        })
    }

    fn sync(&self) -> Result<(), MetaError> {
        self.with(|state| if state.poisoned { Err(MetaError::Poisoned) } else { state.sync() })
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        let maps = self.with(|state| {
            let mut maps = state.live.clone();
            state.snapshots += 1;
            if state.torn && state.snapshots.is_multiple_of(2) {
                let details = Arc::make_mut(&mut maps[Space::Detail.index()]);
                for (key, before) in &state.details_before {
                    match before {
                        Some(before) => details.insert(key.clone(), before.clone()),
                        None => details.remove(key),
                    }
                }
            }
            Ok(maps)
        });
        Arc::new(MemoryView(maps))
    }

    fn stats(&self) -> Stats {
        let state = self.disk.0.lock();
        let spaces = Space::ALL.map(|space| {
            let map = &state.live[space.index()];
            let entries = map.len() as u64;
            let bytes = map.iter().map(|(k, v)| (k.len() + v.len()) as u64).sum();
            SpaceStats { space, entries, bytes, removals: 0, dead_bytes: 0, unexamined_bytes: 0 }
        });
        Stats { spaces: spaces.to_vec(), ..Stats::default() }
    }

    fn is_poisoned(&self) -> bool {
        self.disk.0.lock().poisoned
    }
}

/// A snapshot of the maps, or the error that prevented it.
struct MemoryView(Result<Maps, MetaError>);

impl MemoryView {
    fn map(&self, space: Space) -> Result<&Map, MetaError> {
        self.0.as_ref().map(|maps| &*maps[space.index()]).map_err(Clone::clone)
    }
}

impl Snapshot for MemoryView {
    fn entries(&self, space: Space) -> Entries {
        match self.map(space) {
            Ok(map) => Box::new(map.clone().into_entries().map(Ok)),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }
}

impl View for MemoryView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        check_key(key)?;
        Ok(self.map(space)?.get(key).cloned())
    }

    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError> {
        scan_map(self.map(space)?, range, direction, visit)
    }
}

fn scan_map(
    map: &Map,
    range: &KeyRange,
    direction: Direction,
    visit: &mut Visitor<'_>,
) -> Result<(), MetaError> {
    range.check_keys()?;
    let mut range = range.clone();
    while !range.is_empty() {
        let mut entries = map.range(&range.from, range.to.as_deref());
        let target = loop {
            let entry = match direction {
                Direction::Forward => entries.next(),
                Direction::Reverse => entries.next_back(),
            };
            let Some((key, value)) = entry else { return Ok(()) };
            match visit(key, value) {
                Step::Next => {}
                Step::Seek(target) => {
                    check_key(&target)?;
                    // A target that the scan has already passed is ignored, and the scan continues after the current key.
                    break match direction {
                        Direction::Forward if *target <= **key => [&key[..], &[0]].concat(),
                        Direction::Reverse if *target > **key => key.to_vec(),
                        _ => target,
                    };
                }
                Step::Stop => return Ok(()),
            }
        };
        range = range.narrowed(target, direction);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::conformance;

    fn put(key: &str) -> Batch {
        Batch::of_put(Space::Node, key.to_owned(), "v")
    }

    fn keys(engine: &MemoryEngine) -> String {
        let mut out = Vec::new();
        engine
            .for_each(Space::Node, &KeyRange::all(), &mut |key, _| out.extend_from_slice(&key[..]))
            .unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn memory_passes_the_conformance_suite() {
        conformance::run(|| {
            let disk = MemoryDisk::new();
            Box::new(move || Box::new(disk.open().unwrap()) as Box<dyn Engine>)
        });
    }

    #[test]
    fn a_crash_keeps_durable_batches_and_a_prefix_of_the_others() {
        for (seed, remaining) in [(0, "ab"), (1, "abc"), (2, "abcd"), (3, "ab")] {
            let disk = MemoryDisk::new();
            let engine = disk.open().unwrap();
            engine.commit(put("a"), false).unwrap();
            engine.commit(put("b"), true).unwrap();
            engine.commit(put("c"), false).unwrap();
            engine.commit(put("d"), false).unwrap();
            assert_eq!(keys(&engine), "abcd");
            disk.crash(seed);
            assert_eq!(engine.get(Space::Node, b"a"), Err(MetaError::Closed));
            assert_eq!(engine.commit(put("e"), true), Err(MetaError::Closed));
            assert_eq!(keys(&disk.open().unwrap()), remaining);
        }
    }

    #[test]
    fn a_failed_sync_poisons_until_reopened_and_leaves_the_batch_undecided() {
        for (seed, remaining) in [(0, "a"), (1, "ab")] {
            let disk = MemoryDisk::new();
            let engine = disk.open().unwrap();
            engine.commit(put("a"), true).unwrap();
            disk.inject(Fault::Sync, 0);
            assert!(matches!(engine.commit(put("b"), true), Err(MetaError::Io { .. })));
            assert!(engine.is_poisoned());
            assert_eq!(engine.commit(put("c"), true), Err(MetaError::Poisoned));
            assert_eq!(engine.sync(), Err(MetaError::Poisoned));
            assert_eq!(keys(&engine), "a");
            disk.crash(seed);
            let engine = disk.open().unwrap();
            assert_eq!(keys(&engine), remaining);
            engine.commit(put("d"), true).unwrap();
        }
    }

    #[test]
    fn full_disk_rejects_writes_until_space_is_freed_and_the_engine_is_reopened() {
        let disk = MemoryDisk::new();
        let engine = disk.open().unwrap();
        engine.commit(put("a"), true).unwrap();
        disk.set_full(true);
        assert!(matches!(engine.commit(put("b"), true), Err(MetaError::Io { .. })));
        disk.set_full(false);
        assert_eq!(engine.commit(put("b"), true), Err(MetaError::Poisoned));
        drop(engine);
        let engine = disk.open().unwrap();
        engine.commit(put("c"), true).unwrap();
        assert_eq!(keys(&engine), "ac");
        disk.wipe();
        assert_eq!(engine.commit(put("d"), true), Err(MetaError::Closed));
        assert_eq!(keys(&disk.open().unwrap()), "");
    }

    #[test]
    fn a_failed_write_leaves_nothing() {
        let disk = MemoryDisk::new();
        let engine = disk.open().unwrap();
        disk.inject(Fault::Write, 1);
        engine.commit(put("a"), true).unwrap();
        assert!(engine.commit(put("b"), true).is_err());
        disk.crash(1);
        assert_eq!(keys(&disk.open().unwrap()), "a");
    }
}
