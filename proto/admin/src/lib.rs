//! The JSON types of the admin API, version 2. Gateways serve the API, and the `hayloft` CLI calls it.
//!
//! The schema is compatible with Garage's admin API, so that existing consoles, Terraform providers and operators work.
//! Hayloft's additional fields are marked *extension*, and clients may omit them. Dates are RFC 3339 strings, and sizes are in bytes.
//! The comments on these types are published in the OpenAPI document (see [`openapi`]).

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

mod access;
mod activity;
mod bandwidth;
mod encryption;
mod error;
mod event;
mod feed;
mod health;
mod layout;
mod object;
pub mod openapi;
mod operate;
mod origin;
mod overview;
mod problem;
mod restore;
mod review;
mod roster;
mod statistics;
mod status;
mod storage_class;
mod target;
mod token;
mod trust;
mod website;

pub use access::*;
pub use activity::*;
pub use bandwidth::*;
pub use encryption::*;
pub use error::*;
pub use event::*;
pub use feed::*;
use hayloft_common::id::BucketId;
use hayloft_common::schema::StorageClass;
pub use hayloft_proto_rpc::message::space::{SpaceAccount, SpaceForecast};
pub use hayloft_proto_rpc::resources::{Disk, DiskDetail, TransferRate};
pub use health::*;
pub use layout::*;
pub use object::*;
pub use operate::*;
pub use origin::*;
pub use overview::*;
pub use problem::*;
pub use restore::*;
pub use review::*;
pub use roster::*;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use statistics::*;
pub use status::*;
use std::collections::BTreeMap;
pub use storage_class::*;
pub use target::*;
pub use token::*;
pub use trust::*;
pub use website::*;

macro_rules! endpoints {
    ($($name:ident $method:ident,)*) => {
        /// An endpoint: `/v2/<name>`. Reads are GET, all else is POST.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Endpoint {
            $(#[doc = concat!(stringify!($method), " /v2/", stringify!($name))] $name,)*
        }

        impl Endpoint {
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The endpoint's name, as in paths and token scopes.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            /// The endpoint's HTTP method.
            pub fn method(self) -> &'static str {
                match self { $(Self::$name => stringify!($method),)* }
            }
        }
    };
}

endpoints! {
    GetClusterStatus GET,
    GetClusterHealth GET,
    GetClusterStatistics GET,
    GetClusterTopology GET,
    GetClusterTraffic GET,
    ConnectClusterNodes POST,
    ForgetClusterNode POST,
    GetRoster GET,
    ImportRoster POST,
    CreateInvitation POST,
    RemoveMachine POST,
    GetReview GET,
    ConfirmReview POST,
    AcceptWarnings POST,
    GetEncryption GET,
    GetClusterLayout GET,
    GetClusterLayoutHistory GET,
    UpdateClusterLayout POST,
    PreviewClusterLayoutChanges POST,
    ApplyClusterLayout POST,
    RevertClusterLayout POST,
    CancelClusterLayoutChange POST,
    ClusterLayoutSkipDeadNodes POST,
    PlanCluster POST,
    ListAdminTokens GET,
    GetAdminTokenInfo GET,
    GetCurrentAdminTokenInfo GET,
    CreateAdminToken POST,
    UpdateAdminToken POST,
    DeleteAdminToken POST,
    ListKeys GET,
    ListKeysInfo GET,
    GetKeyInfo GET,
    CreateKey POST,
    ImportKey POST,
    UpdateKey POST,
    DeleteKey POST,
    ListKeyTrusts GET,
    AddKeyTrust POST,
    RemoveKeyTrust POST,
    GetActivity GET,
    ListBuckets GET,
    ListBucketsInfo GET,
    GetBucketInfo GET,
    CreateBucket POST,
    UpdateBucket POST,
    DeleteBucket POST,
    CleanupIncompleteUploads POST,
    InspectObject GET,
    RestoreObjects POST,
    CreateBucketSnapshot POST,
    DeleteBucketSnapshot POST,
    ScheduleBucketSnapshots POST,
    AddBucketAlias POST,
    RemoveBucketAlias POST,
    AllowBucketKey POST,
    DenyBucketKey POST,
    GetNodeInfo GET,
    GetNodeStatistics GET,
    LaunchRepairOperation POST,
    ListWorkers POST,
    GetWorkerInfo POST,
    GetWorkerVariable POST,
    SetWorkerVariable POST,
    ListBlockErrors GET,
    GetBlockInfo POST,
    RetryBlockResync POST,
    PurgeBlocks POST,
    AcceptDisk POST,
    CreateMetadataSnapshot POST,
    GetMetadataTrustPreview GET,
    GetVerification GET,
    ListRecoveryPoints GET,
    ReadRecoveryPoint GET,
    ListDeletedObjects GET,
    EnableRecoveryPoints POST,
    CreateRecoveryPoint POST,
    ReleaseRecoveryPoints POST,
    ListEvents GET,
    GetBucketOrigin GET,
    SetBucketOrigin POST,
    VerifyBucketOrigin POST,
    RemoveBucketOrigin POST,
    ExportObjects POST,
    VerifyReplica POST,
    RepairObject POST,
    ListTargets GET,
    GetTargetInfo GET,
    CreateTarget POST,
    UpdateTarget POST,
    DeleteTarget POST,
    TestTarget POST,
    ListBucketFeeds GET,
    GetBucketFeed GET,
    UpdateBucketFeed POST,
    SkipFeedEvents POST,
}

impl Endpoint {
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|endpoint| endpoint.name() == name)
    }

    pub fn path(self) -> String {
        format!("/v2/{}", self.name())
    }
}

// ---- Keys ----

/// An entry of ListKeys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyListItem {
    pub id: String,
    pub name: String,
    #[serde(default)]
    pub expired: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
}

/// Response of GetKeyInfo, CreateKey, ImportKey and UpdateKey.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyInfo {
    pub access_key_id: String,
    /// Present on creation, or with `showSecretKey=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<String>,
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    #[serde(default)]
    pub expired: bool,
    pub permissions: KeyPermissions,
    pub buckets: Vec<KeyBucket>,
    /// *Extension*: every bucket in which it has access or rights, if asked for (`?access=true`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<Vec<AccessToBucket>>,
    /// *Extension*: the gateway's `public_url`, if it has one and the secret is shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
}

impl std::fmt::Debug for KeyInfo {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyInfo")
            .field("access_key_id", &self.access_key_id)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A key's cluster-wide permissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct KeyPermissions {
    pub create_bucket: bool,
}

/// A bucket on which a key has rights or a local alias.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyBucket {
    pub id: BucketId,
    pub global_aliases: Vec<String>,
    pub local_aliases: Vec<String>,
    pub permissions: BucketPermissions,
}

/// What a key may do with a bucket. In AllowBucketKey and DenyBucketKey only flags that are true have an effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BucketPermissions {
    pub read: bool,
    pub write: bool,
    pub owner: bool,
}

/// Request of CreateKey and UpdateKey (which takes `?id=`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct KeySettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    /// Removes the expiration.
    pub never_expires: bool,
    /// Flags that are true are granted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<KeyPermissions>,
    /// Flags that are true are revoked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deny: Option<KeyPermissions>,
}

/// Request of ImportKey.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImportKey {
    pub access_key_id: String,
    pub secret_access_key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

impl std::fmt::Debug for ImportKey {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportKey").field("access_key_id", &self.access_key_id).finish_non_exhaustive()
    }
}

// ---- Buckets ----

/// An entry of ListBuckets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketListItem {
    pub id: BucketId,
    pub created: String,
    pub global_aliases: Vec<String>,
    pub local_aliases: Vec<LocalAlias>,
    /// *Extension*: the bucket's usage and quotas, if requested (`?sizes=true`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<BucketSize>,
    /// *Extension*: included if requested (`?access=true`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<BucketProperties>,
}

/// A bucket's usage and quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketSize {
    pub objects: u64,
    pub bytes: u64,
    pub quotas: Quotas,
    /// The part of `bytes` under retention or a legal hold. Absent until it has been counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_bytes: Option<u64>,
    /// The parts of unfinished uploads. Absent up to release 0.4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_bytes: Option<u64>,
    /// The values of K2V items. Absent if too few nodes answered in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub item_bytes: Option<u64>,
}

/// A bucket name that only one key can use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LocalAlias {
    pub access_key_id: String,
    pub alias: String,
}

/// Response of GetBucketInfo, CreateBucket, UpdateBucket, the alias endpoints and the permission endpoints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketInfo {
    pub id: BucketId,
    pub created: String,
    pub global_aliases: Vec<String>,
    pub keys: Vec<BucketKey>,
    pub website_access: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub website_config: Option<WebsiteConfig>,
    /// Rules with the names of S3's XML, in PascalCase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors_rules: Option<Vec<serde_json::Value>>,
    /// Rules with the names of S3's XML, in PascalCase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifecycle_rules: Option<Vec<serde_json::Value>>,
    pub quotas: Quotas,
    /// *Extension*: a read never returns older data than an earlier read.
    #[serde(default)]
    pub monotonic_reads: bool,
    /// *Extension*: without a quorum, reads are answered from the reachable replicas. Gateways up to release 0.3 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_reads: Option<bool>,
    /// *Extension*: the number of shards of the bucket's index. Gateways before release 0.3 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index_shards: Option<u16>,
    /// *Extension*: the class of new objects whose request names none.
    #[serde(default)]
    pub storage_class: StorageClass,
    /// *Extension*: present if the conversion of existing objects was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class_conversion: Option<ClassConversion>,
    /// *Extension*: whether the cluster has erasure coding. Without it, new objects are standard and conversions wait.
    #[serde(default)]
    pub has_coding: bool,
    /// *Extension*: the configured settings, keyed by their S3 query parameter. Fields are named after S3's XML elements.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, serde_json::Value>,
    /// *Extension*: included if requested (`?access=true`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<BucketAccess>,
    /// *Extension*: K2V items and the bytes of their values; `null` if too few nodes answer.
    #[serde(default)]
    pub items: Option<u64>,
    /// *Extension*.
    #[serde(default)]
    pub item_bytes: Option<u64>,
    /// *Extension*: the bucket is being migrated from another store: see GetBucketOrigin.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_origin: bool,
    pub objects: u64,
    pub bytes: u64,
    pub unfinished_uploads: u64,
    pub unfinished_multipart_uploads: u64,
    pub unfinished_multipart_upload_parts: u64,
    pub unfinished_multipart_upload_bytes: u64,
}

/// A key with rights on a bucket, or a local alias for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketKey {
    pub access_key_id: String,
    pub name: String,
    pub permissions: BucketPermissions,
    pub bucket_local_aliases: Vec<String>,
}

/// A bucket's quotas, which count objects and K2V items together; `null` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Quotas {
    pub max_size: Option<u64>,
    pub max_objects: Option<u64>,
}

/// Request of CreateBucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateBucket {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global_alias: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_alias: Option<CreateBucketLocalAlias>,
    /// *Extension*: the number of index shards, a power of two up to 256. It is permanent. The default depends on the cluster's size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index_shards: Option<u16>,
}

/// A local alias for a new bucket, and rights for its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateBucketLocalAlias {
    pub access_key_id: String,
    pub alias: String,
    #[serde(default)]
    pub allow: BucketPermissions,
}

/// Request of UpdateBucket, which takes `?id=`; omitted fields stay unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateBucket {
    /// Whether the bucket is served as a public website.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub website_access: Option<WebsiteAccess>,
    /// As in [`BucketInfo`]; an empty list deletes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors_rules: Option<Vec<serde_json::Value>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifecycle_rules: Option<Vec<serde_json::Value>>,
    /// Replaces both limits. An omitted limit is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quotas: Option<Quotas>,
    /// *Extension*.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monotonic_reads: Option<bool>,
    /// *Extension*: as in [`BucketInfo`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_reads: Option<bool>,
    /// *Extension*.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<SetStorageClass>,
    /// *Extension*: as in [`BucketInfo`]; `null` deletes a setting.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, serde_json::Value>,
}

/// Request of AddBucketAlias and RemoveBucketAlias: `globalAlias`, or `accessKeyId` and `localAlias`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketAlias {
    pub bucket_id: BucketId,
    #[serde(flatten)]
    pub alias: Alias,
}

/// A name of a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Alias {
    #[serde(rename_all = "camelCase")]
    Global { global_alias: String },
    #[serde(rename_all = "camelCase")]
    Local { access_key_id: String, local_alias: String },
}

/// Request of AllowBucketKey and DenyBucketKey.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketKeyPermissions {
    pub bucket_id: BucketId,
    pub access_key_id: String,
    pub permissions: BucketPermissions,
}

#[cfg(test)]
mod tests;
