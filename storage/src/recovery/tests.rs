//! Tests the metadata mirror against a simple model, under crashes and corruption, and tests the expiry rules of recovery points.

use super::catalog::{Catalog, State, run_path};
use super::changes::{MAX_BYTES, RecordingEngine};
use super::disk_copy::{Backlog, DiskCopy, LaterState, Scans, Update};
use super::schedule::Schedule;
use super::{OnDamage, RecoveryError, StateView};
use crate::disk::{Disk, MemoryDisk};
use crate::meta::{Batch, Direction, Engine as _, KeyRange, MetaError, Space, Step, View, memory};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::ClusterId;
use hayloft_common::schema::TableId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const SPACES: [Space; 3] = [Space::Table(TableId::Object), Space::BlockIndex, Space::Node];
const KEYS: u64 = 400;

type Contents = BTreeMap<(Space, Bytes), Bytes>;

fn contents(view: &dyn View) -> Result<Contents, MetaError> {
    let mut all = Contents::new();
    for space in SPACES {
        view.for_each(space, &KeyRange::all(), &mut |key, value| {
            assert!(all.insert((space, key.clone()), value.clone()).is_none());
        })?;
    }
    Ok(all)
}

fn view_of(disks: &[&Arc<MemoryDisk>], state: &State, on_damage: OnDamage) -> StateView {
    let copies: Vec<_> =
        disks.iter().map(|disk| (Arc::clone(disk) as Arc<dyn Disk>, state.clone())).collect();
    StateView::open(&copies, on_damage)
}

/// An engine, its mirror, and what each state must contain.
struct Model {
    random: u64,
    engine: Arc<RecordingEngine>,
    disk: Arc<MemoryDisk>,
    copy: Arc<DiskCopy>,
    states: BTreeMap<u64, Contents>,
    points: BTreeSet<u64>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let disk = Arc::new(MemoryDisk::new("disk"));
        disk.create_dir("").unwrap();
        let engine = RecordingEngine::new(Arc::new(memory::MemoryDisk::new().open().unwrap()));
        let copy = DiskCopy::open(disk.clone(), Arc::default()).unwrap().into();
        Self { random: seed, engine, disk, copy, states: BTreeMap::new(), points: BTreeSet::new() }
    }

    fn random_below(&mut self, limit: u64) -> u64 {
        self.random = u64::from_le_bytes(*Hash::of(&self.random.to_le_bytes()).0.first_chunk().unwrap());
        self.random % limit
    }

    fn change(&mut self, count: u64) {
        for _ in 0..count {
            let (space, key) = (SPACES[self.random_below(3) as usize], self.random_below(KEYS).to_string());
            let batch = match self.random_below(4) {
                0 => Batch::of_delete(space, key),
                size => {
                    Batch::of_put(space, key, vec![self.random_below(256) as u8; (size as usize - 1) * 400])
                }
            };
            self.engine.commit(batch, false).unwrap();
        }
    }

    /// Takes a state that keeps `points`, and adds it to them if it is a point.
    fn take_state(&mut self, points: &mut BTreeSet<u64>, is_point: bool) -> (LaterState, Scans) {
        let id = self.random_below(u64::MAX);
        let (snapshot, changes) = self.engine.take_changes(Batch::new()).unwrap();
        self.states.insert(id, contents(&*snapshot).unwrap());
        points.extend(is_point.then_some(id));
        let update = Update {
            state: State { id, is_point, ..State::default() },
            database_bytes: 0,
            points: points.clone(),
            cluster: ClusterId::default(),
            node_key: Vec::new(),
        };
        ((Arc::new(update), vec![Arc::new(changes)]), Scans::of(&*snapshot))
    }

    fn write(&mut self, backlog: Backlog, is_point: bool) -> Result<(), RecoveryError> {
        self.write_under_load(backlog, is_point, 0)
    }

    /// Writes a state, and takes up to `later_states` more during a comparison.
    fn write_under_load(
        &mut self,
        mut backlog: Backlog,
        is_point: bool,
        mut later_states: u64,
    ) -> Result<(), RecoveryError> {
        let mut points = self.points.clone();
        let ((update, changes), scans) = self.take_state(&mut points, is_point);
        backlog.append(Backlog::Changes(changes));
        self.copy.clone().update(&update, &backlog, scans, || {
            later_states = later_states.checked_sub(1)?;
            self.change(20);
            let is_point = self.random_below(3) == 0;
            Some(self.take_state(&mut points, is_point).0)
        })?;
        self.points = points;
        loop {
            let run = self.random_below(u64::MAX);
            if !self.copy.merge(run, u64::MAX)? {
                return Ok(());
            }
        }
    }

    fn newest(&self) -> State {
        self.copy.catalog().newest().unwrap().clone()
    }

    fn check(&self) {
        let catalog = Catalog::load(&*self.disk).unwrap().unwrap_or_default();
        assert!(self.points.iter().all(|id| catalog.state(*id).is_some_and(|state| state.is_point)));
        for state in &catalog.states {
            assert_eq!(
                contents(&view_of(&[&self.disk], state, OnDamage::Fail)).unwrap(),
                self.states[&state.id]
            );
        }
    }
}

#[test]
fn every_state_matches_its_snapshot_across_merges_releases_and_crashes() {
    for seed in 0..8 {
        let mut model = Model::new(seed);
        for _ in 0..40 {
            let (count, is_point) = (1 << model.random_below(8), model.random_below(4) == 0);
            model.change(count);
            if model.points.len() > 3 {
                model.points.pop_first();
            }
            if model.random_below(2) == 0 {
                let operations = model.random_below(50);
                model.disk.crash_after(operations);
            }
            let backlog = match model.random_below(20) {
                0 => Backlog::Rewrite,
                1..6 => Backlog::Compare,
                _ => Backlog::NONE,
            };
            let later_states = model.random_below(4);
            let written = model.write_under_load(backlog, is_point, later_states);
            model.disk.crash(model.random);
            model.copy = DiskCopy::open(model.disk.clone(), Arc::default()).unwrap().into();
            model.check();
            if written.is_err() {
                model.write(Backlog::Compare, false).unwrap();
                assert_eq!(model.disk.files().len(), model.copy.catalog().run_sizes().len() + 1);
            }
            assert_eq!(model.states[&model.newest().id], contents(&*model.engine).unwrap());
        }
    }
}

#[test]
fn lookups_ranges_and_seeks_match_the_engine() {
    let mut model = Model::new(1);
    for count in [1500, 300, 50] {
        model.change(count);
        model.write(Backlog::NONE, true).unwrap();
    }
    let view = view_of(&[&model.disk], &model.newest(), OnDamage::Fail);
    for space in SPACES {
        for key in (0..KEYS).map(|key| key.to_string().into_bytes()) {
            assert_eq!(view.get(space, &key), model.engine.get(space, &key));
            let visited = |view: &dyn View| {
                let mut keys = Vec::new();
                let mut visit = |key: &Bytes, _: &Bytes| {
                    keys.push(key.clone());
                    Step::Seek([key, &b"5"[..]].concat())
                };
                view.scan(space, &KeyRange::prefix(&key), Direction::Forward, &mut visit).unwrap();
                keys
            };
            assert_eq!(visited(&view), visited(&*model.engine));
        }
    }
}

#[test]
fn a_point_costs_only_what_changed_and_deleted_entries_are_reclaimed() {
    let mut model = Model::new(2);
    model.change(3000);
    model.write(Backlog::NONE, true).unwrap();
    let (base, bytes) = (model.newest().runs[0], model.disk.used());
    for step in 0..70 {
        model.change(1);
        model.write(if step % 7 == 0 { Backlog::Compare } else { Backlog::NONE }, step % 10 == 9).unwrap();
    }
    assert!(model.newest().runs[0] == base && model.newest().runs.len() == 8);
    assert!(model.disk.used() < bytes + bytes / 8);
    for (space, key) in contents(&*model.engine).unwrap().into_keys() {
        model.engine.commit(Batch::of_delete(space, key), false).unwrap();
    }
    model.points.clear();
    model.write(Backlog::NONE, false).unwrap();
    assert_eq!(model.newest().runs, []);
}

#[test]
fn changes_that_exceed_the_buffer_or_meet_a_full_disk_are_not_lost() {
    let mut model = Model::new(3);
    model.change(100);
    model.write(Backlog::NONE, true).unwrap();
    model.change(100);
    for len in [MAX_BYTES, 1] {
        model.engine.commit(Batch::of_put(Space::Node, "large", vec![0; len]), false).unwrap();
    }
    model.write(Backlog::NONE, false).unwrap();
    model.disk.set_capacity(model.disk.used() + 100);
    model.change(100);
    assert!(matches!(model.write(Backlog::NONE, true), Err(RecoveryError::NoSpace { .. })));
    model.check();
}

#[test]
fn a_comparison_stores_the_states_taken_meanwhile_or_leaves_no_files() {
    let mut model = Model::new(5);
    model.change(3000);
    model.write_under_load(Backlog::Compare, true, 3).unwrap();
    assert_eq!(model.states.len(), 4);
    assert_eq!(model.states[&model.newest().id], contents(&*model.engine).unwrap());
    model.check();
    let used = model.disk.used();
    model.disk.set_capacity(used + used / 2);
    assert!(matches!(model.write_under_load(Backlog::Rewrite, false, 3), Err(RecoveryError::NoSpace { .. })));
    assert_eq!((model.states.len(), model.disk.used()), (8, used));
    model.check();
}

#[test]
fn corruption_is_read_from_another_disk_or_reported_exactly_and_then_repaired() {
    let mut model = Model::new(4);
    for count in [1000, 200] {
        model.change(count);
        model.write(Backlog::NONE, false).unwrap();
    }
    let (state, expected) = (model.newest(), contents(&*model.engine).unwrap());
    for seed in 0..30 {
        let damaged = Arc::new(model.disk.copy());
        damaged.corrupt_random_file(seed).unwrap();
        assert_eq!(Catalog::load(&*damaged).unwrap().unwrap(), *model.copy.catalog());
        assert_eq!(contents(&view_of(&[&damaged, &model.disk], &state, OnDamage::Fail)).unwrap(), expected);
        let view = view_of(&[&damaged], &state, OnDamage::Skip);
        let (found, damage) = (contents(&view).unwrap(), view.damage());
        for entry @ (space, key) in expected.keys().chain(found.keys()) {
            let range = KeyRange::new(&key[..], [key, &[0][..]].concat());
            assert!(found.get(entry) == expected.get(entry) || damage[0].affects(*space, &range));
        }
        assert!(damage.len() <= 1 && found.len() > expected.len() * 8 / 10);
        assert_eq!(contents(&view_of(&[&damaged], &state, OnDamage::Fail)).is_ok(), damage.is_empty());
    }
    let run = state.runs[0];
    assert!(
        model.disk.truncate_file(&run_path(run.id), run.index_offset)
            && model.disk.flip_bit("recovery/catalog", 100)
    );
    model.check();
    assert!(model.disk.flip_bit(&run_path(run.id), 100));
    model.write_under_load(Backlog::Compare, false, 3).unwrap();
    model.check();
}

fn add_point(schedule: &mut Schedule, id: u64, is_daily: bool) {
    schedule.add(&State { id, ..State::default() }, is_daily);
}

#[test]
fn a_point_ages_only_after_a_later_daily_one_is_stored_and_by_both_clocks() {
    let mut schedule = Schedule::default();
    for (id, is_daily) in [(1, true), (2, false)] {
        add_point(&mut schedule, id, is_daily);
        schedule.mark_written(id, 0);
    }
    add_point(&mut schedule, 3, true);
    schedule.add_running_time(1000);
    assert!(schedule.expired(1000, 7, 7).is_empty());
    schedule.mark_written(3, 1000);
    schedule.add_running_time(6);
    assert!(schedule.expired(9999, 7, 7).is_empty());
    schedule.add_running_time(1);
    assert!(schedule.expired(1006, 7, 7).is_empty());
    assert_eq!(schedule.expired(1007, 7, 7), [1, 2]);
}

#[test]
fn unknown_points_and_foreign_states_are_kept_unless_they_were_released() {
    let mut schedule = Schedule::new(9, None);
    schedule.sequence = 5;
    let state =
        |id, database, sequence, is_point| State { id, database, sequence, is_point, ..State::default() };
    let states =
        vec![state(1, 9, 1, true), state(2, 9, 5, false), state(3, 9, 6, false), state(4, 8, 1, false)];
    let catalog = Catalog { states, ..Catalog::default() };
    schedule.import(&catalog);
    assert_eq!(schedule.points.iter().map(|point| point.id).collect::<Vec<_>>(), [1, 3, 4]);
    schedule.release(&[1, 3, 4]);
    schedule.import(&catalog);
    assert_eq!(schedule.points, []);
}

#[test]
fn the_stored_formats_are_stable() {
    crate::golden::check::<Catalog>();
    crate::golden::check::<Schedule>();
    crate::golden::check::<super::incidents::Incidents>();
}
