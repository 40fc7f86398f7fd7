//! A concurrency limit for calls and connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A non-blocking semaphore. A [`Permit`] counts against the limit until it is dropped.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit {
    running: AtomicUsize,
    pub(crate) limit: usize,
}

impl ConcurrencyLimit {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { running: AtomicUsize::new(0), limit })
    }

    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        let take = |n| (n < self.limit).then_some(n + 1);
        self.running.try_update(Ordering::AcqRel, Ordering::Acquire, take).ok()?;
        Some(Permit(self.clone()))
    }
}

#[derive(Debug)]
pub(crate) struct Permit(Arc<ConcurrencyLimit>);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::AcqRel);
    }
}
