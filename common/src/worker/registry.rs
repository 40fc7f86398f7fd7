//! The registry of a daemon's workers by name: their status, and the controls to pause, wake and throttle them.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum tranquility, which is a worker's ratio of sleeping time to working time while clients are active.
const MAX_TRANQUILITY: u32 = 100;

/// The status that a worker reports.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The completed and total work of the current round, in the worker's own unit (blocks, partitions, bytes).
    pub progress: Option<(u64, u64)>,
    /// The queue length, if known.
    pub queue: Option<u64>,
    /// Items and bytes done since the daemon started.
    pub items: u64,
    pub bytes: u64,
    /// When the present round began, by the daemon's monotonic clock; with `progress` it gives rate and ETA.
    pub round_started: Option<Duration>,
    /// Free-form status messages for the operator.
    pub notes: Vec<String>,
    pub errors: u64,
    pub errors_in_a_row: u32,
    /// The consecutive failures of work that the worker retries by itself, without failing its step.
    pub failed_retries: u32,
    /// The last error and when, by the daemon's monotonic clock.
    pub last_error: Option<(String, Duration)>,
    pub busy: bool,
}

/// The handle through which a worker updates its status.
#[derive(Clone, Default)]
pub struct Report(Arc<Mutex<Status>>);

impl Report {
    /// Updates the status in place, for the run loop.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Status) -> T) -> T {
        change(&mut self.0.lock())
    }

    /// The worker counts as busy during a step. A step that is only waiting calls this with `false`.
    pub fn set_busy(&self, is_busy: bool) {
        self.0.lock().busy = is_busy;
    }

    /// Sets the progress of the current round.
    pub fn progress(&self, done: u64, total: u64) {
        self.0.lock().progress = Some((done, total));
    }

    /// Resets the progress for a round that starts at `now`. `total` is the round's total amount of work.
    pub fn begin(&self, now: Duration, total: u64) {
        let mut status = self.0.lock();
        status.progress = Some((0, total));
        status.round_started = Some(now);
    }

    /// Adds to the items and bytes done.
    pub fn count(&self, items: u64, bytes: u64) {
        let mut status = self.0.lock();
        status.items += items;
        status.bytes += bytes;
    }

    pub fn queue(&self, waiting: u64) {
        self.0.lock().queue = Some(waiting);
    }

    /// Replaces the status messages shown to the operator.
    pub fn notes(&self, notes: Vec<String>) {
        self.0.lock().notes = notes;
    }

    /// Records an error that did not end the step.
    pub fn error(&self, now: Duration, error: &impl ToString) {
        let mut status = self.0.lock();
        status.errors += 1;
        status.last_error = Some((error.to_string(), now));
    }

    pub fn failed_retries(&self, count: u32) {
        self.0.lock().failed_retries = count;
    }

    pub fn status(&self) -> Status {
        self.0.lock().clone()
    }
}

/// A running worker's entry in the registry: its status and its controls.
pub struct Slot {
    pub name: &'static str,
    pub report: Report,
    tranquility: AtomicU32,
    paused: AtomicBool,
    wake: Notify,
}

impl Slot {
    pub fn tranquility(&self) -> u32 {
        self.tranquility.load(Ordering::Relaxed)
    }

    pub fn set_tranquility(&self, tranquility: u32) {
        self.tranquility.store(tranquility.min(MAX_TRANQUILITY), Ordering::Relaxed);
        self.wake.notify_one();
    }

    pub fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Relaxed)
    }

    pub fn pause(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
        self.wake.notify_one();
    }

    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Wakes the worker for a step now.
    pub fn wake(&self) {
        self.wake.notify_one();
    }
}

#[derive(Default)]
pub struct Workers(Mutex<BTreeMap<&'static str, Arc<Slot>>>);

impl Workers {
    /// All workers, sorted by name.
    pub fn list(&self) -> Vec<Arc<Slot>> {
        self.0.lock().values().cloned().collect()
    }

    pub fn get(&self, name: &str) -> Option<Arc<Slot>> {
        self.0.lock().get(name).cloned()
    }

    /// Wakes the worker of that name, if there is one.
    pub fn wake(&self, name: &str) {
        if let Some(slot) = self.get(name) {
            slot.wake();
        }
    }

    /// Registers a worker.
    pub(super) fn add(&self, name: &'static str, tranquility: u32) -> Arc<Slot> {
        let slot = Arc::new(Slot {
            name,
            report: Report::default(),
            tranquility: AtomicU32::new(tranquility),
            paused: AtomicBool::new(false),
            wake: Notify::new(),
        });
        self.0.lock().insert(name, slot.clone());
        slot
    }
}
