//! Lifecycle expiration: deleting objects and versions, provided that they have not changed since they were listed.

use super::delete_version::check_lock;
use super::types::{Deletion, VersionEntry, VersionKind, VersionName};
use super::{Objects, change};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::DomainError;
use crate::feed::Shard;
use crate::rows::all;
use crate::rows::compare_and_set::Refused;
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::rows::read::Consistency;
use crate::store::{RefusedWrite, row_bytes};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::boxed;
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::schema::{ObjectRow, ObjectState};
use hayloft_common::stamp::Stamp;
use std::collections::BTreeMap;

/// Replaces an unversioned object with a tombstone, if a given version is still current and not locked.
struct DeleteIfCurrent<'a> {
    shard: Shard,
    key: &'a str,
    version: VersionId,
    now_ms: u64,
}

impl DeleteIfCurrent<'_> {
    /// Returns whether `write` deleted the object.
    async fn run(mut self, mut write: ConditionalWrite) -> Result<bool, DomainError> {
        match write.run(&mut self).await? {
            Outcome::Committed(_) => Ok(true),
            Outcome::Aborted(result) => result.map(|()| false),
        }
    }
}

impl Plan for DeleteIfCurrent<'_> {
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

/// Extracts row `n` of a refused batch as a write of its own, so that its outcome is looked up by the row's stamp instead of the batch's.
fn refused_row(batch: &RefusedWrite, n: usize, stamp: Stamp) -> RefusedWrite {
    let unacked_rows = batch.for_row(n).unacked_rows.into_iter().map(|row| row.restamped(stamp)).collect();
    RefusedWrite { stamp, unacked_rows, companions: Vec::new() }
}

impl Objects {
    /// Deletes the listed objects as a client's delete would, skipping those that have changed. With versioning, it
    /// adds delete markers, `concurrency` at a time. Returns the number deleted.
    #[boxed]
    pub async fn expire(
        &self,
        bucket: &Bucket,
        entries: Vec<VersionEntry>,
        concurrency: usize,
    ) -> Result<u64, DomainError> {
        let versioning = self.control.versioning_mode(bucket.id()).await?;
        if versioning != VersioningMode::Unversioned {
            let add_marker = |entry: VersionEntry| async move {
                self.add_delete_marker(bucket, &entry.key, None, versioning, Some(entry.version.id)).await
            };
            let (width, _permit) = self.rows.widen(entries.len().min(concurrency));
            let results = stream::iter(entries.into_iter().map(add_marker))
                .buffered(width.min(concurrency))
                .try_collect::<Vec<_>>()
                .await?;
            return Ok(results.into_iter().filter(|deleted| deleted.marker.is_some()).count() as u64);
        }
        let mut shards: BTreeMap<u16, Vec<VersionEntry>> = BTreeMap::new();
        for entry in entries {
            shards.entry(bucket.shard_of(&entry.key)).or_default().push(entry);
        }
        let shards = shards
            .into_iter()
            .map(|(index, entries)| self.expire_shard(Shard { bucket: bucket.id(), index }, entries));
        Ok(all(shards.collect()).await?.into_iter().sum())
    }

    /// Expires objects of an unversioned bucket, in one round trip for all. Each tombstone gets the stamp immediately
    /// above that of the listed row, so any write since the listing has a higher stamp and survives.
    async fn expire_shard(&self, shard: Shard, entries: Vec<VersionEntry>) -> Result<u64, DomainError> {
        let tombstone = |entry: &VersionEntry| {
            let (key, state) = (entry.key.clone(), ObjectState::Tombstone);
            Some(ObjectRow::current(shard.bucket, shard.index, key, entry.stamp.successor()?, state))
        };
        let rows: Vec<ObjectRow> = entries.iter().filter_map(tombstone).collect();
        let newest = rows.iter().map(|row| row.stamp).max();
        let (mut outbox, mut tried) = (self.rows.feed.outbox(shard), None);
        if let Some(newest) = newest.filter(|_| rows.len() == entries.len()) {
            let changes = rows.iter().map(|row| (row.stamp, change::deleted(&row.key, None))).collect();
            let (encoded, events) =
                (rows.iter().map(row_bytes).collect(), outbox.attempt_stamped(newest, changes));
            match self.rows.send_plain(&mut outbox, newest, encoded, events).await? {
                None => return Ok(rows.len() as u64),
                Some(refused) => tried = refused.tried,
            }
        }
        // At least one row may have changed, so each object continues as a conditional write of its own. A tombstone that one node has
        // stored can still take effect, so the conditional write first determines whether it did, and then commits or withdraws its event.
        let expire_one = |(n, entry): (usize, VersionEntry)| {
            let tried = tried.as_ref().zip(rows.get(n)).map(|(batch, row)| refused_row(batch, n, row.stamp));
            let (refused, outbox) = (Refused { newest: Stamp::ZERO, tried }, outbox.for_change(n));
            async move {
                let (key, version) = (entry.key.as_str(), entry.version.id);
                let plan = DeleteIfCurrent { shard, key, version, now_ms: self.rows.env.expiry_millis() };
                plan.run(self.rows.begin_write_after(key, refused, outbox, Consistency::Plain).await?).await
            }
        };
        let deleted = all(entries.into_iter().enumerate().map(expire_one).collect()).await?;
        Ok(deleted.into_iter().filter(|deleted| *deleted).count() as u64)
    }

    /// Permanently deletes a version if it is still of the kind `required_kind`. Three or four round trips.
    #[boxed]
    pub async fn expire_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        required_kind: VersionKind,
    ) -> Result<(), DomainError> {
        let deletion = Deletion { key: key.to_owned(), version: Some(name), ..Deletion::default() };
        self.remove_version(bucket, name, &deletion, required_kind).await.map(drop)
    }

    /// As [`Objects::expire_version`], in the batches of DeleteObjects. Returns the result of each.
    #[boxed]
    pub async fn expire_versions(
        &self,
        bucket: &Bucket,
        deletions: &[Deletion],
        required_kind: VersionKind,
    ) -> Vec<Result<(), DomainError>> {
        let results =
            self.remove_entries(bucket, deletions.iter().enumerate().collect(), required_kind).await;
        results.into_values().map(|result| result.map(drop)).collect()
    }

    /// Replaces an unversioned object with a tombstone if `version` is still current, and returns whether it did. Fails
    /// if the object is locked. Two round trips.
    pub(super) async fn delete_if_current(
        &self,
        bucket: BucketId,
        shard: u16,
        key: &str,
        version: VersionId,
    ) -> Result<bool, DomainError> {
        let shard = Shard { bucket, index: shard };
        let plan = DeleteIfCurrent { shard, key, version, now_ms: self.rows.env.expiry_millis() };
        plan.run(self.rows.begin_write(shard, key).await?).await
    }
}
