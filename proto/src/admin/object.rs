//! What is done with many objects of a bucket at once.

use hayloft_common::id::BucketId;
use serde::{Deserialize, Serialize};

/// Request of CleanupIncompleteUploads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CleanupIncompleteUploads {
    pub bucket_id: BucketId,
    pub older_than_secs: u64,
}

/// Request of RestoreObjects (*ours*). One call goes through some thousand objects: ask again with `after` while the answer says `next`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreObjects {
    pub bucket_id: BucketId,
    /// Only keys that begin so.
    #[serde(default)]
    pub prefix: String,
    /// A date, or how long ago: `2030-01-01T12:00:00Z`, `2h`.
    pub at: String,
    /// Delete what came later, too.
    #[serde(default)]
    pub exact: bool,
    /// Only count.
    #[serde(default)]
    pub dry_run: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// Answer of RestoreObjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoredObjects {
    /// Objects that became what they were.
    pub restored: u64,
    /// Objects that were not there then.
    pub removed: u64,
    /// The requested time as a date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// Deleted objects that are not restored, because they did not exist at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub still_deleted: Option<DeletedObjects>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// How many objects were deleted, and between which dates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedObjects {
    pub count: u64,
    pub first: String,
    pub last: String,
}

/// Request of CreateBucketSnapshot (*ours*); answered with the [`BucketSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CreateBucketSnapshot {
    pub bucket_id: BucketId,
    /// Left out: one that tells the moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// As in [`RestoreObjects`]; left out: now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BucketSnapshot {
    pub name: String,
    pub at: String,
}

/// Request of DeleteBucketSnapshot (*ours*).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeleteBucketSnapshot {
    pub bucket_id: BucketId,
    pub name: String,
}

/// Request of ScheduleBucketSnapshots (*ours*).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScheduleBucketSnapshots {
    pub bucket_id: BucketId,
    /// 0: none are taken any more.
    pub every_hours: u32,
    /// How many of them are kept.
    #[serde(default)]
    pub keep: u32,
}
