//! Long polling for changes of an item, or of a range of a partition key.
//!
//! A waiting poll does not count towards the request limit. Its keys and seen marker are charged to a separate memory budget, which admits at most
//! `max_polls` polls. Responses reserve memory as usual, so if one change wakes many polls, later responses wait until earlier ones have been sent.

use super::Items;
use super::batch::check_bounds;
use super::claimed::{Claimed, cost, cost_of};
use super::error::{ItemResult, check_key, check_keys};
use super::shared::{SHARED_WAIT_TIMEOUT, Wait, WaitingPollGuard, WatchedItem, WatchedRange};
use super::types::{RangePoll, RangePollResult};
use crate::blocks::budget::{Budget, Claim};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::limits::K2V_POLL_MEMORY;
use crate::store::items::TOO_MANY_POLLS;
use futures::FutureExt as _;
use hayloft_common::boxed;
use hayloft_common::k2v::{Context, Item, KeyRange, Marker};
use hayloft_proto::quorum::k2v::{K2vError, RangeChanges};
use std::time::Duration;

/// Counts a waiting S3 request among the gateway's polls until it is dropped.
pub struct PollPermit {
    _memory: Claim,
    _anonymous_memory: Option<Claim>,
    _poll_guard: WaitingPollGuard,
}

impl Items {
    /// Admits a waiting S3 request that counts as `weight` polls. Anonymous callers get a quarter of the limit, so that visitors of
    /// a public bucket cannot lock out applications.
    pub fn admit_poll(&self, weight: usize, is_anonymous: bool) -> DomainResult<PollPermit> {
        let claim = |budget: &Budget| {
            budget.try_claim(weight * K2V_POLL_MEMORY).ok_or(DomainError::Overloaded { what: TOO_MANY_POLLS })
        };
        Ok(PollPermit {
            _anonymous_memory: is_anonymous.then(|| claim(&self.polls.anonymous_memory)).transpose()?,
            _memory: claim(&self.polls.memory)?,
            _poll_guard: self.polls.count(),
        })
    }

    /// The number of polls that are waiting for a change.
    pub fn waiting_polls(&self) -> usize {
        self.polls.waiting()
    }

    fn claim_poll_memory(&self, bytes: usize) -> ItemResult<Claim> {
        Ok(self.polls.memory.try_claim(bytes).ok_or(DomainError::Overloaded { what: TOO_MANY_POLLS })?)
    }

    /// Returns the item once it has a value that `seen` does not cover. `None` on timeout.
    #[tracing::instrument(level = "debug", skip_all)]
    #[boxed]
    pub async fn poll_item(
        &self,
        bucket: &Bucket,
        partition_key: &str,
        sort_key: &str,
        seen: Context,
        timeout: Duration,
    ) -> ItemResult<Option<Claimed<Item>>> {
        check_keys(partition_key, sort_key)?;
        let waiting = self.claim_poll_memory(partition_key.len() + sort_key.len() + 32 * seen.len())?;
        let monotonic = bucket.row.monotonic_reads.value;
        let keys = [sort_key.to_owned()];
        // Each poll starts with its own read, so that it sees all writes acknowledged earlier.
        let found = self.store().read(bucket.id(), partition_key, &keys, monotonic).await;
        let newer = found.map(|found| found.into_iter().flatten().find(|item| item.is_newer_than(&seen)));
        let polled = match newer {
            Ok(Some(item)) => Some(item),
            // Too few nodes responded, but they may recover before the timeout. Use a dedicated poll, which retries the read, instead of joining a
            // shared watch.
            Err(K2vError::Unavailable(_)) => {
                let _poll_guard = self.polls.count();
                self.store().poll_item(bucket.id(), partition_key, sort_key, seen, timeout, monotonic).await?
            }
            Err(error) => return Err(error.into()),
            Ok(None) => {
                let watched = WatchedItem {
                    bucket: bucket.id(),
                    partition_key: partition_key.to_owned(),
                    sort_key: sort_key.to_owned(),
                    seen: seen.to_token(),
                    monotonic,
                };
                let _poll_guard = self.polls.count();
                self.polls.items.wait(&watched, timeout, || self.item_wait(&watched, &seen)).await?
            }
        };
        drop(waiting);
        let Some(item) = polled else { return Ok(None) };
        let cost = cost(sort_key, &item);
        Ok(Some(self.claim_response(item, cost).await?))
    }

    /// Waits for changes in a range since its marker. Without a marker, returns the whole range at once. `None` on timeout.
    #[tracing::instrument(level = "debug", skip_all)]
    #[boxed]
    pub async fn poll_range(
        &self,
        bucket: &Bucket,
        poll: &RangePoll,
        timeout: Duration,
    ) -> ItemResult<Option<Claimed<RangePollResult>>> {
        check_key("partition", &poll.partition_key)?;
        check_bounds([&poll.prefix, &poll.start, &poll.end])?;
        let (prefix, start, end) = (poll.prefix.as_deref(), poll.start.as_deref(), poll.end.as_deref());
        let range = KeyRange::new(prefix, start, end, false).map_err(DomainError::invalid_argument)?;
        let marker = poll.marker.as_deref().map(Marker::from_text).transpose()?;
        // Reserve memory for the decoded marker too, because a short marker can be large once decoded.
        let text = poll.marker.as_ref().map_or(0, String::len);
        let waiting = self.claim_poll_memory(text + marker.as_ref().map_or(0, Marker::weight))?;
        let polled = self.range_changes(bucket, poll, range, marker, timeout).await?;
        drop(waiting);
        let Some(RangeChanges { marker, items }) = polled else { return Ok(None) };
        let result = RangePollResult { marker: marker.to_text(), items };
        let cost = result.marker.len() + cost_of(&result.items);
        Ok(Some(self.claim_response(result, cost).await?))
    }

    fn item_wait(&self, watched: &WatchedItem, seen: &Context) -> Wait<Item> {
        let (store, watched, seen) = (self.rows.store.clone(), watched.clone(), seen.clone());
        async move {
            let WatchedItem { bucket, partition_key, sort_key, monotonic, .. } = watched;
            let polled = store.k2v().poll_item(
                bucket,
                &partition_key,
                &sort_key,
                seen,
                SHARED_WAIT_TIMEOUT,
                monotonic,
            );
            Ok(polled.await?)
        }
        .boxed()
    }

    async fn range_changes(
        &self,
        bucket: &Bucket,
        poll: &RangePoll,
        range: KeyRange,
        marker: Option<Marker>,
        timeout: Duration,
    ) -> ItemResult<Option<RangeChanges>> {
        let (id, monotonic) = (bucket.id(), bucket.row.monotonic_reads.value);
        let poll_store = |marker, timeout| {
            self.store().poll_range(id, &poll.partition_key, range.clone(), marker, timeout, monotonic)
        };
        let (Some(marker), Some(text)) = (marker, &poll.marker) else {
            return Ok(poll_store(None, timeout).await?);
        };
        // Starts with its own read, like `poll_item`.
        match poll_store(Some(marker.clone()), Duration::ZERO).await {
            Ok(Some(changes)) => Ok(Some(changes)),
            Err(K2vError::Unavailable(_)) => {
                let _poll_guard = self.polls.count();
                Ok(poll_store(Some(marker), timeout).await?)
            }
            Err(error) => Err(error.into()),
            Ok(None) => {
                let watched = WatchedRange {
                    bucket: id,
                    partition_key: poll.partition_key.clone(),
                    from: range.from.clone(),
                    to: range.to.as_ref().map(|to| to.to_vec()),
                    marker: text.clone(),
                    monotonic,
                };
                let begin = || self.range_wait(&watched, &range, &marker);
                let _poll_guard = self.polls.count();
                self.polls.ranges.wait(&watched, timeout, begin).await
            }
        }
    }

    fn range_wait(&self, watched: &WatchedRange, range: &KeyRange, marker: &Marker) -> Wait<RangeChanges> {
        let (store, watched) = (self.rows.store.clone(), watched.clone());
        let (range, marker) = (range.clone(), Some(marker.clone()));
        async move {
            let WatchedRange { bucket, partition_key, monotonic, .. } = watched;
            let polled =
                store.k2v().poll_range(bucket, &partition_key, range, marker, SHARED_WAIT_TIMEOUT, monotonic);
            Ok(polled.await?)
        }
        .boxed()
    }
}
