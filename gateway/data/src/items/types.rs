//! The request and result types of K2V operations. They are independent of HTTP and JSON, which the API layer translates.

use hayloft_common::k2v::Item;

/// A search of a ReadBatch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct K2vSearch {
    pub partition_key: String,
    pub prefix: Option<String>,
    pub start: Option<String>,
    pub end: Option<String>,
    pub limit: Option<usize>,
    pub reverse: bool,
    /// Only the item whose sort key is `start`.
    pub single_item: bool,
    pub conflicts_only: bool,
    pub tombstones: bool,
}

/// What a DeleteBatch deletes: a range, or the item whose sort key is `start`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct K2vDelete {
    pub partition_key: String,
    pub prefix: Option<String>,
    pub start: Option<String>,
    pub end: Option<String>,
    pub single_item: bool,
}

/// A poll of a range.
#[derive(Clone, Debug, Default)]
pub struct RangePoll {
    pub partition_key: String,
    pub prefix: Option<String>,
    pub start: Option<String>,
    pub end: Option<String>,
    /// The marker that the previous poll returned.
    pub marker: Option<String>,
}

/// The result of a range poll.
pub struct RangePollResult {
    /// The marker to pass to the next poll.
    pub marker: String,
    pub items: Vec<(String, Item)>,
}
