//! The requests, results and errors of the K2V client.

use crate::message::k2v::{K2vCounts, K2vRefusal};
use crate::quorum::QuorumError;
use bytes::Bytes;
use hayloft_common::k2v::{Context, Item, KeyRange, Marker, MarkerError};

/// One write; `value: None` deletes.
pub type Insert = crate::message::k2v::K2vInsert;

/// A page of a range of items.
#[derive(Clone, Debug)]
pub struct RangeQuery {
    pub partition_key: String,
    /// [`KeyRange::new`] of `prefix`, `start`, `end`, `reverse`; [`KeyRange::one`] for a single item.
    pub range: KeyRange,
    /// The maximum number of items. `None`: as many as fit in [`MAX_PAGE_BYTES`].
    pub limit: Option<usize>,
    /// Only items with several distinct values.
    pub conflicts_only: bool,
    /// Deleted items too.
    pub tombstones: bool,
}

/// A page is truncated, and its `next` set, once its items reach this many bytes.
pub const MAX_PAGE_BYTES: usize = 8 << 20;

/// Sort keys with their items, in order.
pub type Items = Vec<(String, Item)>;

#[derive(Clone, Debug, Default)]
pub struct RangePage {
    pub items: Items,
    /// The first key left out; `None` when the range is exhausted.
    pub next: Option<String>,
}

#[derive(Clone, Debug)]
pub struct IndexQuery {
    pub range: KeyRange,
    pub limit: usize,
}

#[derive(Clone, Debug, Default)]
pub struct IndexPage {
    /// Partition keys with at least one item that is not deleted.
    pub entries: Vec<(String, K2vCounts)>,
    /// The first key of the next page; `None` when the range is exhausted.
    pub next: Option<String>,
}

/// The result of a range poll.
#[derive(Clone, Debug)]
pub struct RangeChanges {
    /// For the next poll.
    pub marker: Marker,
    /// Items that changed, deleted ones included (with [`Item::values`] `[None]`).
    pub items: Items,
}

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum K2vError {
    /// Too few nodes answered. A write may have reached some, and spread later.
    #[error(transparent)]
    Unavailable(#[from] QuorumError),
    /// These items (by their index in the request) were not written; all other items were written.
    #[error("{} of the items were not written", .0.len())]
    Refused(Vec<(usize, K2vRefusal)>),
    #[error(transparent)]
    Marker(#[from] MarkerError),
    /// A node's reply cannot be decoded.
    #[error("cannot decode a storage node's response: {0}")]
    Damaged(String),
    /// The result of a range poll would exceed the size limit.
    #[error("the range has more than {max} bytes of changes: poll a smaller range")]
    RangeTooLarge { max: usize },
    /// This gateway's limit on waiting polls is reached.
    #[error("too many polls are waiting at this gateway; try again later")]
    TooManyPolls,
    /// A read with a size limit has exceeded it.
    #[error("the items exceed the size limit of the read")]
    OverLimit,
}

/// A write of one item.
pub fn insert_of(partition_key: &str, sort_key: &str, seen: Context, value: Option<Bytes>) -> Insert {
    Insert { partition_key: partition_key.into(), sort_key: sort_key.into(), seen, value }
}
