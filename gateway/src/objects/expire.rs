//! Lifecycle expiration: deleting objects and versions, provided that they have not changed since they were listed.

use super::delete_version::check_lock;
use super::types::{Deletion, VersionEntry, VersionKind, VersionName};
use super::{Objects, change};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::DomainError;
use crate::feed::Shard;
use crate::rows::all;
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::store::row_bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::schema::{ObjectRow, ObjectState};
use std::collections::BTreeMap;

/// Replaces an unversioned object with a tombstone, if a given version is still current and not locked.
struct DeleteIfStill<'a> {
    shard: Shard,
    key: &'a str,
    version: VersionId,
    now_ms: u64,
}

impl Plan for DeleteIfStill<'_> {
    /// An error if the object is locked.
    type Abort = Result<(), DomainError>;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> Result<Step<Self::Abort>, DomainError> {
        let Self { shard, key, version, now_ms } = *self;
        let current = write.row().filter(|row| row.live().is_some_and(|live| live.id == version));
        Ok(match current.map(|row| check_lock(row, now_ms, false)) {
            Some(Ok(())) => {
                let row = ObjectRow::current(
                    shard.bucket,
                    shard.index,
                    key.to_owned(),
                    write.stamp(),
                    ObjectState::Tombstone,
                );
                Step::commit_changes(&[row], vec![change::deleted(key, None)])
            }
            refusal => Step::Abort(refusal.unwrap_or(Ok(()))),
        })
    }
}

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
            let mut outbox = self.rows.feed.outbox(Shard { bucket, index: shard });
            let changes = rows.iter().map(|row| (row.stamp, change::deleted(&row.key, None))).collect();
            let (encoded, events) =
                (rows.iter().map(row_bytes).collect(), outbox.attempt_stamped(newest, changes));
            if self.rows.send_plain(&mut outbox, newest, encoded, events).await?.is_none() {
                return Ok(rows.len() as u64);
            }
        }
        // At least one row may have changed, so each object is deleted by a conditional write of its own. Events that were sent
        // above stay, because a tombstone that one node has stored can still take effect.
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
        let shard = Shard { bucket, index: shard };
        let mut plan = DeleteIfStill { shard, key, version, now_ms: self.rows.env.wall_millis() };
        match self.rows.begin_write(shard, key).await?.run(&mut plan).await? {
            Outcome::Committed(_) => Ok(true),
            Outcome::Aborted(result) => result.map(|()| false),
        }
    }
}
