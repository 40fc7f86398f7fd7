//! Fetches objects back from the replica (`hayloft bucket repair`).

use super::evidence::Evidence;
use super::replica::Replica;
use async_trait::async_trait;
use futures::StreamExt as _;
use hayloft_common::boxed;
use hayloft_common::schema::Lock;
use hayloft_common::schema::setting::ObjectLock;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::blocks::body::{Body, BodyError, BodyFault};
use hayloft_gateway_data::objects::import::{Import, ImportGuard};
use hayloft_gateway_data::overlay::fetch::body_of;
use hayloft_gateway_data::overlay::history::history_of;
use hayloft_gateway_data::rows::precondition::Precondition;
use hayloft_gateway_data::{
    BodyChecks, Bucket, Content, DomainError, Download, Gateway, ObjectHead, PutObject, RemoteHead,
    VersionName,
};
use hayloft_gateway_remote::copier::Copier;
use hayloft_gateway_remote::s3_client::{SOURCE, source_etag};
use md5::{Digest as _, Md5};
use std::collections::VecDeque;
use std::sync::Arc;

const NO_COPY: &str = "the replica has no copy of it";
const CORRUPT: &str = "the replica's copy does not match the object's ETag";

/// Restores the content of a damaged `version`. If `version` is `None`, restores the replica's current object. Returns the size.
#[boxed]
pub async fn repair(
    gateway: &Arc<Gateway>,
    bucket: Arc<Bucket>,
    key: &str,
    version: Option<VersionName>,
) -> Result<u64, DomainError> {
    let replica = Replica::open(gateway, bucket).await?;
    let result = match version {
        Some(name) => Box::pin(restore_content(&replica.copier, key, name)).await,
        None => Box::pin(restore_object(&replica, key)).await,
    };
    result.map_err(|error| {
        if matches!(error, DomainError::BadDigest) { DomainError::invalid_argument(CORRUPT) } else { error }
    })
}

async fn restore_content(copier: &Copier, key: &str, name: VersionName) -> Result<u64, DomainError> {
    let head = copier.objects.head_version(&copier.bucket, key, Some(name), None).await?;
    if head.verified_key().is_err() {
        return Err(DomainError::invalid_argument("SSE-C objects are not replicated"));
    }
    let Download { remote_head, body, .. } = open_copy(copier, key, &head).await?;
    // The `ETag` of a migrated object is the old store's, and need not be a digest of the content.
    let has_own_etag = head.metadata().import_mark().is_none();
    let own_md5 =
        hex::decode(&head.version.etag).ok().and_then(|md5| md5.try_into().ok()).filter(|_| has_own_etag);
    let checks = body_checks(head.version.size, own_md5.or(remote_head.md5));
    let body = with_etag_check(body, MultipartEtag::of(&head).filter(|_| has_own_etag));
    copier.objects.replace_blocks(&copier.bucket, key, &head.version, &checks, body).await?;
    Ok(head.version.size)
}

/// Opens the replica's copy of the local version `local_object`. Tries the replica's current object first, then its noncurrent versions.
async fn open_copy(copier: &Copier, key: &str, local_object: &ObjectHead) -> Result<Download, DomainError> {
    let is_copy = |Download { remote_head, .. }: &Download| {
        remote_head.head.version.etag == local_object.version.etag
            || original_etag(remote_head) == local_object.version.etag
    };
    if let Some(current) = copier.remote.open(key, None, None).await?.filter(is_copy) {
        return Ok(current);
    }
    for remote_object in history_of(&*copier.remote, key).await? {
        if !remote_object.is_latest
            && remote_object.version.size == local_object.version.size
            && let Some(old) =
                copier.remote.open(key, remote_object.id.as_deref(), None).await?.filter(is_copy)
        {
            return Ok(old);
        }
    }
    Err(DomainError::invalid_argument(NO_COPY))
}

/// An import guard that always allows the write, because the write's precondition is sufficient.
struct Unguarded;

#[async_trait]
impl ImportGuard for Unguarded {
    async fn allows(&self) -> Result<bool, DomainError> {
        Ok(true)
    }
}

/// Restores the replica's current object into the bucket. It keeps its original `ETag`, so that replication does not upload it again.
async fn restore_object(replica: &Replica, key: &str) -> Result<u64, DomainError> {
    let Replica { gateway, copier, .. } = replica;
    let local_object = copier.head(key).await?;
    let Download { remote_head, body, .. } =
        copier.remote.open(key, None, None).await?.ok_or_else(|| DomainError::invalid_argument(NO_COPY))?;
    let remote_object = &remote_head.head.version;
    if replica.rules.for_key(key).is_none() {
        return Err(DomainError::invalid_argument("the bucket's rules do not replicate this key"));
    }
    if replica.is_superseded(key, local_object.as_ref(), remote_object, &Evidence::default()).await? {
        return Err(DomainError::invalid_argument("a client has replaced or deleted it since it was copied"));
    }
    let mut metadata = remote_head.head.metadata().clone();
    let etag = original_etag(&remote_head).to_owned();
    metadata.set_header(SOURCE, None);
    if remote_head.has_tags {
        metadata.set_tags(&copier.remote.tags(key, None).await?);
    }
    let object_lock = gateway.control.setting::<ObjectLock>(&copier.bucket).await?;
    let retention = object_lock.and_then(|setting| setting.retention(gateway.env().wall_millis()));
    metadata.set_lock(Lock { retention, legal_hold: None });
    let checks = body_checks(remote_object.size, remote_head.md5);
    let put = PutObject { bucket: copier.bucket.clone(), key: key.to_owned(), metadata, checks, class: None };
    let import = Import { etag, modified_ms: remote_object.modified_ms, guard: Arc::new(Unguarded) };
    let unchanged = local_object.map_or(Precondition::Absent, |head| Precondition::Etag(head.version.etag));
    copier.objects.put_as(put, Some(import), Some(unchanged.into()), false, body_of(body)).await?;
    Ok(remote_object.size)
}

/// The `ETag` that a copy's object had in this bucket.
fn original_etag(copy: &RemoteHead) -> &str {
    source_etag(copy.head.metadata().header(SOURCE), copy.md5).unwrap_or(&copy.head.version.etag)
}

fn body_checks(size: u64, md5: Option<[u8; 16]>) -> BodyChecks {
    BodyChecks { length: Some(size), md5, is_internal: true, ..BodyChecks::default() }
}

/// Wraps `content` in a body that fails at the last chunk if the multipart `ETag` does not match.
fn with_etag_check(content: Content, mut etag: Option<MultipartEtag>) -> Body {
    let chunks = body_of(content).map(move |chunk| {
        let chunk = chunk?;
        if etag.as_mut().is_none_or(|etag| etag.update(&chunk)) {
            Ok(chunk)
        } else {
            Err(BodyError { fault: BodyFault::Incomplete, reason: CORRUPT.into() })
        }
    });
    chunks.boxed()
}

/// Recomputes the `ETag` of a multipart object.
struct MultipartEtag {
    expected: String,
    /// The bytes that each unfinished part still lacks.
    remaining: VecDeque<u64>,
    part: Md5,
    combined: Md5,
}

impl MultipartEtag {
    fn of(head: &ObjectHead) -> Option<Self> {
        let parts = &head.version.detail.as_ref()?.parts;
        let expected = head.version.etag.strip_suffix(&format!("-{}", parts.len()))?.to_owned();
        Some(Self {
            expected,
            remaining: parts.iter().map(|part| part.size).collect(),
            part: Md5::new(),
            combined: Md5::new(),
        })
    }

    /// Hashes the next bytes. Returns false if they complete the content and the `ETag` does not match.
    fn update(&mut self, mut bytes: &[u8]) -> bool {
        while let Some(remaining) = self.remaining.front_mut() {
            let (within, rest) = bytes.split_at((*remaining).min(bytes.len() as u64) as usize);
            self.part.update(within);
            (*remaining, bytes) = (*remaining - within.len() as u64, rest);
            if *remaining > 0 {
                return true;
            }
            self.combined.update(std::mem::take(&mut self.part).finalize());
            self.remaining.pop_front();
        }
        hex::encode(self.combined.clone().finalize()) == self.expected
    }
}
