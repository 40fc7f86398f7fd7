//! The registry of a node's workers by name: their status, and the controls to pause, wake and throttle them.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Highest tranquility: while the node is in use, sleep this many times as long as the work took.
const MAX_TRANQUILITY: u32 = 100;

/// What a worker says of itself while it works.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Done and all of the present round, in the worker's own unit (blocks, partitions, bytes).
    pub progress: Option<(u64, u64)>,
    /// Waiting to be done, if known.
    pub queue: Option<u64>,
    /// Items and bytes done since the node started.
    pub items: u64,
    pub bytes: u64,
    /// When the present round began, by the node's monotonic clock; with `progress` it gives rate and ETA.
    pub round_began: Option<Duration>,
    /// Lines for the operator.
    pub notes: Vec<String>,
    pub errors: u64,
    pub errors_in_a_row: u32,
    /// The last error and when, by the node's monotonic clock.
    pub last_error: Option<(String, Duration)>,
    pub busy: bool,
}

/// A worker's way to say how far it is.
#[derive(Clone, Default)]
pub struct Report(Arc<Mutex<Status>>);

impl Report {
    /// Changes what is known; the worker's runner keeps its part up to date by this.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Status) -> T) -> T {
        change(&mut self.0.lock())
    }

    /// `done` of `all` of the present round.
    pub fn progress(&self, done: u64, all: u64) {
        self.0.lock().progress = Some((done, all));
    }

    /// A new round begins at `now`.
    pub fn begin(&self, now: Duration, all: u64) {
        let mut status = self.0.lock();
        status.progress = Some((0, all));
        status.round_began = Some(now);
    }

    /// Items and bytes done just now.
    pub fn count(&self, items: u64, bytes: u64) {
        let mut status = self.0.lock();
        status.items += items;
        status.bytes += bytes;
    }

    /// How much is waiting.
    pub fn queue(&self, waiting: u64) {
        self.0.lock().queue = Some(waiting);
    }

    /// Replaces the lines shown to the operator.
    pub fn notes(&self, notes: Vec<String>) {
        self.0.lock().notes = notes;
    }

    /// An error that did not end the step.
    pub fn error(&self, now: Duration, error: &impl ToString) {
        let mut status = self.0.lock();
        status.errors += 1;
        status.last_error = Some((error.to_string(), now));
    }

    /// A copy of what is known.
    pub fn status(&self) -> Status {
        self.0.lock().clone()
    }
}

/// A started worker.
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

    pub fn set_tranquility(&self, times: u32) {
        self.tranquility.store(times.min(MAX_TRANQUILITY), Ordering::Relaxed);
        self.wake.notify_one();
    }

    pub fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Relaxed)
    }

    pub fn pause(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// Waits until somebody wakes the worker.
    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Gives the worker a turn now.
    pub fn wake(&self) {
        self.wake.notify_one();
    }
}

/// The workers of a node.
#[derive(Default)]
pub struct Workers(Mutex<BTreeMap<&'static str, Arc<Slot>>>);

impl Workers {
    /// All of them, in order of name.
    pub fn list(&self) -> Vec<Arc<Slot>> {
        self.0.lock().values().cloned().collect()
    }

    pub fn get(&self, name: &str) -> Option<Arc<Slot>> {
        self.0.lock().get(name).cloned()
    }

    /// Gives a worker a turn now; nothing if there is none of that name.
    pub fn wake(&self, name: &str) {
        if let Some(slot) = self.get(name) {
            slot.wake();
        }
    }

    /// Makes room for a worker.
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
