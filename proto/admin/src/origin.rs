//! Migration from another S3 store, export to one, and verification of a replica (*extension*).

use hayloft_common::id::BucketId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A bucket of another S3 store.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OtherStore {
    /// `https://HOST[:PORT]`
    pub endpoint: String,
    pub region: String,
    pub bucket: String,
    pub access_key_id: String,
    /// Never in responses.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub secret_access_key: String,
    /// Belongs to temporary credentials. Never in responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
    /// Address the bucket as `BUCKET.HOST` instead of `HOST/BUCKET`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_host: bool,
    /// PEM certificates to trust instead of the gateway machine's authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
}

impl fmt::Debug for OtherStore {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtherStore")
            .field("endpoint", &self.endpoint)
            .field("bucket", &self.bucket)
            .finish_non_exhaustive()
    }
}

/// Request of SetBucketOrigin: the bucket then serves the origin's objects and copies them in the background.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SetBucketOrigin {
    pub bucket_id: BucketId,
    pub origin: OtherStore,
    /// Only test the store and the key's permissions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Response of GetBucketOrigin, which takes `?id=`, and of SetBucketOrigin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketOrigin {
    pub origin: OtherStore,
    /// All objects have been copied from the origin.
    pub filled: bool,
    /// The number of objects copied so far.
    pub objects: u64,
    pub bytes: u64,
    /// Gateways that take part in the background copy.
    pub gateways: usize,
    /// What could not be fetched, and why.
    pub failures: Vec<String>,
    /// What cannot be copied, as found when the origin was set or last verified.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// When the last verification ended, if it passed.
    #[serde(default)]
    pub verified_at: Option<String>,
}

/// Request of RemoveBucketOrigin. It verifies the bucket first, comparing only listings if a full verification passed in the last hour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RemoveBucketOrigin {
    pub bucket_id: BucketId,
    /// Remove the origin without a verification. Objects that were not fetched disappear from the bucket.
    #[serde(default, alias = "force")]
    pub incomplete: bool,
}

/// Request of VerifyBucketOrigin: compares one page of objects. Repeat it with `after` while the answer has `next`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyBucketOrigin {
    pub bucket_id: BucketId,
    /// Also download each object from both sides and compare the contents.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deep: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// The differences between a bucket and its origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Comparison {
    /// Equal in size, ETag, metadata, tags, ACL and lock.
    pub same: u64,
    /// Written, changed or deleted here during the migration.
    pub newer: u64,
    pub only_here: u64,
    /// Objects and versions that are missing here.
    pub missing: Vec<String>,
    /// Objects that should be equal, and are not.
    pub different: Vec<String>,
    /// What could not be compared or copied, on this page or an earlier one. It does not fail the verification.
    pub warnings: Vec<String>,
    /// The verdict of the whole verification, on its last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl Comparison {
    /// Adds the next page.
    pub fn add(&mut self, page: Self) {
        self.same += page.same;
        self.newer += page.newer;
        self.only_here += page.only_here;
        self.missing.extend(page.missing);
        self.different.extend(page.different);
        (self.warnings, self.passed, self.next) = (page.warnings, page.passed, page.next);
    }
}

/// Request of VerifyReplica: compares one page of objects with the bucket's replica. Repeat it with `after` while the answer has `next`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyReplica {
    pub bucket_id: BucketId,
    /// Also download each object from both sides and compare the contents.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deep: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// How a replica differs from the objects that the bucket's rules cover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicaComparison {
    /// Equal in size, ETag, metadata and tags.
    pub same: u64,
    /// Written or deleted here while they were compared.
    pub changed: u64,
    /// Only in the replica. Those that replication should have deleted are also in `different`.
    pub extra: u64,
    /// Keys that the replica lacks.
    pub missing: Vec<String>,
    /// Objects that differ, could not be compared, would be missed by a restore, or should have been deleted in the replica.
    pub different: Vec<String>,
    /// The keys of this page whose object may have been lost here: it is newer in the replica, or only there with no deletion on record.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restorable: Vec<String>,
    /// SSE-C objects, and objects whose website redirect the store does not keep. They do not fail the verification.
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The error code of RepairObject for a version that is not lost.
pub const VERSION_IS_READABLE: &str = "VersionIsReadable";

/// Request of RepairObject: downloads one object from the bucket's replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RepairObject {
    pub bucket_id: BucketId,
    pub key: String,
    /// The id of a version whose blocks are lost, or `"null"`. It gets its content back, and nothing else changes. A version that
    /// can be read is refused with `VersionIsReadable`, and a locked one whose ETag cannot check the content needs `consent`. If omitted, the
    /// replica's object becomes the current one here, provided that VerifyReplica would list it as `restorable`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// Response of RepairObject.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RepairedObject {
    pub bytes: u64,
}

impl ReplicaComparison {
    /// Adds the next page. Omits `restorable`, which could grow to list most of the keys in a large bucket.
    pub fn add(&mut self, page: Self) {
        self.same += page.same;
        self.changed += page.changed;
        self.extra += page.extra;
        self.missing.extend(page.missing);
        self.different.extend(page.different);
        self.warnings.extend(page.warnings);
        self.next = page.next;
    }
}

/// Request of ExportObjects: makes another bucket equal to this one, one batch of objects per call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExportObjects {
    pub bucket_id: BucketId,
    pub to: OtherStore,
    /// Also delete objects of the other bucket that do not exist in this one.
    #[serde(default)]
    pub delete: bool,
    /// Count the changes without making them.
    #[serde(default)]
    pub dry_run: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Switch the bucket's change feed on, and return `feedPosition` with the first page.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
    /// Instead of listing, wait up to 30 seconds for changes after this `feedPosition`, and export those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes_after: Option<String>,
}

/// An object that an export sent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct SentObject {
    pub key: String,
    pub etag: String,
}

/// Response of ExportObjects. If keys could not be exported, the last page is an error that names them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ExportedObjects {
    pub copied: u64,
    pub bytes: u64,
    pub deleted: u64,
    pub same: u64,
    /// The first object that this page sent. If it repeats in every round, the remote store does not keep or list it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_sent: Option<SentObject>,
    /// For the next `changesAfter`. Missing if the cluster cannot have a feed yet, or if the feed has a gap: list again then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feed_position: Option<String>,
    /// Warnings about data or attributes that are not exported.
    pub warnings: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
