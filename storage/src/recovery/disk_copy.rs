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
use crate::disk::Disk;
use crate::meta::{Direction, KeyRange, Space, Step, View};
use arc_swap::ArcSwap;
use hayloft_common::id::ClusterId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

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
    pub(super) view: Arc<dyn View>,
    /// An estimate of the size of a complete copy.
    pub(super) database_bytes: u64,
    /// The earlier states to keep.
    pub(super) points: BTreeSet<u64>,
    pub(super) cluster: ClusterId,
    pub(super) node_key: Vec<u8>,
}

pub(super) struct DiskCopy {
    pub(super) disk: Arc<dyn Disk>,
    /// The free space reserved on the disk, which new blocks may not use.
    reserve: u64,
    catalog: ArcSwap<Catalog>,
    /// Held while the catalog changes. The value is the run that a merge is writing, which no catalog lists yet.
    writing: Mutex<Option<u64>>,
}

impl DiskCopy {
    pub(super) fn open(disk: Arc<dyn Disk>, reserve: u64) -> Result<Self, RecoveryError> {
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
        Ok(Self {
            disk,
            reserve,
            catalog: ArcSwap::from_pointee(catalog.unwrap_or_default()),
            writing: Mutex::default(),
        })
    }

    /// The disk's current catalog, from memory. Does no I/O.
    pub(super) fn catalog(&self) -> Arc<Catalog> {
        self.catalog.load_full()
    }

    pub(super) fn update(&self, update: &Update, backlog: &Backlog) -> Result<(), RecoveryError> {
        let merging = self.writing.lock();
        let io_error = RecoveryError::io(&*self.disk);
        let mut catalog = (*self.catalog()).clone();
        if self.disk.create_dir(DIRECTORY).map_err(&io_error)? || catalog.states.is_empty() {
            self.disk.sync_dir("").map_err(&io_error)?;
        }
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
        let runs = match newest.filter(|(_, runs)| runs.iter().all(exists)) {
            Some((_, runs)) => self.extend(runs, update, backlog),
            None => self.extend(Vec::new(), update, &Backlog::Rewrite),
        };
        let runs = match runs {
            Err(RecoveryError::Damaged(damage)) => {
                tracing::error!(%damage, "the metadata mirror is damaged; writing it again");
                self.extend(Vec::new(), update, &Backlog::Rewrite)?
            }
            runs => runs?,
        };
        catalog.states.retain(|state| state.is_point);
        catalog.states.push(State { runs, ..update.state.clone() });
        self.save(Catalog { cluster: update.cluster, node_key: update.node_key.clone(), ..catalog }, *merging)
    }

    /// Writes a run with the backlog's changes, and returns all runs of the new state.
    fn extend(
        &self,
        mut runs: Vec<RunInfo>,
        update: &Update,
        backlog: &Backlog,
    ) -> Result<Vec<RunInfo>, RecoveryError> {
        // The mirror may use half of the disk's reserve, so that deletions are still mirrored when the disk is full. The other half is left for
        // compaction.
        let mut writer = RunWriter::new(&*self.disk, update.state.id, self.reserve / 2);
        if let Backlog::Changes(changes) = backlog {
            write_changes(changes, &mut writer)?;
        } else {
            if matches!(backlog, Backlog::Rewrite) {
                runs.clear();
            }
            // Do not start a full copy that cannot fit. Each attempt would fill the disk, which would then refuse new blocks.
            let available = self.disk.space().map_err(RecoveryError::io(&*self.disk))?.available;
            if runs.is_empty() && available < self.reserve / 2 + update.database_bytes {
                return Err(RecoveryError::NoSpace { disk: self.disk.name() });
            }
            write_differences(self.read(&runs), &*update.view, &mut writer)?;
        }
        runs.extend(writer.finish()?);
        Ok(runs)
    }

    fn read(&self, runs: &[RunInfo]) -> Merged {
        Merged::new(&OpenRuns::default().open(&*self.disk, runs), KeyRange::all())
    }

    /// Merges some runs into the new run `id`, and returns whether it did. Updates can run meanwhile, other merges cannot.
    pub(super) fn merge(&self, id: u64) -> Result<bool, RecoveryError> {
        let mut merging = self.writing.lock();
        let available = self.disk.space().map_err(RecoveryError::io(&*self.disk))?.available;
        let Some((inputs, has_oldest)) =
            self.catalog().next_merge(available.saturating_sub(self.reserve / 2))
        else {
            return Ok(false);
        };
        *merging = Some(id);
        let mut entries = self.read(&inputs);
        drop(merging);
        let mut writer = RunWriter::new(&*self.disk, id, self.reserve / 4);
        while let Some((key, value)) = entries.next()? {
            if value.is_some() || !has_oldest {
                writer.add(&key, value.as_deref())?;
            }
        }
        let merged = writer.finish()?;
        let mut merging = self.writing.lock();
        *merging = None;
        let mut catalog = (*self.catalog()).clone();
        catalog.replace_runs(&inputs, merged);
        self.save(catalog, None)?;
        Ok(true)
    }

    /// Saves the catalog, and removes the runs that it does not list.
    fn save(&self, catalog: Catalog, merging: Option<u64>) -> Result<(), RecoveryError> {
        let io_error = RecoveryError::io(&*self.disk);
        catalog.save(&*self.disk).map_err(&io_error)?;
        let listed = catalog.run_sizes();
        self.catalog.store(Arc::new(catalog));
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

fn write_changes(changes: &[Arc<Changes>], writer: &mut RunWriter<'_>) -> Result<(), RecoveryError> {
    // Newest first, so that the stable sort puts the last change of each key before the others.
    let newest_first = changes.iter().flat_map(|changes| &changes.list).rev();
    let mut sorted: Vec<_> = newest_first.map(|(space, key, value)| (*space, &key[..], value)).collect();
    sorted.sort_by_key(|(space, key, _)| (space.tag(), *key));
    sorted.dedup_by_key(|(space, key, _)| (*space, *key));
    sorted.into_iter().try_for_each(|(space, key, value)| writer.add(&space.tagged(key), value.as_deref()))
}

/// Writes the entries that turn `old` into `new`.
fn write_differences(
    mut old: Merged,
    new: &dyn View,
    writer: &mut RunWriter<'_>,
) -> Result<(), RecoveryError> {
    let mut head = old.next_live()?;
    let mut spaces = Space::ALL;
    spaces.sort_by_key(|space| space.tag());
    for space in spaces {
        let mut compare = |key: &[u8], value: &[u8]| -> Result<(), RecoveryError> {
            while let Some((old_key, old_value)) = head.take_if(|(old_key, _)| **old_key <= *key) {
                head = old.next_live()?;
                if old_key != key {
                    writer.add(&old_key, None)?;
                } else if old_value == value {
                    return Ok(());
                }
            }
            writer.add(key, Some(value))
        };
        let mut result = Ok(());
        new.scan(space, &KeyRange::all(), Direction::Forward, &mut |key, value| {
            result = compare(&space.tagged(key), value);
            if result.is_ok() { Step::Next } else { Step::Stop }
        })?;
        result?;
    }
    while let Some((key, _)) = head {
        writer.add(&key, None)?;
        head = old.next_live()?;
    }
    Ok(())
}
