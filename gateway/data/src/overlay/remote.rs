//! A bucket in another S3 store: the trait that `remote::s3_client` implements over HTTP.

use super::journal::Journal;
pub use super::optional::{Attribute, Attributes};
use crate::error::{DomainError, DomainResult};
use crate::objects::types::{ListStart, Listed, Listing, ObjectEntry, ObjectHead};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use hayloft_common::schema::setting::{AccessList, TagSet};
use hayloft_common::schema::{ObjectVersion, setting};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// The bytes of an object.
pub type Content = BoxStream<'static, DomainResult<Bytes>>;

/// An object's metadata, from the response headers.
#[derive(Clone)]
pub struct RemoteHead {
    pub head: ObjectHead,
    /// Whether the object has tags, which take another request.
    pub has_tags: bool,
    /// The MD5 of the whole object, if its ETag is an MD5.
    pub md5: Option<[u8; 16]>,
}

/// An object that is being downloaded.
pub struct Download {
    pub remote_head: RemoteHead,
    /// Which of its bytes the body holds.
    pub range: Range<u64>,
    pub body: Content,
}

/// An object's ACL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteAcl {
    /// The grants to all users and to all authenticated users.
    pub list: AccessList,
    /// Grants to accounts of that store, which have no counterpart here.
    pub untranslated: Vec<String>,
}

/// A version or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteVersion {
    pub key: String,
    /// The version id in the other store. `None` in a bucket without versioning.
    pub id: Option<String>,
    pub is_latest: bool,
    /// The version without its detail (metadata, parts and data).
    pub version: ObjectVersion,
}

/// Where a listing of versions continues, as the store gave it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VersionMarker {
    pub key: String,
    pub version: Option<String>,
}

/// An object to upload.
#[derive(Clone, Copy)]
pub struct Upload<'a> {
    pub head: &'a ObjectHead,
    /// Opens a range of the content. It is called for checksums, and again for each attempt.
    pub content: &'a (dyn Fn(Range<u64>) -> Content + Sync),
}

/// The per-object permissions that a store may deny an access key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectPermission {
    Content,
    Tags,
    Acl,
    Retention,
    LegalHold,
}

/// A bucket in another S3 store. Methods return "not found" or "empty" only if the store reports it; any unexpected response is an error.
#[async_trait]
pub trait RemoteBucket: Send + Sync {
    /// Downloads an object or a version, whole or in part.
    async fn open(
        &self,
        key: &str,
        version: Option<&str>,
        range: Option<Range<u64>>,
    ) -> DomainResult<Option<Download>>;
    async fn head(&self, key: &str, version: Option<&str>) -> DomainResult<Option<RemoteHead>>;
    async fn tags(&self, key: &str, version: Option<&str>) -> DomainResult<TagSet>;
    /// The ACL; private if the store has no ACLs. `None`: the store refuses to show it.
    async fn acl(&self, key: &str, version: Option<&str>) -> DomainResult<Option<RemoteAcl>>;
    /// Whether the store denies `permission` on the object `key`.
    async fn denies(&self, permission: ObjectPermission, key: &str) -> DomainResult<bool>;
    /// The bucket's id, if the store is a Hayloft cluster.
    async fn hayloft_bucket_id(&self) -> DomainResult<Option<String>>;
    /// Whether the bucket has Object Lock. `None`: access is denied.
    async fn has_object_lock(&self) -> DomainResult<Option<bool>>;
    /// Whether versioning is enabled or suspended.
    async fn has_versioning(&self) -> DomainResult<bool>;
    /// A page of versions, the latest of each key first, and where the listing continues. The page may be empty.
    async fn versions(
        &self,
        prefix: &str,
        start: Option<&VersionMarker>,
        max: usize,
    ) -> DomainResult<(Vec<RemoteVersion>, Option<VersionMarker>)>;
    /// A page of objects in the store's own order. It may be empty: only a missing `next` ends the listing.
    async fn page(&self, prefix: &str, start: &ListStart, max: usize) -> DomainResult<Listing<ObjectEntry>>;
    /// The entries after `after` in byte order, and whether there are more. Only for client listings: entries can be missed if the store uses another
    /// order and this goes undetected. Code that copies, verifies or deletes uses [`RemoteBucket::page`].
    async fn list(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        after: &str,
        max: usize,
    ) -> DomainResult<(Vec<Listed<ObjectEntry>>, bool)>;
    /// Uploads an object with its metadata, tags and checksums. If the store refuses this object, as opposed to failing as a whole,
    /// the error is [`DomainError::InvalidArgument`]. The same holds for the other writes.
    async fn put(&self, key: &str, object: Upload<'_>) -> DomainResult<()>;
    /// Whether the remote object was uploaded by [`RemoteBucket::put`] from a version with this ETag, although its own ETag
    /// differs.
    async fn is_copy_of(&self, key: &str, etag: &str) -> DomainResult<bool>;
    /// Replaces the tags of the current object.
    async fn set_tags(&self, key: &str, tags: &TagSet) -> DomainResult<()>;
    async fn delete(&self, key: &str) -> DomainResult<()>;

    /// Deletes a version or a delete marker permanently.
    async fn delete_version(&self, _key: &str, _version: &str) -> DomainResult<()> {
        Err(unexpected("it cannot delete versions"))
    }

    /// As [`RemoteBucket::head`], but saves a request by treating any 404 as a missing object. Only for deciding whether to upload.
    async fn peek(&self, key: &str) -> DomainResult<Option<RemoteHead>> {
        self.head(key, None).await
    }

    /// As [`RemoteBucket::tags`], but returns `None` if the store does not support tags or the access key may not read them.
    async fn readable_tags(&self, key: &str, version: Option<&str>) -> DomainResult<Option<TagSet>> {
        self.tags(key, version).await.map(Some)
    }

    /// As [`RemoteBucket::put`], and returns the attributes that the store has refused or dropped. With a journal, a multipart upload
    /// that is interrupted stays open, and the next call resumes it.
    async fn put_reporting(
        &self,
        key: &str,
        object: Upload<'_>,
        _journal: Option<&Journal>,
    ) -> DomainResult<Attributes> {
        self.put(key, object).await.map(|()| Attributes::new())
    }

    /// As [`RemoteBucket::set_tags`], but a refusal is not an error. Returns whether the store has kept the tags.
    async fn try_set_tags(&self, key: &str, tags: &TagSet) -> DomainResult<bool> {
        self.set_tags(key, tags).await.map(|()| true)
    }

    /// Forgets which attributes the store has refused or dropped, so that the next upload tries all of them.
    fn reset_attribute_support(&self) {}

    /// Lists the target's upload options that are missing on an uploaded object. Some stores accept them and ignore them.
    async fn ignored_options(&self, _key: &str) -> DomainResult<Vec<&'static str>> {
        Ok(Vec::new())
    }

    /// Aborts a multipart upload, unless it has ended.
    async fn abort_upload(&self, _key: &str, _id: &str) -> DomainResult<()> {
        Err(unexpected("it has no multipart uploads"))
    }
}

/// Opens buckets of other stores.
pub trait Connector: Send + Sync {
    fn connect(&self, to: &setting::Origin) -> DomainResult<Arc<dyn RemoteBucket>>;

    /// As [`Connector::connect`], but writes are marked as replicas, which a Hayloft cluster does not replicate further.
    fn connect_replica(&self, to: &setting::Origin) -> DomainResult<Arc<dyn RemoteBucket>> {
        self.connect(to)
    }
}

/// The error for a response that the other store should not have given.
pub fn unexpected(reason: impl ToString) -> DomainError {
    DomainError::Origin { reason: reason.to_string() }
}

pub fn repeated_token() -> DomainError {
    unexpected("its listing repeats a continuation token and would never end")
}

/// The continuation tokens of one listing, so that a store that repeats one cannot keep it running forever.
pub struct Tokens<T>(BTreeSet<T>);

impl<T> Default for Tokens<T> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<T: Ord + Clone> Tokens<T> {
    pub fn follow(&mut self, token: T) -> DomainResult<T> {
        if self.0.insert(token.clone()) { Ok(token) } else { Err(repeated_token()) }
    }
}
