//! Reading a specific version of an object, and changing its metadata.
//!
//! Every change to an existing version is a conditional write of the object's row, even if the content of that row
//! stays the same. All changes of a key are therefore totally ordered, and no change acts on a version that a concurrent
//! request has just deleted.

use super::get::OpenObject;
use super::row::{check_key, shard_of, successor};
use super::types::{ObjectHead, VersionName};
use super::versioned_write::unchanged_row;
use super::{Objects, change};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use crate::feed::{ChangeKind, Shard};
use crate::limits::MAX_WRITE_ATTEMPTS;
use crate::rows::conditional::{Committed, ConditionalWrite, Outcome, Plan, Step};
use crate::rows::read::Consistency;
use hayloft_common::boxed;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{ObjectMetadata, ObjectRow, ObjectState, ObjectVersion, Slot, sort_key};
use hayloft_common::stamp::Stamp;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of version rows per read in a search for the newest live one.
const PAGE: usize = 20;

pub(super) fn slot_of(name: VersionName) -> Slot {
    match name {
        VersionName::Null => Slot::NULL_VERSION,
        VersionName::Id(id) => id.slot().unwrap_or(Slot::NULL_VERSION),
    }
}

pub(super) fn is_named(version: &ObjectVersion, name: VersionName) -> bool {
    VersionName::of(version.id) == name
}

/// A version's position in its key's history. It comes from the id, or from the modification time if the id is
/// unversioned.
pub(crate) fn created_at(version: &ObjectVersion) -> Stamp {
    let by_date = Stamp { micros: version.modified_ms.saturating_mul(1000), writer: 0 };
    version.id.created_at().unwrap_or(by_date)
}

fn reject_delete_marker(row: &ObjectRow, name: VersionName) -> DomainResult<()> {
    let Some(marker) = row.live().filter(|version| version.is_marker()) else { return Ok(()) };
    let (key, version) = (row.key.clone(), name.to_string());
    Err(DomainError::DeleteMarker { key, version, modified_ms: marker.modified_ms })
}

/// Commits a row from [`Objects::row_of_version`] whose storage has changed. It emits no event, because the content has not.
pub(super) fn commit_rewritten<A>(write: &ConditionalWrite, row: ObjectRow) -> Step<A> {
    let row = ObjectRow { stamp: write.stamp(), ..row };
    if row.is_current() {
        return Step::commit(&[row]);
    }
    let state = write.row().map_or(ObjectState::Tombstone, |current| current.state.clone());
    Step::commit(&[ObjectRow::current(row.bucket, row.shard, row.key.clone(), row.stamp, state), row])
}

/// Changes the metadata of one version.
struct UpdateMetadata<'a, F> {
    objects: &'a Objects,
    bucket: &'a Bucket,
    key: &'a str,
    name: Option<VersionName>,
    change: F,
    versioning: VersioningMode,
    /// The version that the last attempt changes.
    id: Option<VersionId>,
}

impl<F: Fn(&mut ObjectMetadata) -> DomainResult<()> + Send + Sync> Plan for UpdateMetadata<'_, F> {
    type Abort = DomainError;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<DomainError>> {
        let Self { objects, bucket, key, name, .. } = *self;
        let stored = match name {
            Some(name) => objects.read_version_row(bucket, key, name, write.row()).await,
            None => Ok(None),
        };
        if let (Err(error), true) = (&stored, write.has_sent_attempt()) {
            // Report an unknown outcome instead of aborting. An abort would restore the row that an earlier attempt read, whose
            // blocks may have been released since.
            return Err(DomainError::outcome_unknown(error));
        }
        let rows = stored.and_then(|stored| {
            write.restore_on_abort(stored.iter().filter(|row| !row.is_current()).cloned().collect());
            updated_rows(bucket, key, name, (write, stored), &self.change)
        });
        Ok(rows.map_or_else(Step::Abort, |rows| {
            let version = rows.last().and_then(ObjectRow::live);
            self.id = version.map(|version| version.id);
            let change =
                version.map(|version| change::written(ChangeKind::Metadata, key, version, self.versioning));
            Step::commit_changes(&rows, change.into_iter().collect())
        }))
    }
}

impl Objects {
    /// Reads the row in one of a key's version slots.
    async fn read_slot(
        &self,
        consistency: Consistency,
        shard: Shard,
        key: &str,
        slot: Slot,
    ) -> DomainResult<Option<ObjectRow>> {
        self.rows.read_as(consistency, shard.partition_key(), ObjectRow::sort_key_of(key, slot)).await
    }

    /// Reads the row of a version or delete marker. One or two round trips.
    async fn version_row(&self, bucket: &Bucket, key: &str, name: VersionName) -> DomainResult<ObjectRow> {
        check_key(key)?;
        let consistency = Consistency::of(&bucket.row);
        let has_version = |row: &ObjectRow| row.live().is_some_and(|version| is_named(version, name));
        if name == VersionName::Null
            && let Some(current) = self.row(consistency, bucket, key).await?.filter(has_version)
        {
            return Ok(current);
        }
        let row =
            self.read_slot(consistency, shard_of(bucket, key), key, slot_of(name)).await?.filter(has_version);
        row.ok_or_else(|| DomainError::NoSuchVersion { key: key.to_owned(), version: name.to_string() })
    }

    /// Returns the row of the named version, which may be a tombstone.
    ///
    /// If the version is the current object, the row is derived from `current` without a round trip. (A `null` version may have no
    /// row of its own; `current` itself is then returned.) Otherwise the row is read in one round trip, rarely two. That read is
    /// monotonic, so a version found deleted is also deleted for all later readers.
    pub(super) async fn read_version_row(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        current: Option<&ObjectRow>,
    ) -> DomainResult<Option<ObjectRow>> {
        let is_requested = |row: &&ObjectRow| row.live().is_some_and(|version| is_named(version, name));
        match current.filter(is_requested) {
            Some(row) => Ok(Some(row.to_version_row().unwrap_or_else(|| row.clone()))),
            None => self.read_slot(Consistency::Monotonic, shard_of(bucket, key), key, slot_of(name)).await,
        }
    }

    /// The row that holds the version `id` now, if any: `current` if that is the current version, otherwise its version row.
    pub(super) async fn row_of_version(
        &self,
        shard: Shard,
        key: &str,
        id: VersionId,
        current: Option<&ObjectRow>,
    ) -> DomainResult<Option<ObjectRow>> {
        let has_version = |row: &ObjectRow| row.live().is_some_and(|version| version.id == id);
        if let Some(row) = current.filter(|row| has_version(row)) {
            return Ok(Some(row.clone()));
        }
        let Some(slot) = id.slot() else { return Ok(None) };
        Ok(self.read_slot(Consistency::Monotonic, shard, key, slot).await?.filter(has_version))
    }

    /// As [`Objects::head`], for a version.
    #[boxed]
    pub async fn head_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: Option<VersionName>,
        part: Option<u16>,
    ) -> DomainResult<ObjectHead> {
        let Some(name) = name else { return self.head(bucket, key, part).await };
        let row = self.version_row(bucket, key, name).await?;
        reject_delete_marker(&row, name)?;
        self.head_of(Some(row), key, part)
    }

    /// As [`Objects::open`], for a version.
    #[boxed]
    pub async fn open_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        part: Option<u16>,
    ) -> DomainResult<OpenObject> {
        let head = self.head_version(bucket, key, Some(name), part).await?;
        Ok(OpenObject::of(head, self.blocks.clone()))
    }

    /// Reads a page of a key's version rows, without their details: newest first, and `null` last. `from` is the
    /// position that the previous page returned.
    pub(super) async fn version_page(
        &self,
        bucket: &Bucket,
        key: &str,
        from: Option<Vec<u8>>,
        limit: usize,
    ) -> DomainResult<(Vec<ObjectRow>, Option<Vec<u8>>)> {
        let partition_key = shard_of(bucket, key).partition_key();
        let from = from.unwrap_or_else(|| successor(ObjectRow::current_key(key)));
        let to = sort_key::after_prefix(&sort_key::encode(key.as_bytes()));
        self.rows.read_range(Consistency::Plain, &partition_key, from, to, limit).await
    }

    /// The key's newest version or delete marker for which `predicate` is true, with its detail.
    pub(crate) async fn newest_version(
        &self,
        bucket: &Bucket,
        key: &str,
        predicate: impl Fn(&ObjectRow) -> bool + Send + Sync,
    ) -> DomainResult<Option<ObjectRow>> {
        let qualifies = |row: &&ObjectRow| row.live().is_some() && predicate(row);
        let mut from = None;
        let newest = loop {
            let (rows, next) = self.version_page(bucket, key, from, PAGE).await?;
            let found = rows.iter().filter(qualifies).find(|row| row.slot != Slot::NULL_VERSION);
            match (found, next) {
                (Some(found), _) => break Some(found.clone()),
                (None, None) => break None,
                (None, next) => from = next,
            }
        };
        let (consistency, shard) = (Consistency::of(&bucket.row), shard_of(bucket, key));
        let null =
            self.read_slot(consistency, shard, key, Slot::NULL_VERSION).await?.filter(|row| qualifies(&row));
        let creation_stamp = |row: &ObjectRow| row.live().map_or(Stamp::ZERO, created_at);
        match (newest, null) {
            (Some(newest), Some(null)) if creation_stamp(&null) > creation_stamp(&newest) => Ok(Some(null)),
            (Some(newest), _) => self.read_slot(consistency, shard, key, newest.slot).await,
            (None, null) => Ok(null),
        }
    }

    /// The key's newest version, if it is a delete marker.
    #[boxed]
    pub async fn latest_marker(&self, bucket: &Bucket, key: &str) -> DomainResult<Option<ObjectVersion>> {
        let newest = self.newest_version(bucket, key, |_| true).await?;
        Ok(newest.as_ref().and_then(ObjectRow::live).filter(|version| version.is_marker()).cloned())
    }

    /// Changes the metadata of a version, or of the current object if `name` is `None`, unless `change` fails.
    /// The version keeps its id, which is returned, and its modification time. Two or three round trips.
    pub async fn update_metadata(
        &self,
        bucket: &Bucket,
        key: &str,
        name: Option<VersionName>,
        change: impl Fn(&mut ObjectMetadata) -> DomainResult<()> + Send + Sync,
    ) -> DomainResult<VersionId> {
        check_key(key)?;
        let versioning = self.control.versioning_mode(bucket.id()).await?;
        let has_changed = AtomicBool::new(false);
        let change = |metadata: &mut ObjectMetadata| {
            let before = metadata.clone();
            change(metadata)?;
            self.control.observe_lock(metadata);
            has_changed.fetch_or(*metadata != before, Ordering::Relaxed);
            Ok(())
        };
        let mut plan = UpdateMetadata { objects: self, bucket, key, name, change, versioning, id: None };
        for round in 0..MAX_WRITE_ATTEMPTS {
            // After the first round, an attempt has committed, so no error may say that nothing was written.
            let failed = |error| match error {
                DomainError::Contention | DomainError::Locked { .. } if round > 0 => {
                    DomainError::AmbiguousConflict
                }
                error => error,
            };
            match self.rows.run_write(shard_of(bucket, key), key, &mut plan).await.map_err(failed)? {
                Outcome::Committed(Committed::Last) => {
                    return plan.id.ok_or_else(|| DomainError::NoSuchKey { key: key.to_owned() });
                }
                // An earlier attempt committed, but later writers may have missed the version row that it wrote.
                // Apply the change again to the current state.
                Outcome::Committed(Committed::Earlier) => {}
                // Report an unknown outcome, because a read or a concurrent deletion may have seen the version's row of an attempt.
                Outcome::Aborted(_)
                    if round == 0
                        && versioning != VersioningMode::Unversioned
                        && has_changed.load(Ordering::Relaxed) =>
                {
                    return Err(DomainError::AmbiguousConflict);
                }
                Outcome::Aborted(error) => return plan.id.filter(|_| round > 0).ok_or(error),
            }
        }
        Err(DomainError::AmbiguousConflict)
    }
}

/// Builds the rows of a metadata change: the object's row and, if the version is noncurrent, the version's row. `stored`
/// comes from [`Objects::read_version_row`].
fn updated_rows(
    bucket: &Bucket,
    key: &str,
    name: Option<VersionName>,
    (write, stored): (&ConditionalWrite, Option<ObjectRow>),
    change: &(impl Fn(&mut ObjectMetadata) -> DomainResult<()> + Send + Sync),
) -> DomainResult<Vec<ObjectRow>> {
    let stamp = write.stamp();
    let altered = |row: ObjectRow| {
        let mut row = ObjectRow { stamp, ..row };
        if let ObjectState::Live(version) = &mut row.state
            && let Some(detail) = &mut version.detail
        {
            change(&mut detail.metadata)?;
        }
        Ok::<_, DomainError>(row)
    };
    let is_target =
        |row: &ObjectRow| row.live().is_some_and(|version| name.is_none_or(|name| is_named(version, name)));
    match (write.row(), name) {
        (Some(row), _) if is_target(row) => Ok(vec![altered(row.clone())?]),
        (_, None) => Err(DomainError::NoSuchKey { key: key.to_owned() }),
        (_, Some(name)) => {
            let missing = || DomainError::NoSuchVersion { key: key.to_owned(), version: name.to_string() };
            let row = stored.filter(is_target).ok_or_else(missing)?;
            reject_delete_marker(&row, name)?;
            Ok(vec![unchanged_row(bucket, key, write), altered(row)?])
        }
    }
}
