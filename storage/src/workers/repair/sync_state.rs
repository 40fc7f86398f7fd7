//! State shared by the workers that synchronize rows: which partitions are being worked on, and which syncs were requested.

use hayloft_common::layout::Partition;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::MutexGuard;

/// See the module's head.
#[derive(Default)]
pub struct SyncState {
    partitions: PartitionLocks,
    /// Somebody wants all rows compared now, however short ago that was done.
    compare_now: AtomicBool,
    /// Somebody wants fingerprints and counters counted anew.
    recount: AtomicBool,
}

impl SyncState {
    /// Asks for a comparison of everything with everybody.
    pub(crate) fn ask_to_compare(&self) {
        self.compare_now.store(true, Ordering::Relaxed);
    }

    /// Whether that was asked for since the last time.
    pub(crate) fn was_asked_to_compare(&self) -> bool {
        self.compare_now.swap(false, Ordering::Relaxed)
    }

    /// Asks for a recount of everything.
    pub(crate) fn ask_to_recount(&self) {
        self.recount.store(true, Ordering::Relaxed);
    }

    /// Whether that was asked for since the last time.
    pub(crate) fn was_asked_to_recount(&self) -> bool {
        self.recount.swap(false, Ordering::Relaxed)
    }

    /// Keeps everybody else from pulling, forgetting or recounting a partition.
    pub(crate) async fn lock(&self, partition: Partition) -> MutexGuard<'_, ()> {
        self.partitions.of(partition).lock().await
    }
}

/// A lock for each of many groups of partitions.
struct PartitionLocks(Vec<tokio::sync::Mutex<()>>);

impl Default for PartitionLocks {
    fn default() -> Self {
        Self((0..256).map(|_| tokio::sync::Mutex::new(())).collect())
    }
}

impl PartitionLocks {
    fn of(&self, partition: Partition) -> &tokio::sync::Mutex<()> {
        &self.0[usize::from(partition.0) % self.0.len()]
    }
}
