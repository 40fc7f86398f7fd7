//! Effective access (*extension*): what key rights, policy and ACL allow when taken together. GetBucketInfo, ListBuckets and
//! GetKeyInfo include it if called with `?access=true`.

use hayloft_common::id::BucketId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A bucket's public access and deletion protection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct BucketProperties {
    /// Anonymous callers have some access, possibly only to a prefix or under conditions.
    pub public: bool,
    pub versioning: FeatureState,
    pub object_lock: bool,
    /// Whether the policy denies deleting versions. `suspended`: it does, but no new versions are kept.
    pub protection: FeatureState,
    /// After how many days lifecycle rules may delete a noncurrent version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub noncurrent_days: Option<u32>,
    /// Whether an object's own ACL can make it public. Objects are not examined.
    pub public_object_acls: bool,
    /// These properties as one-word labels, for lists.
    pub labels: Vec<String>,
    /// The bucket has a website configuration.
    pub website: bool,
    /// The bucket is being migrated from another store.
    pub migrating: bool,
    /// Why the bucket's settings cannot be read. All other fields are then meaningless.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum FeatureState {
    #[default]
    Off,
    Enabled,
    Suspended,
}

/// Who can use a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BucketAccess {
    #[serde(flatten)]
    pub properties: BucketProperties,
    pub anonymous: EffectiveAccess,
    /// The access of any key that `keys` does not list.
    pub other_keys: EffectiveAccess,
    pub keys: Vec<AccessOfKey>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AccessOfKey {
    pub access_key_id: String,
    pub name: String,
    #[serde(flatten)]
    pub access: EffectiveAccess,
}

/// What a key can do in one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AccessToBucket {
    pub id: BucketId,
    pub global_aliases: Vec<String>,
    pub properties: BucketProperties,
    #[serde(flatten)]
    pub access: EffectiveAccess,
}

/// What one caller can do in one bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct EffectiveAccess {
    pub grants: Vec<AccessGrant>,
    /// The grants in words, such as `read, list public/* (policy)`.
    pub summary: String,
}

/// One kind of operation that is allowed on some objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AccessGrant {
    /// `read`, `list`, `write` or `delete`. Operations on versions and K2V items, such as `read versions`, appear only where
    /// they are allowed more widely than these.
    pub operation: String,
    /// A pattern of object keys, or of prefixes for listings; `*` is all.
    pub objects: String,
    /// Patterns to which this grant does not apply.
    #[serde(default)]
    pub except: Vec<String>,
    /// The condition keys on which the outcome depends, such as `aws:SourceIp`.
    #[serde(default)]
    pub conditions: Vec<String>,
    /// A write may not replace an object.
    #[serde(default)]
    pub create_only: bool,
    /// What grants the access. If several sources do, the first that is sufficient.
    pub source: AccessSource,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AccessSource {
    KeyRights,
    Policy,
    Acl,
}
