//! Drives the metadata mirror, the copy of a running node's metadata on its data disks.
//!
//! It decides when to write a snapshot of the metadata (a *state*), which states to keep as recovery *points*, and when points expire. *Daily*
//! points are taken on a schedule, and *extra* points on request. A point begins to *age* towards its expiry once a later daily point is stored.

mod automatic;
mod erasure;
mod hourly;
mod moves;
mod reads;
mod reports;

use super::catalog::{Catalog, State};
use super::changes::RecordingEngine;
use super::disk_copy::{Backlog, Update};
use super::disk_task::DiskTask;
use super::error::RecoveryError;
use super::incidents::Incidents;
use super::points::{OpenPoint, PointCopies, Points};
use super::schedule::{Point, Schedule};
use crate::blocks::DiskId;
use crate::completeness::Tracker;
use crate::disk::Disk;
use crate::forecast::{History, Sizes};
use crate::meta::{Engine as _, MetaError};
use crate::node::Node;
use crate::tables::read::has_client_data;
use futures::future::join_all;
use hayloft_common::config::WorkerSettings;
use hayloft_common::config::bandwidth::TimeRange;
use hayloft_common::hash::Hash;
use hayloft_common::planted::PlantedBug;
use hayloft_proto_rpc::message::point::Trigger;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The delay for batching changes. A crash and restart can double it, which still keeps the mirror less than a minute behind.
const WRITE_DELAY: Duration = Duration::from_secs(20);
/// How long a caller waits for the disks. Slower ones finish in the background.
const DISK_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a new point waits for its first disk, which may have to spin up.
const POINT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of extra points. Further requests are refused: evicting an older point would let a remote caller cut its retention short.
const MAX_EXTRA_POINTS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum StateKind {
    Newest,
    DailyPoint,
    ExtraPoint,
    HourlyPoint,
    /// With its ID.
    AutomaticPoint(u64),
}

/// The mirror's mutable state. Times are on the monotonic clock.
struct Inner {
    schedule: Schedule,
    /// Saved with each state, so that it never wakes a disk by itself.
    history: History,
    incidents: Incidents,
    disks: BTreeMap<DiskId, Arc<DiskTask>>,
    /// When uptime was last added to the recovery points' ages.
    counted_ms: u64,
    /// When the first change after the last state was noticed.
    changed_at: Option<Duration>,
    /// When the oldest change that no disk has stored was noticed, and the sequence number of the first state that includes it.
    unwritten: Option<(Duration, u64)>,
    /// No state was taken since the start. The first is due at once, so that any copy of the stopped node's database is older than the mirror.
    is_first_state: bool,
    /// No daily point is taken before this: after one has failed, and for an hour after the node was idle.
    retry_daily_at: Duration,
    hourly_due_at: Option<Duration>,
    /// When a gateway last read or searched the points.
    last_read: Option<Duration>,
    /// An hourly point that neither the database nor a catalog lists yet.
    unsaved_point: Option<u64>,
    /// The digest of the roster (the cluster's member list) that was saved with the last state.
    roster: Option<Hash>,
    /// No daily point is known to have clients' data.
    awaits_first_data: bool,
    /// The points that gateways are reading, each with the time of its last use.
    open_points: BTreeMap<u64, (Arc<OpenPoint>, Duration)>,
}

impl Inner {
    fn catalogs(&self) -> impl Iterator<Item = Arc<Catalog>> {
        self.disks.values().filter_map(|disk| Some(disk.copy()?.catalog()))
    }

    /// Whether a disk may hold points that the schedule does not list. This is assumed while a catalog is loading. An unreadable catalog counts
    /// only if the schedule has no points, as after the loss of the database.
    fn may_have_unknown_points(&self) -> bool {
        let is_unreadable = |disk: &DiskTask| disk.copy().is_none() && disk.is_writable();
        self.disks
            .values()
            .any(|disk| disk.is_loading() || self.schedule.points.is_empty() && is_unreadable(disk))
    }

    /// A state on each disk that has it.
    fn copies_of(&self, id: u64) -> Vec<(Arc<dyn Disk>, State)> {
        let copies = self.disks.values().filter_map(|disk| disk.copy());
        copies.filter_map(|copy| Some((copy.disk.clone(), copy.catalog().state(id)?.clone()))).collect()
    }

    fn errors(&self) -> Vec<String> {
        self.disks.values().filter(|disk| disk.is_writable()).filter_map(|disk| disk.error()).collect()
    }

    /// Whether a new daily point would differ from the last, or would let extra points begin to age.
    fn needs_daily_point(&self) -> bool {
        let last = self.schedule.points.last();
        let mut writable =
            self.disks.values().filter(|disk| disk.is_writable()).filter_map(|disk| disk.copy());
        last.is_none_or(|point| {
            !point.is_daily
                || point.is_aging()
                || self.incidents.damaged_points.contains(&point.id)
                || writable.any(|copy| copy.catalog().has_changed_since(point.id))
        })
    }
}

pub struct Mirror {
    node: Arc<Node>,
    engine: Arc<RecordingEngine>,
    /// The `recovery_points` setting in the node's configuration, which overrides a cluster operator's request.
    configured: Option<bool>,
    interval_ms: u64,
    retention_ms: u64,
    window: Option<TimeRange>,
    inner: Mutex<Inner>,
    /// Saved with each state, so that it never wakes a disk by itself.
    pub(crate) completeness: Tracker,
    /// Serializes the operations that take a state.
    operation: Arc<tokio::sync::Mutex<()>>,
}

/// Proves that no other state is being taken. The blocking task holds a clone, because its caller may be cancelled.
type OperationGuard = Arc<tokio::sync::OwnedMutexGuard<()>>;

impl Mirror {
    /// Loads the schedule and starts to read the disks' catalogs. Must run before the node commits any job. Blocks its thread.
    pub fn open(
        node: Arc<Node>,
        engine: Arc<RecordingEngine>,
        settings: &WorkerSettings,
    ) -> Result<Arc<Self>, MetaError> {
        let env = &node.env;
        let mut schedule = Schedule::load(&*engine)?.unwrap_or_else(|| {
            Schedule::new(
                env.random_u64(),
                node.control.cluster.layout().is_empty().then(|| env.wall_millis()),
            )
        });
        schedule.keep_interrupted();
        // Retain deleted blocks from the start, because any disk may have points until its catalog has been read.
        node.blocks.store.set_retaining(true);
        let inner = Inner {
            awaits_first_data: !schedule.has_had_daily_point() || !has_client_data(&*engine)?,
            open_points: BTreeMap::new(),
            schedule,
            history: History::load(&*engine)?,
            incidents: Incidents::load(&*engine)?,
            disks: BTreeMap::new(),
            counted_ms: env.now().as_millis() as u64,
            changed_at: None,
            unwritten: None,
            is_first_state: true,
            retry_daily_at: Duration::ZERO,
            hourly_due_at: None,
            last_read: None,
            unsaved_point: None,
            roster: None,
        };
        let mirror = Arc::new(Self {
            node,
            completeness: Tracker::open(&*engine)?,
            engine,
            configured: settings.recovery_points,
            interval_ms: settings.recovery_point_interval.as_millis() as u64,
            retention_ms: settings.recovery_point_retention.as_millis() as u64,
            window: settings.maintenance_window,
            inner: Mutex::new(inner),
            operation: Arc::default(),
        });
        mirror.refresh_disks(&mut mirror.inner.lock());
        Ok(mirror)
    }

    /// Completes when so many changes are waiting that [`Mirror::step`] should run now.
    pub async fn filled(&self) {
        self.engine.filled.notified().await;
    }

    /// Expires points, and writes a state if one is due. Call it every few seconds; it does no I/O on an idle node.
    pub async fn step(self: &Arc<Self>) -> Result<(), RecoveryError> {
        let operation = self.begin(DiskTask::is_loading).await;
        self.close_unused_points();
        self.schedule_first_point(&operation).await?;
        let space = &self.node.rows.metadata_space;
        if space.check().is_err() && space.is_exhausted() {
            // Taking a state writes to the engine, which does not survive a failed write.
            return Ok(());
        }
        if let Some(kind) = self.due_state() {
            self.write(&operation, kind).await?;
        }
        if self.has_layout() {
            self.inner.lock().disks.values().for_each(DiskTask::reclaim);
        }
        Ok(())
    }

    /// Writes the current state now.
    pub async fn flush(self: &Arc<Self>) -> Result<(), RecoveryError> {
        if !self.has_layout() {
            return Ok(());
        }
        let operation = self.begin(DiskTask::is_busy).await;
        let id = self.write(&operation, StateKind::Newest).await?;
        self.check_written(id)
    }

    /// Turns recovery points on, and takes the first.
    pub async fn enable(self: &Arc<Self>) -> Result<(), RecoveryError> {
        if self.configured == Some(false) {
            return Err(RecoveryError::RefusedByHost);
        }
        let operation = self.begin(DiskTask::is_busy).await;
        {
            let schedule = &mut self.inner.lock().schedule;
            if self.is_enabled(schedule) {
                return Ok(());
            }
            (schedule.is_requested, schedule.last_daily) = (true, None);
        }
        if self.is_frozen() {
            return self.save(&operation).await;
        }
        self.write(&operation, StateKind::DailyPoint).await.map(drop)
    }

    /// Takes an extra point, and returns its ID.
    pub async fn take_point(self: &Arc<Self>) -> Result<u64, RecoveryError> {
        let operation = self.begin(DiskTask::is_busy).await;
        self.check_takes_points()?;
        let is_extra =
            |point: &&Point| !point.is_daily && !point.is_hourly && Trigger::of(point.id).is_none();
        let extra_points = self.inner.lock().schedule.points.iter().filter(is_extra).count();
        if extra_points >= MAX_EXTRA_POINTS {
            return Err(RecoveryError::TooManyPoints(extra_points));
        }
        let id = self.write(&operation, StateKind::ExtraPoint).await?;
        self.check_written(id).map(|()| id)
    }

    fn check_takes_points(&self) -> Result<(), RecoveryError> {
        if self.configured == Some(false) {
            Err(RecoveryError::RefusedByHost)
        } else if !self.is_enabled(&self.inner.lock().schedule) {
            Err(RecoveryError::Disabled)
        } else if self.is_frozen() {
            Err(RecoveryError::NoRole)
        } else {
            Ok(())
        }
    }

    /// Releases points early. The caller must have verified an order signed by the recovery key.
    pub async fn release(self: &Arc<Self>, ids: &[u64]) -> Result<(), RecoveryError> {
        let operation = self.begin(DiskTask::is_busy).await;
        self.inner.lock().schedule.release_early(ids, self.node.env.wall_millis());
        self.write(&operation, StateKind::Newest).await.map(drop)
    }

    /// Requests a comparison of every disk's mirror with the database, and starts to read the files of all points.
    pub fn request_verification(&self) {
        for disk in self.inner.lock().disks.values() {
            disk.request(Backlog::Compare);
            disk.start_check();
        }
    }

    pub fn point_ids(&self) -> Vec<u64> {
        self.inner.lock().schedule.points.iter().map(|point| point.id).collect()
    }

    /// The recovery points that may still need a block that was removed from the index before this call. Returns `None` while the list is uncertain, because a point is
    /// being written or a catalog is unread.
    pub async fn points(&self) -> Option<Points> {
        let _operation = self.begin(DiskTask::is_loading).await;
        let inner = self.inner.lock();
        let copies_of = |point: &Point| {
            point.is_written.then(|| PointCopies {
                sequence: point.sequence,
                is_hourly: point.is_hourly,
                copies: inner.copies_of(point.id),
            })
        };
        let points: Option<_> = inner.schedule.points.iter().map(copies_of).collect();
        points.filter(|_| !inner.may_have_unknown_points()).map(Points::new)
    }

    pub fn set_retained_bytes(&self, by_point: &BTreeMap<u64, u64>) {
        for point in &mut self.inner.lock().schedule.points {
            point.retained_bytes = by_point.get(&point.sequence).copied().unwrap_or(0);
        }
    }

    fn is_enabled(&self, schedule: &Schedule) -> bool {
        self.configured.unwrap_or(schedule.is_requested)
    }

    /// Whether the node has a layout. Without one it has nothing to mirror, and must not overwrite a mirror that it has yet to restore from.
    fn has_layout(&self) -> bool {
        !self.node.control.cluster.layout().is_empty()
    }

    /// Whether the node was removed. Its points then stop expiring, because it is no longer monitored and damage might go unnoticed.
    fn is_frozen(&self) -> bool {
        let (cluster, id) = (&self.node.control.cluster, self.node.id);
        !cluster.layout().has_role(id) || cluster.pool().trust().role_of(id).is_err()
    }

    /// Begins an operation, after a bounded wait for the selected disks.
    async fn begin(&self, waits_for: fn(&DiskTask) -> bool) -> OperationGuard {
        let operation = Arc::new(self.operation.clone().lock_owned().await);
        let disks: Vec<_> =
            self.inner.lock().disks.values().filter(|disk| waits_for(disk)).cloned().collect();
        self.wait_for(&disks).await;
        operation
    }

    async fn wait_for(&self, disks: &[Arc<DiskTask>]) {
        let _ = tokio::time::timeout(DISK_TIMEOUT, join_all(disks.iter().map(|disk| disk.idle()))).await;
        let mut inner = self.inner.lock();
        let now_ms = self.node.env.now().as_millis() as u64;
        let elapsed_ms = now_ms.saturating_sub(std::mem::replace(&mut inner.counted_ms, now_ms));
        if !self.is_frozen() {
            inner.schedule.add_running_time(elapsed_ms);
        }
        self.refresh_disks(&mut inner);
        self.reconcile_catalogs(&mut inner);
        self.update_incidents(&mut inner);
    }

    /// Starts a task for each new disk, and imports the points that were found on it.
    fn refresh_disks(&self, inner: &mut Inner) {
        let store = &self.node.blocks.store;
        let disks = store.disks();
        inner.disks.retain(|id, _| disks.iter().any(|disk| disk.disk == *id));
        for disk in disks.iter().filter(|disk| disk.readable) {
            inner.disks.entry(disk.disk).or_insert_with(|| {
                // Start with a full comparison: the mirror may lack changes that were buffered at a crash, or made by an offline command or an
                // earlier release.
                let backlog = if self.node.control.planted.has(PlantedBug::MirrorSkipsComparison) {
                    Backlog::NONE
                } else {
                    Backlog::Compare
                };
                DiskTask::start(disk.disk, store.clone(), self.node.env.clone(), backlog)
            });
        }
        for catalog in inner.disks.values().filter_map(|disk| disk.take_loaded()) {
            inner.schedule.import(&catalog);
        }
        let may_have_points = !inner.schedule.points.is_empty() || inner.may_have_unknown_points();
        store.set_retaining(may_have_points);
    }

    /// Records what the disks have stored, and forgets the points that none of them has.
    fn reconcile_catalogs(&self, inner: &mut Inner) {
        // Check for idle disks before reading the catalogs, so that the catalogs include the result of every finished write.
        let are_disks_idle = !inner.disks.values().any(|disk| disk.is_busy());
        let catalogs: Vec<_> = inner.catalogs().collect();
        let store = &self.node.blocks.store;
        let has_all_catalogs = catalogs.len() == store.disks().len()
            && !store.has_missing_disk()
            && store.unlisted_disks().is_empty();
        let written =
            catalogs.iter().filter_map(|catalog| catalog.newest()).map(|state| state.sequence).max();
        for point in inner.schedule.points.clone() {
            if catalogs.iter().any(|catalog| catalog.state(point.id).is_some()) {
                inner.schedule.mark_written(point.id, self.node.env.wall_millis());
            } else if are_disks_idle && (has_all_catalogs || !point.is_written) {
                inner.schedule.points.retain(|other| other.id != point.id);
                // If the mirror is newer, the point has only expired: a restored snapshot can list such points.
                if point.is_written && written < Some(point.sequence) {
                    inner.schedule.last_daily = None;
                    self.record(inner, |incidents| incidents.lose_point(point.id));
                }
            }
        }
        inner.unwritten.take_if(|(_, sequence)| Some(*sequence) <= written);
    }

    /// Expires points, and returns the state to write now.
    fn due_state(&self) -> Option<StateKind> {
        if !self.has_layout() {
            return None;
        }
        let (inner, env) = (&mut *self.inner.lock(), &self.node.env);
        let roster = self.node.control.cluster.pool().trust().roster().map(|roster| roster.digest());
        if self.engine.has_changes()
            || roster != inner.roster
            || inner.disks.values().any(|disk| disk.needs_update())
        {
            inner.changed_at.get_or_insert(env.now());
        }
        let is_active = !self.is_frozen();
        // An expiry alone is no reason to wake the disks outside the window.
        let may_write = inner.changed_at.is_some()
            || self.is_low_on_space()
            || self.window.is_none_or(|window| window.contains_local(env.wall_millis()));
        let has_expired = is_active && may_write && self.expire(&mut inner.schedule);
        let takes_points = is_active && self.is_enabled(&inner.schedule);
        let is_hourly_due = takes_points && self.plan_hourly_point(inner);
        if !inner.needs_daily_point() && !self.engine.has_data_changes() && inner.unwritten.is_none() {
            // Otherwise a deletion would cause the overdue point, and be half in it.
            inner.retry_daily_at = env.now() + self.hour();
        }
        if takes_points
            && inner.schedule.next_daily_in_ms(env.wall_millis(), self.interval_ms) == 0
            && inner.retry_daily_at <= env.now()
            && inner.schedule.points.iter().all(|point| point.is_written)
            && inner.needs_daily_point()
        {
            inner.retry_daily_at = env.now() + self.write_delay();
            return Some(StateKind::DailyPoint);
        }
        if is_hourly_due {
            return Some(StateKind::HourlyPoint);
        }
        let is_delay_over = inner.changed_at.is_some_and(|since| since + self.write_delay() <= env.now());
        (inner.is_first_state || has_expired || is_delay_over || self.engine.is_filled())
            .then_some(StateKind::Newest)
    }

    fn write_delay(&self) -> Duration {
        WRITE_DELAY.min(Duration::from_millis(self.interval_ms))
    }

    /// Returns whether any point expired.
    fn expire(&self, schedule: &mut Schedule) -> bool {
        let (planted, now_ms) = (self.node.control.planted, self.node.env.wall_millis());
        if !self.is_enabled(schedule) {
            schedule.begin_aging(usize::MAX, now_ms);
        }
        let min_running_ms =
            if planted.has(PlantedBug::PointAgesByWallClock) { 0 } else { self.retention_ms };
        let mut expired = schedule.expired(now_ms, self.retention_ms, min_running_ms);
        if planted.has(PlantedBug::FullDiskDropsPoints)
            && self.node.blocks.store.disks().iter().any(|disk| disk.is_low_on_space)
        {
            expired.extend(schedule.points.iter().map(|point| point.id));
        }
        schedule.release(&expired);
        self.is_low_on_space() && self.expire_hourly(schedule) || !expired.is_empty()
    }

    /// Takes a state, waits a bounded time for the disks, and returns its ID.
    async fn write(
        self: &Arc<Self>,
        operation: &OperationGuard,
        kind: StateKind,
    ) -> Result<u64, RecoveryError> {
        let id = if let StateKind::AutomaticPoint(id) = kind { id } else { self.node.env.random_u64() };
        if !self.has_layout() {
            return self.save(operation).await.map(|()| id);
        }
        if kind != StateKind::Newest {
            self.node.blocks.store.set_retaining(true);
            // Wait for the batch in flight, which may have been built before retention was enabled.
            if let Some(plane) = self.node.rows.started_plane() {
                plane.commit.barrier().await.map_err(|error| RecoveryError::NotWritten(error.to_string()))?;
            }
        }
        let writing = self.blocking(operation, move |mirror| mirror.take_state(id, kind)).await?;
        self.wait_for(&writing).await;
        if kind != StateKind::Newest {
            let deadline = self.node.env.now() + POINT_TIMEOUT;
            let is_pending =
                || self.inner.lock().schedule.points.iter().any(|point| point.id == id && !point.is_written);
            while is_pending() && self.node.env.now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.wait_for(&writing).await;
            }
            // Record the point as written. Otherwise a start without the data disks would treat it as never written.
            self.save(operation).await?;
        }
        Ok(id)
    }

    /// Returns the disks that have started to write the state. Blocks its thread.
    fn take_state(&self, id: u64, kind: StateKind) -> Result<Vec<Arc<DiskTask>>, MetaError> {
        let (env, cluster) = (&self.node.env, &self.node.control.cluster);
        let (store, status, database_bytes) =
            (&self.node.blocks.store, self.status(), self.engine.stats().bytes());
        let sizes =
            store.is_counted().then(|| Sizes { blocks: store.live_bytes(), database: database_bytes });
        let mut inner = self.inner.lock();
        inner.is_first_state = false;
        inner.history.record(env.wall_millis(), sizes, &status);
        // Without its disks, a rolled-back database must not overtake their mirror, which is the evidence of the rollback.
        inner.schedule.sequence += u64::from(!inner.disks.is_empty());
        let mut state = State {
            id,
            node: self.node.id,
            database: inner.schedule.database,
            sequence: inner.schedule.sequence,
            taken_ms: env.wall_millis(),
            is_point: kind != StateKind::Newest,
            partition_bits: cluster.layout().current.bits,
            ..State::default()
        };
        if !self.is_being_read(&inner) {
            self.expire_hourly(&mut inner.schedule);
        }
        match kind {
            StateKind::Newest => {}
            StateKind::HourlyPoint => inner.schedule.add_hourly(&state),
            _ => inner.schedule.add(&state, kind == StateKind::DailyPoint),
        }
        inner.hourly_due_at.take_if(|_| state.is_point);
        inner.unsaved_point = None;
        let changed_at = inner.changed_at.take().unwrap_or(env.now());
        inner.unwritten.get_or_insert((changed_at, state.sequence));
        let (mut record, disks) = (inner.schedule.to_batch(), inner.disks.clone());
        record.extend(inner.history.to_batch());
        record.extend(inner.incidents.to_batch());
        drop(inner);
        self.completeness.save(&*self.engine)?;
        let (snapshot, changes) = self.engine.take_changes(record)?;
        // Read the roster after the snapshot, so that it names the key generation of every row in the snapshot.
        let trust = cluster.pool().trust();
        let saved = trust.saved_roster();
        self.inner.lock().roster = saved.as_ref().map(|saved| saved.roster.digest());
        state.roster = saved.map_or_default(|saved| saved.encode());
        let (points, node_key) = (self.point_ids().into_iter().collect(), trust.escrowed_key(&*env.entropy));
        let (update, changes) = (
            Arc::new(Update { state, database_bytes, points, cluster: trust.cluster(), node_key }),
            Arc::new(changes),
        );
        Ok(disks
            .into_values()
            .filter(|disk| disk.update(update.clone(), changes.clone(), &*snapshot))
            .collect())
    }

    /// Stores the schedule without taking a state.
    async fn save(self: &Arc<Self>, operation: &OperationGuard) -> Result<(), RecoveryError> {
        let record = self.inner.lock().schedule.to_batch();
        self.blocking(operation, move |mirror| mirror.engine.commit(record, true)).await
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        operation: &OperationGuard,
        work: impl FnOnce(&Self) -> Result<T, MetaError> + Send + 'static,
    ) -> Result<T, RecoveryError> {
        let (mirror, operation) = (self.clone(), operation.clone());
        let result = self.node.env.run_blocking(move || {
            let _operation = operation;
            work(&mirror)
        });
        Ok(result.await.map_err(|_| MetaError::Closed)??)
    }

    fn check_written(&self, id: u64) -> Result<(), RecoveryError> {
        let inner = self.inner.lock();
        if inner.catalogs().any(|catalog| catalog.state(id).is_some()) {
            return Ok(());
        }
        let errors = inner.errors();
        Err(RecoveryError::NotWritten(if errors.is_empty() {
            "the disks are busy, spinning up or offline; check `hayloft recovery-points` in a minute".into()
        } else {
            errors.join("; ")
        }))
    }
}
