//! Remembers the leases that this gateway has taken (`jobs::lease`), so that it can release them when it stops.

use hayloft_common::id::BucketId;
use hayloft_proto::message::feed::Shard;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseId {
    Record(BucketId, u16),
    Node(Shard, String),
}

#[derive(Default)]
pub struct HeldLease {
    /// On the monotonic clock.
    pub expires: Duration,
    /// For a record: the document that this gateway wrote, and the one that releases it.
    pub written: Vec<u8>,
    pub released: Vec<u8>,
}

/// `None` once the gateway is stopping.
pub struct HeldLeases(Mutex<Option<BTreeMap<LeaseId, HeldLease>>>);

impl HeldLeases {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Some(BTreeMap::new())))
    }

    /// Call this before taking or renewing a lease. It never returns after [`HeldLeases::close`], which halts the job until the process ends.
    pub async fn record(&self, id: LeaseId, lease: HeldLease) {
        let is_open = self.0.lock().as_mut().map(|held| held.insert(id, lease)).is_some();
        if !is_open {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the leases that have not expired.
    pub fn close(&self, now: Duration) -> Vec<(LeaseId, HeldLease)> {
        self.0.lock().take().into_iter().flatten().filter(|(_, lease)| lease.expires > now).collect()
    }
}
