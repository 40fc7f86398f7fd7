//! A limit on how much runs at the same time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts what runs; a permit travels with the work.
#[derive(Debug)]
pub(crate) struct Gate {
    running: AtomicUsize,
    pub(crate) limit: usize,
}

impl Gate {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { running: AtomicUsize::new(0), limit })
    }

    pub(crate) fn enter(self: &Arc<Self>) -> Option<Permit> {
        let take = |n| (n < self.limit).then_some(n + 1);
        self.running.fetch_update(Ordering::AcqRel, Ordering::Acquire, take).ok()?;
        Some(Permit(self.clone()))
    }
}

#[derive(Debug)]
pub(crate) struct Permit(Arc<Gate>);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::AcqRel);
    }
}
