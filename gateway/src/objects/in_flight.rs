//! The fetches from origins that are under way in this gateway, so that concurrent requests for one key share a download.

use hayloft_common::id::BucketId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::timeout;

/// How long a request waits for another one's fetch before it goes to the origin itself.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Slot {
    lock: Arc<AsyncMutex<()>>,
    is_paced_by_client: AtomicBool,
}

#[derive(Default)]
pub(super) struct InFlight(Mutex<BTreeMap<(BucketId, String), Weak<Slot>>>);

/// The exclusive right to fetch a key, until it is dropped.
pub(super) struct FetchClaim {
    slot: Arc<Slot>,
    _guard: OwnedMutexGuard<()>,
}

impl FetchClaim {
    /// Says that the fetch runs only as fast as a client reads, and so may stall.
    pub(super) fn pace_by_client(&self) {
        self.slot.is_paced_by_client.store(true, Ordering::Relaxed);
    }
}

impl Drop for FetchClaim {
    fn drop(&mut self) {
        self.slot.is_paced_by_client.store(false, Ordering::Relaxed);
    }
}

impl InFlight {
    fn slot(&self, bucket: BucketId, key: &str) -> Arc<Slot> {
        let mut slots = self.0.lock();
        slots.retain(|_, slot| slot.strong_count() > 0);
        let entry = slots.entry((bucket, key.to_owned())).or_default();
        let slot = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&slot);
        slot
    }

    /// Claims a key unless it is being fetched.
    pub(super) fn try_claim(&self, bucket: BucketId, key: &str) -> Option<FetchClaim> {
        let slot = self.slot(bucket, key);
        let guard = slot.lock.clone().try_lock_owned().ok()?;
        Some(FetchClaim { slot, _guard: guard })
    }

    /// Claims a key once the current fetch has ended. `None`: a slow client holds it, and must not block others.
    pub(super) async fn claim(&self, bucket: BucketId, key: &str) -> Option<FetchClaim> {
        let slot = self.slot(bucket, key);
        loop {
            if let Ok(guard) = timeout(PATIENCE, slot.lock.clone().lock_owned()).await {
                return Some(FetchClaim { slot, _guard: guard });
            }
            if slot.is_paced_by_client.load(Ordering::Relaxed) {
                return None;
            }
        }
    }

    /// Claims a key, or else waits a limited time for its fetch. Readers that waited claim nothing: those of a missing key would
    /// otherwise ask the origin one after the other.
    pub(super) async fn claim_or_wait(&self, bucket: BucketId, key: &str) -> Option<FetchClaim> {
        let claim = self.try_claim(bucket, key);
        if claim.is_none() {
            let slot = self.slot(bucket, key);
            drop(timeout(PATIENCE, slot.lock.lock()).await);
        }
        claim
    }
}
