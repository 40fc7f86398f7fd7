//! Compares, uploads and deletes single objects in a bucket of another store. Used by export and replication.

use super::s3_client::SOURCE;
use super::scan::Scan;
use crate::api::s3::headers::{DEFAULT_TYPE, REDIRECT};
use crate::data::{
    Bucket, Content, DomainError, Gateway, ObjectHead, Objects, Origin, Overlay, RemoteBucket, Upload,
    VersionName,
};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::schema::{ObjectMetadata, ObjectVersion, setting};
use md5::Md5;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

pub(crate) const CONTENTS_DIFFER: &str = "the contents differ";

/// How an object in the other store differs from ours.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    Missing,
    Content,
    Header(String),
    Tags,
    /// Only the website redirect is missing. Some stores, such as MinIO, do not keep it.
    NoRedirect,
}

/// What was changed in the other store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Update {
    Nothing,
    Sent { bytes: u64 },
    Deleted,
}

pub(crate) struct Copier {
    pub(crate) objects: Objects,
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) other: Arc<dyn RemoteBucket>,
    overlay: Overlay,
    to: setting::Origin,
}

impl Copier {
    /// `other` must be connected to `to`.
    pub(crate) fn new(
        gateway: &Gateway,
        bucket: Arc<Bucket>,
        to: setting::Origin,
        other: Arc<dyn RemoteBucket>,
    ) -> Self {
        Self { objects: gateway.objects.clone(), overlay: gateway.overlay.clone(), bucket, other, to }
    }

    pub(crate) fn scan(&self, page_size: usize) -> Scan<'_> {
        Scan::new(&self.objects, &self.bucket, &*self.other, page_size)
    }

    /// The bucket's origin, if that is the other store. Later writes there are then the only copy, and must be kept.
    async fn origin(&self) -> Result<Option<Origin>, DomainError> {
        Ok(self.overlay.origin(&self.bucket).await?.filter(|origin| origin.is_at(&self.to)))
    }

    /// The current object, read by quorum.
    pub(crate) async fn head(&self, key: &str) -> Result<Option<ObjectHead>, DomainError> {
        match self.overlay.head(&self.bucket, key, None, None).await {
            Err(DomainError::NoSuchKey { .. }) => Ok(None),
            head => head.map(Some),
        }
    }

    /// As [`Copier::head`], after fetching the object if it is still only in the origin.
    pub(crate) async fn fetch(&self, key: &str) -> Result<Option<ObjectHead>, DomainError> {
        self.overlay.copy_up(&self.bucket, key).await?;
        self.head(key).await
    }

    /// Uploads a version without looking at the other store.
    pub(crate) async fn send(&self, key: &str, head: &ObjectHead) -> Result<Update, DomainError> {
        // The gateway does not have the key of an SSE-C object.
        head.verified_key()?;
        let content = |range| self.content(key, &head.version, range);
        self.other.put(key, Upload { head, content: &content }).await?;
        Ok(Update::Sent { bytes: head.version.size })
    }

    /// Makes the object in the other store equal to `head`, and sends no more than is necessary.
    pub(crate) async fn update(&self, key: &str, head: &ObjectHead) -> Result<Update, DomainError> {
        head.verified_key()?;
        match self.difference(key, head).await? {
            None => Ok(Update::Nothing),
            Some(Difference::Tags) => {
                self.other.set_tags(key, &head.metadata().tags()).await?;
                Ok(Update::Sent { bytes: 0 })
            }
            Some(Difference::Missing) => self.send(key, head).await,
            Some(Difference::Content | Difference::Header(_) | Difference::NoRedirect) => {
                self.check_overwrite(head).await?;
                self.send(key, head).await
            }
        }
    }

    /// Fails if `head` was imported from the other store, where a different object must then be the later one.
    pub(crate) async fn check_overwrite(&self, head: &ObjectHead) -> Result<(), DomainError> {
        let is_imported =
            self.origin().await?.is_some_and(|origin| origin.mark_in(head.metadata()).is_some());
        if is_imported { Err(conflict("copied")) } else { Ok(()) }
    }

    /// Compares size, `ETag`, metadata and tags.
    pub(crate) async fn difference(
        &self,
        key: &str,
        head: &ObjectHead,
    ) -> Result<Option<Difference>, DomainError> {
        let Some(about) = self.other.head(key, None).await? else { return Ok(Some(Difference::Missing)) };
        if !self.is_same(key, &head.version, &about.head.version).await? {
            return Ok(Some(Difference::Content));
        }
        let (ours, mut theirs) = (head.metadata(), about.head.metadata().clone());
        // Stores differ in the type that they give to an object without one.
        if ours.header("content-type").is_none() {
            theirs.set_header("content-type", None);
        }
        let redirect = ours.header(REDIRECT).filter(|_| theirs.header(REDIRECT).is_none());
        if let Some(location) = redirect {
            theirs.set_header(REDIRECT, Some(location.to_owned()));
        }
        if let Some((name, _)) = user_headers(ours).symmetric_difference(&user_headers(&theirs)).next() {
            return Ok(Some(Difference::Header((*name).to_owned())));
        }
        // Not every store counts the tags in its response to HEAD.
        if about.has_tags || !tags(ours).is_empty() {
            theirs.set_tags(&self.other.tags(key, None).await?);
        }
        Ok(match (tags(ours) == tags(&theirs), redirect) {
            (true, None) => None,
            (true, Some(_)) => Some(Difference::NoRedirect),
            (false, None) => Some(Difference::Tags),
            // Setting the tags would not be enough.
            (false, Some(_)) => Some(Difference::Header(REDIRECT.into())),
        })
    }

    /// Whether two versions have the same content. Dates play no part: the other store's date is that of the upload, by its own clock.
    pub(crate) async fn is_same(
        &self,
        key: &str,
        ours: &ObjectVersion,
        theirs: &ObjectVersion,
    ) -> Result<bool, DomainError> {
        if ours.size != theirs.size {
            return Ok(false);
        }
        // The content is hashed, because the ETag of a multipart or migrated object is not its MD5.
        Ok(ours.etag == theirs.etag
            || self.other.is_copy_of(key, &ours.etag).await?
            || hex::encode(digest::<Md5>(self.content(key, ours, 0..u64::MAX)).await?) == theirs.etag)
    }

    /// Downloads both sides, and compares their bytes.
    pub(crate) async fn has_same_bytes(&self, key: &str, ours: &ObjectVersion) -> Result<bool, DomainError> {
        let Some(there) = self.other.open(key, None, None).await? else { return Ok(false) };
        are_equal(self.content(key, ours, 0..u64::MAX), there.body).await
    }

    /// Whether `theirs` may be deleted. Ask right before deleting it: a client may have written the key since a listing.
    pub(crate) async fn is_deleted(&self, key: &str, theirs: &ObjectVersion) -> Result<bool, DomainError> {
        if self.origin().await?.is_some()
            && let Some(date) = self.overlay.deletion_date(&self.bucket, key).await?
            && self.overlay.is_newer_in_origin(theirs.modified_ms, date)
        {
            return Err(conflict("deleted"));
        }
        self.overlay.is_deleted(&self.bucket, key).await
    }

    /// Deletes the object in the other store if it was deleted here. It looks first, so that a store with versioning gets only one
    /// delete marker however often this is called.
    pub(crate) async fn delete(&self, key: &str) -> Result<Update, DomainError> {
        match self.other.head(key, None).await? {
            Some(about) if self.is_deleted(key, &about.head.version).await? => {
                self.other.delete(key).await.map(|()| Update::Deleted)
            }
            _ => Ok(Update::Nothing),
        }
    }

    /// A range of a version. Fails if the version has been deleted, or replaced in a bucket without versioning.
    fn content(&self, key: &str, version: &ObjectVersion, range: Range<u64>) -> Content {
        let (objects, overlay, bucket) = (self.objects.clone(), self.overlay.clone(), self.bucket.clone());
        let (key, etag, name) = (key.to_owned(), version.etag.clone(), VersionName::of(version.id));
        let open = async move {
            let object = match name {
                VersionName::Null => overlay.open(&bucket, &key, None, Some(range.clone())).await?,
                VersionName::Kept(_) => objects.open_version(&bucket, &key, name, None).await?,
            };
            if object.head.version.etag == etag { Ok(object.read(range)) } else { Err(DomainError::Conflict) }
        };
        stream::once(open).try_flatten().boxed()
    }
}

/// The headers that clients get back with an object.
pub(super) fn user_headers(metadata: &ObjectMetadata) -> BTreeSet<(&str, &str)> {
    metadata.headers().filter(|pair| pair.0 != SOURCE && *pair != ("content-type", DEFAULT_TYPE)).collect()
}

pub(super) fn tags(metadata: &ObjectMetadata) -> BTreeSet<(String, String)> {
    metadata.tags().tags.into_iter().map(|tag| (tag.key, tag.value)).collect()
}

async fn digest<D: Digest>(mut content: Content) -> Result<Vec<u8>, DomainError> {
    let mut hash = D::new();
    while let Some(piece) = content.try_next().await? {
        hash.update(&piece);
    }
    Ok(hash.finalize().to_vec())
}

pub(super) async fn are_equal(here: Content, there: Content) -> Result<bool, DomainError> {
    let (here, there) = tokio::try_join!(digest::<Sha256>(here), digest::<Sha256>(there))?;
    Ok(here == there)
}

/// Whether two reads of a key found nothing that a copy would show as a change.
pub(crate) fn is_unchanged(before: Option<&ObjectHead>, after: Option<&ObjectHead>) -> bool {
    let identity = |head: &ObjectHead| (head.version.id, head.version.etag.clone(), tags(head.metadata()));
    before.map(identity) == after.map(identity)
}

fn conflict(event_here: &str) -> DomainError {
    let reason = format!("it was written there after it was {event_here} here, and is left as it is");
    DomainError::InvalidArgument { reason }
}
