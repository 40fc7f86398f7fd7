//! K2V as a gateway calls it: each method is one quorum operation over the storage nodes, with retries, layout changes,
//! merging and read repair inside.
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
//!                                                              -> Result<Option<RangeNews>, K2vError>
//! ```
//! An item that does not exist is `None` in `read`; one that is deleted is `Some`, with [`Item::is_tombstone`].
//! `monotonic` is the bucket's `monotonic_reads`. Dropping a poll's future ends its watches.

mod dots;
mod everywhere;
mod insert;
mod poll;
mod range;
mod read;
mod session;
mod spread;
mod types;

pub use crate::message::k2v::{K2vCounts, K2vRefusal};
pub use hayloft_common::k2v::Item;
pub use poll::MAX_POLL_BYTES;
pub use range::item_of;
pub use spread::{SpreadRow, spread};
pub use types::{
    IndexPage, IndexQuery, Insert, Items, K2vError, MAX_PAGE_BYTES, RangeNews, RangePage, RangeQuery,
    insert_of,
};

use crate::cluster::Cluster;
use crate::quorum::stragglers::Stragglers;
use dots::Dots;
use hayloft_common::id::BucketId;
use read::Reader;
use session::Sessions;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// Bytes of rows that may be on their way to silent nodes.
const LATE_BYTES: usize = 16 << 20;

/// See the module's head.
pub struct K2v {
    cluster: Arc<Cluster>,
    dots: Dots,
    late: Arc<Stragglers>,
    sessions: Arc<Sessions>,
    polls: AtomicUsize,
    max_polls: usize,
}

impl K2v {
    /// For a gateway that lets up to `max_polls` polls wait.
    pub fn new(cluster: Arc<Cluster>, max_polls: usize) -> Arc<Self> {
        Arc::new(Self {
            dots: Dots::new(cluster.env().clone()),
            sessions: Sessions::new(cluster.clone()),
            late: Arc::new(Stragglers::new(LATE_BYTES)),
            cluster,
            polls: AtomicUsize::new(0),
            max_polls,
        })
    }

    fn reader(&self, bucket: BucketId, partition_key: &str, monotonic: bool) -> Reader {
        Reader {
            cluster: self.cluster.clone(),
            late: self.late.clone(),
            bucket,
            partition_key: partition_key.to_owned(),
            monotonic,
            besides: None,
        }
    }

    /// Items of one partition key, in the order asked for; `None` where nothing was ever written (or it is forgotten). Ends
    /// early when they have more than [`MAX_PAGE_BYTES`], about, after one at least: ask for the others again.
    pub async fn read(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_keys: &[String],
        monotonic: bool,
    ) -> Result<Vec<Option<Item>>, K2vError> {
        Ok(self.reader(bucket, partition_key, monotonic).items(sort_keys).await?.0)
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

    /// A page of the bucket's partition keys with their counts, which lag behind a little.
    pub async fn index(&self, bucket: BucketId, query: &IndexQuery) -> Result<IndexPage, K2vError> {
        everywhere::index(&self.cluster, bucket, query).await
    }

    /// What the bucket's items come to; lags behind a little.
    pub async fn totals(&self, bucket: BucketId) -> Result<K2vCounts, K2vError> {
        everywhere::totals(&self.cluster, bucket).await
    }
}

/// What stands for an encoded row where it is not wanted itself.
pub fn row_hash(encoded: &[u8]) -> u64 {
    hayloft_common::hash::Hash::of(encoded).top64()
}
