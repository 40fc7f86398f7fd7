//! K2V batch writes, searches and deletions, and the index of partition keys.
//!
//! No batch is atomic. Single-item searches in one partition key are sent together.

use super::Items;
use super::claimed::{Claimed, cost, cost_of};
use super::error::{ItemError, ItemResult, check_key};
use super::single::with_batch_size;
use super::types::{K2vDelete, K2vSearch};
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::limits::{K2V_RANGE_CONCURRENCY, K2V_READ_BATCH, MAX_K2V_RESPONSE};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::boxed;
use hayloft_common::k2v::{Item, KeyRange};
use hayloft_proto::quorum::k2v::{IndexPage, IndexQuery, Insert, RangePage, RangeQuery, insert_of};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

fn invalid(reason: &str) -> ItemError {
    DomainError::invalid_argument(reason).into()
}

impl K2vSearch {
    /// Validates the search before anything is read.
    fn check(&self) -> ItemResult<()> {
        check_key("partition", &self.partition_key)?;
        check_bounds([&self.prefix, &self.start, &self.end])?;
        if self.limit == Some(0) {
            return Err(invalid("`limit` must be at least 1"));
        }
        if !self.single_item {
            return Ok(());
        }
        if self.start.is_none() {
            return Err(invalid("with `singleItem`, `start` is the item's sort key and is required"));
        }
        if self.prefix.is_some() || self.end.is_some() || self.limit.is_some() || self.reverse {
            return Err(invalid("with `singleItem`, `prefix`, `end`, `limit` and `reverse` are not allowed"));
        }
        Ok(())
    }

    /// The continuation key if none of the range was read.
    fn start_key(&self) -> String {
        self.start.as_ref().or(self.prefix.as_ref()).cloned().unwrap_or_default()
    }

    fn matches(&self, item: &Item) -> bool {
        (self.tombstones || !item.is_tombstone()) && (!self.conflicts_only || item.is_conflict())
    }
}

pub(crate) fn check_bounds(bounds: [&Option<String>; 3]) -> ItemResult<()> {
    bounds.into_iter().flatten().try_for_each(|bound| check_key("sort", bound))
}

impl Items {
    fn check_count(&self, count: usize) -> ItemResult<()> {
        let max = self.limits.max_batch_items;
        if count <= max { Ok(()) } else { Err(ItemError::BatchTooLong { count, max }) }
    }

    /// Writes items; one round trip. Not atomic: when it fails, any part may have been written.
    #[tracing::instrument(level = "debug", skip_all, fields(items = items.len()))]
    #[boxed]
    pub async fn insert_batch(&self, bucket: &Bucket, items: Vec<Insert>) -> ItemResult<()> {
        self.check_count(items.len())?;
        items.iter().try_for_each(|item| self.check_insert(item))?;
        if items.is_empty() {
            return Ok(());
        }
        let _quota = self.admit(bucket, &items).await?;
        let total = items.len();
        self.store().insert(bucket.id(), items).await.map_err(with_batch_size(total))
    }

    /// Runs all searches, and returns the results in order. One round trip if all can run concurrently.
    #[tracing::instrument(level = "debug", skip_all, fields(searches = searches.len()))]
    #[boxed]
    pub async fn read_batch(
        &self,
        bucket: &Bucket,
        searches: &[K2vSearch],
    ) -> ItemResult<Claimed<Vec<RangePage>>> {
        self.check_count(searches.len())?;
        searches.iter().try_for_each(K2vSearch::check)?;
        let mut pages: Vec<RangePage> = vec![RangePage::default(); searches.len()];
        let response_bytes = AtomicUsize::new(0);
        let (singles, ranges): (Vec<usize>, Vec<usize>) =
            (0..searches.len()).partition(|index| searches[*index].single_item);
        self.read_singles(bucket, searches, &singles, &response_bytes, &mut pages).await?;
        let reads: Vec<_> = ranges
            .into_iter()
            .map(|index| self.search(bucket, &searches[index], index, &response_bytes))
            .collect();
        let read: Vec<_> = stream::iter(reads).buffered(K2V_RANGE_CONCURRENCY).try_collect().await?;
        for (index, page) in read {
            pages[index] = page;
        }
        let cost = response_bytes.into_inner();
        self.claim_response(pages, cost).await
    }

    /// Runs single-item searches, with one read per [`K2V_READ_BATCH`] items of a partition key.
    async fn read_singles(
        &self,
        bucket: &Bucket,
        searches: &[K2vSearch],
        singles: &[usize],
        response_bytes: &AtomicUsize,
        pages: &mut [RangePage],
    ) -> ItemResult<()> {
        let mut by_key: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for index in singles {
            by_key.entry(&searches[*index].partition_key).or_default().push(*index);
        }
        let groups: Vec<(&str, &[usize])> = by_key
            .iter()
            .flat_map(|(key, all)| all.chunks(K2V_READ_BATCH).map(|chunk| (*key, chunk)))
            .collect();
        let reads: Vec<_> = groups
            .into_iter()
            .map(|(partition_key, group)| async move {
                if response_bytes.load(Ordering::Relaxed) >= MAX_K2V_RESPONSE {
                    return Ok::<_, ItemError>((group, None));
                }
                let keys: Vec<String> =
                    group.iter().map(|index| searches[*index].start.clone().unwrap_or_default()).collect();
                let monotonic = bucket.row.monotonic_reads.value;
                let found = self.store().read(bucket.id(), partition_key, &keys, monotonic).await?;
                let found: Vec<(String, Option<Item>)> = keys.into_iter().zip(found).collect();
                let cost = found.iter().filter_map(|(key, item)| Some(cost(key, item.as_ref()?))).sum();
                response_bytes.fetch_add(cost, Ordering::Relaxed);
                Ok((group, Some(found)))
            })
            .collect();
        let read: Vec<_> = stream::iter(reads).buffered(K2V_RANGE_CONCURRENCY).try_collect().await?;
        for (group, found) in read {
            let found = found.unwrap_or_default();
            // Searches that did not fit in the response are truncated.
            for index in &group[found.len()..] {
                pages[*index].next.clone_from(&searches[*index].start);
            }
            for (index, (key, item)) in group.iter().zip(found) {
                let item = item.filter(|item| searches[*index].matches(item));
                pages[*index].items.extend(item.map(|item| (key, item)));
            }
        }
        Ok(())
    }

    /// Runs the range search at `index` in the batch.
    async fn search(
        &self,
        bucket: &Bucket,
        search: &K2vSearch,
        index: usize,
        response_bytes: &AtomicUsize,
    ) -> ItemResult<(usize, RangePage)> {
        let (prefix, start, end) = (search.prefix.as_deref(), search.start.as_deref(), search.end.as_deref());
        // The range is empty if `end` is on the wrong side of `start`.
        let Ok(range) = KeyRange::new(prefix, start, end, search.reverse) else {
            return Ok((index, RangePage::default()));
        };
        let full = response_bytes.load(Ordering::Relaxed) >= MAX_K2V_RESPONSE;
        if full && !search.reverse {
            return Ok((index, RangePage { items: Vec::new(), next: Some(search.start_key()) }));
        }
        // A reverse search may have no start key, so one item is read to find the continuation key.
        let limit = if full { Some(1) } else { search.limit };
        let query = RangeQuery {
            partition_key: search.partition_key.clone(),
            range,
            limit,
            conflicts_only: search.conflicts_only,
            tombstones: search.tombstones,
        };
        let monotonic = bucket.row.monotonic_reads.value;
        let page = self.store().range(bucket.id(), &query, monotonic).await?;
        response_bytes.fetch_add(cost_of(&page.items), Ordering::Relaxed);
        Ok((index, page))
    }

    /// Deletes the ranges, and returns the item count of each. Two round trips, and more for ranges of several pages.
    #[tracing::instrument(level = "debug", skip_all, fields(ranges = deletes.len()))]
    #[boxed]
    pub async fn delete_batch(&self, bucket: &Bucket, deletes: &[K2vDelete]) -> ItemResult<Vec<u64>> {
        self.check_count(deletes.len())?;
        for delete in deletes {
            as_search(delete).check()?;
        }
        let ranges: Vec<_> = deletes.iter().map(|delete| self.delete_range(bucket, delete)).collect();
        let deleted: ItemResult<_> = stream::iter(ranges).buffered(K2V_RANGE_CONCURRENCY).try_collect().await;
        deleted.map_err(|error| if deletes.len() > 1 { error.after_effect() } else { error })
    }

    async fn delete_range(&self, bucket: &Bucket, delete: &K2vDelete) -> ItemResult<u64> {
        let search = as_search(delete);
        let (prefix, start, end) = (search.prefix.as_deref(), search.start.as_deref(), search.end.as_deref());
        let range = match start.filter(|_| search.single_item) {
            Some(key) => Ok(KeyRange::one(key)),
            None => KeyRange::new(prefix, start, end, false),
        };
        let Ok(range) = range else { return Ok(0) };
        let mut query = RangeQuery {
            partition_key: delete.partition_key.clone(),
            range,
            limit: Some(hayloft_proto::message::k2v::MAX_K2V_INSERTS),
            conflicts_only: false,
            tombstones: false,
        };
        let (monotonic, mut deleted) = (bucket.row.monotonic_reads.value, 0);
        loop {
            let page = self.store().range(bucket.id(), &query, monotonic).await?;
            let tombstone =
                |(key, item): &(String, Item)| insert_of(&delete.partition_key, key, item.context(), None);
            let inserts: Vec<Insert> = page.items.iter().map(tombstone).collect();
            drop(page.items);
            if !inserts.is_empty() {
                let total = inserts.len();
                let written = self.store().insert(bucket.id(), inserts).await.map_err(with_batch_size(total));
                written.map_err(|error| if deleted > 0 { error.after_effect() } else { error })?;
                deleted += total as u64;
            }
            match page.next {
                Some(next) => query.range = query.range.resume_from(next.as_bytes()),
                None => return Ok(deleted),
            }
        }
    }

    /// Lists partition keys with their counters. One round trip to the farthest node.
    #[tracing::instrument(level = "debug", skip_all)]
    #[boxed]
    pub async fn index(
        &self,
        bucket: &Bucket,
        prefix: Option<&str>,
        (start, end): (Option<&str>, Option<&str>),
        limit: usize,
        reverse: bool,
    ) -> ItemResult<IndexPage> {
        for bound in [prefix, start, end].into_iter().flatten() {
            check_key("partition", bound)?;
        }
        let Ok(range) = KeyRange::new(prefix, start, end, reverse) else { return Ok(IndexPage::default()) };
        Ok(self.store().index(bucket.id(), &IndexQuery { range, limit }).await?)
    }
}

fn as_search(delete: &K2vDelete) -> K2vSearch {
    let K2vDelete { partition_key, prefix, start, end, single_item } = delete.clone();
    K2vSearch { partition_key, prefix, start, end, single_item, ..K2vSearch::default() }
}
