//! Statistics of the commit queue.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters; [`StatsSnapshot`] explains them.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub(super) jobs: AtomicU64,
    pub(super) batches: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) largest: AtomicU64,
    pub(super) failed: AtomicU64,
}

/// A reading of `Stats`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatsSnapshot {
    /// Jobs completed, including failed ones.
    pub jobs: u64,
    /// Batches written; `jobs / batches` is the gain of group commit.
    pub batches: u64,
    /// Batches written with a sync.
    pub syncs: u64,
    /// Most jobs in one batch.
    pub largest: u64,
    /// Jobs answered with an error.
    pub failed: u64,
}

impl Stats {
    pub(super) fn now(&self) -> StatsSnapshot {
        let read = |n: &AtomicU64| n.load(Ordering::Relaxed);
        StatsSnapshot {
            jobs: read(&self.jobs),
            batches: read(&self.batches),
            syncs: read(&self.syncs),
            largest: read(&self.largest),
            failed: read(&self.failed),
        }
    }
}
