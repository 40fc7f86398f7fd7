//! Copies a current object from a bucket's origin (the S3 store that it is being migrated from) into the bucket. A key is
//! *shadowed*, and is not copied, once it has been written or deleted locally.

use super::remote::{Content, Download, RemoteHead, unexpected};
use super::{Fetched, Origin, Overlay};
use crate::blocks::body::{Body, BodyChecks, BodyError, BodyFault};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::objects::import::{Import, ImportGuard};
use crate::objects::types::{CompleteUpload, CreateUpload, NamedPart, PutObject, UploadRef};
use async_trait::async_trait;
use futures::StreamExt as _;
use hayloft_common::boxed;
use hayloft_common::limits::MAX_PUT_SIZE;
use hayloft_common::schema::ObjectVersion;
use std::sync::Arc;

/// Size of the ranges in which an object above the limit of one PUT is fetched.
const PART_SIZE: u64 = 1 << 30;
/// How many fetches a request attempts under write conflicts before the client is told to retry.
const COPY_UP_ATTEMPTS: usize = 3;

/// Refuses an import once a deletion of the key is recorded.
struct NotDeleted {
    overlay: Overlay,
    bucket: Arc<Bucket>,
    key: String,
}

#[async_trait]
impl ImportGuard for NotDeleted {
    async fn allows(&self) -> DomainResult<bool> {
        Ok(!self.overlay.has_deletion(&self.bucket, &self.key).await?)
    }
}

pub fn body_of(content: Content) -> Body {
    let incomplete =
        |error: DomainError| BodyError { fault: BodyFault::Incomplete, reason: error.to_string() };
    content.map(move |piece| piece.map_err(incomplete)).boxed()
}

/// Converts the result of importing `size` bytes. A truncated or corrupt body is reported as an origin error, not a client error.
pub(super) fn outcome(stored: DomainResult<()>, size: u64) -> DomainResult<Fetched> {
    match stored {
        Ok(()) => Ok(Fetched::Stored(size)),
        Err(DomainError::PreconditionFailed { .. }) => Ok(Fetched::Shadowed),
        Err(DomainError::Conflict) => Ok(Fetched::Conflict),
        Err(error @ (DomainError::Body(_) | DomainError::BadDigest | DomainError::IncompleteBody { .. })) => {
            Err(unexpected(format!("the download was incomplete or corrupt: {error}")))
        }
        Err(error) => Err(error),
    }
}

impl Overlay {
    /// Fetches an object that is only in the origin, for operations that need a local copy: copies, conditions, tags and ACLs.
    #[boxed]
    pub async fn copy_up(&self, bucket: &Bucket, key: &str) -> DomainResult<()> {
        let Some(origin) = self.origin(bucket).await? else { return Ok(()) };
        if self.objects.exists(bucket, key).await? {
            return Ok(());
        }
        let bucket = Arc::new(bucket.clone());
        for _ in 0..COPY_UP_ATTEMPTS {
            // Boxed, so that this large future does not increase the size of every request's future.
            if Box::pin(self.fetch(&bucket, &origin, key)).await? != Fetched::Conflict {
                return Ok(());
            }
        }
        Err(DomainError::Contention)
    }

    /// Fetches an object unless its key is shadowed. First waits for any fetch of the same key on this gateway.
    #[boxed]
    pub async fn fetch(&self, bucket: &Arc<Bucket>, origin: &Origin, key: &str) -> DomainResult<Fetched> {
        let _claim = self.in_flight.claim(bucket.id(), key).await;
        self.fetch_claimed(bucket, origin, key).await
    }

    pub(super) async fn fetch_claimed(
        &self,
        bucket: &Arc<Bucket>,
        origin: &Origin,
        key: &str,
    ) -> DomainResult<Fetched> {
        if self.is_shadowed(bucket, key).await? {
            return Ok(Fetched::Shadowed);
        }
        let Some(Download { remote_head, body, .. }) = origin.remote.open(key, None, None).await? else {
            return Ok(Fetched::NotFound);
        };
        let size = remote_head.head.version.size;
        let stored = if size > MAX_PUT_SIZE {
            drop(body);
            self.store_in_parts(bucket, origin, key, &remote_head).await
        } else {
            self.store(bucket, origin, key, &remote_head, body).await
        };
        outcome(stored, size)
    }

    fn import_of(&self, bucket: &Arc<Bucket>, key: &str, version: &ObjectVersion) -> Import {
        let guard = NotDeleted { overlay: self.clone(), bucket: bucket.clone(), key: key.to_owned() };
        Import { etag: version.etag.clone(), modified_ms: version.modified_ms, guard: Arc::new(guard) }
    }

    /// Stores a whole download, unless the key is shadowed by the time it ends.
    pub(super) async fn store(
        &self,
        bucket: &Arc<Bucket>,
        origin: &Origin,
        key: &str,
        remote_head: &RemoteHead,
        content: Content,
    ) -> DomainResult<()> {
        let metadata = self.metadata_for_import(bucket, origin, key, None, remote_head).await?;
        let version = &remote_head.head.version;
        let checks = BodyChecks { length: Some(version.size), md5: remote_head.md5, ..BodyChecks::default() };
        let put = PutObject { bucket: bucket.clone(), key: key.to_owned(), metadata, checks, class: None };
        self.objects.import(put, self.import_of(bucket, key, version), body_of(content)).await
    }

    /// Fetches an object that is too large for one PUT, range by range.
    async fn store_in_parts(
        &self,
        bucket: &Arc<Bucket>,
        origin: &Origin,
        key: &str,
        remote_head: &RemoteHead,
    ) -> DomainResult<()> {
        let metadata = self.metadata_for_import(bucket, origin, key, None, remote_head).await?;
        let create = CreateUpload {
            bucket: bucket.clone(),
            key: key.to_owned(),
            metadata,
            checksum: None,
            class: None,
        };
        let upload = self.objects.create_upload(create).await?;
        let target = UploadRef { bucket: bucket.clone(), key: key.to_owned(), upload };
        let version = &remote_head.head.version;
        let fetch = async {
            let mut parts = Vec::new();
            for (number, first) in (1_u32..).zip((0..version.size).step_by(PART_SIZE as usize)) {
                let range = first..(first + PART_SIZE).min(version.size);
                let checks = BodyChecks { length: Some(range.end - range.start), ..BodyChecks::default() };
                let content = open_range(origin, key, &version.etag, range).await?;
                let done = self.objects.put_part(target.clone(), number, checks, body_of(content)).await?;
                parts.push(NamedPart { number, etag: done.etag, checksum: None });
            }
            let size = Some(version.size);
            let complete = CompleteUpload { target: target.clone(), parts, checksum: None, size };
            self.objects.import_parts(&complete, self.import_of(bucket, key, version)).await
        };
        let done = fetch.await;
        if done.is_err()
            && let Err(error) = self.objects.abort_upload(&target).await
        {
            tracing::warn!(key, %error, "cannot abort the multipart upload of a failed fetch; its parts use space until it is aborted");
        }
        done
    }
}

/// Opens a range, and fails unless the origin returns exactly that range and ETag.
pub(super) async fn open_range(
    origin: &Origin,
    key: &str,
    etag: &str,
    range: std::ops::Range<u64>,
) -> DomainResult<Content> {
    let download = origin.remote.open(key, None, Some(range.clone())).await?;
    let download =
        download.filter(|found| found.range == range && found.remote_head.head.version.etag == etag);
    let changed =
        || unexpected(format!("{key} changed during its download, or the store returned the wrong range"));
    download.map(|download| download.body).ok_or_else(changed)
}
