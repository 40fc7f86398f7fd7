//! Moves the rights on deleted buckets out of the access keys, whose rows would otherwise grow with every bucket that ever existed.
//!
//! A restore of a deleted bucket needs those rights, so they are first saved as K2V items of a hidden bucket.

use super::Control;
use super::table::Freshness;
use crate::error::{DomainError, DomainResult};
use hayloft_common::boxed;
use hayloft_common::capability::Capability;
use hayloft_common::crdt::{Crdt as _, Lww};
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, KeyRange};
use hayloft_common::schema::{BucketRow, KeyRow, Permissions, TableId};
use hayloft_proto::message::k2v::MAX_K2V_INSERTS;
use hayloft_proto::quorum::k2v::{RangeQuery, insert_of};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The partition key is the id of a deleted bucket, the sort key that of an access key, and the value its grant as JSON.
const SYSTEM_BUCKET: BucketId = BucketId(*b"hayloft.ex-grant");
/// Lets the deletions of a burst share a pass.
const DELAY: Duration = Duration::from_secs(1);
/// The interval of passes that nothing has asked for.
const INTERVAL: Duration = Duration::from_hours(24);
/// A read repair can bring removed grants back, so a pass that found some is repeated.
const MAX_PASSES: usize = 3;

pub(super) async fn run(control: Weak<Control>, wakeup: Arc<Notify>) {
    loop {
        let _ = timeout(INTERVAL, wakeup.notified()).await;
        for _ in 0..MAX_PASSES {
            sleep(DELAY).await;
            let Some(control) = control.upgrade() else { return };
            let removed = control.remove_stale_grants().await;
            let failed =
                |error: &DomainError| tracing::debug!(%error, "cannot remove the grants of deleted buckets");
            if matches!(removed.inspect_err(failed), Ok(0)) {
                break;
            }
        }
    }
}

impl Control {
    /// Returns the number of grants that were removed.
    #[boxed]
    async fn remove_stale_grants(&self) -> DomainResult<usize> {
        if self.require(Capability::GrantRemoval).is_err() || self.is_gateway_removed() {
            return Ok(0);
        }
        let keys = self.keys.list(Freshness::Reported).await?;
        let (buckets, mut removed) = (self.buckets.list(Freshness::Reported).await?, 0);
        for key in keys.values() {
            let unlisted: Vec<_> =
                key.grants().filter(|(bucket, _)| !buckets.contains_key(&bucket.0[..])).collect();
            for grants in unlisted.chunks(MAX_K2V_INSERTS) {
                removed += self.remove_grants(key, grants).await?;
            }
        }
        Ok(removed)
    }

    /// Removes those of a key's `grants` whose buckets a quorum shows as deleted.
    async fn remove_grants(
        &self,
        key: &KeyRow,
        grants: &[(&BucketId, &Lww<Permissions>)],
    ) -> DomainResult<usize> {
        let reads = grants.iter().map(|(bucket, _)| self.control_row::<BucketRow>(&bucket.0));
        let rows = self.rows.all_wide(reads.collect()).await?;
        // Tombstones are collected, so a bucket without a row is deleted too. If it still has a name, its row was lost, and may be recovered.
        let names = self.names.list(Freshness::Latest).await?;
        let named: BTreeSet<BucketId> = names.values().filter_map(|alias| alias.target.value).collect();
        let (mut change, mut saved) = (KeyRow { buckets: BTreeMap::new(), ..key.clone() }, Vec::new());
        for ((bucket, grant), row) in grants.iter().zip(rows) {
            let is_collected = || !named.contains(bucket) && self.rows.store.decides_reads();
            if row.map_or_else(is_collected, |row| row.deleted) {
                let json =
                    serde_json::to_vec(grant).map_err(|error| DomainError::Internal(error.to_string()))?;
                saved.push(insert_of(&bucket.to_string(), &key.id.0, Context::new(), Some(json.into())));
                change.remove_grant(**bucket, self.rows.clock.above(grant.stamp));
            }
        }
        if !saved.is_empty() {
            self.rows.store.k2v().insert(SYSTEM_BUCKET, saved).await?;
            self.rows.write_merge(&change).await?;
            self.rows.changes.record(TableId::Key, key.id.0.as_bytes());
        }
        Ok(change.buckets.len())
    }

    /// As [`Control::list_keys`], with the rights that the keys had on `buckets` even if those are deleted.
    #[boxed]
    pub(crate) async fn list_keys_with_grants_on(&self, buckets: &[BucketId]) -> DomainResult<Vec<KeyRow>> {
        // The keys are read first, because a grant is saved before it is removed.
        let mut keys = self.list_keys().await?;
        for bucket in buckets {
            self.add_saved_grants(&mut keys, *bucket).await?;
        }
        Ok(keys)
    }

    async fn add_saved_grants(&self, keys: &mut [KeyRow], bucket: BucketId) -> DomainResult<()> {
        let mut saved: BTreeMap<String, Lww<Permissions>> = BTreeMap::new();
        let (partition_key, range) = (bucket.to_string(), KeyRange::all());
        let mut query =
            RangeQuery { partition_key, range, limit: None, conflicts_only: false, tombstones: false };
        loop {
            let page = self.rows.store.k2v().range(SYSTEM_BUCKET, &query, false).await?;
            for (key, item) in page.items {
                for json in item.values().into_iter().flatten() {
                    let damaged = |error| DomainError::Damaged {
                        detail: format!("a right on a deleted bucket: {error}"),
                    };
                    saved
                        .entry(key.clone())
                        .or_default()
                        .merge(&serde_json::from_slice(json).map_err(damaged)?);
                }
            }
            let Some(next) = page.next else { break };
            query.range = query.range.resume_from(next.as_bytes());
        }
        for key in keys {
            let Some(mut grant) = saved.remove(&key.id.0) else { continue };
            key.grants().filter(|(id, _)| **id == bucket).for_each(|(_, present)| grant.merge(present));
            key.buckets.insert(bucket, grant);
        }
        Ok(())
    }
}
