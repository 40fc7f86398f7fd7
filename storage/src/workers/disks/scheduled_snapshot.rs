//! The "metadata snapshot" worker: takes snapshots of the metadata at the configured interval.

use crate::snapshot::Snapshots;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The time between checks of whether a snapshot is due.
const POLL_INTERVAL: Duration = Duration::from_mins(1);

/// Takes a snapshot whenever the last one is older than `snapshot_interval`.
pub struct ScheduledSnapshot {
    pub snapshots: Arc<Snapshots>,
    pub interval: Duration,
    /// When this process took its last snapshot (monotonic clock).
    taken: Mutex<Option<Duration>>,
}

impl ScheduledSnapshot {
    pub fn new(snapshots: Arc<Snapshots>, interval: Duration) -> Self {
        Self { snapshots, interval, taken: Mutex::default() }
    }

    fn is_due(&self, uptime: Duration, now_ms: u64, last_ms: Option<u64>) -> bool {
        if let Some(taken) = *self.taken.lock() {
            return uptime.saturating_sub(taken) >= self.interval;
        }
        // A timestamp in the future is meaningless: either it or the clock was wrong.
        last_ms.is_none_or(|last| last > now_ms || now_ms - last >= self.interval.as_millis() as u64)
    }
}

impl Worker<Background> for ScheduledSnapshot {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        "metadata snapshot"
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let last =
            self.snapshots.complete().map_err(WorkerError::other)?.last().map(|(taken_ms, _)| *taken_ms);
        if !self.is_due(node.env.now(), node.env.wall_millis(), last) {
            return Ok(Next::After(POLL_INTERVAL));
        }
        let taken = self.snapshots.take(&node.env, &node.rows.engine).await.map_err(WorkerError::other)?;
        *self.taken.lock() = Some(node.env.now());
        report.count(1, taken.bytes);
        report.notes(vec![format!("last: {} ({} entries)", taken.path, taken.entries)]);
        Ok(Next::After(POLL_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_timestamp_causes_at_most_one_extra_snapshot() {
        let worker = ScheduledSnapshot::new(
            Snapshots::new("snapshots".into(), "key".into(), "roster".into()),
            Duration::from_hours(1),
        );
        assert!(worker.is_due(Duration::ZERO, 5, Some(9)));
        *worker.taken.lock() = Some(Duration::ZERO);
        assert!(!worker.is_due(Duration::from_mins(59), 5, Some(9)));
        assert!(worker.is_due(Duration::from_hours(1), 5, Some(9)));
    }
}
