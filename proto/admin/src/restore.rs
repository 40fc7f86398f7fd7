//! JSON of the endpoints that browse recovery points and restore objects.

use hayloft_common::id::BucketId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The error code for points whose rows are sealed with retired keys.
pub const RECOVERY_KEY_REQUIRED: &str = "RecoveryKeyRequired";

/// Request of RestoreObjects (*extension*). One call handles a batch of objects. While the response has `next`, repeat it with that value as `after`.
/// Without the scope `ReadRecoveryPoint`, it restores only a versioned bucket in place, from its versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreObjects {
    #[serde(default)]
    pub bucket_id: BucketId,
    /// Instead of `bucketId`: a bucket's name or ID. If that bucket was deleted, it is created again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Write into this bucket instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_bucket_id: Option<BucketId>,
    /// Restore only this object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Allows rows under retired keys. `hayloft bucket restore` signs it with the recovery key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consent: Option<String>,
    /// Restore only keys and K2V partition keys with this prefix.
    #[serde(default)]
    pub prefix: String,
    /// A date (`2030-01-01T12:00:00Z`), an age (`2h`) or a snapshot's name. `now` restores what went missing in the last two days. Required
    /// without `missing` and `undo`.
    #[serde(default)]
    pub at: String,
    /// Instead of `at`: bring back the last state of everything that is missing, and change nothing that exists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing: bool,
    /// With `missing`: only what was deleted since this date or age.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// Also restore ACLs, and a deleted bucket's policy and website.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_access: bool,
    /// Also restore what only points have, although the bucket's versions cover the time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_points: bool,
    /// Six hexadecimal digits that identify this restore. By default the gateway chooses them. Never use an ID twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_id: Option<String>,
    /// Undo the restore that has this ID. If it has deleted objects, also give its `at` and `exact`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
    /// Also delete objects that were created later.
    #[serde(default)]
    pub exact: bool,
    /// Count the changes without making them.
    #[serde(default)]
    pub dry_run: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// Response of RestoreObjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoredObjects {
    /// Objects that were restored. Like all counts, it includes K2V items.
    pub restored: u64,
    /// Objects that were deleted because they did not exist at that time.
    pub removed: u64,
    /// The restored objects that replace other content.
    #[serde(default)]
    pub replaced: u64,
    /// The size of the restored objects.
    #[serde(default)]
    pub bytes: u64,
    /// Objects that are already as they were. Gateways up to 0.4 leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchanged: Option<u64>,
    /// Objects that stay because they are newer.
    #[serde(default)]
    pub kept: u64,
    /// The first few changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub examples: Vec<RestoreExample>,
    /// Objects that could not be restored. The others of the batch were.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<RestoreFailure>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The bucket has versions, which take precedence over points.
    #[serde(default)]
    pub has_versions: bool,
    /// The bucket was created again, or would be.
    #[serde(default)]
    pub is_recreated: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub points: Option<PointsRead>,
    /// The value of `undo` that undoes this restore. Absent while the cluster has members before 0.6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_id: Option<String>,
    /// How long ago `at` was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_secs: Option<u64>,
    /// The restore brings back what is missing, rather than the state of one time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_missing: bool,
    /// The missing objects that are restored, by day and folder.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<DeletedGroup>,
    /// Missing objects that are not restored, because they were deleted before the requested time.
    #[serde(default)]
    pub deleted_earlier: u64,
    /// Objects that `fromPoints` would add.
    #[serde(default)]
    pub only_in_points: u64,
    /// Who can read the restored objects. Only in the first batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readers: Option<Vec<String>>,
    /// The bucket's settings that `withAccess` would restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withheld: Vec<String>,
    /// The bucket's settings that `withAccess` restores. An undo leaves them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub granted: Vec<String>,
    /// The name of the bucket that is written, if it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// Restored objects that get an ACL back, which may admit more than `readers`.
    #[serde(default)]
    pub with_acl: u64,
    /// Restored objects whose ACL `withAccess` would have restored.
    #[serde(default)]
    pub without_acl: u64,
    /// A restore to this date with `exact` undoes the changes, and all later ones too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_at: Option<String>,
    /// The requested time as a date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// Deleted objects that are not restored, because they did not exist at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub still_deleted: Option<DeletedObjects>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The objects of one folder that were deleted on one day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeletedGroup {
    /// In UTC, such as `2030-01-31`.
    pub day: String,
    pub folder: String,
    pub count: u64,
    pub bytes: u64,
}

/// Response of ListDeletedObjects (*extension*): what recovery points or versions have, and what is gone now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecentlyDeleted {
    /// With `bucket`: the folder's missing objects, and its folders that lack any. Later pages may add to the figures of a folder.
    pub entries: Vec<DeletedEntry>,
    /// Without `bucket`: the deleted buckets.
    pub buckets: Vec<FormerBucket>,
    /// The bucket itself was deleted.
    pub is_deleted_bucket: bool,
    pub warnings: Vec<String>,
    /// The value of `after` for the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeletedEntry {
    pub key: String,
    pub is_folder: bool,
    /// The number of missing objects.
    pub deleted: u64,
    pub bytes: u64,
    /// The date of the last deletion.
    pub last_seen: String,
    /// The objects that a folder still has, unless there are too many to count.
    pub present: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FormerBucket {
    pub id: BucketId,
    pub names: Vec<String>,
    /// The date of its deletion.
    pub last_seen: String,
}

/// How many objects were deleted, and between which dates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeletedObjects {
    pub count: u64,
    pub first: String,
    pub last: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RestoreAction {
    Create,
    Replace,
    Delete,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreExample {
    pub key: String,
    pub action: RestoreAction,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreFailure {
    pub key: String,
    pub reason: String,
}

/// Which recovery points a request has read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PointsRead {
    /// The dates of those that supplied objects or K2V items, oldest first. Each node has its own.
    pub used: Vec<String>,
    /// The dates of all points but the hourly ones, oldest first. Each is a value for `at`.
    pub available: Vec<String>,
    /// The points have a deleted bucket of this name, and not the present one.
    pub is_deleted_bucket: bool,
}

/// Response of ReadRecoveryPoint (*extension*): one page of a folder as it was.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PastFolder {
    pub points: PointsRead,
    pub entries: Vec<PastEntry>,
    pub warnings: Vec<String>,
    /// The value of `after` for the next page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// An object, or a folder if it has no size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PastEntry {
    pub key: String,
    pub size: Option<u64>,
    pub modified: Option<String>,
    pub now: PresentState,
}

/// What has become of an entry. A folder is changed if it has lost some of its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum PresentState {
    Present,
    Changed,
    Deleted,
}

/// Response of DeleteBucket with `extended=true` (*extension*). Otherwise the response is `null`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeletedBucket {
    /// The date of the newest recovery point that has the bucket's names and settings.
    pub recovery_point: Option<String>,
    /// Why there is no such point.
    pub warning: Option<String>,
}
