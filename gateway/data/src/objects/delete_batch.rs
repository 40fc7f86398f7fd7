//! Executes the entries of a DeleteObjects request, or of a lifecycle rule, that depend on the state of their key.
//!
//! Every change of a key is a conditional write of the object's row, so concurrent entries of one key would only invalidate each other. They
//! run in sequence instead, and noncurrent versions that need no further checks are deleted in batches.

use super::row::{check_key, shard_of};
use super::types::VersionKind;
use super::types::{Deleted, Deletion, VersionName};
use super::version::{created_at, is_named};
use super::versioned_write::{lock_row, new_version_row, unchanged_row};
use super::{Objects, change};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::store::row_bytes;
use futures::stream::{self, StreamExt as _};
use hayloft_common::boxed;
use hayloft_common::schema::{ObjectRow, ObjectState, ObjectVersion};
use std::collections::BTreeMap;
use std::iter;

/// The maximum number of versions that one write deletes. Their rows are held in memory, to be restored if the write aborts.
const VERSIONS_PER_WRITE: usize = 128;
/// The maximum size of those rows, which must fit in one message.
const BYTES_PER_WRITE: usize = 8 << 20;

/// A deletion and its position in the request.
pub(super) type Entry<'a> = (usize, &'a Deletion);

/// Deletes several noncurrent versions in one attempt.
struct RemoveNoncurrent<'a> {
    objects: &'a Objects,
    bucket: &'a Bucket,
    key: &'a str,
    names: &'a [VersionName],
    /// The former rows of the versions that the attempt deletes, once it is sent.
    sent: Option<Vec<ObjectRow>>,
}

impl Plan for RemoveNoncurrent<'_> {
    type Abort = DomainResult<()>;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<Self::Abort>> {
        let Self { objects, bucket, key, names, .. } = *self;
        let versions = match objects.removable(bucket, key, names, write).await {
            Ok(versions) => versions,
            Err(error) => return Ok(Step::Abort(Err(error))),
        };
        // Never make a second attempt. After a concurrent write, fewer versions may qualify, and only an abort withdraws the
        // tombstones that the first attempt left on some nodes.
        if versions.is_empty() || self.sent.is_some() {
            return Ok(Step::Abort(Ok(())));
        }
        let deleted = versions
            .iter()
            .map(|row| new_version_row(bucket, key, row.slot, write.stamp(), ObjectState::Tombstone));
        let rows: Vec<_> = iter::once(unchanged_row(bucket, key, write)).chain(deleted).collect();
        let names = versions.iter().filter_map(ObjectRow::live).map(|version| VersionName::of(version.id));
        let changes = names.map(|name| change::deleted(key, Some(name))).collect();
        self.sent = Some(versions);
        Ok(Step::commit_changes(&rows, changes))
    }
}

impl Objects {
    /// Runs deletions, those of different keys concurrently. A version is deleted only if it is of the kind `required_kind`. Returns the
    /// result of each with its position.
    pub(super) async fn remove_entries(
        &self,
        bucket: &Bucket,
        entries: Vec<Entry<'_>>,
        required_kind: VersionKind,
    ) -> BTreeMap<usize, DomainResult<Deleted>> {
        let mut by_key: BTreeMap<&str, Vec<Entry<'_>>> = BTreeMap::new();
        for entry in entries {
            by_key.entry(&entry.1.key).or_default().push(entry);
        }
        let (width, _permit) = self.rows.widen(by_key.len());
        let mut per_key = Vec::new();
        for (key, entries) in by_key {
            per_key.push(self.remove_key_entries(bucket, key, entries, required_kind));
        }
        stream::iter(per_key).buffer_unordered(width).concat().await.into_iter().collect()
    }

    #[boxed]
    async fn remove_entry(
        &self,
        bucket: &Bucket,
        entry: &Deletion,
        required_kind: VersionKind,
    ) -> DomainResult<Deleted> {
        match entry.version.filter(|_| required_kind != VersionKind::Any) {
            Some(name) => self.remove_version(bucket, name, entry, required_kind).await,
            None => self.remove(bucket, entry.clone()).await,
        }
    }

    async fn remove_key_entries(
        &self,
        bucket: &Bucket,
        key: &str,
        mut entries: Vec<Entry<'_>>,
        required_kind: VersionKind,
    ) -> Vec<(usize, DomainResult<Deleted>)> {
        // An entry without a version acts on whatever is current, so the order of the request matters.
        let may_reorder = entries.len() > 1 && entries.iter().all(|(_, entry)| entry.version.is_some());
        if may_reorder {
            // Delete the oldest versions first, so that no version is promoted to current just before it is deleted.
            entries.sort_by_key(|(_, entry)| match entry.version {
                Some(VersionName::Id(id)) => Some(id),
                _ => None,
            });
        }
        let mut results = Vec::with_capacity(entries.len());
        for chunk in entries.chunks(VERSIONS_PER_WRITE) {
            let may_batch = may_reorder && required_kind != VersionKind::DeleteMarker;
            let unconditional = chunk.iter().filter(|(_, entry)| may_batch && entry.condition.is_none());
            let mut names: Vec<VersionName> = unconditional.filter_map(|(_, entry)| entry.version).collect();
            // Leave the `null` version out of the batch, because it may have no row of its own.
            names.retain(|name| *name != VersionName::Null);
            names.dedup();
            let removed = self.remove_noncurrent(bucket, key, &names).await;
            for (position, entry) in chunk {
                let name = entry.version.filter(|name| entry.condition.is_none() && names.contains(name));
                let done = match (name, &removed) {
                    (None, _) | (_, Err(DomainError::Contention)) => None,
                    // The batched write may have taken effect, so a failed retry is reported as an unknown outcome.
                    (Some(_), Err(DomainError::AmbiguousConflict)) => Some(
                        self.remove_entry(bucket, entry, required_kind)
                            .await
                            .or(Err(DomainError::AmbiguousConflict)),
                    ),
                    (Some(_), Err(error)) => Some(Err(error.clone())),
                    (Some(name), Ok(rows)) => {
                        let mut versions = rows.iter().filter_map(ObjectRow::live);
                        let version = versions.find(|version| is_named(version, name));
                        version.map(|version| Ok(Deleted { marker: version.is_marker().then_some(name) }))
                    }
                };
                let result = match done {
                    Some(result) => result,
                    None => self.remove_entry(bucket, entry, required_kind).await,
                };
                results.push((*position, result));
            }
        }
        results
    }

    /// Deletes, in one write, those of the named versions that are neither the latest nor protected. Returns their former rows;
    /// the caller deletes the others one by one.
    async fn remove_noncurrent(
        &self,
        bucket: &Bucket,
        key: &str,
        names: &[VersionName],
    ) -> DomainResult<Vec<ObjectRow>> {
        if names.len() < 2 {
            return Ok(Vec::new());
        }
        check_key(key)?;
        let mut plan = RemoveNoncurrent { objects: self, bucket, key, names, sent: None };
        match self.rows.run_write(shard_of(bucket, key), key, &mut plan).await? {
            Outcome::Committed(_) => Ok(plan.sent.unwrap_or_default()),
            // A read may have missed the versions while some node held the attempt.
            Outcome::Aborted(_) if plan.sent.is_some() => Err(DomainError::AmbiguousConflict),
            Outcome::Aborted(result) => result.map(|()| Vec::new()),
        }
    }

    /// The rows of the named versions whose deletion leaves the current object as it is, and that no lock or snapshot can protect.
    /// They are read after the prepare phase of `write`, so a lock that is set later causes a write conflict.
    async fn removable(
        &self,
        bucket: &Bucket,
        key: &str,
        names: &[VersionName],
        write: &mut ConditionalWrite,
    ) -> DomainResult<Vec<ObjectRow>> {
        let current = write.row();
        let reads = names.iter().map(|name| self.read_version_row(bucket, key, *name, current));
        let (stored, snapshots) =
            futures::join!(self.rows.all_wide(reads.collect()), self.control.read_snapshots(bucket.id()));
        let mut bytes = 0;
        let fits = |row: &ObjectRow| {
            bytes += row_bytes(row).bytes.len();
            bytes <= BYTES_PER_WRITE
        };
        let mut stored: Vec<ObjectRow> = stored?.into_iter().flatten().take_while(fits).collect();
        write.restore_on_abort(stored.clone());
        if !snapshots?.snapshots.is_empty() {
            return Ok(Vec::new());
        }
        let latest = if let Some(object) = write.row().and_then(ObjectRow::live) {
            Some(created_at(object))
        } else {
            let newest = self.newest_remaining(bucket, key, write, None).await?;
            newest.as_ref().and_then(ObjectRow::live).filter(|version| version.is_marker()).map(created_at)
        };
        let is_noncurrent =
            |version: &ObjectVersion| latest.is_some_and(|latest| created_at(version) < latest);
        stored.retain(|row| row.live().is_some_and(is_noncurrent) && lock_row(row).is_none());
        Ok(stored)
    }
}
