//! A *whiteout* records that a version of a key was deleted permanently during a migration. Nothing under that key is read or
//! imported from the origin store again, so the deleted version cannot reappear.
//!
//! Whiteouts are K2V items of a system bucket, with one partition per bucket. Their value is a timestamp. They last until the origin is
//! removed. A second partition records which versions were deleted, so that a verification can tell those from versions that were
//! lost.

use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::items::Items;
use crate::items::error::ItemError;
use crate::items::types::{K2vDelete, K2vSearch};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::Context;
use hayloft_common::limits::{MAX_K2V_KEY, MAX_LIST_PAGE, MAX_OBJECT_KEY};
use hayloft_common::schema::ObjectVersion;
use std::sync::Arc;

const SYSTEM_BUCKET: BucketId = BucketId(*b"hayloft.whiteout");
const _: () = assert!(MAX_OBJECT_KEY <= MAX_K2V_KEY);

#[derive(Clone)]
pub struct Whiteouts {
    items: Arc<Items>,
    system_bucket: Arc<Bucket>,
}

fn to_domain_error(error: ItemError) -> DomainError {
    match error {
        ItemError::Domain(error) => error,
        ItemError::KeyLength { len, .. } => DomainError::KeyLength { len },
        other => DomainError::Internal(format!(
            "cannot access the record of keys deleted during the migration: {other}"
        )),
    }
}

fn versions_partition(bucket: BucketId) -> String {
    format!("{bucket}/versions")
}

/// Identifies a version across stores, where its ids differ: by its ETag, or by its date if it is a delete marker.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fingerprint {
    Etag(String),
    Marker(u64),
}

impl Fingerprint {
    pub fn of(version: &ObjectVersion) -> Self {
        if version.is_marker() { Self::Marker(version.modified_ms) } else { Self::Etag(version.etag.clone()) }
    }

    fn sort_key(&self, key: &str) -> String {
        let text = match self {
            Self::Etag(etag) => format!("etag {etag}\n{key}"),
            Self::Marker(modified_ms) => format!("marker {modified_ms}\n{key}"),
        };
        Hash::of(text.as_bytes()).to_string()
    }
}

impl Whiteouts {
    pub(super) fn new(items: Arc<Items>) -> Self {
        Self { items, system_bucket: Arc::new(Bucket::system(SYSTEM_BUCKET)) }
    }

    pub async fn contains(&self, bucket: BucketId, key: &str) -> DomainResult<bool> {
        Ok(self.date(bucket, key).await?.is_some())
    }

    /// The date of a key's whiteout, in milliseconds.
    pub async fn date(&self, bucket: BucketId, key: &str) -> DomainResult<Option<u64>> {
        self.read(&bucket.to_string(), key).await
    }

    /// Whether this version of the key was deleted locally.
    pub async fn has_version(
        &self,
        bucket: BucketId,
        key: &str,
        version: &Fingerprint,
    ) -> DomainResult<bool> {
        Ok(self.read(&versions_partition(bucket), &version.sort_key(key)).await?.is_some())
    }

    pub(super) async fn add_version(
        &self,
        bucket: BucketId,
        key: &str,
        version: &Fingerprint,
        date_ms: u64,
    ) -> DomainResult<()> {
        self.write(versions_partition(bucket), &version.sort_key(key), date_ms).await
    }

    async fn read(&self, partition: &str, key: &str) -> DomainResult<Option<u64>> {
        let date = |value: &Bytes| value.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
        match self.items.read(&self.system_bucket, partition, key).await {
            Ok(item) => Ok(item.get().values().into_iter().flatten().map(date).max()),
            Err(ItemError::NoSuchItem) => Ok(None),
            Err(error) => Err(to_domain_error(error)),
        }
    }

    /// Writes a whiteout to a quorum even if one is already visible, because a failed write may have left it on a single node.
    pub(super) async fn add(&self, bucket: BucketId, key: &str, date_ms: u64) -> DomainResult<()> {
        self.write(bucket.to_string(), key, date_ms).await
    }

    async fn write(&self, partition: String, key: &str, date_ms: u64) -> DomainResult<()> {
        let replaced = match self.items.read(&self.system_bucket, &partition, key).await {
            Ok(item) => item.get().context(),
            Err(ItemError::NoSuchItem) => Context::new(),
            Err(error) => return Err(to_domain_error(error)),
        };
        let value = Bytes::copy_from_slice(&date_ms.to_be_bytes());
        self.items
            .insert(&self.system_bucket, &partition, key, replaced, Some(value))
            .await
            .map_err(to_domain_error)
    }

    /// The whiteouts under `prefix` from `first` on, in order, for as long as `predicate` holds.
    pub(super) async fn list(
        &self,
        bucket: BucketId,
        prefix: &str,
        first: &str,
        predicate: impl Fn(&str) -> bool,
    ) -> DomainResult<Vec<String>> {
        let mut search = K2vSearch {
            partition_key: bucket.to_string(),
            prefix: Some(prefix.to_owned()),
            start: Some(first[..first.floor_char_boundary(MAX_K2V_KEY)].to_owned()),
            limit: Some(MAX_LIST_PAGE),
            ..K2vSearch::default()
        };
        let mut keys = Vec::new();
        while search.start.is_some() {
            let pages = self
                .items
                .read_batch(&self.system_bucket, &[search.clone()])
                .await
                .map_err(to_domain_error)?;
            let Some(page) = pages.get().first() else { break };
            for (key, _) in &page.items {
                if !predicate(key) {
                    return Ok(keys);
                }
                keys.push(key.clone());
            }
            search.start.clone_from(&page.next);
        }
        Ok(keys)
    }

    pub async fn clear(&self, bucket: BucketId) -> DomainResult<()> {
        for partition_key in [bucket.to_string(), versions_partition(bucket)] {
            let all = K2vDelete { partition_key, ..K2vDelete::default() };
            self.items.delete_batch(&self.system_bucket, &[all]).await.map_err(to_domain_error)?;
        }
        Ok(())
    }
}
