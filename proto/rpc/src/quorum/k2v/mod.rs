//! The gateway's K2V client. Each method is one quorum operation, and handles retries, layout changes, merging and read repair.
//!
//! ```text
//! let k2v = K2v::new(cluster, max_polls);                      // one for a gateway; starts no task before the first poll
//! k2v.insert(bucket, Vec<Insert>)                              -> Result<(), K2vError>
//! k2v.read(bucket, partition_key, &[sort_key], monotonic)      -> Result<Vec<Option<Item>>, K2vError>
//! k2v.range(bucket, &RangeQuery, monotonic)                    -> Result<RangePage, K2vError>
//! k2v.index(bucket, &IndexQuery)                               -> Result<IndexPage, K2vError>
//! k2v.totals(bucket)                                           -> Result<K2vCounts, K2vError>      // for quotas
//! k2v.poll_item(bucket, pk, sk, seen: Context, timeout, monotonic)
//!                                                              -> Result<Option<Item>, K2vError>   // None: nothing newer in time
//! k2v.poll_range(bucket, pk, KeyRange, Option<Marker>, timeout, monotonic)
//!                                                              -> Result<Option<RangeChanges>, K2vError>
//! ```
//! An item that does not exist is `None` in `read`; one that is deleted is `Some`, with [`Item::is_tombstone`].
//! `monotonic` is the bucket's `monotonic_reads`. Dropping a poll's future ends its watches.

mod all_nodes;
mod batch_write;
mod dots;
mod insert;
mod poll;
mod range;
mod read;
mod session;
mod types;

pub use crate::message::k2v::{K2vCounts, K2vRefusal};
pub use batch_write::{PlacedRow, write_batch};
pub use dots::Dots;
pub use hayloft_common::k2v::Item;
pub use poll::MAX_POLL_BYTES;
pub use range::item_of;
pub use types::{
    IndexPage, IndexQuery, Insert, Items, K2vError, MAX_PAGE_BYTES, RangeChanges, RangePage, RangeQuery,
    insert_of,
};

use crate::cluster::Cluster;
use crate::quorum::stragglers::Stragglers;
use hayloft_common::capability::Capability;
use hayloft_common::id::BucketId;
use read::{Reader, Writers};
use session::Sessions;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// The limit on bytes of rows held for each node by stragglers: writes that are still in flight after their quorum was reached.
const MAX_STRAGGLER_BYTES: usize = 16 << 20;

/// The K2V client of one gateway.
pub struct K2v {
    cluster: Arc<Cluster>,
    dots: Dots,
    stragglers: Arc<Stragglers>,
    sessions: Arc<Sessions>,
    polls: AtomicUsize,
    max_polls: usize,
}

impl K2v {
    /// Creates a client that allows up to `max_polls` concurrent polls.
    pub fn new(cluster: Arc<Cluster>, max_polls: usize) -> Arc<Self> {
        Arc::new(Self {
            dots: Dots::new(cluster.env().clone()),
            sessions: Sessions::new(cluster.clone()),
            stragglers: Arc::new(Stragglers::new(MAX_STRAGGLER_BYTES)),
            cluster,
            polls: AtomicUsize::new(0),
            max_polls,
        })
    }

    fn reader(&self, bucket: BucketId, partition_key: &str, monotonic: bool) -> Reader {
        Reader {
            cluster: self.cluster.clone(),
            stragglers: self.stragglers.clone(),
            bucket,
            partition_key: partition_key.to_owned(),
            monotonic,
            extra_node: None,
            max_bytes: None,
        }
    }

    /// Reads items of one partition key, in request order. An item that was never written, or was garbage collected, is `None`. The result ends
    /// early after about [`MAX_PAGE_BYTES`], but has at least one item; the caller then requests the rest.
    pub async fn read(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_keys: &[String],
        monotonic: bool,
    ) -> Result<Vec<Option<Item>>, K2vError> {
        Ok(self.reader(bucket, partition_key, monotonic).items(sort_keys, Writers::Needed).await?.0)
    }

    /// A page of a range of one partition key.
    pub async fn range(
        &self,
        bucket: BucketId,
        query: &RangeQuery,
        monotonic: bool,
    ) -> Result<RangePage, K2vError> {
        self.reader(bucket, &query.partition_key, monotonic).range(query).await
    }

    /// As [`K2v::read`], but `None` if the items exceed about `max_bytes`, or the nodes are too old to check that.
    pub async fn read_within(
        &self,
        max_bytes: u32,
        (bucket, partition_key): (BucketId, &str),
        sort_keys: &[String],
        monotonic: bool,
    ) -> Result<Option<Vec<Option<Item>>>, K2vError> {
        let reader = Reader { max_bytes: Some(max_bytes), ..self.reader(bucket, partition_key, monotonic) };
        Ok(self.unless_over_limit(reader.items(sort_keys, Writers::Needed)).await?.map(|(items, _)| items))
    }

    /// As [`K2v::range`], with the limit of [`K2v::read_within`].
    pub async fn range_within(
        &self,
        max_bytes: u32,
        bucket: BucketId,
        query: &RangeQuery,
        monotonic: bool,
    ) -> Result<Option<RangePage>, K2vError> {
        let reader =
            Reader { max_bytes: Some(max_bytes), ..self.reader(bucket, &query.partition_key, monotonic) };
        self.unless_over_limit(Box::pin(reader.range(query))).await
    }

    async fn unless_over_limit<T>(
        &self,
        read: impl Future<Output = Result<T, K2vError>>,
    ) -> Result<Option<T>, K2vError> {
        if self.cluster.require(Capability::WideBatches).is_err() {
            return Ok(None);
        }
        match read.await {
            Err(K2vError::OverLimit) => Ok(None),
            // A node whose release is not known yet may refuse the message.
            Err(K2vError::Unavailable(error)) if error.is_unsupported() => Ok(None),
            result => result.map(Some),
        }
    }

    /// A page of the bucket's partition keys with their counts, which may lag slightly.
    pub async fn index(&self, bucket: BucketId, query: &IndexQuery) -> Result<IndexPage, K2vError> {
        all_nodes::index(&self.cluster, bucket, query).await
    }

    /// The totals of the bucket's items, which may lag slightly.
    pub async fn totals(&self, bucket: BucketId) -> Result<K2vCounts, K2vError> {
        all_nodes::totals(&self.cluster, bucket).await
    }
}

/// The hash that replaces an encoded row which a filter excludes.
pub fn row_hash(encoded: &[u8]) -> u64 {
    hayloft_common::hash::Hash::of(encoded).top64()
}
