//! Statistics of the commit queue.

/// Counters since the queue started.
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
