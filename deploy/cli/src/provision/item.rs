//! The smallest parts of a cluster's configuration that a provision file declares.

use hayloft_common::id::BucketId;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The settings that refer to targets or to times, and so do not carry over to another cluster.
pub(super) const UNMANAGED: [&str; 3] = ["notification", "replication", "snapshots"];
pub(super) const RIGHTS: [&str; 3] = ["read", "write", "owner"];
pub(super) const VERSIONING: &str = "versioning";

/// Each item with its value, which is null for one that only exists or not.
pub(super) type Items = BTreeMap<Item, Value>;

/// The first field is a key's ID or a bucket's label: its name, or else `KEY:ALIAS`. Changes are made in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum Item {
    Key(String),
    /// The value is a digest.
    Secret(String),
    Name(String),
    Expiry(String),
    CreateBuckets(String),
    Bucket(String),
    Alias(String, String),
    /// Before the other settings, because object lock needs it.
    Versioning(String),
    Setting(String, String),
    MaxSize(String),
    MaxObjects(String),
    /// With the key and the alias.
    LocalAlias(String, String, String),
    /// With the key and the right.
    Right(String, String, &'static str),
    Trust(String, BucketId),
}

impl Item {
    pub(super) fn setting(bucket: &str, name: &str) -> Self {
        if name == VERSIONING {
            Self::Versioning(bucket.to_owned())
        } else {
            Self::Setting(bucket.to_owned(), name.to_owned())
        }
    }

    /// The key or bucket that it belongs to.
    pub(crate) fn owner(&self) -> Self {
        match self {
            Self::Key(id)
            | Self::Secret(id)
            | Self::Name(id)
            | Self::Expiry(id)
            | Self::CreateBuckets(id)
            | Self::Trust(id, _) => Self::Key(id.clone()),
            Self::Bucket(label)
            | Self::Alias(label, _)
            | Self::Versioning(label)
            | Self::Setting(label, _)
            | Self::MaxSize(label)
            | Self::MaxObjects(label)
            | Self::LocalAlias(label, ..)
            | Self::Right(label, ..) => Self::Bucket(label.clone()),
        }
    }

    /// Whether `--revoke` removes it if it is not declared. The others stay as they are.
    pub(super) fn is_revocable(&self) -> bool {
        match self {
            Self::Setting(_, name) => name != "object-lock",
            Self::CreateBuckets(_)
            | Self::MaxSize(_)
            | Self::MaxObjects(_)
            | Self::Right(..)
            | Self::Trust(..) => true,
            _ => false,
        }
    }
}

impl std::fmt::Display for Item {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Key(id) => write!(f, "key {id}"),
            Self::Secret(id) => write!(f, "key {id}: secret"),
            Self::Name(id) => write!(f, "key {id}: name"),
            Self::Expiry(id) => write!(f, "key {id}: expires"),
            Self::CreateBuckets(id) => write!(f, "key {id}: right to create buckets"),
            Self::Trust(id, _) => write!(f, "key {id}: trust"),
            Self::Bucket(label) => write!(f, "bucket {label}"),
            Self::Alias(label, name) => write!(f, "bucket {label}: alias {name}"),
            Self::Versioning(label) => write!(f, "bucket {label}: versioning"),
            Self::Setting(label, name) => write!(f, "bucket {label}: {name}"),
            Self::MaxSize(label) => write!(f, "bucket {label}: max_size"),
            Self::MaxObjects(label) => write!(f, "bucket {label}: max_objects"),
            Self::LocalAlias(label, key, name) => write!(f, "bucket {label}: alias {name} for the key {key}"),
            Self::Right(label, key, right) => write!(f, "bucket {label}: {right} right of the key {key}"),
        }
    }
}

pub(super) fn secret_digest(secret: &str) -> Value {
    hex::encode(hayloft_common::sha256::Sha256::digest(secret)).into()
}

/// A stored policy as its document, so that its formatting makes no difference. Other settings are compared as they are stored.
pub(super) fn comparable(name: &str, stored: &Value) -> Value {
    let policy = stored["Policy"].as_str().filter(|_| name == "policy");
    policy
        .and_then(|text| serde_json::from_str(text.trim_start_matches('\u{feff}')).ok())
        .unwrap_or_else(|| stored.clone())
}
