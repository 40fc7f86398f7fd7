//! Runs the reads of a K2V batch at once, within a memory limit.
//!
//! The size of a read is not known beforehand, so each is first sent with its share of [`K2V_BATCH_BYTES`] as a limit, which the nodes
//! enforce. The few that exceed it are repeated without a limit, [`K2V_RANGE_CONCURRENCY`] at a time.

use super::Items;
use super::claimed::{cost, cost_of};
use crate::control::types::Bucket;
use crate::limits::{K2V_BATCH_BYTES, K2V_RANGE_CONCURRENCY, MAX_K2V_RESPONSE};
use crate::store::items::K2vStore;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::Item;
use hayloft_proto::quorum::k2v::{K2vError, RangePage, RangeQuery};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Semaphore, SemaphorePermit};

pub(super) struct FanOut<'a> {
    store: &'a dyn K2vStore,
    pub(super) bucket: BucketId,
    monotonic: bool,
    width: usize,
    _calls: Option<SemaphorePermit<'a>>,
    /// The limit of a read's first attempt. `None` if the batch has so few reads that it needs none.
    share: Option<u32>,
    unlimited_reads: Semaphore,
    /// The size of what was read, if it all goes into one response.
    response_bytes: Option<AtomicUsize>,
}

impl Items {
    /// For a batch of `count` reads whose items are dropped soon after each.
    pub(super) fn fan_out(&self, bucket: &Bucket, count: usize) -> FanOut<'_> {
        let (width, calls) = self.rows.widen(count);
        FanOut {
            store: self.store(),
            bucket: bucket.id(),
            monotonic: bucket.row.monotonic_reads.value,
            width,
            _calls: calls,
            share: (count > K2V_RANGE_CONCURRENCY).then(|| (K2V_BATCH_BYTES / width.min(count)) as u32),
            unlimited_reads: Semaphore::new(K2V_RANGE_CONCURRENCY),
            response_bytes: None,
        }
    }
}

impl FanOut<'_> {
    /// Stops reading once the items exceed [`MAX_K2V_RESPONSE`].
    pub(super) fn for_response(self) -> Self {
        Self { response_bytes: Some(AtomicUsize::new(0)), ..self }
    }

    pub(super) fn without_monotonic_reads(self) -> Self {
        Self { monotonic: false, ..self }
    }

    pub(super) fn response_bytes(&self) -> usize {
        self.response_bytes.as_ref().map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    fn is_full(&self) -> bool {
        self.response_bytes() >= MAX_K2V_RESPONSE
    }

    fn count(&self, cost: usize) {
        if let Some(bytes) = &self.response_bytes {
            bytes.fetch_add(cost, Ordering::Relaxed);
        }
    }

    /// Awaits futures that read through this fan-out. Returns the results in order, or the first error.
    pub(super) async fn all<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        calls: Vec<F>,
    ) -> Result<Vec<T>, E> {
        stream::iter(calls).buffered(self.width).try_collect().await
    }

    /// See [`K2vStore::read`]. Returns no items if the response is full.
    #[boxed]
    pub(super) async fn read(
        &self,
        partition_key: &str,
        keys: &[String],
    ) -> Result<Vec<Option<Item>>, K2vError> {
        let mut found = None;
        if let Some(share) = self.share.filter(|_| !self.is_full()) {
            found = self.store.read_within(share, (self.bucket, partition_key), keys, self.monotonic).await?;
        }
        let _permit = if found.is_none() { self.unlimited_reads.acquire().await.ok() } else { None };
        let found = match found {
            Some(found) => found,
            None if self.is_full() => Vec::new(),
            None => self.store.read(self.bucket, partition_key, keys, self.monotonic).await?,
        };
        self.count(keys.iter().zip(&found).filter_map(|(key, item)| Some(cost(key, item.as_ref()?))).sum());
        Ok(found)
    }

    /// See [`K2vStore::range`]. If the response is full, a forward range gives `None`. A reverse range may have no start key to continue
    /// from, so one item of it is read.
    #[boxed]
    pub(super) async fn range(&self, query: &RangeQuery) -> Result<Option<RangePage>, K2vError> {
        let mut page = None;
        if let Some(share) = self.share.filter(|_| !self.is_full()) {
            page = self.store.range_within(share, self.bucket, query, self.monotonic).await?;
        }
        let _permit = if page.is_none() { self.unlimited_reads.acquire().await.ok() } else { None };
        let page = match page {
            Some(page) => page,
            None if self.is_full() && !query.range.reverse => return Ok(None),
            None => {
                let limit = if self.is_full() { Some(1) } else { query.limit };
                self.store.range(self.bucket, &RangeQuery { limit, ..query.clone() }, self.monotonic).await?
            }
        };
        self.count(cost_of(&page.items));
        Ok(Some(page))
    }
}
