//! Storing versions that come from another store, with the ETag and date that they had there.

use super::Objects;
use super::delete::delete_marker;
use super::row::{check_key, owner, shard_of};
use super::types::{CompleteUpload, PutObject};
use super::versioned_write::{new_version_row, unchanged_row};
use crate::blocks::body::Body;
use crate::blocks::read::data_of;
use crate::blocks::receive::{Content, Target, receive};
use crate::blocks::references::{ReferencedBlocks, stale_references_error};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::rows::precondition::Precondition;
use async_trait::async_trait;
use hayloft_common::boxed;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{ObjectDetail, ObjectRow, ObjectState, ObjectVersion, Slot, VersionExtension};
use hayloft_common::stamp::Stamp;
use std::sync::Arc;

/// The number of rows to scan for another import of the same version, since rows of abandoned attempts may be adjacent to it.
const DUPLICATE_SCAN_ROWS: usize = 16;

/// Decides whether a key may still receive an imported version.
///
/// It is called inside the conditional write of the key, after the download. A deletion that it does not see must therefore commit
/// later, and applies to the imported version too.
#[async_trait]
pub trait ImportGuard: Send + Sync {
    async fn allows(&self) -> DomainResult<bool>;
}

/// The extra parameters of a write that imports a current object.
#[derive(Clone)]
pub struct Import {
    pub etag: String,
    pub modified_ms: u64,
    pub guard: Arc<dyn ImportGuard>,
}

/// A noncurrent version or a delete marker to import.
pub(crate) struct Noncurrent<'a> {
    /// The timestamp in microseconds that orders it among the key's versions. At most one version is imported at each position.
    pub(crate) position: u64,
    pub(crate) modified_ms: u64,
    pub(crate) guard: &'a dyn ImportGuard,
}

/// Adds a noncurrent version, leaving the current object unchanged.
struct AddNoncurrent<'a, 'g> {
    objects: &'a Objects,
    bucket: &'a Bucket,
    key: &'a str,
    version: ObjectVersion,
    referenced: Option<ReferencedBlocks>,
    placement: Noncurrent<'g>,
}

impl Plan for AddNoncurrent<'_, '_> {
    type Abort = DomainError;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<DomainError>> {
        let Self { objects, bucket, key, .. } = *self;
        let (slot, stamp) = (self.version.id.slot().unwrap_or(Slot::NULL_VERSION), write.stamp());
        write.restore_on_abort(vec![new_version_row(bucket, key, slot, stamp, ObjectState::Tombstone)]);
        Ok(match objects.may_import(bucket, key, self.version.id, &self.placement).await {
            Err(error) => Step::Abort(error),
            Ok(false) => Step::Abort(DomainError::PreconditionFailed { condition: "If-None-Match" }),
            Ok(true) if self.referenced.as_ref().is_some_and(|r| !r.is_fresh(&objects.rows.env)) => {
                Step::Abort(stale_references_error())
            }
            Ok(true) => {
                let state = ObjectState::Live(Box::new(self.version.clone()));
                let imported = new_version_row(bucket, key, slot, stamp, state);
                Step::commit(&[unchanged_row(bucket, key, write), imported])
            }
        })
    }
}

impl Objects {
    /// Stores a current object. `PreconditionFailed`: the key has an object, or the guard refused.
    #[boxed]
    pub(crate) async fn import(&self, put: PutObject, import: Import, body: Body) -> DomainResult<()> {
        self.put_as(put, Some(import), Some(Precondition::Absent.into()), false, body).await.map(drop)
    }

    /// As [`Objects::import`], for an object that was received in parts.
    pub(crate) async fn import_parts(&self, complete: &CompleteUpload, import: Import) -> DomainResult<()> {
        self.try_complete(complete, Some(Precondition::Absent.into()), Some(import)).await.map(drop)
    }

    /// Stores a noncurrent delete marker. `PreconditionFailed`: its position is taken, or the guard refused.
    pub(crate) async fn import_marker(
        &self,
        bucket: &Bucket,
        key: &str,
        placement: Noncurrent<'_>,
    ) -> DomainResult<()> {
        check_key(key)?;
        let marker = delete_marker(self.id_at(placement.position), placement.modified_ms);
        self.write_noncurrent(bucket, key, marker, None, placement).await
    }

    /// As [`Objects::import_marker`], for a version with content.
    pub(crate) async fn import_noncurrent(
        &self,
        put: PutObject,
        etag: String,
        placement: Noncurrent<'_>,
        body: Body,
    ) -> DomainResult<()> {
        let PutObject { bucket, key, metadata, checks, class } = put;
        check_key(&key)?;
        let class = self.control.class_of_new(bucket.id(), class).await?;
        let (mut id, size) = (self.id_at(placement.position), checks.length.unwrap_or_default());
        let _admitted = self.admit_object(&bucket, &key, size).await?;
        let target = Target {
            version: id,
            is_new_id: false,
            owner: owner(&bucket, &key),
            class,
            inline_max: self.blocks.config.inline_max.min(self.blocks.config.block_size),
            defers_single_block: false,
            algorithm: None,
        };
        let (mut data, mut referenced) = match receive(&self.blocks, &target, &checks, body).await?.content {
            Content::Inline(data) => (data, None),
            Content::Blocks(referenced) => (data_of(referenced.blocks.clone()), Some(referenced)),
            Content::SingleBlock(_) => {
                return Err(DomainError::Internal("a received block was not stored".into()));
            }
        };
        if let Some(referenced) = &mut referenced
            && !self.blocks.is_committable(referenced)
        {
            let new_id = || self.id_at(placement.position);
            (id, *referenced) =
                Box::pin(self.blocks.make_committable(target.referrer(), referenced, false, &new_id)).await?;
            data = data_of(referenced.blocks.clone());
        }
        let detail =
            Some(Box::new(ObjectDetail { metadata, checksum: None, parts: Vec::new(), data, sealed: None }));
        let (modified_ms, extension) = (placement.modified_ms, VersionExtension::of_class(class));
        let version = ObjectVersion { id, modified_ms, size, etag, checksum: None, detail, extension };
        self.write_noncurrent(&bucket, &key, version, referenced, placement).await
    }

    /// Generates a random version id that sorts at `position`. Each attempt needs its own id, because the block references of a
    /// failed attempt are deleted permanently.
    fn id_at(&self, position: u64) -> VersionId {
        VersionId::versioned(Stamp { micros: position, writer: self.rows.env.random_u64() })
    }

    /// Writes the version's row under a conditional write of the key, which orders it against other imports and against deletions.
    async fn write_noncurrent(
        &self,
        bucket: &Bucket,
        key: &str,
        version: ObjectVersion,
        referenced: Option<ReferencedBlocks>,
        placement: Noncurrent<'_>,
    ) -> DomainResult<()> {
        let mut plan = AddNoncurrent { objects: self, bucket, key, version, referenced, placement };
        match self.rows.run_write(shard_of(bucket, key), key, &mut plan).await? {
            Outcome::Committed(_) => Ok(()),
            Outcome::Aborted(error) => Err(error),
        }
    }

    /// Whether the guard allows the import, and no other import has taken the position.
    async fn may_import(
        &self,
        bucket: &Bucket,
        key: &str,
        id: VersionId,
        placement: &Noncurrent<'_>,
    ) -> DomainResult<bool> {
        let stamp = Stamp { micros: placement.position, writer: u64::MAX };
        let from = ObjectRow::sort_key_of(key, Slot::Named { stamp, version: VersionId::default() });
        let (rows, _) = self.version_page(bucket, key, Some(from), DUPLICATE_SCAN_ROWS).await?;
        let mut others = rows.iter().filter_map(ObjectRow::live).filter(|version| version.id != id);
        Ok(!others.any(|version| version.id.created_micros() == Some(placement.position))
            && placement.guard.allows().await?)
    }
}
