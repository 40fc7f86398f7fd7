//! K2V batch writes, searches and deletions, and the index of partition keys.
//!
//! No batch is atomic. Single-item searches in one partition key are sent together.

use super::Items;
use super::claimed::Claimed;
use super::error::{ItemError, ItemResult, check_key};
use super::fan_out::FanOut;
use super::single::with_batch_size;
use super::types::{K2vDelete, K2vSearch};
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::limits::K2V_READ_BATCH;
use hayloft_common::boxed;
use hayloft_common::k2v::{Item, KeyRange};
use hayloft_proto::quorum::k2v::{IndexPage, IndexQuery, Insert, RangePage, RangeQuery, insert_of};
use std::collections::BTreeMap;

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
        let (singles, ranges): (Vec<usize>, Vec<usize>) =
            (0..searches.len()).partition(|index| searches[*index].single_item);
        let mut by_key: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for index in singles {
            by_key.entry(&searches[index].partition_key).or_default().push(index);
        }
        let groups = by_key.values().flat_map(|singles| singles.chunks(K2V_READ_BATCH));
        let groups: Vec<&[usize]> = groups.chain(ranges.chunks(1)).collect();
        let fan_out = self.fan_out(bucket, groups.len()).for_response();
        let reads = groups.iter().map(|group| read_group(&fan_out, searches, group)).collect();
        let mut pages: Vec<RangePage> = vec![RangePage::default(); searches.len()];
        for (index, page) in groups.concat().into_iter().zip(fan_out.all(reads).await?.into_iter().flatten())
        {
            pages[index] = page;
        }
        let cost = fan_out.response_bytes();
        drop(fan_out);
        self.claim_response(pages, cost).await
    }

    /// Deletes the ranges, and returns the item count of each. Two round trips, and more for ranges of several pages.
    #[tracing::instrument(level = "debug", skip_all, fields(ranges = deletes.len()))]
    #[boxed]
    pub async fn delete_batch(&self, bucket: &Bucket, deletes: &[K2vDelete]) -> ItemResult<Vec<u64>> {
        self.check_count(deletes.len())?;
        for delete in deletes {
            as_search(delete).check()?;
        }
        let fan_out = self.fan_out(bucket, deletes.len());
        let deleted =
            fan_out.all(deletes.iter().map(|delete| self.delete_range(&fan_out, delete)).collect()).await;
        deleted.map_err(|error| if deletes.len() > 1 { error.after_effect() } else { error })
    }

    async fn delete_range(&self, fan_out: &FanOut<'_>, delete: &K2vDelete) -> ItemResult<u64> {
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
        let mut deleted = 0;
        loop {
            let page = fan_out.range(&query).await?.unwrap_or_default();
            let tombstone =
                |(key, item): &(String, Item)| insert_of(&delete.partition_key, key, item.context(), None);
            let inserts: Vec<Insert> = page.items.iter().map(tombstone).collect();
            drop(page.items);
            if !inserts.is_empty() {
                let total = inserts.len();
                let written =
                    self.store().insert(fan_out.bucket, inserts).await.map_err(with_batch_size(total));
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

/// Runs one range search, or single-item searches of one partition key. Returns a page for each index in `group`.
async fn read_group(
    fan_out: &FanOut<'_>,
    searches: &[K2vSearch],
    group: &[usize],
) -> ItemResult<Vec<RangePage>> {
    let group: Vec<&K2vSearch> = group.iter().map(|index| &searches[*index]).collect();
    let Some(first) = group.first() else { return Ok(Vec::new()) };
    if !first.single_item {
        return Ok(vec![read_range(fan_out, first).await?]);
    }
    let keys: Vec<String> = group.iter().map(|search| search.start_key()).collect();
    let mut found = fan_out.read(&first.partition_key, &keys).await?.into_iter();
    let page = |(search, key): (&K2vSearch, String)| match found.next() {
        Some(item) => RangePage {
            items: item.filter(|item| search.matches(item)).map(|item| (key, item)).into_iter().collect(),
            next: None,
        },
        // The search did not fit in the response.
        None => RangePage { items: Vec::new(), next: Some(key) },
    };
    Ok(group.into_iter().zip(keys).map(page).collect())
}

async fn read_range(fan_out: &FanOut<'_>, search: &K2vSearch) -> ItemResult<RangePage> {
    let (prefix, start, end) = (search.prefix.as_deref(), search.start.as_deref(), search.end.as_deref());
    // The range is empty if `end` is on the wrong side of `start`.
    let Ok(range) = KeyRange::new(prefix, start, end, search.reverse) else {
        return Ok(RangePage::default());
    };
    let query = RangeQuery {
        partition_key: search.partition_key.clone(),
        range,
        limit: search.limit,
        conflicts_only: search.conflicts_only,
        tombstones: search.tombstones,
    };
    let unread = || RangePage { items: Vec::new(), next: Some(search.start_key()) };
    Ok(fan_out.range(&query).await?.unwrap_or_else(unread))
}

fn as_search(delete: &K2vDelete) -> K2vSearch {
    let K2vDelete { partition_key, prefix, start, end, single_item } = delete.clone();
    K2vSearch { partition_key, prefix, start, end, single_item, ..K2vSearch::default() }
}
