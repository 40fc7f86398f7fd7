//! Checks that accidents do not damage an off-site replica.
//!
//! The test buckets are replicated to an external store, deletions included. Clients only add objects during accidents, so no replicated object may
//! change or disappear.

use crate::archive::BucketClient;
use crate::clients::{Failure, SimContext};
use crate::feed::{OtherStore, replicate};
use hayloft_common::id::BucketId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) struct Replica {
    ctx: SimContext,
    store: Arc<OtherStore>,
    buckets: Vec<BucketId>,
    /// The keys of the workload's bucket, which has checks of its own.
    ignored: BTreeSet<String>,
    /// The size and `ETag` of each copy that a check has seen.
    copies: BTreeMap<String, (u64, String)>,
}

impl Replica {
    pub(super) async fn start(
        ctx: &SimContext,
        store: Arc<OtherStore>,
        clients: [&BucketClient; 2],
    ) -> Result<Self, Failure> {
        let (buckets, ignored) = (clients.map(|client| client.bucket.id()).into(), ctx.journal.keys());
        let replica = Self { ctx: ctx.clone(), store, buckets, ignored, copies: BTreeMap::new() };
        replica.compare().await.map(|()| replica)
    }

    /// Triggers a full comparison of each bucket with the replica, by setting replication rules that name a new target.
    pub(super) async fn compare(&self) -> Result<(), Failure> {
        for &bucket in &self.buckets {
            let target = format!("offsite{}", self.ctx.history.generation());
            self.ctx.call(0, |daemon| async move { replicate(&daemon, bucket, &target).await }).await?;
        }
        Ok(())
    }

    /// Fails if a copy has changed or vanished since the last call.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        let mut copies = self.store.objects();
        copies.retain(|key, _| !self.ignored.contains(key));
        anyhow::ensure!(!copies.is_empty(), "the replica is empty");
        for (key, before) in &self.copies {
            let now = copies.get(key);
            anyhow::ensure!(
                now == Some(before),
                "the replica has lost [{key}]: it was {before:?}, and is {now:?}"
            );
        }
        self.copies = copies;
        Ok(())
    }
}
