//! Coalesces K2V polls. Polls for the same range with the same marker use one watch at the storage nodes, and one read per change.
//!
//! A poll does its own read before it joins a shared watch, so that it sees every write acknowledged before it began. The shared result is either
//! more recent than that read, or contains only changes that the read did not find.

use super::error::{ItemError, ItemResult};
use crate::blocks::budget::Budget;
use crate::limits::K2V_POLL_MEMORY;
use crate::store::items::TOO_MANY_POLLS;
use futures::future::{BoxFuture, FutureExt as _, Shared, WeakShared};
use hayloft_common::id::BucketId;
use hayloft_common::k2v::Item;
use hayloft_common::map::HashMap;
use hayloft_proto::quorum::k2v::RangeChanges;
use parking_lot::Mutex;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of a shared watch at the storage nodes. The watch is restarted if polls are still waiting.
pub(crate) const SHARED_WAIT_TIMEOUT: Duration = Duration::from_mins(10);

/// The key that coalesces item polls.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WatchedItem {
    pub(crate) bucket: BucketId,
    pub(crate) partition_key: String,
    pub(crate) sort_key: String,
    /// The causality token. Equal contexts have equal tokens.
    pub(crate) seen: String,
    pub(crate) monotonic: bool,
}

/// The key that coalesces range polls.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WatchedRange {
    pub(crate) bucket: BucketId,
    pub(crate) partition_key: String,
    pub(crate) from: Vec<u8>,
    pub(crate) to: Option<Vec<u8>>,
    /// The seen marker, in text form.
    pub(crate) marker: String,
    pub(crate) monotonic: bool,
}

/// A gateway's waiting polls.
pub(super) struct Polls {
    /// The budget for their keys, tokens and markers.
    pub(super) memory: Budget,
    /// The part of `memory` that anonymous S3 callers can hold.
    pub(super) anonymous_memory: Budget,
    pub(super) items: SharedPolls<WatchedItem, Item>,
    pub(super) ranges: SharedPolls<WatchedRange, RangeChanges>,
    waiting: Arc<AtomicUsize>,
}

impl Polls {
    pub(super) fn new(max_polls: usize) -> Self {
        let memory = Budget::new(max_polls * K2V_POLL_MEMORY, TOO_MANY_POLLS);
        Self {
            memory,
            anonymous_memory: Budget::new(max_polls * K2V_POLL_MEMORY / 4, TOO_MANY_POLLS),
            items: SharedPolls::default(),
            ranges: SharedPolls::default(),
            waiting: Arc::default(),
        }
    }

    /// Counts a poll as waiting, coalesced or not, until the result is dropped.
    pub(super) fn count(&self) -> WaitingPollGuard {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingPollGuard(self.waiting.clone())
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }
}

pub(super) struct WaitingPollGuard(Arc<AtomicUsize>);

impl Drop for WaitingPollGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits up to [`SHARED_WAIT_TIMEOUT`] for a change. `None` on timeout.
pub(crate) type Wait<T> = BoxFuture<'static, Result<Option<T>, ItemError>>;

/// The waits in progress.
pub(crate) struct SharedPolls<K, T>(Mutex<HashMap<K, WeakShared<Wait<T>>>>);

impl<K, T> Default for SharedPolls<K, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// One poll of a coalesced wait. The last one removes the entry when dropped.
struct Waiter<'a, K: Hash + Eq, T: Clone> {
    polls: &'a SharedPolls<K, T>,
    watched: &'a K,
    wait: Option<Shared<Wait<T>>>,
}

impl<K: Hash + Eq, T: Clone> Drop for Waiter<'_, K, T> {
    fn drop(&mut self) {
        let mut waits = self.polls.0.lock();
        drop(self.wait.take());
        if waits.get(self.watched).is_some_and(|wait| wait.upgrade().is_none()) {
            waits.remove(self.watched);
        }
    }
}

impl<K: Hash + Eq + Clone, T: Clone> SharedPolls<K, T> {
    fn join<'a>(
        &'a self,
        watched: &'a K,
        begin: impl Fn() -> Wait<T>,
    ) -> (Waiter<'a, K, T>, Shared<Wait<T>>) {
        let mut waits = self.0.lock();
        // Never join a finished wait, because its result may predate this poll.
        let running = waits.get(watched).and_then(WeakShared::upgrade).filter(|wait| wait.peek().is_none());
        let wait = running.unwrap_or_else(|| begin().shared());
        if let Some(weak) = wait.downgrade() {
            waits.insert(watched.clone(), weak);
        }
        (Waiter { polls: self, watched, wait: Some(wait.clone()) }, wait)
    }

    /// Waits for a change of `watched`. `None` on timeout. `begin` starts a wait if none is in progress.
    pub(crate) async fn wait(
        &self,
        watched: &K,
        timeout: Duration,
        begin: impl Fn() -> Wait<T>,
    ) -> ItemResult<Option<T>> {
        let end = Instant::now() + timeout;
        loop {
            let (waiter, wait) = self.join(watched, &begin);
            let result = tokio::time::timeout_at(end, wait).await;
            drop(waiter);
            match result {
                Ok(Ok(None)) if Instant::now() < end => {}
                Ok(result) => return result,
                Err(_) => return Ok(None),
            }
        }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.0.lock().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::DomainError;
    use futures::future::join_all;
    use hayloft_common::watch;
    use std::sync::Arc;

    /// A value that polls wait for, and a count of the waits started.
    struct Source(watch::Sender<Option<u32>>, Arc<AtomicUsize>);

    impl Source {
        fn new() -> Self {
            Self(watch::Sender::new(None), Arc::default())
        }

        fn begin(&self) -> Wait<u32> {
            self.1.fetch_add(1, Ordering::Relaxed);
            let mut changes = self.0.subscribe();
            async move {
                let waited =
                    tokio::time::timeout(SHARED_WAIT_TIMEOUT, changes.wait_for(Option::is_some)).await;
                Ok(waited.ok().and_then(Result::ok).and_then(|number| *number))
            }
            .boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn polls_share_one_wait_but_time_out_independently() {
        let (source, polls) = (Source::new(), SharedPolls::default());
        let poll = |secs| polls.wait(&"item", Duration::from_secs(secs), || source.begin());
        let write = async {
            assert_eq!(poll(1).await.unwrap(), None);
            assert_eq!(polls.len(), 1);
            source.0.send_replace(Some(7));
        };
        let (woken, ()) = futures::join!(join_all((0..1000).map(|_| poll(300))), write);
        assert!(woken.into_iter().all(|result| result.unwrap() == Some(7)));
        assert_eq!((polls.len(), source.1.load(Ordering::Relaxed)), (0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn poll_that_outlasts_the_shared_wait_restarts_it() {
        let (source, polls) = (Source::new(), SharedPolls::default());
        let (began, time) = (Instant::now(), 2 * SHARED_WAIT_TIMEOUT + Duration::from_secs(1));
        assert_eq!(polls.wait(&"item", time, || source.begin()).await.unwrap(), None);
        assert_eq!((began.elapsed(), source.1.load(Ordering::Relaxed)), (time, 3));
        assert_eq!(polls.len(), 0);
    }

    #[tokio::test]
    async fn error_reaches_all_polls_of_the_same_key_only() {
        let polls: SharedPolls<&str, u32> = SharedPolls::default();
        let fail = || async { Err(DomainError::Contention.into()) }.boxed();
        let poll = || polls.wait(&"a", Duration::from_secs(9), fail);
        let (one, two) = futures::join!(poll(), poll());
        assert!(one.is_err() && two.is_err());
        let other = polls.wait(&"b", Duration::from_secs(9), || async { Ok(Some(1)) }.boxed()).await;
        assert_eq!(other.unwrap(), Some(1));
        assert_eq!(polls.len(), 0);
    }
}
