//! Writes the metadata mirror on one data disk: adds states, drops released ones, and merges runs. All I/O here blocks its thread.
//!
//! A *state* is a snapshot of the node's metadata, stored as a list of immutable sorted files (*runs*). A recovery *point* is an earlier state that
//! is kept.
//!
//! A run is synced before a catalog lists it, and removed only after a durable catalog has stopped listing it.

use super::catalog::{Catalog, DIRECTORY, RunInfo, State, run_path};
use super::changes::{Changes, MAX_BYTES};
use super::error::RecoveryError;
use super::run::RunWriter;
use super::view::{Merged, OpenRuns};
use crate::budget::{Budget, Priority, is_worth_compacting};
use crate::disk::Disk;
use crate::meta::{FullScan, KeyRange, Snapshot};
use arc_swap::ArcSwap;
use hayloft_common::id::ClusterId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A comparison checks for a later state once per this many entries.
const POLL_ENTRIES: u64 = 256;

/// How a disk's newest state is brought up to date.
pub(super) enum Backlog {
    /// Apply these changes, which are the only ones missing.
    Changes(Vec<Arc<Changes>>),
    /// Compare the state with the database, and write the differences. This also verifies the state's runs.
    Compare,
    /// Write the whole database, so that later states use none of the present runs.
    Rewrite,
}

impl Backlog {
    pub(super) const NONE: Self = Self::Changes(Vec::new());

    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Changes(changes) if changes.is_empty())
    }

    pub(super) fn append(&mut self, later: Self) {
        *self = match (std::mem::replace(self, Self::NONE), later) {
            (Self::Rewrite, _) | (_, Self::Rewrite) => Self::Rewrite,
            (Self::Changes(first), Self::Changes(later))
                if first.iter().chain(&later).map(|changes| changes.bytes).sum::<usize>() <= MAX_BYTES =>
            {
                Self::Changes([first, later].concat())
            }
            _ => Self::Compare,
        };
    }
}

/// A new state for all disks.
pub(super) struct Update {
    /// The new state, with an empty list of runs that each disk fills in. Its ID is also the ID of the new run.
    pub(super) state: State,
    /// An estimate of the size of a complete copy.
    pub(super) database_bytes: u64,
    /// The earlier states to keep.
    pub(super) points: BTreeSet<u64>,
    pub(super) cluster: ClusterId,
    pub(super) node_key: Vec<u8>,
}

impl Update {
    /// Makes this the catalog's newest state.
    fn add_to(&self, catalog: &mut Catalog, runs: &[RunInfo]) {
        catalog.states.retain(|state| state.is_point && self.points.contains(&state.id));
        catalog.states.push(State { runs: runs.to_vec(), ..self.state.clone() });
        catalog.cluster = self.cluster;
        catalog.node_key.clone_from(&self.node_key);
    }
}

/// The contents of a new state, opened in advance so that no snapshot is held while a disk is slow.
pub(super) struct Scans {
    first: FullScan,
    /// For the rewrite after a comparison has found damage.
    second: FullScan,
}

impl Scans {
    pub(super) fn of(snapshot: &dyn Snapshot) -> Self {
        Self { first: snapshot.full_scan(), second: snapshot.full_scan() }
    }
}

/// A state that was taken while an earlier one is being written, and all changes between the two.
pub(super) type LaterState = (Arc<Update>, Vec<Arc<Changes>>);

/// Work that a comparison interleaves with its own.
type Poll<'a> = dyn FnMut() -> Result<(), RecoveryError> + 'a;

pub(super) struct DiskCopy {
    pub(super) disk: Arc<dyn Disk>,
    budget: Arc<Budget>,
    catalog: ArcSwap<Catalog>,
    /// Held while the catalog changes. The value is the run that a merge is writing, which no catalog lists yet.
    writing: Mutex<Option<u64>>,
    /// The last urgent merge, unless it has succeeded.
    failed_merge: Mutex<Option<FailedMerge>>,
    /// The working space that the running merge has used.
    merged_bytes: AtomicU64,
    /// The IDs of the runs that could not be read completely.
    damaged_runs: Mutex<BTreeSet<u64>>,
    /// The sequence number of the state that a requested erasure waits for.
    erasure: Mutex<Option<u64>>,
}

#[derive(Clone, Copy)]
struct FailedMerge {
    entries: u64,
    available: u64,
}

impl DiskCopy {
    pub(super) fn open(disk: Arc<dyn Disk>, budget: Arc<Budget>) -> Result<Self, RecoveryError> {
        let catalog = match Catalog::load(&*disk) {
            Err(RecoveryError::CorruptCatalog { disk }) => {
                tracing::error!(
                    disk,
                    "the catalog of the metadata mirror is corrupt; this disk loses its recovery points and gets a new mirror"
                );
                None
            }
            loaded => loaded?,
        };
        let copy = Self {
            disk,
            budget,
            catalog: ArcSwap::from_pointee(catalog.unwrap_or_default()),
            writing: Mutex::default(),
            failed_merge: Mutex::default(),
            merged_bytes: 0.into(),
            damaged_runs: Mutex::default(),
            erasure: Mutex::default(),
        };
        copy.reserve_working_space();
        Ok(copy)
    }

    /// Keeps enough space free to merge the whole mirror.
    fn reserve_working_space(&self) {
        let bytes: u64 = self.catalog.load().groups().flatten().map(|run| run.bytes).sum();
        self.budget.set_mirror(bytes.saturating_sub(self.merged_bytes.load(Ordering::Relaxed)));
    }

    fn set_merged_bytes(&self, bytes: u64) {
        if self.merged_bytes.swap(bytes, Ordering::Relaxed) != bytes {
            self.reserve_working_space();
        }
    }

    /// The disk's current catalog, from memory. Does no I/O.
    pub(super) fn catalog(&self) -> Arc<Catalog> {
        self.catalog.load_full()
    }

    /// Adds a state. A comparison also adds those that `take_later` returns meanwhile. On a busy node, their changes would otherwise exceed
    /// [`MAX_BYTES`], and each comparison would cause another.
    pub(super) fn update(
        &self,
        update: &Update,
        backlog: &Backlog,
        scans: Scans,
        mut take_later: impl FnMut() -> Option<LaterState>,
    ) -> Result<(), RecoveryError> {
        let merging = self.writing.lock();
        let io_error = RecoveryError::io(&*self.disk);
        let mut catalog = (*self.catalog()).clone();
        if self.disk.create_dir(DIRECTORY).map_err(&io_error)? || catalog.states.is_empty() {
            self.disk.sync_dir("").map_err(&io_error)?;
        }
        catalog.keep_former_key(&*self.disk, update.state.node).map_err(&io_error)?;
        let files = self.run_files().map_err(&io_error)?;
        let exists = |run: &RunInfo| files.contains(&run.id);
        let newest = catalog.newest().map(|state| (state.id, state.runs.clone()));
        for state in &mut catalog.states {
            state.is_point = update.points.contains(&state.id) && state.runs.iter().any(exists);
        }
        catalog
            .states
            .retain(|state| state.is_point || newest.as_ref().is_some_and(|(id, _)| *id == state.id));
        if catalog != *self.catalog() {
            // Delete released recovery points first, because the new state may need their space.
            self.save(catalog.clone(), *merging)?;
        }
        let missing = catalog.run_sizes().into_keys().filter(|id| !files.contains(id));
        self.damaged_runs.lock().extend(missing);
        let (runs, backlog) = match newest.filter(|(id, _)| self.is_damaged(*id) == Some(false)) {
            Some((_, runs)) => (runs, backlog),
            None => (Vec::new(), &Backlog::Rewrite),
        };
        let mut later_runs = Vec::new();
        let mut write_later = || {
            if let Some((later, changes)) = take_later() {
                later_runs
                    .push((self.write_changes(&later, &changes, self.budget.mirror_rewrite_floor())?, later));
            }
            Ok(())
        };
        let mut runs = self.extend(runs, update, backlog, scans, &mut write_later).inspect_err(|_| {
            for run in later_runs.iter().filter_map(|(run, _)| *run) {
                // The retry may need the space. If this fails, the next catalog update removes the file.
                let _ = self.disk.remove(&run_path(run.id));
            }
        })?;
        update.add_to(&mut catalog, &runs);
        for (run, later) in later_runs {
            runs.extend(run);
            later.add_to(&mut catalog, &runs);
        }
        self.save(catalog, *merging)
    }

    /// Writes a run with the backlog's changes, and returns all runs of the new state.
    fn extend(
        &self,
        mut runs: Vec<RunInfo>,
        update: &Update,
        backlog: &Backlog,
        scans: Scans,
        poll: &mut Poll<'_>,
    ) -> Result<Vec<RunInfo>, RecoveryError> {
        if matches!(backlog, Backlog::Rewrite) {
            runs.clear();
        }
        let mut written = match backlog {
            Backlog::Changes(changes) => {
                self.write_changes(update, changes, self.budget.floor(Priority::Maintenance))
            }
            _ => self.write_differences(update, &runs, scans.first, poll),
        };
        if let Err(RecoveryError::Damaged(damage)) = &written {
            tracing::error!(%damage, "the metadata mirror is damaged; writing it again");
            self.check_points();
            runs.clear();
            written = self.write_differences(update, &runs, scans.second, poll);
        }
        runs.extend(written?);
        Ok(runs)
    }

    fn write_changes(
        &self,
        update: &Update,
        changes: &[Arc<Changes>],
        floor: u64,
    ) -> Result<Option<RunInfo>, RecoveryError> {
        // Newest first, so that the stable sort puts the last change of each key before the others.
        let newest_first = changes.iter().flat_map(|changes| &changes.list).rev();
        let mut sorted: Vec<_> = newest_first.map(|(space, key, value)| (*space, &key[..], value)).collect();
        sorted.sort_by_key(|(space, key, _)| (space.tag(), *key));
        sorted.dedup_by_key(|(space, key, _)| (*space, *key));
        let mut writer = RunWriter::new(&*self.disk, update.state.id, floor);
        for (space, key, value) in sorted {
            writer.add(&space.tagged(key), value.as_deref())?;
        }
        writer.finish()
    }

    /// Writes the entries that turn the contents of `runs` into those of `scan`.
    fn write_differences(
        &self,
        update: &Update,
        runs: &[RunInfo],
        scan: FullScan,
        poll: &mut Poll<'_>,
    ) -> Result<Option<RunInfo>, RecoveryError> {
        // Do not start a full copy that cannot fit. Each attempt would fill the disk, which would then refuse new blocks.
        let available = self.disk.space().map_err(RecoveryError::io(&*self.disk))?.available;
        let floor = if runs.is_empty() {
            self.budget.mirror_rewrite_floor()
        } else {
            self.budget.floor(Priority::Maintenance)
        };
        if runs.is_empty() && available < floor + update.database_bytes {
            return Err(RecoveryError::NoSpace { disk: self.disk.name() });
        }
        let (mut old, mut writer) = (self.read(runs), RunWriter::new(&*self.disk, update.state.id, floor));
        let mut new = scan.into_iter().flat_map(|(space, entries)| {
            entries.map(move |entry| entry.map(|(key, value)| (space.tagged(&key), value)))
        });
        let (mut old_head, mut new_head) = (old.next_live()?, new.next().transpose()?);
        for count in 0.. {
            if count % POLL_ENTRIES == 0 {
                poll()?;
            }
            match (&old_head, &new_head) {
                (Some((key, _)), _) if new_head.as_ref().is_none_or(|(new_key, _)| key < new_key) => {
                    writer.add(key, None)?;
                    old_head = old.next_live()?;
                }
                (_, Some((key, value))) => {
                    let previous = old_head.take_if(|(old_key, _)| old_key == key);
                    if previous.is_some() {
                        old_head = old.next_live()?;
                    }
                    if previous.is_none_or(|(_, old_value)| old_value != value) {
                        writer.add(key, Some(value))?;
                    }
                    new_head = new.next().transpose()?;
                }
                (_, None) => break,
            }
        }
        writer.finish()
    }

    /// Reads every run of the points, and records those that are damaged.
    pub(super) fn check_points(&self) {
        let (catalog, mut checked) = (self.catalog(), BTreeSet::new());
        let runs = catalog.states.iter().filter(|state| state.is_point).flat_map(|state| &state.runs);
        for run in runs.filter(|run| checked.insert(run.id)) {
            let mut entries = self.read(&[*run]);
            // A run that a merge has removed meanwhile is not damaged, nor is one whose disk has gone offline.
            if let Some(damage) = std::iter::from_fn(|| entries.next().transpose()).find_map(Result::err)
                && matches!(Catalog::load(&*self.disk), Ok(Some(now)) if now.run_sizes().contains_key(&run.id))
            {
                tracing::error!(%damage, "a file of the recovery points is damaged");
                self.damaged_runs.lock().insert(run.id);
            }
        }
    }

    /// Whether this disk's copy of a state is known to be damaged; `None` if it has none. Does no I/O.
    pub(super) fn is_damaged(&self, state: u64) -> Option<bool> {
        let damaged = self.damaged_runs.lock();
        Some(self.catalog().state(state)?.runs.iter().any(|run| damaged.contains(&run.id)))
    }

    fn read(&self, runs: &[RunInfo]) -> Merged {
        Merged::new(&OpenRuns::default().open(&*self.disk, runs), KeyRange::all())
    }

    /// Returns whether there is anything to merge.
    pub(super) fn request_erasure(&self, sequence: u64) -> bool {
        *self.erasure.lock() = Some(sequence);
        self.next_merge(u64::MAX).is_some()
    }

    /// As [`Catalog::next_merge`], but first merges all runs of the oldest state, because the rows that they overwrite belong to no state.
    /// Without points, the oldest state changes all the time, so that waits for a request.
    pub(super) fn next_merge(&self, max_bytes: u64) -> Option<(Vec<RunInfo>, bool)> {
        let catalog = self.catalog();
        let oldest = catalog.states.first().filter(|state| {
            (state.is_point || self.erasure.lock().is_some_and(|sequence| sequence <= state.sequence))
                && state.runs.iter().skip(1).any(|run| run.has_data)
                && state.runs.iter().map(|run| run.bytes).sum::<u64>() <= max_bytes
                && self.is_damaged(state.id) == Some(false)
        });
        oldest.map(|state| (state.runs.clone(), true)).or_else(|| catalog.next_merge(max_bytes))
    }

    /// As [`Catalog::next_merge`], for a merge that is due because new data has only `usable` bytes left.
    ///
    /// Its output may be far smaller than its input, so it is tried with any `available` space. If it does not fit, it waits for more changes or space.
    pub(super) fn urgent_merge(&self, usable: u64, available: u64) -> Option<(Vec<RunInfo>, bool)> {
        let failed = *self.failed_merge.lock();
        self.catalog().groups().enumerate().find_map(|(index, group)| {
            let (bytes, entries) =
                group.iter().fold((0, 0), |sum, run| (sum.0 + run.bytes, sum.1 + run.entries));
            let failed = failed.filter(|failed| available < failed.available + bytes / 16);
            let unchanged = group[0].entries.max(failed.map_or(0, |failed| failed.entries));
            is_worth_compacting(bytes, entries.saturating_sub(unchanged), entries, usable)
                .then(|| (group.to_vec(), index == 0))
        })
    }

    /// Merges some runs into the new run `id`, and returns whether it did. Updates can run meanwhile, other merges cannot.
    pub(super) fn merge(&self, id: u64, usable: u64) -> Result<bool, RecoveryError> {
        let mut merging = self.writing.lock();
        let available = self.disk.space().map_err(RecoveryError::io(&*self.disk))?.available;
        let urgent = self.urgent_merge(usable, available);
        if let Some((inputs, _)) = &urgent {
            let entries = inputs.iter().map(|run| run.entries).sum();
            *self.failed_merge.lock() = Some(FailedMerge { entries, available });
        }
        let is_urgent = urgent.is_some();
        let max_bytes = available.saturating_sub(self.budget.mirror_rewrite_floor());
        let Some((inputs, has_oldest)) = urgent.or_else(|| self.next_merge(max_bytes)) else {
            return Ok(false);
        };
        if let Some(state) = self.catalog().states.first().filter(|state| state.runs == inputs) {
            self.erasure.lock().take_if(|sequence| *sequence <= state.sequence);
        }
        *merging = Some(id);
        let entries = self.read(&inputs);
        drop(merging);
        let merged = self.write_merged(id, entries, has_oldest).inspect_err(|_| self.set_merged_bytes(0))?;
        let mut merging = self.writing.lock();
        *merging = None;
        let mut catalog = (*self.catalog()).clone();
        catalog.replace_runs(&inputs, merged);
        let saved = self.save(catalog, None);
        // Only now are the inputs removed.
        self.set_merged_bytes(0);
        saved?;
        if is_urgent || has_oldest {
            *self.failed_merge.lock() = None;
        }
        Ok(true)
    }

    fn write_merged(
        &self,
        id: u64,
        mut entries: Merged,
        has_oldest: bool,
    ) -> Result<Option<RunInfo>, RecoveryError> {
        let mut writer = RunWriter::new(&*self.disk, id, self.budget.mirror_rewrite_floor());
        while let Some((key, value)) = entries.next()? {
            if value.is_some() || !has_oldest {
                writer.add(&key, value.as_deref())?;
            }
            self.set_merged_bytes(writer.written_bytes());
        }
        writer.finish()
    }

    /// Copies those of `points` that only `source` has. An unreadable point is skipped, and the last such error is returned.
    ///
    /// The runs get new IDs, because each disk has written its own run under the ID of a state.
    pub(super) fn import_points(
        &self,
        source: &Self,
        points: &[u64],
        new_id: impl Fn() -> u64,
    ) -> Result<(), RecoveryError> {
        let merging = self.writing.lock();
        let (mut catalog, theirs) = ((*self.catalog()).clone(), source.catalog());
        let Some(newest) = catalog.states.pop() else {
            return Err(RecoveryError::NotWritten(format!("{} has no mirror yet", self.disk.name())));
        };
        let (mut copied, mut result) = (BTreeMap::new(), Ok(()));
        for point in theirs.states.iter().filter(|state| points.contains(&state.id) && state.id != newest.id)
        {
            if catalog.state(point.id).is_some() {
                continue;
            }
            let mut copy = |run: &RunInfo| {
                if let Some(copy) = copied.get(&run.id) {
                    return Ok(*copy);
                }
                let (mut entries, mut writer) = (
                    source.read(&[*run]),
                    RunWriter::new(&*self.disk, new_id(), self.budget.mirror_rewrite_floor()),
                );
                while let Some((key, value)) = entries.next()? {
                    writer.add(&key, value.as_deref())?;
                }
                let copy = writer.finish()?;
                copied.insert(run.id, copy);
                Ok(copy)
            };
            match point.runs.iter().filter_map(|run| copy(run).transpose()).collect() {
                Ok(runs) => {
                    let position = catalog.states.iter().position(|state| state.sequence > point.sequence);
                    let state = State { runs, is_point: true, ..point.clone() };
                    catalog.states.insert(position.unwrap_or(catalog.states.len()), state);
                }
                Err(error) => result = Err(error),
            }
            if point.node != newest.node
                && let Some(key) = theirs.key_of(&*source.disk, point.node)
            {
                Catalog::keep_key(&*self.disk, point.node, &key).map_err(RecoveryError::io(&*self.disk))?;
            }
        }
        catalog.states.push(newest);
        if catalog != *self.catalog() || !copied.is_empty() {
            self.save(catalog, *merging)?;
        }
        result
    }

    /// Saves the catalog, and removes the runs that it does not list.
    fn save(&self, catalog: Catalog, merging: Option<u64>) -> Result<(), RecoveryError> {
        let io_error = RecoveryError::io(&*self.disk);
        catalog.save(&*self.disk).map_err(&io_error)?;
        let listed = catalog.run_sizes();
        self.catalog.store(Arc::new(catalog));
        self.reserve_working_space();
        for id in self.run_files().map_err(&io_error)? {
            if !listed.contains_key(&id) && Some(id) != merging {
                self.disk.remove(&run_path(id)).map_err(&io_error)?;
            }
        }
        Ok(())
    }

    fn run_files(&self) -> io::Result<BTreeSet<u64>> {
        let id_of =
            |name: &str| u64::from_str_radix(name.strip_suffix(".run").filter(|id| id.len() == 16)?, 16).ok();
        Ok(self.disk.list(DIRECTORY)?.iter().filter_map(|entry| id_of(&entry.name)).collect())
    }
}
