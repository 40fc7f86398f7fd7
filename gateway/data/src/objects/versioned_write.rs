//! The extra work of a write in a versioned bucket: ordering its version above the others, deleting the versions of its
//! failed attempts, and preserving the `null` version, which has no row of its own until it is first replaced.

use super::Objects;
use super::row::{object_row, owner, shard_of};
use super::types::{ListRequest, detail_of};
use crate::blocks::read::data_of;
use crate::blocks::references::Referrer;
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use crate::rows::conditional::{AlwaysCommit, ConditionalWrite, Step};
use hayloft_common::boxed;
use hayloft_common::id::VersionId;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::setting::number::NO_NULL;
use hayloft_common::schema::{
    Lock, ObjectData, ObjectDetail, ObjectRow, ObjectState, ObjectVersion, Slot, VersionExtension,
};
use hayloft_common::stamp::Stamp;

/// Builds the row of a version or delete marker in `slot`.
pub(super) fn new_version_row(
    bucket: &Bucket,
    key: &str,
    slot: Slot,
    stamp: Stamp,
    state: ObjectState,
) -> ObjectRow {
    ObjectRow { bucket: bucket.id(), shard: bucket.shard_of(key), key: key.to_owned(), slot, stamp, state }
}

/// Copies the current row with this attempt's timestamp. Rewriting it serializes changes to noncurrent versions with other writes to the key.
pub(super) fn unchanged_row(bucket: &Bucket, key: &str, write: &ConditionalWrite) -> ObjectRow {
    let state = write.row().map_or(ObjectState::Tombstone, |row| row.state.clone());
    object_row(bucket, key, write.stamp(), state)
}

/// Whether the version has Object Lock settings, in force or not.
pub(super) fn has_lock(version: &ObjectVersion) -> bool {
    version.detail.as_ref().is_some_and(|detail| detail.metadata.lock() != Lock::default())
}

/// The version's own row, if it has Object Lock settings. It is sent with the write that deletes the version, so that a
/// node that missed the lock can still enforce it.
pub(super) fn lock_row(row: &ObjectRow) -> Option<ObjectRow> {
    row.live().is_some_and(has_lock).then(|| row.to_version_row().unwrap_or_else(|| row.clone()))
}

/// Whether `id` keeps the key's versions in write order. It must be newer than every existing version, and no newer than this
/// attempt's ballot, which every later version will exceed.
pub(super) fn is_in_order(id: VersionId, write: &ConditionalWrite) -> bool {
    // An id holds only part of a stamp, so the stamps are truncated in the same way for the comparison.
    let truncated = |stamp| VersionId::versioned(stamp);
    id.is_versioned() && truncated(write.row_stamp()) < id && id <= truncated(write.stamp())
}

/// The version id under which a write took effect. `attempts` has the stamp and id of each of its attempts.
pub(super) fn committed_version_id(
    write: &ConditionalWrite,
    attempts: &[(Stamp, VersionId)],
) -> Option<VersionId> {
    let Some(stamp) = write.written() else {
        // No Paxos accept round is known to have succeeded, but the version of one attempt was found as the current object.
        let object = write.row()?.live()?.id;
        return attempts.iter().any(|(_, id)| *id == object).then_some(object);
    };
    let from_attempt = attempts.iter().find(|(attempt_stamp, _)| *attempt_stamp == stamp).map(|(_, id)| *id);
    // An earlier request with the same idempotency token may have written the row, possibly through another gateway.
    let earlier_version = write.row().filter(|row| row.stamp == stamp).and_then(ObjectRow::live);
    from_attempt.or(earlier_version.map(|version| version.id))
}

impl Objects {
    /// Records that a bucket has no `null` versions if it is empty, which lets later writes skip the check for one.
    /// Must be called only after all gateways know that versioning is enabled.
    #[boxed]
    pub async fn on_versioning_enabled(&self, bucket: &Bucket) -> DomainResult<()> {
        let Some(period) = self.control.settings(bucket.id()).await?.versioning_period() else {
            return Ok(());
        };
        let page = self.list(bucket, ListRequest { max: 1, ..ListRequest::default() }).await?;
        if page.entries.is_empty() && page.next.is_none() {
            self.control.set_setting(bucket.id(), NO_NULL, Some(period)).await?;
        }
        Ok(())
    }

    /// Deletes the versions that a write's attempts created, except `id`, the one that took effect. Must be called only
    /// when that outcome is certain, because an attempt that seemed to have failed can still take effect.
    pub(super) async fn delete_other_attempts(
        &self,
        bucket: &Bucket,
        key: &str,
        attempts: &[(Stamp, VersionId)],
        id: VersionId,
        is_locked: bool,
    ) -> DomainResult<()> {
        let mut slots: Vec<Slot> = attempts
            .iter()
            .filter(|(_, attempt_id)| *attempt_id != id)
            .filter_map(|(_, id)| id.slot())
            .collect();
        slots.retain(|slot| *slot != Slot::NULL_VERSION);
        slots.dedup();
        if slots.is_empty() || self.blocks.config.planted.has(PlantedBug::LeakAttempts) {
            return Ok(());
        }
        let mut plan = AlwaysCommit(|write: &ConditionalWrite| {
            let tombstone =
                |slot: &Slot| new_version_row(bucket, key, *slot, write.stamp(), ObjectState::Tombstone);
            let mut rows = vec![unchanged_row(bucket, key, write)];
            rows.extend(slots.iter().map(tombstone));
            Step::commit(&rows)
        });
        match self.rows.run_write(shard_of(bucket, key), key, &mut plan).await {
            // Nodes refuse to delete a locked duplicate. The write has still succeeded, and a retry would only add another.
            Err(error) if is_locked || matches!(error, DomainError::Locked { .. }) => Ok(()),
            outcome => outcome.map(drop).map_err(DomainError::after_effect),
        }
    }

    /// The row for the `null` version that must accompany a write which replaces `current`, if any. The caller sets its
    /// stamp.
    pub(super) async fn null_version_row(
        &self,
        bucket: &Bucket,
        key: &str,
        versioning: VersioningMode,
        current: Option<&ObjectRow>,
    ) -> DomainResult<Option<ObjectRow>> {
        let row = |state| Some(new_version_row(bucket, key, Slot::NULL_VERSION, Stamp::ZERO, state));
        match versioning {
            VersioningMode::Unversioned => Ok(None),
            // While versioning is suspended, the new object or delete marker replaces any noncurrent `null` version.
            VersioningMode::Suspended => Ok(row(ObjectState::Tombstone)),
            VersioningMode::Enabled => {
                let is_null =
                    |row: &&ObjectRow| row.live().is_some_and(|version| version.id.slot().is_none());
                let Some(null) = current.filter(is_null) else { return Ok(None) };
                let Some(version) = null.live() else { return Ok(None) };
                let id = VersionId::null_version(null.stamp);
                let version = self.preserve_null(bucket, key, version, id).await?;
                Ok(row(ObjectState::Live(Box::new(version))))
            }
        }
    }

    /// Copies the `null` version under the new `id`, with its own block references. The existing references are deleted
    /// when the object's row is replaced.
    async fn preserve_null(
        &self,
        bucket: &Bucket,
        key: &str,
        version: &ObjectVersion,
        id: VersionId,
    ) -> DomainResult<ObjectVersion> {
        let old = detail_of(version)?;
        let data = match &old.data {
            ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => old.data.clone(),
            _ => {
                let blocks = self.all_blocks(version).await?;
                let referrer = Referrer { version: id, owner: &owner(bucket, key), class: version.class() };
                self.blocks.inherit(referrer, &blocks).await?;
                data_of(blocks)
            }
        };
        let detail = Some(Box::new(ObjectDetail { data, ..old.clone() }));
        let extension = VersionExtension::of_class(version.class());
        Ok(ObjectVersion { id, detail, extension, ..version.clone() })
    }
}
