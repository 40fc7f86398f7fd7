//! Fetches objects back from the replica (`hayloft bucket repair`).
//!
//! Whoever may name a bucket's replica decides what it contains, so nothing that the replica says about a copy proves its content.

use super::evidence::Evidence;
use super::replica::Replica;
use async_trait::async_trait;
use futures::{StreamExt as _, TryStreamExt as _};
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

/// Who asks for a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority {
    Operator,
    /// The holder of the recovery key, who may trust the replica with the content of a locked version.
    Owner,
}

#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(
        "nothing was changed, because the version can be read. Only lost content is fetched from the replica"
    )]
    Readable,
    /// Carries the reason for the lock.
    #[error(
        "the version is locked ({0}), and its ETag is another store's and cannot check the replica's content"
    )]
    Unverifiable(String),
    #[error(transparent)]
    Domain(DomainError),
}

impl From<DomainError> for RepairError {
    fn from(error: DomainError) -> Self {
        Self::Domain(match error {
            DomainError::BadDigest => DomainError::invalid_argument(CORRUPT),
            error => error,
        })
    }
}

/// Restores the content of a lost `version`. If `version` is `None`, restores the replica's current object. Returns the size.
#[boxed]
pub async fn repair(
    gateway: &Arc<Gateway>,
    bucket: Arc<Bucket>,
    key: &str,
    version: Option<VersionName>,
    authority: Authority,
) -> Result<u64, RepairError> {
    let replica = Replica::open(gateway, bucket).await?;
    match version {
        Some(name) => Box::pin(restore_content(&replica, key, name, authority)).await,
        None => Ok(Box::pin(restore_object(&replica, key)).await?),
    }
}

async fn restore_content(
    replica: &Replica,
    key: &str,
    name: VersionName,
    authority: Authority,
) -> Result<u64, RepairError> {
    let Replica { gateway, copier, .. } = replica;
    let object = copier.objects.open_version(&copier.bucket, key, name, None).await?;
    let head = object.head.clone();
    if head.verified_key().is_err() {
        return Err(DomainError::invalid_argument("SSE-C objects are not replicated").into());
    }
    if md5_unless_lost(object.read(0..u64::MAX)).await?.is_some() {
        return Err(RepairError::Readable);
    }
    let Download { remote_head, body, .. } = open_copy(copier, key, &head).await?;
    let (md5, multipart) = own_digests(&head, &remote_head);
    if md5.is_none()
        && multipart.is_none()
        && authority != Authority::Owner
        && let Some(why) = head.metadata().lock().protection(gateway.env().wall_millis(), false)
    {
        return Err(RepairError::Unverifiable(why));
    }
    let checks = body_checks(head.version.size, md5.or(remote_head.md5));
    copier
        .objects
        .replace_blocks(&copier.bucket, key, &head.version, &checks, with_etag_check(body, multipart))
        .await?;
    Ok(head.version.size)
}

/// Reads the whole content. `None` if every node that could have one of its blocks has answered without it. A node that is down is an error.
async fn md5_unless_lost(content: Content) -> Result<Option<[u8; 16]>, DomainError> {
    match content.try_fold(Md5::new(), async |md5, chunk| Ok(md5.chain_update(chunk))).await {
        Ok(md5) => Ok(Some(md5.finalize().into())),
        Err(DomainError::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The digests in the version's own row that its content must match: an MD5, a multipart `ETag`, or neither.
///
/// The `ETag` of a migrated version is the old store's, and need not be a digest. It is used if the copy claims to have it as its MD5.
fn own_digests(head: &ObjectHead, copy: &RemoteHead) -> (Option<[u8; 16]>, Option<MultipartEtag>) {
    let etag = &head.version.etag;
    let md5 = hex::decode(etag).ok().and_then(|md5| md5.try_into().ok());
    if head.metadata().import_mark().is_none() {
        return (md5, MultipartEtag::of(head));
    }
    let source = copy.head.metadata().header(SOURCE).and_then(|source| source.split_once(':'));
    (md5.filter(|md5| copy.md5 == Some(*md5) || source.is_some_and(|(sent, _)| sent == etag)), None)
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
    if replica
        .is_superseded(
            key,
            local_object.as_ref(),
            remote_object,
            &Evidence::default().with_copy(&remote_head.head),
        )
        .await?
    {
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
    // A copy that claims the `ETag` of a readable object may bring newer metadata, but no other content.
    let own_md5 = if local_object.as_ref().is_some_and(|head| head.version.etag == etag) {
        md5_unless_lost(copier.objects.open(&copier.bucket, key, None).await?.read(0..u64::MAX)).await?
    } else {
        None
    };
    let checks = body_checks(remote_object.size, own_md5.or(remote_head.md5));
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
        let parts = Some(&head.version.detail.as_ref()?.parts).filter(|parts| !parts.is_empty())?;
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
