//! Deleting versions whose blocks are permanently lost, at an operator's request (`hayloft block purge`).

use super::Objects;
use super::types::{Deletion, VersionName};
use crate::control::cached_settings::Settings;
use crate::error::DomainError;
use crate::feed::caused_by;
use crate::rows::read::Consistency;
use hayloft_common::boxed;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::schema::feed::Cause;
use hayloft_common::schema::setting::number::PURGES;
use hayloft_common::schema::{BlockOwner, BlockRefRow, ObjectRow, PartRow, Row as _, UploadRow, UploadState};
use hayloft_common::stamp::Stamp;

/// The operation in the events of a purge.
pub const PURGE: &str = "PurgeBlocks";

fn purge_record(key: &str) -> u16 {
    PURGES.start + Hash::of(key.as_bytes()).top16() % (PURGES.end - PURGES.start)
}

/// The latest time at which a version of `key` may have been purged. Keys hash to a few shared records, so false positives are
/// possible.
///
/// A purge leaves the same rows as a client's deletion. Replication uses this time to tell the two apart.
pub fn last_purge(settings: &Settings, key: &str) -> Option<Stamp> {
    settings.row.documents.get(&purge_record(key)).map(|document| document.stamp)
}

/// The result of purging a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgedVersion {
    /// The version belonged to an object, and was deleted.
    Object,
    /// The version was a part of an open upload, which was aborted.
    Upload,
    /// No object or upload used the version any more.
    Gone,
}

impl Objects {
    /// All live references to a block.
    #[boxed]
    pub async fn references_to(&self, block: Hash) -> Result<Vec<BlockRefRow>, DomainError> {
        let read =
            self.rows.read_range::<BlockRefRow>(Consistency::Plain, &block.0, Vec::new(), None, usize::MAX);
        Ok(read.await?.0.into_iter().filter(BlockRefRow::is_live).collect())
    }

    /// Records that the block of a protected or uncommitted version is lost. The reference stays live, so nodes keep what they have of
    /// the block.
    #[boxed]
    pub async fn acknowledge_loss(&self, reference: BlockRefRow) -> Result<(), DomainError> {
        self.rows.write_merge(&BlockRefRow { created_ms: BlockRefRow::LOSS_ACKNOWLEDGED, ..reference }).await
    }

    /// Whether a version still uses the blocks referenced under `blocks_id`. Encrypting a version replaces its blocks.
    #[boxed]
    pub(crate) async fn has_blocks(
        &self,
        blocks_id: VersionId,
        owner: &BlockOwner,
    ) -> Result<bool, DomainError> {
        let row: Option<ObjectRow> = self.rows.read(owner.partition_key(), owner.row(blocks_id).1).await?;
        Ok(row.as_ref().and_then(ObjectRow::live).is_some_and(|live| live.blocks_id() == blocks_id))
    }

    /// Deletes the object or aborts the upload that still uses the blocks referenced under `version`. An object that
    /// is overwritten concurrently survives. Fails with `Locked` if a lock or snapshot protects the version.
    #[boxed]
    pub async fn purge_version(
        &self,
        version: VersionId,
        owner: &BlockOwner,
    ) -> Result<PurgedVersion, DomainError> {
        match owner {
            BlockOwner::Object { bucket, shard, key } | BlockOwner::Converted { bucket, shard, key, .. } => {
                if !self.has_blocks(version, owner).await? {
                    return Ok(PurgedVersion::Gone);
                }
                self.control.set_record(*bucket, purge_record(key), &self.rows.env.wall_millis()).await?;
                let version = owner.version(version);
                let purge = async {
                    if version.slot().is_some() {
                        return self.purge_versioned(*bucket, key, version).await;
                    }
                    self.check_snapshots_of_current(*bucket, owner, version).await?;
                    let done = self.delete_if_current(*bucket, *shard, key, version).await?;
                    Ok(if done { PurgedVersion::Object } else { PurgedVersion::Gone })
                };
                caused_by(Cause { operation: PURGE.into(), ..Cause::default() }, Box::pin(purge)).await
            }
            BlockOwner::Part { key, upload, .. } => {
                let (partition_key, (_, sort_key)) = (owner.partition_key(), owner.row(version));
                let part: Option<PartRow> = self.rows.read(partition_key.clone(), sort_key).await?;
                let has_version = part.is_some_and(|row| row.live().is_some_and(|live| live.id == version));
                let upload = UploadRow::sort_key_of(key, upload);
                let row: Option<UploadRow> = self.rows.read(partition_key, upload).await?;
                let Some(row) = row.filter(|row| has_version && row.is_live()) else {
                    return Ok(PurgedVersion::Gone);
                };
                self.rows.write_merge(&UploadRow { state: UploadState::Closed, ..row }).await?;
                Ok(PurgedVersion::Upload)
            }
        }
    }

    /// Fails if a snapshot protects the current object. This covers objects written before versioning was enabled, which have no version row.
    async fn check_snapshots_of_current(
        &self,
        bucket: BucketId,
        owner: &BlockOwner,
        version: VersionId,
    ) -> Result<(), DomainError> {
        let row: Option<ObjectRow> = self.rows.read(owner.partition_key(), owner.row(version).1).await?;
        let Some(row) = row else { return Ok(()) };
        let bucket = match self.control.bucket_by_id(bucket).await {
            Err(DomainError::NoSuchBucket { .. }) => return Ok(()),
            found => found?,
        };
        self.check_snapshots(&bucket, &row, Some(&row)).await
    }

    async fn purge_versioned(
        &self,
        bucket: BucketId,
        key: &str,
        version: VersionId,
    ) -> Result<PurgedVersion, DomainError> {
        let bucket = self.control.bucket_by_id(bucket).await?;
        let name = VersionName::of(version);
        match self.head_version(&bucket, key, Some(name), None).await {
            Ok(head) if head.version.id == version => {}
            Ok(_) | Err(DomainError::NoSuchVersion { .. } | DomainError::DeleteMarker { .. }) => {
                return Ok(PurgedVersion::Gone);
            }
            Err(error) => return Err(error),
        }
        let (key, version) = (key.to_owned(), Some(name));
        self.remove(&bucket, Deletion { key, version, ..Deletion::default() }).await?;
        Ok(PurgedVersion::Object)
    }
}
