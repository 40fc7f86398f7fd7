//! Lifecycle expiration: deleting objects and versions, provided that they have not changed since they were listed.

use super::Objects;
use super::delete_version::check_lock;
use super::types::{Deletion, VersionEntry, VersionKind, VersionName};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::DomainError;
use crate::rows::all;
use crate::rows::compare_and_set::Ended;
use crate::store::{Put, row_bytes};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::cas::{CasRow, Wanted};
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::schema::{ObjectRow, ObjectState, TableId, index_partition_key, place_of};
use hayloft_proto::message::table::ReadRow;
use std::collections::BTreeMap;

impl Objects {
    /// Deletes the listed objects as a client's delete would, skipping those that have changed. With versioning, it
    /// adds delete markers, `at_once` at a time. Returns the number deleted.
    pub async fn expire(
        &self,
        bucket: &Bucket,
        found: Vec<VersionEntry>,
        at_once: usize,
    ) -> Result<u64, DomainError> {
        let versioning = self.control.versioning_mode(bucket.id()).await?;
        if versioning != VersioningMode::Unversioned {
            let mark = |entry: VersionEntry| async move {
                self.mark_deleted(bucket, &entry.key, None, versioning, Some(entry.version.id)).await
            };
            let marked =
                stream::iter(found.into_iter().map(mark)).buffered(at_once).try_collect::<Vec<_>>().await?;
            return Ok(marked.into_iter().filter(|deleted| deleted.marker.is_some()).count() as u64);
        }
        let mut shards: BTreeMap<u16, Vec<VersionEntry>> = BTreeMap::new();
        for entry in found {
            shards.entry(bucket.shard_of(&entry.key)).or_default().push(entry);
        }
        let shards = shards.into_iter().map(|(shard, found)| self.expire_shard(bucket.id(), shard, found));
        Ok(all(shards.collect()).await?.into_iter().sum())
    }

    /// Expires objects of an unversioned bucket, in one round trip for all. Each tombstone gets the stamp immediately
    /// above that of the listed row, so any write since the listing has a higher stamp and survives.
    async fn expire_shard(
        &self,
        bucket: BucketId,
        shard: u16,
        found: Vec<VersionEntry>,
    ) -> Result<u64, DomainError> {
        let tombstone = |entry: &VersionEntry| {
            let (key, state) = (entry.key.clone(), ObjectState::Tombstone);
            Some(ObjectRow::current(bucket, shard, key, entry.stamp.right_above()?, state))
        };
        let rows: Vec<ObjectRow> = found.iter().filter_map(tombstone).collect();
        let newest = rows.iter().map(|row| row.stamp).max();
        if let Some(newest) = newest.filter(|_| rows.len() == found.len()) {
            let place = place_of(&index_partition_key(&bucket, shard));
            let written =
                self.rows.store.put_rows(place, newest, rows.iter().map(row_bytes).collect()).await?;
            if matches!(written, Put::Done) {
                return Ok(rows.len() as u64);
            }
        }
        // At least one row may have changed, so each object is deleted by a conditional write of its own.
        let one = |entry: VersionEntry| async move {
            self.delete_if_still(bucket, shard, &entry.key, entry.version.id).await
        };
        let deleted = all(found.into_iter().map(one).collect()).await?;
        Ok(deleted.into_iter().filter(|deleted| *deleted).count() as u64)
    }

    /// Permanently deletes a version if it is still of the kind `only`. Three or four round trips.
    pub async fn expire_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        only: VersionKind,
    ) -> Result<(), DomainError> {
        let deletion = Deletion { key: key.to_owned(), version: Some(name), ..Deletion::default() };
        self.remove_version(bucket, name, &deletion, only).await.map(drop)
    }

    /// Replaces an unversioned object with a tombstone if `version` is still current, and returns whether it did. Fails
    /// if the object is locked. Two round trips.
    pub(super) async fn delete_if_still(
        &self,
        bucket: BucketId,
        shard: u16,
        key: &str,
        version: VersionId,
    ) -> Result<bool, DomainError> {
        let now_ms = self.rows.env.wall_millis();
        let has = |row: Option<&CasRow>| {
            still_its(row, version).is_some_and(|row| check_lock(row, now_ms, false).is_ok())
        };
        let tombstone = |stamp| {
            let state = ObjectState::Tombstone;
            vec![row_bytes(&ObjectRow::current(bucket, shard, key.to_owned(), stamp, state))]
        };
        let read = ReadRow {
            table: TableId::Object,
            partition_key: index_partition_key(&bucket, shard),
            sort_key: ObjectRow::current_key(key),
        };
        match self.rows.compare_and_set(read, Wanted::Something, has, tombstone).await? {
            Ended::Written => Ok(true),
            Ended::Failed(row) => match still_its(row.as_ref(), version) {
                Some(row) => check_lock(row, now_ms, false).map(|()| false),
                None => Ok(false),
            },
        }
    }
}

/// The object's row, if `version` is still its current version.
fn still_its(row: Option<&CasRow>, version: VersionId) -> Option<&ObjectRow> {
    match row {
        Some(CasRow::Object(row)) => {
            Some(row).filter(|row| row.live().is_some_and(|live| live.id == version))
        }
        _ => None,
    }
}
