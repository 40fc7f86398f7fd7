//! A FIFO lock per row that serializes this gateway's conditional writes, and lets them share what they learn.
//!
//! Concurrent proposers invalidate each other's ballots. Within a gateway, only the write that holds the lock sends
//! messages for a row, so contention grows with the number of gateways and not with the number of clients.
//!
//! Each write records the row state that it observed, for the writes queued behind it. A *confirmed* state, which was committed or on
//! which a condition definitely failed, was the row's value at some moment. If that moment came after a waiting write
//! arrived, the waiting write can be linearized there, and fails without any message if its condition is false of that
//! state. A state that was only read in a prepare cannot fail a condition; it only lets the next write skip its early
//! prepare, which saves a round trip.
//!
//! Row locks are an optimization and correctness does not depend on them. After [`ROW_LOCK_TIMEOUT`] a write proceeds without one.

use crate::limits::ROW_LOCK_TIMEOUT;
use hayloft_common::map::HashMap;
use hayloft_proto::message::table::ReadRow;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Mutex as Queue, OwnedMutexGuard};

type RowKey = (Vec<u8>, Vec<u8>);

/// What an earlier write learned about a row.
#[derive(Clone, Debug)]
pub(crate) struct ObservedRow {
    /// The event counter before the messages that revealed this state were sent.
    since: u64,
    /// The `ETag` of the live row, if there is one.
    pub(crate) etag: Option<String>,
    /// Whether the state is confirmed: it was the row's value at some moment after `since`.
    confirmed: bool,
}

/// The queues of the rows that have conditional writes in progress.
#[derive(Default)]
pub(crate) struct RowLocks {
    rows: Mutex<HashMap<RowKey, Arc<Queue<Option<ObservedRow>>>>>,
    /// A logical clock that orders arrivals and observations.
    events: AtomicU64,
}

/// One write's membership in a row's queue. It must be dropped after its [`RowLockGuard`], or the queue is not removed.
pub(crate) struct RowLock {
    row_locks: Arc<RowLocks>,
    key: RowKey,
    queue: Arc<Queue<Option<ObservedRow>>>,
    arrived: u64,
}

/// A held row lock. It guards what is known about the row.
pub(crate) type RowLockGuard = OwnedMutexGuard<Option<ObservedRow>>;

impl RowLocks {
    /// Joins the queue of a row, without waiting.
    pub(crate) fn join(self: &Arc<Self>, read: &ReadRow) -> RowLock {
        let key = (read.partition_key.clone(), read.sort_key.clone());
        let queue = self.rows.lock().entry(key.clone()).or_default().clone();
        RowLock { row_locks: self.clone(), key, queue, arrived: self.now() }
    }

    fn now(&self) -> u64 {
        self.events.fetch_add(1, Ordering::SeqCst)
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.rows.lock().len()
    }
}

impl RowLock {
    /// Waits for the lock. Returns `None` on timeout.
    pub(crate) async fn wait(&self) -> Option<RowLockGuard> {
        tokio::time::timeout(ROW_LOCK_TIMEOUT, self.queue.clone().lock_owned()).await.ok()
    }

    /// The current value of the logical clock, for the `since` argument of `record`.
    pub(crate) fn now(&self) -> u64 {
        self.row_locks.now()
    }

    /// The row's state, if another write confirmed it after this one arrived.
    pub(crate) fn confirmed<'a>(&self, lock_guard: Option<&'a RowLockGuard>) -> Option<&'a ObservedRow> {
        self.observed(lock_guard).filter(|state| state.confirmed)
    }

    /// The row's state, confirmed or not, if another write observed it after this one arrived.
    pub(crate) fn observed<'a>(&self, lock_guard: Option<&'a RowLockGuard>) -> Option<&'a ObservedRow> {
        lock_guard?.as_ref().filter(|state| state.since > self.arrived)
    }
}

/// Records the row's state for the next writes in the queue. `since` is `RowLock::now` from before the RPCs that observed the state.
pub(crate) fn record(lock_guard: Option<&mut RowLockGuard>, since: u64, etag: Option<&str>, confirmed: bool) {
    if let Some(lock_guard) = lock_guard {
        **lock_guard = Some(ObservedRow { since, etag: etag.map(str::to_owned), confirmed });
    }
}

impl Drop for RowLock {
    fn drop(&mut self) {
        let mut rows = self.row_locks.rows.lock();
        drop(std::mem::take(&mut self.queue));
        // Only the map still refers to the queue.
        if rows.get(&self.key).is_some_and(|queue| Arc::strong_count(queue) == 1) {
            rows.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::TableId;

    fn read(key: u8) -> ReadRow {
        ReadRow { table: TableId::Object, partition_key: vec![1], sort_key: vec![key] }
    }

    #[tokio::test(start_paused = true)]
    async fn lock_is_exclusive_and_waiting_times_out() {
        let row_locks = Arc::new(RowLocks::default());
        let (one, two, other) =
            (row_locks.join(&read(1)), row_locks.join(&read(1)), row_locks.join(&read(2)));
        let lock_guard = one.wait().await;
        assert!(lock_guard.is_some() && other.wait().await.is_some());
        assert!(two.wait().await.is_none(), "times out while the lock is held");
        drop(lock_guard);
        assert!(two.wait().await.is_some());
        drop((one, other));
        assert_eq!(row_locks.len(), 1);
        drop(two);
        assert_eq!(row_locks.len(), 0);
    }

    #[tokio::test]
    async fn only_state_confirmed_after_arrival_can_fail_a_condition() {
        let row_locks = Arc::new(RowLocks::default());
        let (one, early) = (row_locks.join(&read(1)), row_locks.join(&read(1)));
        let mut lock_guard = one.wait().await;
        let since = one.now();
        let late = row_locks.join(&read(1));
        record(lock_guard.as_mut(), since, Some("e"), false);
        assert_eq!(early.observed(lock_guard.as_ref()).map(|state| state.etag.as_deref()), Some(Some("e")));
        assert!(
            early.confirmed(lock_guard.as_ref()).is_none() && late.observed(lock_guard.as_ref()).is_none()
        );
        record(lock_guard.as_mut(), since, None, true);
        assert_eq!(early.confirmed(lock_guard.as_ref()).map(|state| state.etag.as_deref()), Some(None));
        assert!(late.confirmed(lock_guard.as_ref()).is_none() && late.confirmed(None).is_none());
    }
}
