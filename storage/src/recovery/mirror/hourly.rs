//! Hourly points, which keep for a day whatever has existed for an hour.
//!
//! One is due an *hour* after the first change that no point has, so a deletion never causes the point that follows it at once. They cause no I/O on
//! an idle node: the newest state, which the disks already have, becomes the point, and expired ones wait for the next write.

use super::{Inner, Mirror};
use crate::recovery::schedule::Schedule;
use hayloft_common::planted::PlantedBug;
use std::time::Duration;

/// The hours in an interval. One more than a day has leaves time to write the point.
const HOURS: u64 = 25;
const MIN_HOLD: Duration = Duration::from_secs(10);

impl Mirror {
    pub(super) fn hour(&self) -> Duration {
        Duration::from_millis(self.interval_ms / HOURS)
    }

    /// Whether no disk has space to spare for short-lived data.
    pub(super) fn is_low_on_space(&self) -> bool {
        self.node.blocks.store.disks().iter().filter(|disk| disk.writable).all(|disk| disk.is_low_on_space)
    }

    /// Returns whether the next state must be written as an hourly point. Otherwise it makes the newest state one, if that is due.
    pub(super) fn plan_hourly_point(&self, inner: &mut Inner) -> bool {
        let (env, schedule) = (&self.node.env, &inner.schedule);
        let is_paused = self.is_low_on_space()
            || schedule.follows_release()
            || self.node.control.planted.has(PlantedBug::NoHourlyPoints);
        let Some(last) = schedule.points.last().copied().filter(|last| last.is_written && !is_paused) else {
            return false;
        };
        let (is_changing, has_changed) = (
            self.engine.has_data_changes(),
            inner.catalogs().any(|catalog| catalog.has_changed_since(last.id)),
        );
        if !is_changing && !has_changed {
            // A disk may still be writing the change.
            inner.hourly_due_at.take_if(|_| inner.unwritten.is_none());
            return false;
        }
        // The time of the first change is lost in a restart. It was after the last point.
        let waited = if inner.is_first_state {
            Duration::from_millis(env.wall_millis().abs_diff(last.taken_ms))
        } else {
            Duration::ZERO
        };
        if env.now() < *inner.hourly_due_at.get_or_insert(env.now() + self.hour().saturating_sub(waited)) {
            return false;
        }
        // After a restart, the database may have a deletion that the newest state lacks.
        if is_changing && !inner.is_first_state {
            return true;
        }
        let newest = inner
            .catalogs()
            .filter_map(|catalog| catalog.newest().cloned())
            .max_by_key(|state| state.sequence);
        let is_current = |sequence| inner.is_first_state || sequence == inner.schedule.sequence;
        let newest = newest.filter(|state| is_current(state.sequence) && state.sequence > last.sequence);
        if let Some(state) =
            newest.filter(|state| inner.schedule.continues(state) && !inner.schedule.has_listed(state.id))
        {
            inner.schedule.add_hourly(&state);
            inner.schedule.mark_written(state.id, env.wall_millis());
            (inner.hourly_due_at, inner.unsaved_point) = (None, Some(state.id));
        }
        false
    }

    /// Overdue points expire with the next write, which may be the first of the restore that reads them. So they stay for an hour after a read,
    /// unless twice the usual number has piled up.
    pub(super) fn is_being_read(&self, inner: &Inner) -> bool {
        let count = inner.schedule.points.iter().filter(|point| point.is_hourly).count() as u64;
        count < 2 * HOURS
            && inner.last_read.is_some_and(|at| self.node.env.now() < at + self.hour().max(MIN_HOLD))
    }

    /// Returns whether any point expired.
    pub(super) fn expire_hourly(&self, schedule: &mut Schedule) -> bool {
        !self.is_frozen()
            && schedule.expire_hourly(self.node.env.wall_millis(), self.interval_ms.min(self.retention_ms))
    }

    /// As [`Mirror::point_ids`], without an hourly point that only memory lists. Nothing was released since its state, so it needs no retained block.
    pub(crate) fn saved_point_ids(&self) -> Vec<u64> {
        let inner = self.inner.lock();
        inner
            .schedule
            .points
            .iter()
            .map(|point| point.id)
            .filter(|id| Some(*id) != inner.unsaved_point)
            .collect()
    }
}
