//! Reads the values that each key has had in all recovery points, in one pass. Points share most of their files (*runs*), so each file is read once.

use super::catalog::State;
use super::view::{Merged, OpenRun, OpenRuns};
use crate::disk::Disk;
use crate::meta::{KeyRange, Space};
use bytes::Bytes;
use std::cell::Cell;
use std::sync::Arc;

pub(super) struct Timeline {
    /// The distinct readable runs of all points.
    runs: Vec<OpenRun>,
    /// Newest first.
    points: Vec<TimelinePoint>,
    /// Something was unreadable, and was skipped.
    is_damaged: Cell<bool>,
}

pub(super) struct TimelinePoint {
    pub(super) id: u64,
    pub(super) taken_ms: u64,
    /// The position of each run in this point, if it has that run. The last run that has a key decides its value.
    ranks: Vec<Option<usize>>,
}

/// A position in a range of keys.
pub(super) struct Cursor<'a> {
    timeline: &'a Timeline,
    merged: Merged,
    key: Option<Bytes>,
    values: Vec<(usize, Option<Bytes>)>,
}

impl Timeline {
    /// Opens one copy of each point. They must be given newest first. Blocks its thread.
    pub(super) fn open(points: &[&(Arc<dyn Disk>, State)]) -> Self {
        let (mut opener, mut runs, mut is_damaged) = (OpenRuns::default(), Vec::<OpenRun>::new(), false);
        let mut describe = |(disk, state): &(Arc<dyn Disk>, State)| {
            let mut ranks = Vec::new();
            for (rank, run) in opener.open(&**disk, &state.runs).into_iter().enumerate() {
                let Ok(run) = run else {
                    is_damaged = true;
                    continue;
                };
                let known = runs.iter().flatten().position(|other| Arc::ptr_eq(other, &run));
                let index = known.unwrap_or(runs.len());
                runs.extend(known.is_none().then_some(Ok(run)));
                ranks.resize(runs.len(), None);
                ranks[index] = Some(rank);
            }
            TimelinePoint { id: state.id, taken_ms: state.taken_ms, ranks }
        };
        let points = points.iter().map(|point| describe(point)).collect();
        Self { runs, points, is_damaged: is_damaged.into() }
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged.get()
    }

    pub(super) fn cursor(&self, space: Space, range: &KeyRange) -> Cursor<'_> {
        let merged = Merged::new(&self.runs, space.tagged_range(range));
        let mut cursor = Cursor { timeline: self, merged, key: None, values: Vec::new() };
        cursor.advance();
        cursor
    }
}

impl Cursor<'_> {
    /// `None` at the end of the range.
    pub(super) fn key(&self) -> Option<&Bytes> {
        self.key.as_ref()
    }

    pub(super) fn advance(&mut self) {
        self.key = loop {
            match self.merged.next_in_all(&mut self.values) {
                Ok(key) => break key.map(|key| key.slice(1..)),
                Err(_) => self.timeline.is_damaged.set(true),
            }
        };
    }

    /// The values that the key has in any run.
    pub(super) fn values(&self) -> impl Iterator<Item = &Bytes> {
        self.values.iter().filter_map(|(_, value)| value.as_ref())
    }

    /// The key's value in each point, newest first.
    pub(super) fn history(&self) -> impl Iterator<Item = (&TimelinePoint, Option<&Bytes>)> {
        self.timeline.points.iter().map(|point| {
            let ranked =
                self.values.iter().filter_map(|(run, value)| Some(((*point.ranks.get(*run)?)?, value)));
            (point, ranked.max_by_key(|(rank, _)| *rank).and_then(|(_, value)| value.as_ref()))
        })
    }
}
