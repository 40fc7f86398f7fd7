//! Helpers for object rows: key validation, shard lookup, row construction and block ownership.

use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::feed::{self, Shard};
use hayloft_common::id::VersionId;
use hayloft_common::limits::MAX_OBJECT_KEY;
use hayloft_common::schema::{BlockOwner, ObjectRow, ObjectState, ObjectVersion, VersionExtension};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::ReadRow;

/// Rejects a key that is empty or longer than S3 allows.
pub(super) fn check_key(key: &str) -> DomainResult<()> {
    if (1..=MAX_OBJECT_KEY).contains(&key.len()) {
        Ok(())
    } else {
        Err(DomainError::KeyLength { len: key.len() })
    }
}

pub(super) fn owner(bucket: &Bucket, key: &str) -> BlockOwner {
    BlockOwner::Object { bucket: bucket.id(), shard: bucket.shard_of(key), key: key.to_owned() }
}

pub(super) fn shard_of(bucket: &Bucket, key: &str) -> Shard {
    Shard { bucket: bucket.id(), index: bucket.shard_of(key) }
}

pub(super) fn read_object(bucket: &Bucket, key: &str) -> ReadRow {
    feed::read_object(shard_of(bucket, key), key)
}

pub(super) fn object_row(bucket: &Bucket, key: &str, stamp: Stamp, state: ObjectState) -> ObjectRow {
    ObjectRow::current(bucket.id(), bucket.shard_of(key), key.to_owned(), stamp, state)
}

/// A version with only an id, for the caller to fill in.
pub fn empty_version(id: VersionId) -> ObjectVersion {
    let (etag, extension) = (String::new(), VersionExtension::default());
    ObjectVersion { id, modified_ms: 0, size: 0, etag, checksum: None, detail: None, extension }
}

/// The smallest sort key above `sort_key`.
pub(super) fn successor(mut sort_key: Vec<u8>) -> Vec<u8> {
    sort_key.push(0);
    sort_key
}
