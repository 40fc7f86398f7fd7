//! Other stores, as far as objects have to do with them: a seam, behind which is [`crate::origin`].

use super::types::{ListStart, Listed, Listing, ObjectEntry, ObjectHead};
use crate::error::DomainError;
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use hayloft_common::schema::{ObjectVersion, setting};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// An object as it comes.
pub struct Arrival {
    pub head: ObjectHead,
    /// Whether the object has tags, which don't come with it.
    pub has_tags: bool,
    /// The MD5 of the whole object, if the store tells it.
    pub md5: Option<[u8; 16]>,
    /// Which of its bytes come.
    pub bytes: Range<u64>,
    pub body: BoxStream<'static, Result<Bytes, DomainError>>,
}

/// A version or a delete marker in another store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Earlier {
    pub key: String,
    /// What it is called there.
    pub name: String,
    pub is_latest: bool,
    /// Without its detail.
    pub version: ObjectVersion,
}

/// Where another store's listing of versions continues, as that store gave it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VersionMarker {
    pub key: String,
    pub version: Option<String>,
}

/// An object to upload to another store.
pub struct Departure<'a> {
    pub head: &'a ObjectHead,
    pub md5: [u8; 16],
    /// Opens the content. It is called again for each attempt.
    pub body: &'a (dyn Fn() -> BoxStream<'static, Result<Bytes, DomainError>> + Sync),
}

/// The outcome of fetching an object from the origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// It was stored, with this many bytes.
    Stored(u64),
    /// The key was already written or deleted here.
    AlreadyKnown,
    /// A concurrent write interfered, and may itself have failed.
    Conflict,
    /// The origin answered `NoSuchKey`.
    NotFound,
}

/// Another store's bucket. "Not there" and "empty" are returned only if the store says so: any unexpected response is an error.
#[async_trait]
pub trait Origin: Send + Sync {
    /// An object with the bytes of a range, or with all; `None`: it is not there.
    async fn open(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Arrival>, DomainError>;
    async fn head(&self, key: &str) -> Result<Option<ObjectHead>, DomainError>;
    /// The tags of an object, or of one of its versions, as they stand in a header.
    async fn tags(&self, key: &str, version: Option<&str>) -> Result<Option<String>, DomainError>;
    async fn keeps_versions(&self) -> Result<bool, DomainError>;
    /// A page of versions, the latest of each key first, and where the listing continues. The page may be empty.
    async fn versions(
        &self,
        start: Option<&VersionMarker>,
        max: usize,
    ) -> Result<(Vec<Earlier>, Option<VersionMarker>), DomainError>;
    /// A version with all its bytes; `None`: it is not there.
    async fn open_version(&self, key: &str, name: &str) -> Result<Option<Arrival>, DomainError>;
    /// A page of objects in the store's own order. It may be empty: only a missing `next` ends the listing.
    async fn page(
        &self,
        prefix: &str,
        start: &ListStart,
        max: usize,
    ) -> Result<Listing<ObjectEntry>, DomainError>;
    /// The entries after `after` in byte order, and whether there are more, for client listings. Completeness depends on noticing
    /// that a store uses another order, so anything that copies, verifies or deletes uses [`Origin::page`].
    async fn list(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        after: &str,
        max: usize,
    ) -> Result<(Vec<Listed<ObjectEntry>>, bool), DomainError>;
    /// Uploads an object with its metadata and checksum.
    async fn put(&self, key: &str, object: Departure<'_>) -> Result<(), DomainError>;
    /// Whether the object there was uploaded by [`Origin::put`] from a version with this ETag, although its own ETag differs.
    async fn is_copy_of(&self, key: &str, etag: &str) -> Result<bool, DomainError>;
    async fn delete(&self, key: &str) -> Result<(), DomainError>;
}

/// Makes connections to other stores.
pub trait Origins: Send + Sync {
    fn connect(&self, to: &setting::Origin) -> Result<Arc<dyn Origin>, DomainError>;
}
