//! State shared by the workers that synchronize rows: which partitions are being worked on, and which syncs were requested.

use super::comparisons::Comparisons;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Partition;
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::message::evidence::MAX_LAG;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::MutexGuard;

#[derive(Default)]
pub struct SyncState {
    partitions: PartitionLocks,
    /// A full comparison was requested, however recent the last one is.
    compare_now: AtomicBool,
    /// The requested comparison has begun, and has not yet ended with every connected peer.
    is_comparing: AtomicBool,
    /// A recount of fingerprints and counters was requested.
    recount: AtomicBool,
    /// Whether some peer has connected and has not yet been compared with successfully.
    is_catching_up: AtomicBool,
    /// The node accepts writes again, and lacks rows or blocks that it has refused.
    pub(crate) has_missed_writes: AtomicBool,
    /// The rows have been compared with a peer's since the node started, or was last isolated.
    is_compared: AtomicBool,
    /// The other replicas of each partition that was compared with none of them since they connected.
    uncompared_replicas: parking_lot::Mutex<BTreeSet<NodeId>>,
    pub(crate) comparisons: parking_lot::Mutex<Comparisons>,
    /// When blocks were last queued that may have been written long before.
    old_blocks_at: parking_lot::Mutex<Option<Duration>>,
    /// The layout version that is being synced, and the partitions whose rows have yet to be pulled for it.
    unpulled: parking_lot::Mutex<(u64, BTreeSet<Partition>)>,
    /// The leaf indexes that wait for a rebuild, or are being rebuilt.
    stale_indexes: parking_lot::Mutex<BTreeSet<(Partition, TableId)>>,
}

impl SyncState {
    /// Requests a comparison of all rows with all peers.
    pub(crate) fn request_compare(&self) {
        self.compare_now.store(true, Ordering::Relaxed);
    }

    /// Returns and clears the request.
    pub(crate) fn take_compare_request(&self) -> bool {
        // Set this flag before clearing the request, so that `is_compare_pending` is never false in between. The caller then sets the real value.
        self.set_comparing(true);
        self.compare_now.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn set_comparing(&self, is_comparing: bool) {
        self.is_comparing.store(is_comparing, Ordering::SeqCst);
    }

    pub(crate) fn is_compare_pending(&self) -> bool {
        self.compare_now.load(Ordering::SeqCst) || self.is_comparing.load(Ordering::SeqCst)
    }

    /// Whether anti-entropy may still pull rows that this node missed during an outage, which could queue more blocks to fetch.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.is_catching_up.load(Ordering::Relaxed)
    }

    pub(crate) fn set_catching_up(&self, is_catching_up: bool) {
        self.is_catching_up.store(is_catching_up, Ordering::Relaxed);
    }

    pub(crate) fn needs_comparison(&self) -> bool {
        !self.is_compared.load(Ordering::SeqCst)
    }

    pub(crate) fn set_compared(&self, is_compared: bool, now: Duration) {
        if is_compared && self.needs_comparison() {
            self.record_old_blocks(now);
        }
        self.is_compared.store(is_compared, Ordering::SeqCst);
    }

    pub(crate) fn uncompared_replicas(&self) -> BTreeSet<NodeId> {
        self.uncompared_replicas.lock().clone()
    }

    pub(crate) fn set_uncompared_replicas(&self, replicas: BTreeSet<NodeId>, now: Duration) {
        let mut uncompared = self.uncompared_replicas.lock();
        if !uncompared.is_subset(&replicas) {
            self.record_old_blocks(now);
        }
        *uncompared = replicas;
    }

    /// Records that the blocks queued so far may be of any age.
    pub(crate) fn record_old_blocks(&self, now: Duration) {
        *self.old_blocks_at.lock() = Some(now);
    }

    /// How long a missing block may have been queued, and still be part of the normal lag behind recent writes.
    pub(crate) fn allowed_lag(&self, now: Duration) -> Duration {
        self.old_blocks_at.lock().map_or(MAX_LAG, |at| now.saturating_sub(at).min(MAX_LAG))
    }

    pub(crate) fn set_unpulled(&self, version: u64, partitions: BTreeSet<Partition>) {
        *self.unpulled.lock() = (version, partitions);
    }

    /// Whether the layout sync of `version` has begun, and has no rows of `partition` left to pull.
    pub(crate) fn has_pulled(&self, version: u64, partition: Partition) -> bool {
        let (syncing, unpulled) = &*self.unpulled.lock();
        *syncing == version && !unpulled.contains(&partition)
    }

    /// Requests a full recount.
    pub(crate) fn request_recount(&self) {
        self.recount.store(true, Ordering::Relaxed);
    }

    /// Returns and clears the request.
    pub(crate) fn take_recount_request(&self) -> bool {
        self.recount.swap(false, Ordering::Relaxed)
    }

    /// Queues the rebuild of a leaf index. Returns false if it was already queued.
    pub(crate) fn queue_rebuild(&self, partition: Partition, table: TableId) -> bool {
        self.stale_indexes.lock().insert((partition, table))
    }

    /// The next leaf index to rebuild. It stays queued until it is finished, so that pulls during the rebuild do not request another.
    pub(crate) fn next_rebuild(&self) -> Option<(Partition, TableId)> {
        self.stale_indexes.lock().first().copied()
    }

    pub(crate) fn finish_rebuild(&self, partition: Partition, table: TableId) {
        self.stale_indexes.lock().remove(&(partition, table));
    }

    /// Locks a partition against concurrent pulls, drops and recounts.
    pub(crate) async fn lock(&self, partition: Partition) -> MutexGuard<'_, ()> {
        let locks = &self.partitions.0;
        locks[usize::from(partition.0) % locks.len()].lock().await
    }
}

/// Striped locks over the partitions.
struct PartitionLocks(Vec<tokio::sync::Mutex<()>>);

impl Default for PartitionLocks {
    fn default() -> Self {
        Self((0..256).map(|_| tokio::sync::Mutex::new(())).collect())
    }
}
