//! The request and result types of operations on access keys and buckets. They are independent of HTTP and XML, which the API
//! layer translates.

use crate::access::Rules;
use hayloft_common::crdt::{Lww, LwwMap};
use hayloft_common::id::BucketId;
use hayloft_common::schema::{BucketRow, KeyId, Permissions, index_shard};
use hayloft_proto::quorum::k2v::K2vCounts;
use std::sync::Arc;

/// The permission that a request needs on a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    Read,
    Write,
    Owner,
}

impl Right {
    /// Whether `permissions` includes this permission.
    pub fn is_in(self, permissions: Permissions) -> bool {
        match self {
            Self::Read => permissions.read,
            Self::Write => permissions.write,
            Self::Owner => permissions.owner,
        }
    }
}

/// A resolved bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// The name it was found by.
    pub name: String,
    pub row: BucketRow,
}

impl Bucket {
    /// A bucket for the cluster's internal K2V items. It has no row and no name, so clients cannot reach it.
    pub(crate) fn system(id: BucketId) -> Self {
        Self { name: String::new(), row: empty_row(id) }
    }

    pub fn id(&self) -> BucketId {
        self.row.id
    }

    /// The index shard that holds `key`.
    pub fn shard_of(&self, key: &str) -> u16 {
        index_shard(key, self.row.index_shards)
    }
}

/// The row of a bucket with one index shard, and no name, quota or creation date.
pub(crate) fn empty_row(id: BucketId) -> BucketRow {
    BucketRow {
        id,
        created_ms: 0,
        index_shards: 1,
        deleted: false,
        aliases: LwwMap::new(),
        monotonic_reads: Lww::default(),
        quotas: Lww::default(),
        tag: None,
    }
}

/// A bucket's first global alias, or else its id.
pub fn bucket_name(row: &BucketRow) -> String {
    row.names().into_iter().next().unwrap_or_else(|| row.id.to_string())
}

/// A bucket, with everything that decides one caller's access to it.
#[derive(Clone, Debug)]
pub struct CallerAccess {
    pub bucket: Arc<Bucket>,
    /// The permissions of the caller's key on the bucket.
    pub permissions: Permissions,
    pub rules: Arc<Rules>,
}

/// A bucket as listed for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketEntry {
    pub id: BucketId,
    pub name: String,
    pub created_ms: u64,
    /// Rights of the key it was listed for.
    pub permissions: Permissions,
}

/// A bucket's details, for the admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketInfo {
    pub row: BucketRow,
    pub keys: Vec<BucketKey>,
    pub counters: BucketCounters,
    /// K2V item counts, which involve all nodes. `None` if too few respond in time.
    pub items: Option<K2vCounts>,
}

/// A key's permissions and aliases for a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketKey {
    pub id: KeyId,
    pub name: String,
    pub permissions: Permissions,
    pub local_aliases: Vec<String>,
}

/// Sums over a bucket's index shards, taking each shard's highest count in a read quorum. Inexact under load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct BucketCounters {
    pub objects: u64,
    pub bytes: u64,
    pub uploads: u64,
    pub parts: u64,
    pub part_bytes: u64,
}

/// A new bucket, from the admin interface or an access key.
#[derive(Clone, Debug, Default)]
pub struct NewBucket {
    pub global_alias: Option<String>,
    pub local_alias: Option<(KeyId, String)>,
    /// Initial permissions.
    pub allow: Option<(KeyId, Permissions)>,
    /// `None` takes the default for the cluster.
    pub index_shards: Option<u16>,
}

#[derive(Clone, Debug, Default)]
pub struct NewKey {
    pub name: String,
    pub expires_ms: Option<u64>,
    pub create_bucket: bool,
}

/// Changes to an access key; `None` leaves a field as it is.
#[derive(Clone, Debug, Default)]
pub struct KeyChange {
    pub name: Option<String>,
    /// `Some(None)`: never expires.
    pub expires_ms: Option<Option<u64>>,
    pub create_bucket: Option<bool>,
}

/// What happens to an object when it is replaced or deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersioningMode {
    /// The old object is discarded.
    Unversioned,
    /// The old object becomes a noncurrent version.
    Enabled,
    /// Writes replace the `null` version, deletes leave a delete marker, and other versions stay. An unversioned bucket is also in
    /// this mode while it is being migrated from another store.
    Suspended,
}
