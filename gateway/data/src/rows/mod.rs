//! Quorum reads and writes of typed rows.
//!
//! Every write carries a *stamp* from a hybrid logical clock, and the row with the higher stamp wins. A *plain* write
//! sends its rows to a write quorum in one round trip (`write`). A *conditional* write replaces exactly the row that it
//! has read, in two (`conditional`). Reads merge the replies of a read quorum (`read`), wait for conditional writes that are
//! undecided (`decide`), and repair the nodes that lag (`repair`).

pub(crate) mod compare_and_set;
pub(crate) mod conditional;
mod decide;
pub mod dual_instant;
pub(crate) mod folders;
pub(crate) mod omitted;
pub mod precondition;
mod range;
pub mod read;
mod repair;
mod row_locks;
mod write;

use crate::error::{DomainError, DomainResult};
use crate::feed::Feed;
use crate::invalidation::Tracker;
use crate::limits::{BATCH_CALLS, FAN_OUT, MAX_REPAIRS};
use crate::store::Store;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::limits::MAX_INDEX_SHARDS;
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::schema::Row;
use hayloft_common::stamp::{HybridClock, RestoreMark};
use row_locks::RowLocks;
use std::sync::Arc;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Access to the rows of all tables. A gateway has one instance.
#[derive(Clone)]
pub(crate) struct Rows {
    pub(crate) env: Env,
    pub(crate) store: Arc<dyn Store>,
    /// Issues the stamps that order writes.
    pub(crate) clock: HybridClock,
    pub(crate) feed: Arc<Feed>,
    pub(crate) changes: Arc<Tracker>,
    /// The calls that all batches together may have in flight, beyond [`FAN_OUT`] each.
    batch_calls: Arc<Semaphore>,
    repairs: Arc<Semaphore>,
    row_locks: Arc<RowLocks>,
    planted: PlantedBugs,
}

impl Rows {
    pub(crate) fn new(env: Env, clock: HybridClock, store: Arc<dyn Store>, planted: PlantedBugs) -> Self {
        let repairs = Arc::new(Semaphore::new(MAX_REPAIRS));
        let changes = Tracker::new(env.clone(), store.cluster());
        let feed = Arc::new(Feed::new(env.clone(), store.clone(), changes.clone(), planted));
        // Half of a connection's streams stay free for other requests.
        let streams = store.cluster().map(|cluster| cluster.pool().max_streams() as usize / 2);
        let batch_calls =
            Arc::new(Semaphore::new(streams.map_or(BATCH_CALLS, |streams| streams.min(BATCH_CALLS))));
        Self { env, store, clock, feed, changes, batch_calls, repairs, row_locks: Arc::default(), planted }
    }

    /// How many of a batch's `count` calls may run at once, for as long as the permit is held. It never waits, so batches can be nested.
    pub(crate) fn widen(&self, count: usize) -> (usize, Option<SemaphorePermit<'_>>) {
        let wanted = count.saturating_sub(FAN_OUT).min(self.batch_calls.available_permits());
        let permit = self.batch_calls.try_acquire_many(wanted as u32).ok();
        (FAN_OUT + permit.as_ref().map_or(0, SemaphorePermit::num_permits), permit)
    }

    /// As [`all`], for calls that each hold about one row. As many run at once as the gateway has memory for.
    pub(crate) async fn all_wide<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        calls: Vec<F>,
    ) -> Result<Vec<T>, E> {
        let (width, _permit) = self.widen(calls.len());
        stream::iter(calls).buffered(width).try_collect().await
    }

    pub(crate) fn marked(&self, mark: RestoreMark) -> Self {
        Self { clock: self.clock.with_mark(mark), ..self.clone() }
    }

    pub(crate) fn has_bug(&self, bug: PlantedBug) -> bool {
        self.planted.has(bug)
    }
}

pub fn decode<R: Row>(bytes: &[u8]) -> DomainResult<R> {
    codec::decode(bytes).map_err(|e| DomainError::Damaged { detail: e.to_string() })
}

/// Awaits all `calls`, at most [`FAN_OUT`] at a time. Returns the results in order, or the first error.
///
/// It takes a vector because the compiler cannot prove that a stream of borrowing futures is `Send`.
pub async fn all<T, E, F: Future<Output = Result<T, E>>>(calls: Vec<F>) -> Result<Vec<T>, E> {
    stream::iter(calls).buffered(FAN_OUT).try_collect().await
}

/// As [`all`], for one call to each index shard of a bucket. They all run at once, so they take one round trip.
pub(crate) async fn all_shards<T, E, F: Future<Output = Result<T, E>>>(calls: Vec<F>) -> Result<Vec<T>, E> {
    stream::iter(calls).buffered(usize::from(MAX_INDEX_SHARDS)).try_collect().await
}
