//! Memory budgets for block data. Memory is claimed before it is filled, and released when the last user of the bytes drops
//! them.
//!
//! A claim is attached to the `Bytes` that it covers ([`hold`]), so background sends, digests and HTTP buffers all count.
//! Uploads and downloads have separate budgets and cannot starve each other. A stalled client loses its memory when other
//! requests are waiting for it ([`Budget::contended`]).

use crate::error::{DomainError, DomainResult};
use crate::limits::{ANONYMOUS_DOCUMENT_MEMORY, DOCUMENT_MEMORY, MEMORY_WAIT};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Bytes per semaphore permit.
const PAGE: usize = 4096;

/// The memory budgets of a gateway.
pub(crate) struct Memory {
    pub(crate) uploads: Budget,
    /// For uploads known to be small enough to store inline in a metadata row.
    pub(crate) small: Budget,
    pub(crate) downloads: Budget,
    /// For XML bodies. Anonymous callers have a separate budget, so that they cannot starve signed requests.
    pub(crate) documents: Budget,
    pub(crate) anonymous_documents: Budget,
}

impl Memory {
    /// Half of `bytes` for uploads, half for downloads.
    pub(crate) fn new(bytes: usize) -> Self {
        let half = bytes / 2;
        let documents_full = "request bodies: no buffer memory is free";
        Self {
            uploads: Budget::new(half - half / 4, "uploads: no buffer memory is free"),
            small: Budget::new(half / 4, "small uploads: no buffer memory is free"),
            downloads: Budget::new(half, "downloads: no buffer memory is free"),
            documents: Budget::new(DOCUMENT_MEMORY, documents_full),
            anonymous_documents: Budget::new(ANONYMOUS_DOCUMENT_MEMORY, documents_full),
        }
    }
}

/// A limit on the bytes in use.
pub(crate) struct Budget {
    pages: Arc<Semaphore>,
    total: usize,
    /// The number of waiters.
    waiting: AtomicUsize,
    waiter_added: Notify,
    /// Counts the waits that succeeded.
    served: AtomicUsize,
    overload_message: &'static str,
}

/// Counts as one waiter for memory until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Bytes taken from a budget until dropped.
pub(crate) struct Claim(OwnedSemaphorePermit);

impl Budget {
    pub(crate) fn new(bytes: usize, overload_message: &'static str) -> Self {
        let total = (bytes / PAGE).clamp(1, u32::MAX as usize);
        Self {
            pages: Arc::new(Semaphore::new(total)),
            total,
            waiting: AtomicUsize::new(0),
            waiter_added: Notify::new(),
            served: AtomicUsize::new(0),
            overload_message,
        }
    }

    /// The number of pages to claim for `bytes`, capped at the size of the whole budget.
    fn pages(&self, bytes: usize) -> u32 {
        bytes.div_ceil(PAGE).clamp(1, self.total) as u32
    }

    /// Waits for `bytes`, in order of arrival; `Overloaded` when the queue has not moved for [`MEMORY_WAIT`].
    pub(crate) async fn claim(&self, bytes: usize) -> DomainResult<Claim> {
        if let Some(claim) = self.try_claim(bytes) {
            return Ok(claim);
        }
        self.waiting.fetch_add(1, Ordering::SeqCst);
        self.waiter_added.notify_waiters();
        let _waiting = Waiting(&self.waiting);
        let mut wait = std::pin::pin!(self.pages.clone().acquire_many_owned(self.pages(bytes)));
        loop {
            let served = self.served.load(Ordering::Relaxed);
            match tokio::time::timeout(MEMORY_WAIT, &mut wait).await {
                Ok(Ok(permit)) => {
                    self.served.fetch_add(1, Ordering::Relaxed);
                    return Ok(Claim(permit));
                }
                Err(_) if self.served.load(Ordering::Relaxed) != served => {}
                Ok(Err(_)) | Err(_) => return Err(DomainError::Overloaded { what: self.overload_message }),
            }
        }
    }

    /// Claims `bytes` if they are free and no request is waiting.
    pub(crate) fn try_claim(&self, bytes: usize) -> Option<Claim> {
        self.pages.clone().try_acquire_many_owned(self.pages(bytes)).ok().map(Claim)
    }

    /// Whether an optional claim of `bytes`, such as read-ahead, is allowed. A third of the budget is reserved for required claims, so that a new
    /// request does not wait behind large or stalled ones.
    pub(crate) fn can_spare(&self, bytes: usize) -> bool {
        self.free() >= bytes + self.total / 3 * PAGE
    }

    /// Returns once a request is waiting for memory.
    pub(crate) async fn contended(&self) {
        loop {
            let notified = self.waiter_added.notified();
            if self.has_waiters() {
                return;
            }
            notified.await;
        }
    }

    /// Whether a request is waiting for memory.
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }

    /// Bytes not in use.
    pub(crate) fn free(&self) -> usize {
        self.pages.available_permits() * PAGE
    }
}

impl Claim {
    /// Splits off a claim for `bytes`, if this claim is large enough.
    pub(crate) fn split(&mut self, bytes: usize) -> Option<Claim> {
        self.0.split(bytes.div_ceil(PAGE)).map(Claim)
    }
}

/// Bytes together with their memory claim.
struct Claimed<T> {
    data: T,
    _claim: Claim,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Claimed<T> {
    fn as_ref(&self) -> &[u8] {
        self.data.as_ref()
    }
}

/// Wraps `data` without copying. `claim` is released when the last clone is dropped.
pub(crate) fn hold(data: impl AsRef<[u8]> + Send + 'static, claim: Claim) -> Bytes {
    Bytes::from_owner(Claimed { data, _claim: claim })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn claim_times_out_only_if_the_queue_makes_no_progress() {
        let budget = Budget::new(PAGE, "test");
        let hold_for = async |time| {
            let _claim = budget.claim(PAGE).await?;
            tokio::time::sleep(time).await;
            Ok::<_, DomainError>(())
        };
        futures::future::try_join_all([MEMORY_WAIT / 2; 10].map(hold_for)).await.unwrap();
        let stuck = futures::future::try_join_all([MEMORY_WAIT * 3; 2].map(hold_for)).await;
        assert!(matches!(stuck, Err(DomainError::Overloaded { .. })));
    }

    #[test]
    fn optional_claims_leave_a_third_of_the_budget_free() {
        let budget = Budget::new(12 * PAGE, "test");
        let _held = budget.try_claim(7 * PAGE).unwrap();
        assert!(budget.can_spare(PAGE));
        assert!(!budget.can_spare(2 * PAGE));
        assert!(budget.try_claim(5 * PAGE).is_some());
    }
}
