//! Tracks this gateway's downloads from migration origins, so that concurrent requests for one key share a download.

use hayloft_common::id::BucketId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// How long readers wait for another request's fetch, counted from its start, before they read from the origin directly.
const FETCH_WAIT: Duration = Duration::from_secs(5);

type Key = (BucketId, String);

struct Fetch {
    started: Instant,
    ended: CancellationToken,
    is_paced_by_client: AtomicBool,
}

#[derive(Default)]
pub(super) struct InFlight(Mutex<BTreeMap<Key, Arc<Fetch>>>);

/// The exclusive right to fetch a key, until it is dropped.
pub(super) struct FetchClaim {
    registry: Arc<InFlight>,
    key: Key,
    fetch: Arc<Fetch>,
}

impl FetchClaim {
    /// Records that the fetch runs only as fast as a client reads, and so may stall.
    pub(super) fn pace_by_client(&self) {
        self.fetch.is_paced_by_client.store(true, Ordering::Relaxed);
    }
}

impl Drop for FetchClaim {
    fn drop(&mut self) {
        self.registry.0.lock().remove(&self.key);
        self.fetch.ended.cancel();
    }
}

impl InFlight {
    /// Claims a key, or returns the fetch that holds it.
    fn claim_or_holder(self: &Arc<Self>, bucket: BucketId, key: &str) -> Result<FetchClaim, Arc<Fetch>> {
        let key = (bucket, key.to_owned());
        let mut fetches = self.0.lock();
        if let Some(holder) = fetches.get(&key) {
            return Err(holder.clone());
        }
        let (started, ended) = (Instant::now(), CancellationToken::new());
        let fetch = Arc::new(Fetch { started, ended, is_paced_by_client: AtomicBool::new(false) });
        fetches.insert(key.clone(), fetch.clone());
        Ok(FetchClaim { registry: self.clone(), key, fetch })
    }

    /// Claims a key unless it is being fetched.
    pub(super) fn try_claim(self: &Arc<Self>, bucket: BucketId, key: &str) -> Option<FetchClaim> {
        self.claim_or_holder(bucket, key).ok()
    }

    /// Claims a key once the current fetch has ended. Returns `None` if a slow client is stalling that fetch, so that the caller can proceed.
    pub(super) async fn claim(self: &Arc<Self>, bucket: BucketId, key: &str) -> Option<FetchClaim> {
        loop {
            let holder = match self.claim_or_holder(bucket, key) {
                Ok(claim) => return Some(claim),
                Err(holder) => holder,
            };
            if timeout(FETCH_WAIT, holder.ended.cancelled()).await.is_err()
                && holder.is_paced_by_client.load(Ordering::Relaxed)
            {
                return None;
            }
        }
    }

    /// Waits for the fetch of a key, if there is one, until it ends or has run for `FETCH_WAIT`.
    pub(super) async fn wait_briefly(&self, bucket: BucketId, key: &str) {
        let holder = self.0.lock().get(&(bucket, key.to_owned())).cloned();
        if let Some(holder) = holder {
            // A timeout is ignored, because the caller looks up the object either way.
            let _ = timeout_at(holder.started + FETCH_WAIT, holder.ended.cancelled()).await;
        }
    }
}
