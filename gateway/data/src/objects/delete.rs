//! Deleting objects by replacing their row with a tombstone.
//!
//! A delete takes one round trip, or two with a condition. A batch takes one per index shard, all concurrently. In a
//! versioned bucket a delete marker is written with the tombstone, which takes two round trips if the current object
//! may be a `null` version.

use super::delete_batch::Entry;
use super::row::{check_key, empty_version, object_row, shard_of};
use super::types::{DeleteOutcome, Deleted, Deletion, VersionKind, VersionName};
use super::versioned_write::{committed_version_id, is_in_order, new_version_row};
use super::{Objects, change};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::DomainResult;
use crate::feed::{Change, Shard};
use crate::rows::compare_and_set::PlainWrite;
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::rows::precondition::Condition;
use crate::rows::read::Consistency;
use crate::store::row_bytes;
use futures::future::join_all;
use hayloft_common::boxed;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{
    ObjectData, ObjectDetail, ObjectMetadata, ObjectRow, ObjectState, ObjectVersion, Slot,
};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::RowBytes;
use std::collections::{BTreeMap, BTreeSet};

/// A delete marker is stored as a version without data. Its empty `ETag` identifies it.
pub(super) fn delete_marker(id: VersionId, modified_ms: u64) -> ObjectVersion {
    let data = ObjectData::Inline(Vec::new());
    let metadata = ObjectMetadata::default();
    let detail = ObjectDetail { metadata, checksum: None, parts: Vec::new(), data, sealed: None };
    ObjectVersion { modified_ms, detail: Some(Box::new(detail)), ..empty_version(id) }
}

fn tombstone(bucket: &Bucket, key: &str, stamp: Stamp) -> RowBytes {
    row_bytes(&object_row(bucket, key, stamp, ObjectState::Tombstone))
}

/// Replaces the current object by a tombstone, and adds a delete marker as the latest version.
struct AddMarker<'a> {
    objects: &'a Objects,
    bucket: &'a Bucket,
    key: &'a str,
    versioning: VersioningMode,
    /// Aborts unless this version is still the current object.
    expected_version: Option<VersionId>,
    /// The stamp and marker id of each attempt that some node may hold.
    attempts: Vec<(Stamp, VersionId)>,
}

impl AddMarker<'_> {
    fn marker(&self, id: VersionId, stamp: Stamp) -> RowBytes {
        let state = ObjectState::Live(Box::new(delete_marker(id, self.objects.rows.env.wall_millis())));
        row_bytes(&new_version_row(
            self.bucket,
            self.key,
            id.slot().unwrap_or(Slot::NULL_VERSION),
            stamp,
            state,
        ))
    }
}

impl Plan for AddMarker<'_> {
    type Abort = ();

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<()>> {
        let Self { objects, bucket, key, versioning, expected_version, .. } = *self;
        let (stamp, current) = (write.stamp(), write.row());
        if expected_version.is_some()
            && expected_version != current.and_then(ObjectRow::live).map(|version| version.id)
        {
            return Ok(Step::Abort(()));
        }
        let null_version_row = objects.null_version_row(bucket, key, versioning, current).await?;
        // A retry keeps the marker's id for as long as that id is newer than every other version of the key.
        let id = match (versioning, self.attempts.last()) {
            (VersioningMode::Enabled, Some((_, id))) if is_in_order(*id, write) => *id,
            (VersioningMode::Enabled, _) => VersionId::versioned(stamp),
            _ => VersionId::null_version(stamp),
        };
        if !write.has_sent_attempt() {
            self.attempts.clear();
        }
        self.attempts.push((stamp, id));
        let created =
            self.attempts.iter().filter_map(|(_, id)| id.slot()).filter(|slot| *slot != Slot::NULL_VERSION);
        write.restore_on_abort(
            created.map(|slot| new_version_row(bucket, key, slot, stamp, ObjectState::Tombstone)).collect(),
        );
        let mut rows = vec![tombstone(bucket, key, stamp)];
        if versioning == VersioningMode::Enabled {
            rows.extend(null_version_row.map(|row| row_bytes(&ObjectRow { stamp, ..row })));
        }
        rows.push(self.marker(id, stamp));
        Ok(Step::Commit {
            rows,
            etag: None,
            changes: vec![change::delete_marker_created(key, VersionName::of(id))],
        })
    }

    fn replayed_change(&self, _: &ConditionalWrite, stamp: Stamp) -> Option<Change> {
        let is_enabled = self.versioning == VersioningMode::Enabled;
        let id = if is_enabled { VersionId::versioned(stamp) } else { VersionId::null_version(stamp) };
        Some(change::delete_marker_created(self.key, VersionName::of(id)))
    }
}

impl Objects {
    /// Deletes the current object. Succeeds if there is none.
    #[boxed]
    pub async fn delete(&self, bucket: &Bucket, key: &str) -> DomainResult<()> {
        self.delete_if(bucket, key, None::<Condition>).await
    }

    /// As [`Objects::delete`], if `condition` holds for the current object.
    pub async fn delete_if(
        &self,
        bucket: &Bucket,
        key: &str,
        condition: Option<impl Into<Condition> + Send>,
    ) -> DomainResult<()> {
        let condition = condition.map(Into::into);
        self.remove(bucket, Deletion { key: key.to_owned(), condition, ..Deletion::default() })
            .await
            .map(drop)
    }

    /// Deletes the current object or, if `deletion` names a version, deletes that version permanently.
    #[boxed]
    pub async fn remove(&self, bucket: &Bucket, deletion: Deletion) -> DomainResult<Deleted> {
        check_key(&deletion.key)?;
        let versioning = self.control.versioning_mode(bucket.id()).await?;
        if let (VersioningMode::Enabled | VersioningMode::Suspended, Some(name)) =
            (versioning, deletion.version)
        {
            return self.remove_version(bucket, name, &deletion, VersionKind::Any).await;
        }
        let Deletion { key, version, condition, .. } = deletion;
        match (versioning, version) {
            (VersioningMode::Unversioned, Some(VersionName::Id(_))) => Ok(Deleted::default()),
            (VersioningMode::Unversioned, _) => {
                match self.begin_if(bucket, &key, condition, versioning).await? {
                    Some(write) => {
                        write
                            .run_with_row(change::deleted(&key, None), |stamp| tombstone(bucket, &key, stamp))
                            .await?;
                    }
                    None => self.delete_keys(bucket, bucket.shard_of(&key), &[&key]).await?,
                }
                Ok(Deleted::default())
            }
            _ => self.add_delete_marker(bucket, &key, condition, versioning, None).await,
        }
    }

    /// Adds a delete marker as the latest version. With `expected_version`, does nothing unless that version is still the current
    /// object.
    pub(super) async fn add_delete_marker(
        &self,
        bucket: &Bucket,
        key: &str,
        condition: Option<Condition>,
        versioning: VersioningMode,
        expected_version: Option<VersionId>,
    ) -> DomainResult<Deleted> {
        let shard = shard_of(bucket, key);
        let mut plan =
            AddMarker { objects: self, bucket, key, versioning, expected_version, attempts: Vec::new() };
        let mut write = if let Some(condition) = condition {
            self.rows.begin_write_if(shard, key, condition).await?
        } else if expected_version.is_none()
            && self.control.settings(bucket.id()).await?.has_no_null_versions()
        {
            let rows = |stamp| PlainWrite {
                rows: vec![tombstone(bucket, key, stamp), plan.marker(VersionId::versioned(stamp), stamp)],
                changes: vec![change::delete_marker_created(
                    key,
                    VersionName::of(VersionId::versioned(stamp)),
                )],
            };
            let (stamp, write) =
                self.rows.write_optimistically(shard, key, Consistency::of(&bucket.row), rows).await?;
            let id = VersionId::versioned(stamp);
            let Some(write) = write else { return Ok(Deleted { marker: Some(VersionName::of(id)) }) };
            plan.attempts.push((stamp, id));
            write
        } else {
            self.rows.begin_overwrite(shard, key, Consistency::of(&bucket.row)).await?
        };
        let Outcome::Committed(_) = write.run(&mut plan).await? else { return Ok(Deleted::default()) };
        let marker = committed_version_id(&write, &plan.attempts);
        if let Some(id) = marker {
            self.delete_other_attempts(bucket, key, &plan.attempts, id, false).await?;
        }
        Ok(Deleted { marker: marker.map(VersionName::of) })
    }

    /// Writes tombstones for keys of one shard in one transaction.
    async fn delete_keys(&self, bucket: &Bucket, index: u16, keys: &[&str]) -> DomainResult<()> {
        let changes: Vec<Change> = keys.iter().map(|key| change::deleted(key, None)).collect();
        let shard = Shard { bucket: bucket.id(), index };
        self.rows
            .delete(shard, &changes, Consistency::of(&bucket.row), |key, stamp| tombstone(bucket, key, stamp))
            .await
    }

    /// Deletes the current object of each key. Returns the outcomes in the same order.
    #[boxed]
    pub async fn delete_many(&self, bucket: &Bucket, keys: Vec<String>) -> Vec<DeleteOutcome> {
        let deletion_of = |key| Deletion { key, ..Deletion::default() };
        self.remove_many(bucket, keys.into_iter().map(deletion_of).collect()).await
    }

    /// As [`Objects::remove`], for a batch. Deletions that do not depend on the current state share one write per
    /// shard.
    #[boxed]
    pub async fn remove_many(&self, bucket: &Bucket, deletions: Vec<Deletion>) -> Vec<DeleteOutcome> {
        let versioning = self.control.versioning_mode(bucket.id()).await;
        let is_plain = |deletion: &Deletion| {
            matches!(versioning, Ok(VersioningMode::Unversioned))
                && deletion.condition.is_none()
                && !matches!(deletion.version, Some(VersionName::Id(_)))
        };
        let mut shards: BTreeMap<u16, BTreeSet<&str>> = BTreeMap::new();
        let mut entries: Vec<Entry<'_>> = Vec::new();
        for (n, deletion) in deletions.iter().enumerate() {
            if !is_plain(deletion) {
                entries.push((n, deletion));
            } else if check_key(&deletion.key).is_ok() {
                shards.entry(bucket.shard_of(&deletion.key)).or_default().insert(&deletion.key);
            }
        }
        let calls = shards.into_iter().map(|(shard, keys)| async move {
            let keys: Vec<&str> = keys.into_iter().collect();
            (shard, self.delete_keys(bucket, shard, &keys).await)
        });
        let (plain, mut per_key) =
            tokio::join!(join_all(calls), self.remove_entries(bucket, entries, VersionKind::Any));
        let plain: BTreeMap<u16, DomainResult<()>> = plain.into_iter().collect();
        let outcome = |(n, Deletion { key, version, .. }): (usize, Deletion)| {
            let result = per_key.remove(&n).unwrap_or_else(|| {
                check_key(&key)?;
                plain.get(&bucket.shard_of(&key)).cloned().unwrap_or(Ok(())).map(|()| Deleted::default())
            });
            DeleteOutcome { key, version, result }
        };
        deletions.into_iter().enumerate().map(outcome).collect()
    }
}
