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
    /// The monotonic time and the completed work from which the round's rate is measured.
    rate_origin: Option<(Duration, u64)>,
    /// Free-form status messages for the operator.
    pub notes: Vec<String>,
    pub errors: u64,
    pub errors_in_a_row: u32,
    /// The consecutive failures of work that the worker retries by itself, without failing its step.
    pub failed_retries: u32,
    /// The last error and when, by the daemon's monotonic clock.
    pub last_error: Option<(String, Duration)>,
    pub busy: bool,
    /// Whether the worker has a pause of its own, as opposed to [`Slot::pause`].
    pub paused: bool,
}

impl Status {
    /// Starts to measure the rate at the first progress that this process sees, so that neither a round's preparation nor the work before a
    /// restart distorts it.
    pub(super) fn measure_rate(&mut self, now: Duration) {
        if let Some((done @ 1.., _)) = self.progress.filter(|(done, total)| done < total) {
            self.rate_origin.get_or_insert((now, done));
        }
    }

    /// The estimated time until the current round ends.
    pub fn time_left(&self, now: Duration) -> Option<Duration> {
        let ((done, total), (since, done_before)) = self.progress.zip(self.rate_origin)?;
        let rate = done.checked_sub(done_before)? as f64 / now.saturating_sub(since).as_secs_f64();
        Duration::try_from_secs_f64(total.checked_sub(done)? as f64 / rate).ok()
    }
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

    pub fn set_paused(&self, is_paused: bool) {
        self.0.lock().paused = is_paused;
    }

    /// Sets the progress of the current round. A decrease means that a new round has begun.
    pub fn progress(&self, done: u64, total: u64) {
        let mut status = self.0.lock();
        let previous = status.progress.replace((done, total));
        if done >= total || previous.is_some_and(|(before, _)| done < before) {
            status.rate_origin = None;
        }
    }

    /// Removes the progress of a cancelled round.
    pub fn clear_unfinished_progress(&self) {
        let mut status = self.0.lock();
        status.progress.take_if(|(done, total)| done < total);
        status.rate_origin = None;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_uses_only_the_progress_seen_in_this_round_and_process() {
        const TIB: u64 = 1 << 40;
        let report = Report::default();
        let days_left = |day: u64, done: u64| {
            let now = Duration::from_hours(24 * day);
            report.progress(done * TIB, 100 * TIB);
            report.change(|status| status.measure_rate(now));
            report.status().time_left(now).map(|left| (left.as_secs_f64() / 86_400.0).round() as u64)
        };
        assert_eq!(days_left(0, 40), None, "resumed after a restart");
        assert_eq!(days_left(1, 40), None, "no progress yet");
        assert_eq!(days_left(10, 60), Some(20));
        assert_eq!(days_left(11, 0), None, "started again");
        assert_eq!(days_left(20, 10), None, "the preparation does not count");
        assert_eq!(days_left(21, 20), Some(8));
        report.clear_unfinished_progress();
        assert_eq!(report.status().progress, None);
        assert_eq!(days_left(22, 30), None, "cancelled and started again");
        assert_eq!(days_left(29, 100), None, "finished");
    }
}
