//! Memory budgets for block data. Memory is claimed before it is filled, and released when the last user of the bytes drops
//! them.
//!
//! A claim is attached to the `Bytes` that it covers ([`hold`]), so background sends, digests and HTTP buffers all count.
//! Uploads and downloads have separate budgets and cannot starve each other.
//!
//! Memory that is held while the gateway waits for a slow client also needs a claim on the budget's *slow share*, which is half of it. Such
//! a claim never waits: a transfer that gets none makes do with `UNCLAIMED_BYTES`. The other half therefore turns over at the gateway's
//! own speed, and no claim is larger than that half, so a slow client can neither block a request nor cause a deadlock.

use crate::error::{DomainError, DomainResult};
use crate::limits::{ANONYMOUS_DOCUMENT_MEMORY, DOCUMENT_MEMORY, MEMORY_WAIT};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes per semaphore permit.
const PAGE: usize = 4096;

/// The memory budgets of a gateway.
pub(crate) struct Memory {
    pub(crate) uploads: Budget,
    /// For uploads known to be small enough to store inline in a metadata row.
    pub(crate) small: Budget,
    pub(crate) downloads: Budget,
    /// For large K2V responses. A slow reader holds all of one, so they must not share a budget with downloads.
    pub(crate) item_responses: Budget,
    /// For XML bodies. Anonymous callers have a separate budget, so that they cannot starve signed requests.
    pub(crate) documents: Budget,
    pub(crate) anonymous_documents: Budget,
}

impl Memory {
    /// Half of `bytes` for uploads, half for downloads. The other budgets come on top.
    pub(crate) fn new(bytes: usize) -> Self {
        let half = bytes / 2;
        let documents_full = "request bodies: no buffer memory is free";
        Self {
            uploads: Budget::with_slow_share(half - half / 4, "uploads: no buffer memory is free"),
            small: Budget::new(half / 4, "small uploads: no buffer memory is free"),
            downloads: Budget::with_slow_share(half, "downloads: no buffer memory is free"),
            item_responses: Budget::new(half, "K2V responses: no buffer memory is free"),
            documents: Budget::new(DOCUMENT_MEMORY, documents_full),
            anonymous_documents: Budget::new(ANONYMOUS_DOCUMENT_MEMORY, documents_full),
        }
    }
}

/// A limit on the bytes in use.
pub(crate) struct Budget {
    pages: Arc<Semaphore>,
    total: usize,
    slow_pages: Arc<Semaphore>,
    slow_total: usize,
    slow_transfers: Arc<AtomicUsize>,
    /// Counts the waits that succeeded.
    served: AtomicUsize,
    overload_message: &'static str,
}

/// Counts a transfer among those that divide the slow share, until it is dropped.
pub(crate) struct SlowTransfer {
    count: Arc<AtomicUsize>,
    share_bytes: usize,
}

impl SlowTransfer {
    /// The bytes that this transfer may hold.
    pub(crate) fn allowance(&self) -> usize {
        self.share_bytes / self.count.load(Ordering::Relaxed).max(1)
    }
}

impl Drop for SlowTransfer {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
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
            slow_pages: Arc::new(Semaphore::new(0)),
            slow_total: 0,
            slow_transfers: Arc::default(),
            served: AtomicUsize::new(0),
            overload_message,
        }
    }

    fn with_slow_share(bytes: usize, overload_message: &'static str) -> Self {
        let budget = Self::new(bytes, overload_message);
        let slow_total = budget.total / 2;
        Self { slow_pages: Arc::new(Semaphore::new(slow_total)), slow_total, ..budget }
    }

    /// The number of pages to claim for `bytes`, capped at what slow clients cannot hold.
    fn pages(&self, bytes: usize) -> u32 {
        bytes.div_ceil(PAGE).clamp(1, self.total - self.slow_total) as u32
    }

    /// Waits for `bytes`, in order of arrival; `Overloaded` when the queue has not moved for [`MEMORY_WAIT`].
    pub(crate) async fn claim(&self, bytes: usize) -> DomainResult<Claim> {
        if let Some(claim) = self.try_claim(bytes) {
            return Ok(claim);
        }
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

    /// Claims `bytes` of the slow share, if they are free. The memory itself needs a claim of its own.
    pub(crate) fn try_claim_slow(&self, bytes: usize) -> Option<Claim> {
        let pages = u32::try_from(bytes.div_ceil(PAGE)).ok()?;
        self.slow_pages.clone().try_acquire_many_owned(pages).ok().map(Claim)
    }

    pub(crate) fn slow_transfer(&self) -> SlowTransfer {
        self.slow_transfers.fetch_add(1, Ordering::Relaxed);
        SlowTransfer { count: self.slow_transfers.clone(), share_bytes: self.slow_total * PAGE }
    }

    /// Bytes not in use.
    pub(crate) fn free(&self) -> usize {
        self.pages.available_permits() * PAGE
    }
}

impl Claim {
    pub(crate) fn bytes(&self) -> usize {
        self.0.num_permits() * PAGE
    }

    /// Adds this claim to `held`, which must be from the same budget.
    pub(crate) fn add_to(self, held: &mut Option<Claim>) {
        match held {
            Some(held) => held.0.merge(self.0),
            None => *held = Some(self),
        }
    }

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
