//! Reads a state of the metadata mirror by merging its runs, with one page of each run in memory.
//!
//! A *state* is a snapshot of the node's metadata, stored as a list of immutable sorted files (*runs*).

use super::catalog::{RunInfo, State};
use super::error::Damage;
use super::run::{Entry, Page, Run};
use crate::disk::Disk;
use crate::meta::{Direction, KeyRange, MetaError, Space, Step, View, Visitor};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

pub(super) type OpenRun = Result<Arc<Run>, Damage>;

/// Opens each run once, however many states share it. Disks are identified by their memory address, because their names need not be unique.
#[derive(Default)]
pub(super) struct OpenRuns(BTreeMap<(usize, u64), OpenRun>);

impl OpenRuns {
    pub(super) fn open(&mut self, disk: &dyn Disk, runs: &[RunInfo]) -> Vec<OpenRun> {
        let open = |run: &RunInfo| {
            self.0
                .entry((std::ptr::from_ref(disk).addr(), run.id))
                .or_insert_with(|| Run::open(disk, run).map(Arc::new))
                .clone()
        };
        runs.iter().map(open).collect()
    }
}

/// A position in one run.
struct Cursor {
    run: Arc<Run>,
    pages: Range<usize>,
    page: Option<(Arc<Page>, usize)>,
    head: Option<Entry>,
}

impl Cursor {
    /// Reads the next entry into `head`, if that is empty. After an error, the cursor continues after the damaged page.
    fn fill(&mut self, from: &[u8]) -> Result<(), Damage> {
        while self.head.is_none() {
            if let Some((page, at)) = &mut self.page
                && let Some(entry) = page.entry(*at)
            {
                *at += 1;
                self.head = Some(entry);
            } else if let Some(number) = self.pages.next() {
                let page = self.run.page(number)?;
                let at = page.find(from);
                self.page = Some((page, at));
            } else {
                break;
            }
        }
        Ok(())
    }
}

/// A merging iterator over runs. It yields the newest entry of each key in a range, in order, including deletions. Keys begin with their keyspace's
/// tag. Iteration can continue after an error.
pub(super) struct Merged {
    cursors: Vec<Cursor>,
    unreadable: Vec<Damage>,
    range: KeyRange,
}

impl Merged {
    pub(super) fn new(runs: &[OpenRun], range: KeyRange) -> Self {
        let cursor = |run: &Arc<Run>| Cursor {
            run: run.clone(),
            pages: run.pages(&range.from, range.to.as_deref()),
            page: None,
            head: None,
        };
        let unreadable = runs.iter().filter_map(|run| run.as_ref().err().cloned()).collect();
        Self { cursors: runs.iter().flatten().map(cursor).collect(), unreadable, range }
    }

    pub(super) fn next(&mut self) -> Result<Option<Entry>, Damage> {
        if let Some(damage) = self.unreadable.pop() {
            return Err(damage);
        }
        for cursor in &mut self.cursors {
            cursor.fill(&self.range.from)?;
        }
        // Of equal keys, `min_by_key` returns the first, which is the newest run's.
        let heads = self.cursors.iter().enumerate().rev();
        let first =
            heads.filter_map(|(at, cursor)| Some((at, &cursor.head.as_ref()?.0))).min_by_key(|(_, key)| *key);
        let Some((at, _)) = first else { return Ok(None) };
        let Some(entry) = self.cursors[at].head.take() else { return Ok(None) };
        for older in &mut self.cursors[..at] {
            older.head.take_if(|(key, _)| *key == entry.0);
        }
        Ok(self.range.contains(&entry.0).then_some(entry))
    }

    /// Returns the next key. `values` receives its entry in each run that has one, with that run's index among the readable runs.
    pub(super) fn next_in_all(
        &mut self,
        values: &mut Vec<(usize, Option<Bytes>)>,
    ) -> Result<Option<Bytes>, Damage> {
        for cursor in &mut self.cursors {
            cursor.fill(&self.range.from)?;
        }
        let first = self.cursors.iter().filter_map(|cursor| Some(&cursor.head.as_ref()?.0)).min();
        let Some(key) = first.filter(|key| self.range.contains(key)).cloned() else { return Ok(None) };
        values.clear();
        for (index, cursor) in self.cursors.iter_mut().enumerate() {
            values.extend(cursor.head.take_if(|(other, _)| *other == key).map(|(_, value)| (index, value)));
        }
        Ok(Some(key))
    }

    /// As [`Merged::next`], without deletions.
    pub(super) fn next_live(&mut self) -> Result<Option<(Bytes, Bytes)>, Damage> {
        while let Some((key, value)) = self.next()? {
            if let Some(value) = value {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }
}

/// What a read does about a page that no copy can supply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    Fail,
    /// Skip the page, and record it in [`StateView::damage`].
    Skip,
}

/// A state as a read-only [`View`], without reverse scans. Reads block their thread.
pub struct StateView {
    copies: Vec<Vec<OpenRun>>,
    on_damage: OnDamage,
    skipped: Mutex<Vec<Damage>>,
}

impl StateView {
    /// Opens the copies of one state on different disks. Whatever is damaged in one is read from another.
    pub fn open(copies: &[(Arc<dyn Disk>, State)], on_damage: OnDamage) -> Self {
        Self::open_with(&mut OpenRuns::default(), copies, on_damage)
    }

    pub(super) fn open_with(
        runs: &mut OpenRuns,
        copies: &[(Arc<dyn Disk>, State)],
        on_damage: OnDamage,
    ) -> Self {
        let copies = copies.iter().map(|(disk, state)| runs.open(&**disk, &state.runs)).collect();
        Self { copies, on_damage, skipped: Mutex::default() }
    }

    /// The damaged ranges that reads have skipped so far. Results in these ranges may have been missing or outdated.
    pub fn damage(&self) -> Vec<Damage> {
        self.skipped.lock().clone()
    }

    /// Scans one copy. After an error, `range` is what remains to be visited.
    fn scan_copy(
        &self,
        runs: &[OpenRun],
        space: Space,
        range: &mut KeyRange,
        on_damage: OnDamage,
        visit: &mut Visitor<'_>,
    ) -> Result<(), Damage> {
        let mut entries = Merged::new(runs, space.tagged_range(range));
        loop {
            let (key, value) = match entries.next_live() {
                Ok(Some((key, value))) => (key.slice(1..), value),
                Ok(None) => return Ok(()),
                Err(damage) if !damage.affects(space, range) => continue,
                Err(damage) if on_damage == OnDamage::Fail => return Err(damage),
                Err(damage) => {
                    let mut skipped = self.skipped.lock();
                    if !skipped.contains(&damage) {
                        skipped.push(damage);
                    }
                    continue;
                }
            };
            key[..].clone_into(&mut range.from);
            range.from.push(0);
            match visit(&key, &value) {
                Step::Next => {}
                Step::Stop => return Ok(()),
                Step::Seek(target) => {
                    *range = range.narrowed(target, Direction::Forward);
                    entries = Merged::new(runs, space.tagged_range(range));
                }
            }
        }
    }
}

impl View for StateView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        let mut found = None;
        self.scan(space, &KeyRange::new(key, [key, &[0]].concat()), Direction::Forward, &mut |_, value| {
            found = Some(value.clone());
            Step::Stop
        })?;
        Ok(found)
    }

    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError> {
        let mirror_error = |reason: String| MetaError::Mirror { reason };
        if direction == Direction::Reverse {
            return Err(mirror_error("it does not support reverse scans".into()));
        }
        let mut range = range.clone();
        loop {
            let (start, mut failures) = (range.from.clone(), Vec::new());
            for runs in &self.copies {
                match self.scan_copy(runs, space, &mut range, OnDamage::Fail, visit) {
                    Ok(()) => return Ok(()),
                    Err(damage) => failures.push((runs, damage)),
                }
            }
            if range.from == start {
                let least_damaged = failures.iter().min_by_key(|(_, damage)| damage.to.is_none());
                let (runs, _) = least_damaged.ok_or_else(|| mirror_error("no disk has this state".into()))?;
                return self
                    .scan_copy(runs, space, &mut range, self.on_damage, visit)
                    .map_err(|damage| mirror_error(damage.to_string()));
            }
        }
    }
}
