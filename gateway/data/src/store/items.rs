//! The K2V interface to the storage nodes. Each method is one quorum operation.
//!
//! The driver in `proto::quorum::k2v` implements it.

use crate::error::DomainError;
use async_trait::async_trait;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, Item, KeyRange, Marker};
use hayloft_common::schema::K2vItemRow;
use hayloft_proto::quorum::k2v::{
    IndexPage, IndexQuery, Insert, K2v, K2vCounts, K2vError, RangeChanges, RangePage, RangeQuery,
};
use std::time::Duration;

/// The error message for exceeding the limit on concurrent long polls.
pub(crate) const TOO_MANY_POLLS: &str = "too many polls are waiting at this gateway";

impl From<K2vError> for DomainError {
    fn from(error: K2vError) -> Self {
        match error {
            K2vError::Unavailable(error) => super::error::no_space_or_unavailable(&error).into(),
            K2vError::Damaged(detail) => Self::Damaged { detail },
            K2vError::TooManyPolls => Self::Overloaded { what: TOO_MANY_POLLS },
            other => Self::Internal(other.to_string()),
        }
    }
}

/// See `proto::quorum::k2v` for the guarantees. With `monotonic`, a read never returns older data than an earlier one.
#[async_trait]
pub trait K2vStore: Send + Sync + 'static {
    async fn insert(&self, bucket: BucketId, items: Vec<Insert>) -> Result<(), K2vError>;

    /// Writes changes whose dots the caller has assigned. Returns the indexes of those that would make their items too large.
    async fn write(&self, changes: &[K2vItemRow]) -> Result<Vec<usize>, K2vError> {
        let _ = changes;
        Err(K2vError::Damaged("this store cannot restore K2V items".to_owned()))
    }

    /// Returns items in the order of `sort_keys`, with `None` for one never written or garbage collected. A large result is truncated, but has
    /// at least one entry.
    async fn read(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_keys: &[String],
        monotonic: bool,
    ) -> Result<Vec<Option<Item>>, K2vError>;

    async fn range(
        &self,
        bucket: BucketId,
        query: &RangeQuery,
        monotonic: bool,
    ) -> Result<RangePage, K2vError>;

    /// As [`K2vStore::read`], but `None` if the items may exceed `max_bytes`.
    async fn read_within(
        &self,
        _max_bytes: u32,
        _partition: (BucketId, &str),
        _sort_keys: &[String],
        _monotonic: bool,
    ) -> Result<Option<Vec<Option<Item>>>, K2vError> {
        Ok(None)
    }

    /// As [`K2vStore::range`], but `None` if the items may exceed `max_bytes`.
    async fn range_within(
        &self,
        _max_bytes: u32,
        _bucket: BucketId,
        _query: &RangeQuery,
        _monotonic: bool,
    ) -> Result<Option<RangePage>, K2vError> {
        Ok(None)
    }

    async fn index(&self, bucket: BucketId, query: &IndexQuery) -> Result<IndexPage, K2vError>;

    async fn totals(&self, bucket: BucketId) -> Result<K2vCounts, K2vError>;

    /// `None` on timeout.
    async fn poll_item(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_key: &str,
        seen: Context,
        timeout: Duration,
        monotonic: bool,
    ) -> Result<Option<Item>, K2vError>;

    /// `None` on timeout. Without a marker, returns the whole range at once.
    async fn poll_range(
        &self,
        bucket: BucketId,
        partition_key: &str,
        range: KeyRange,
        marker: Option<Marker>,
        timeout: Duration,
        monotonic: bool,
    ) -> Result<Option<RangeChanges>, K2vError>;
}

#[async_trait]
impl K2vStore for K2v {
    async fn insert(&self, bucket: BucketId, items: Vec<Insert>) -> Result<(), K2vError> {
        self.insert(bucket, items).await
    }

    async fn write(&self, changes: &[K2vItemRow]) -> Result<Vec<usize>, K2vError> {
        self.write(changes).await
    }

    async fn read(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_keys: &[String],
        monotonic: bool,
    ) -> Result<Vec<Option<Item>>, K2vError> {
        self.read(bucket, partition_key, sort_keys, monotonic).await
    }

    async fn range(
        &self,
        bucket: BucketId,
        query: &RangeQuery,
        monotonic: bool,
    ) -> Result<RangePage, K2vError> {
        self.range(bucket, query, monotonic).await
    }

    async fn read_within(
        &self,
        max_bytes: u32,
        partition: (BucketId, &str),
        sort_keys: &[String],
        monotonic: bool,
    ) -> Result<Option<Vec<Option<Item>>>, K2vError> {
        self.read_within(max_bytes, partition, sort_keys, monotonic).await
    }

    async fn range_within(
        &self,
        max_bytes: u32,
        bucket: BucketId,
        query: &RangeQuery,
        monotonic: bool,
    ) -> Result<Option<RangePage>, K2vError> {
        self.range_within(max_bytes, bucket, query, monotonic).await
    }

    async fn index(&self, bucket: BucketId, query: &IndexQuery) -> Result<IndexPage, K2vError> {
        self.index(bucket, query).await
    }

    async fn totals(&self, bucket: BucketId) -> Result<K2vCounts, K2vError> {
        self.totals(bucket).await
    }

    async fn poll_item(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_key: &str,
        seen: Context,
        timeout: Duration,
        monotonic: bool,
    ) -> Result<Option<Item>, K2vError> {
        self.poll_item(bucket, partition_key, sort_key, seen, timeout, monotonic).await
    }

    async fn poll_range(
        &self,
        bucket: BucketId,
        partition_key: &str,
        range: KeyRange,
        marker: Option<Marker>,
        timeout: Duration,
        monotonic: bool,
    ) -> Result<Option<RangeChanges>, K2vError> {
        self.poll_range(bucket, partition_key, range, marker, timeout, monotonic).await
    }
}
