//! The node's record of its recovery points, and the rules by which they age and expire. The rules do no I/O.
//!
//! *Daily* points are taken on a schedule, and *extra* points on request. A point begins to *age* once a later daily point is stored. Its age is
//! measured by two clocks, the wall clock and the node's running time, and it expires when both reach the retention period.
//!
//! An *hourly* point begins to age once any later point is stored, and lasts only a day. A second record says which points are hourly, so that
//! release 0.5 can read the first. Without it, they count as extra points.
//!
//! A point is deleted from the disks only when it is listed as released here. An unknown point on a disk is added to the record, so losing the record
//! or rolling it back can only keep points longer.

use super::catalog::{Catalog, State};
use crate::meta::{Batch, Engine, MetaError, Space, View};
use hayloft_common::codec::{self, Format};
use hayloft_proto_rpc::message::recovery::RecoveryPoint;
use serde::{Deserialize, Serialize};

/// The key of the record in [`Space::Node`].
pub const KEY: &[u8] = b"recovery";
/// The number of released points that are remembered, so that they are not imported again from a disk that was offline or read-only.
const MAX_RELEASED: usize = 256;
pub(super) const HOURLY_KEY: &[u8] = b"recovery: hourly";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Point {
    pub(super) id: u64,
    pub(super) sequence: u64,
    pub(super) taken_ms: u64,
    pub(super) is_daily: bool,
    /// Whether at least one disk has stored the point.
    pub(super) is_written: bool,
    /// The wall clock when it began to age, and the node's running time since then.
    age: Option<(u64, u64)>,
    pub(super) retained_bytes: u64,
    #[serde(skip)]
    pub(super) is_hourly: bool,
}

impl Point {
    pub(super) fn is_aging(&self) -> bool {
        self.age.is_some()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Schedule {
    /// The database ID and the sequence number of the newest [`State`].
    pub(super) database: u64,
    pub(super) sequence: u64,
    /// Whether an operator has asked for points.
    pub(super) is_requested: bool,
    /// The wall clock at the last daily point or at the node's installation, and its running time since then.
    pub(super) last_daily: Option<(u64, u64)>,
    /// The points, in the order in which they were added.
    pub(super) points: Vec<Point>,
    released: Vec<u64>,
    /// Kept apart, so that the many hourly points do not displace the others.
    #[serde(skip)]
    released_hourly: Vec<u64>,
}

/// The IDs of the hourly points.
#[derive(Serialize, Deserialize)]
struct HourlyRecord {
    points: Vec<u64>,
    released: Vec<u64>,
}

impl Format for HourlyRecord {
    const NAME: &'static str = "record of hourly points";
}

impl Format for Schedule {
    const NAME: &'static str = "record of recovery points";
}

impl Schedule {
    /// A new node counts its first interval from `installed_ms`, because it has no data yet.
    pub(super) fn new(database: u64, installed_ms: Option<u64>) -> Self {
        Self { database, last_daily: installed_ms.map(|ms| (ms, 0)), ..Self::default() }
    }

    pub(super) fn load(view: &dyn View) -> Result<Option<Self>, MetaError> {
        let corrupt = |error| MetaError::corrupt("the record of recovery points", error);
        let Some(stored) = view.get(Space::Node, KEY)? else { return Ok(None) };
        let mut schedule: Self = codec::decode(&stored).map_err(corrupt)?;
        if let Some(stored) = view.get(Space::Node, HOURLY_KEY)? {
            let hourly: HourlyRecord = codec::decode(&stored).map_err(corrupt)?;
            schedule.points.iter_mut().for_each(|point| point.is_hourly = hourly.points.contains(&point.id));
            schedule.released_hourly = hourly.released;
        }
        Ok(Some(schedule))
    }

    pub(super) fn to_batch(&self) -> Batch {
        let points: Vec<u64> =
            self.points.iter().filter(|point| point.is_hourly).map(|point| point.id).collect();
        let mut batch = Batch::of_put(Space::Node, KEY, codec::encode(self));
        if !points.is_empty() || !self.released_hourly.is_empty() {
            let hourly = HourlyRecord { points, released: self.released_hourly.clone() };
            batch.extend(Batch::of_put(Space::Node, HOURLY_KEY, codec::encode(&hourly)));
        }
        batch
    }

    pub(super) fn has_point(&self, id: u64) -> bool {
        self.points.iter().any(|point| point.id == id)
    }

    /// Whether the state `id` is or was a point.
    pub(super) fn has_listed(&self, id: u64) -> bool {
        self.has_point(id) || self.released.contains(&id) || self.released_hourly.contains(&id)
    }

    pub(super) fn add(&mut self, state: &State, is_daily: bool) {
        self.points.push(Point {
            id: state.id,
            sequence: state.sequence,
            taken_ms: state.taken_ms,
            is_daily,
            is_written: false,
            age: None,
            retained_bytes: 0,
            is_hourly: false,
        });
    }

    pub(super) fn add_hourly(&mut self, state: &State) {
        self.add(state, false);
        if let Some(point) = self.points.last_mut() {
            point.is_hourly = true;
        }
    }

    /// Whether `state` is the current or an earlier state of this database.
    pub(super) fn continues(&self, state: &State) -> bool {
        state.database == self.database && state.sequence <= self.sequence
    }

    /// Adds the points in a disk's catalog that this record lacks. A state that is not part of this database's history also becomes a point,
    /// because it may be the only copy of that metadata.
    pub(super) fn import(&mut self, catalog: &Catalog) {
        for state in &catalog.states {
            if (state.is_point || !self.continues(state)) && !self.has_listed(state.id) {
                self.add(state, false);
            }
        }
        self.sequence = catalog.states.iter().map(|state| state.sequence).fold(self.sequence, u64::max);
    }

    /// Records that a disk has the point `id`. A daily point lets the earlier ones begin to age.
    pub(super) fn mark_written(&mut self, id: u64, now_ms: u64) {
        let Some(index) = self.points.iter().position(|point| point.id == id && !point.is_written) else {
            return;
        };
        self.points[index].is_written = true;
        for point in self.points[..index].iter_mut().filter(|point| point.is_hourly) {
            point.age.get_or_insert((now_ms, 0));
        }
        if self.points[index].is_daily {
            self.last_daily = Some((self.points[index].taken_ms, 0));
            self.begin_aging(index, now_ms);
        }
    }

    /// At startup, turns points whose write was interrupted into extra points, because an offline disk may have stored them. They are forgotten
    /// once all disks are known to lack them.
    pub(super) fn keep_interrupted(&mut self) {
        for point in self.points.iter_mut().filter(|point| !point.is_written) {
            (point.is_written, point.is_daily) = (true, false);
        }
    }

    /// Lets the first `count` points age.
    pub(super) fn begin_aging(&mut self, count: usize, now_ms: u64) {
        for point in self.points.iter_mut().take(count) {
            point.age.get_or_insert((now_ms, 0));
        }
    }

    pub(super) fn add_running_time(&mut self, elapsed_ms: u64) {
        let ages = self.points.iter_mut().filter_map(|point| point.age.as_mut());
        for (_, running_ms) in ages.chain(&mut self.last_daily) {
            *running_ms = running_ms.saturating_add(elapsed_ms);
        }
    }

    /// The time until the next daily point. It is due when either clock has advanced by the interval, because an early point costs only space.
    pub(super) fn next_daily_in_ms(&self, now_ms: u64, interval_ms: u64) -> u64 {
        self.last_daily.map_or(0, |(wall_ms, running_ms)| {
            interval_ms.saturating_sub(now_ms.saturating_sub(wall_ms).max(running_ms))
        })
    }

    /// Makes the next daily point due within `delay_ms`.
    pub(super) fn hasten(&mut self, delay_ms: u64, interval_ms: u64) {
        if let Some((_, running_ms)) = &mut self.last_daily {
            *running_ms = interval_ms.saturating_sub(delay_ms).max(*running_ms);
        }
    }

    pub(super) fn has_had_daily_point(&self) -> bool {
        !self.released.is_empty() || self.points.iter().any(|point| point.is_daily)
    }

    /// Whether the present interval began with [`Schedule::release_early`].
    pub(super) fn follows_release(&self) -> bool {
        !(self.released.is_empty() && self.released_hourly.is_empty())
            && self
                .last_daily
                .is_some_and(|(wall_ms, _)| self.points.iter().all(|point| point.taken_ms != wall_ms))
    }

    /// The points that have aged enough by both clocks. Wall-clock age is an absolute difference, so that a point whose start time came from a clock
    /// that was years ahead still expires.
    pub(super) fn expired(&self, now_ms: u64, min_wall_ms: u64, min_running_ms: u64) -> Vec<u64> {
        let has_expired = |(wall_ms, running_ms): (u64, u64)| {
            now_ms.abs_diff(wall_ms) >= min_wall_ms && running_ms >= min_running_ms
        };
        self.points.iter().filter(|point| point.age.is_some_and(has_expired)).map(|point| point.id).collect()
    }

    pub(super) fn release(&mut self, ids: &[u64]) {
        for point in self.points.extract_if(.., |point| ids.contains(&point.id)) {
            let released = if point.is_hourly { &mut self.released_hourly } else { &mut self.released };
            released.push(point.id);
            released.drain(..released.len().saturating_sub(MAX_RELEASED));
        }
    }

    /// Releases the hourly points that have aged for `retention_ms`, and returns whether there were any.
    pub(super) fn expire_hourly(&mut self, now_ms: u64, retention_ms: u64) -> bool {
        let mut expired = self.expired(now_ms, retention_ms, retention_ms);
        expired.retain(|id| self.points.iter().any(|point| point.id == *id && point.is_hourly));
        self.release(&expired);
        !expired.is_empty()
    }

    /// Also restarts the daily interval. A full node's daily point is usually overdue, and would retain all that the owner deletes next.
    pub(super) fn release_early(&mut self, ids: &[u64], now_ms: u64) {
        self.release(ids);
        self.last_daily = Some((now_ms, 0));
    }

    /// The points that a disk has stored, oldest first.
    pub(super) fn list(&self) -> Vec<RecoveryPoint> {
        let describe = |point: &Point| RecoveryPoint {
            id: point.id,
            taken_ms: point.taken_ms,
            is_daily: point.is_daily,
            aged_ms: point.age.map(|(_, running_ms)| running_ms),
            retained_bytes: point.retained_bytes,
            is_hourly: point.is_hourly,
        };
        let mut points: Vec<_> = self.points.iter().filter(|point| point.is_written).map(describe).collect();
        points.sort_by_key(|point| point.taken_ms);
        points
    }
}

/// The [`State::sequence`] of the last state that was taken of this database.
pub fn sequence(view: &dyn View) -> Result<u64, MetaError> {
    Ok(Schedule::load(view)?.unwrap_or_default().sequence)
}

/// The recovery points of a stopped node.
pub fn list_stopped(engine: &dyn Engine) -> Result<Vec<RecoveryPoint>, MetaError> {
    Ok(Schedule::load(engine)?.unwrap_or_default().list())
}

/// Releases points of a stopped node. The node frees their space after its next start.
pub fn release_stopped(engine: &dyn Engine, ids: &[u64]) -> Result<(), MetaError> {
    let Some(mut schedule) = Schedule::load(engine)? else { return Ok(()) };
    // Only running time counts towards the next point, however long the node stays stopped.
    schedule.release_early(ids, u64::MAX);
    engine.commit(schedule.to_batch(), true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::memory::MemoryDisk;

    #[test]
    fn an_hourly_point_ages_from_the_next_point_and_is_an_extra_one_without_its_record() {
        let (engine, mut schedule) = (MemoryDisk::new().open().unwrap(), Schedule::new(1, Some(0)));
        for id in [1, 2] {
            schedule.add_hourly(&State { id, ..State::default() });
            schedule.mark_written(id, 10 * id);
        }
        engine.commit(schedule.to_batch(), true).unwrap();
        assert_eq!(Schedule::load(&engine).unwrap().unwrap(), schedule);
        let old: Schedule = codec::decode(&engine.get(Space::Node, KEY).unwrap().unwrap()).unwrap();
        assert!(old.points.len() == 2 && old.points.iter().all(|point| !point.is_hourly && !point.is_daily));
        assert!(!schedule.expire_hourly(1000, 100), "the node has not run for so long");
        schedule.add_running_time(100);
        assert!(!schedule.expire_hourly(119, 100) && schedule.expire_hourly(120, 100));
        assert!(schedule.has_point(2) && !schedule.has_point(1) && schedule.has_listed(1));
    }

    #[test]
    fn an_overdue_point_is_not_taken_right_after_a_release() {
        let (engine, mut running) = (MemoryDisk::new().open().unwrap(), Schedule::new(1, Some(0)));
        assert_eq!(running.next_daily_in_ms(500, 100), 0);
        engine.commit(running.to_batch(), true).unwrap();
        release_stopped(&engine, &[]).unwrap();
        running.release_early(&[], 500);
        for mut schedule in [running, Schedule::load(&engine).unwrap().unwrap()] {
            schedule.add_running_time(30);
            assert_eq!(schedule.next_daily_in_ms(530, 100), 70);
        }
    }
}
