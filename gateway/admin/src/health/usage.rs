//! Sums the sizes of the buckets, for the status and the metrics. A bucket is read again only if its objects have changed.

use super::locked::LockedBytes;
use hayloft_common::id::BucketId;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::setting::{ObjectLock, Setting as _};
use hayloft_gateway_data::invalidation::Mark;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{BucketCounters, DomainError, Freshness, Gateway, Shard};
use hayloft_proto::admin::StoredData;
use hayloft_proto::cluster::Cluster;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) struct Usage {
    cluster: Arc<Cluster>,
    gateway: Arc<Gateway>,
    counted: Mutex<BTreeMap<BucketId, (Mark, BucketCounters)>>,
    locked: Arc<LockedBytes>,
}

impl Usage {
    pub(super) fn new(cluster: Arc<Cluster>, gateway: Arc<Gateway>) -> Self {
        Self { cluster, gateway, counted: Mutex::default(), locked: Arc::default() }
    }

    /// A bucket's counters, and its locked bytes if they are known. `now_ms` is the cluster's time.
    pub(super) async fn of(
        &self,
        row: &BucketRow,
        now_ms: u64,
    ) -> Result<(BucketCounters, Option<u64>), DomainError> {
        let (counters, settings) = futures::join!(self.count(row), self.gateway.control.settings(row.id));
        let (counters, may_lock) =
            (counters?, !settings.is_ok_and(|settings| settings.row.document(ObjectLock::NUMBER).is_none()));
        Ok((counters, self.locked_bytes(row, may_lock, counters.bytes, now_ms).await))
    }

    async fn count(&self, row: &BucketRow) -> Result<BucketCounters, DomainError> {
        let mark = self.gateway.changes.mark_objects(Shard::all(row));
        let counters = self.gateway.control.counters(row).await?;
        self.counted.lock().insert(row.id, (mark, counters));
        Ok(counters)
    }

    async fn locked_bytes(&self, row: &BucketRow, may_lock: bool, size: u64, now_ms: u64) -> Option<u64> {
        if may_lock && size > 0 { self.locked.of(&self.cluster, row, size, now_ms).await } else { Some(0) }
    }

    pub(super) async fn total(&self, now_ms: u64) -> Result<StoredData, DomainError> {
        let control = &self.gateway.control;
        let (buckets, settings, synchronized) = futures::join!(
            control.bucket_listing(Freshness::Latest),
            control.settings_listing(Freshness::Reported),
            self.gateway.changes.synchronize()
        );
        let (buckets, settings) = (buckets?, settings?);
        self.counted
            .lock()
            .retain(|id, (mark, _)| buckets.contains_key(&id.0[..]) && mark.is_unchanged_at(synchronized));
        let mut usages = Vec::new();
        for (id, row) in buckets.iter() {
            let may_lock =
                settings.get(id).is_some_and(|settings| settings.row.document(ObjectLock::NUMBER).is_some());
            let known = self.counted.lock().get(&row.id).map(|(_, counters)| *counters);
            usages.push(async move {
                let counters = match known {
                    Some(counters) => counters,
                    None => Box::pin(self.count(row)).await?,
                };
                Ok::<_, DomainError>((
                    counters,
                    Box::pin(self.locked_bytes(row, may_lock, counters.bytes, now_ms)).await,
                ))
            });
        }
        let mut stored =
            StoredData { buckets: buckets.len(), locked_bytes: Some(0), ..StoredData::default() };
        for (counters, locked) in all(usages).await? {
            stored.objects = stored.objects.saturating_add(counters.objects);
            stored.bytes = stored.bytes.saturating_add(counters.bytes);
            stored.upload_bytes = stored.upload_bytes.saturating_add(counters.part_bytes);
            stored.locked_bytes =
                stored.locked_bytes.zip(locked).map(|(sum, bytes)| sum.saturating_add(bytes));
        }
        Ok(stored)
    }
}
