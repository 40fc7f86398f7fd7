//! Permanently deleting one version of an object, unless Object Lock or a snapshot protects it.

use super::row::{object_row, shard_of};
use super::types::{Deleted, Deletion, VersionKind, VersionName};
use super::version::{created_at, is_named, slot_of};
use super::versioned_write::{lock_row, new_version_row};
use super::{Objects, change};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::rows::compare_and_set::RetryBudget;
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::rows::read::Consistency;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{Lock, ObjectMetadata, ObjectRow, ObjectState, ObjectVersion, Slot};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout and pause for retrying a deletion after write conflicts. Clients commonly time out after a minute.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The rows that delete a version, and what the caller needs to know before it writes them.
struct Removal {
    rows: Vec<ObjectRow>,
    /// The version is under a governance retention that the caller may bypass. The retention has to be removed first.
    is_retained: bool,
    is_marker: bool,
    is_latest: bool,
}

impl Removal {
    fn matches_kind(&self, kind: VersionKind) -> bool {
        match kind {
            VersionKind::Any => true,
            VersionKind::Noncurrent => !self.is_latest,
            VersionKind::DeleteMarker => self.is_marker,
        }
    }
}

/// Why a version was not deleted.
enum NotRemoved {
    Absent,
    OtherKind,
    /// The version has a governance retention that the caller may bypass.
    Retained,
    Refused(DomainError),
}

/// Deletes one version, and if it was the latest, makes the previous version current.
struct RemoveVersion<'a> {
    objects: &'a Objects,
    bucket: &'a Bucket,
    name: VersionName,
    deletion: &'a Deletion,
    required_kind: VersionKind,
    /// The result to return if the last attempt sent takes effect.
    deleted: Deleted,
}

impl Plan for RemoveVersion<'_> {
    type Abort = NotRemoved;

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<NotRemoved>> {
        let Self { objects, bucket, name, deletion, required_kind, .. } = *self;
        let stored = match objects.read_version_row(bucket, &deletion.key, name, write.row()).await {
            Ok(stored) => stored,
            // Report an unknown outcome instead of aborting. An abort would restore the row that an earlier attempt read, whose
            // blocks may have been released since.
            Err(error) if write.has_sent_attempt() => return Err(DomainError::outcome_unknown(error)),
            Err(error) => return Ok(Step::Abort(NotRemoved::Refused(error))),
        };
        write.restore_on_abort(stored.iter().filter(|row| !row.is_current()).cloned().collect());
        let mut event = change::deleted(&deletion.key, Some(name));
        // The id `null` has no timestamp, so include the ETag to show replication that the current object was deleted.
        if name == VersionName::Null
            && let Some(object) = write.row().and_then(ObjectRow::live)
            && is_named(object, name)
        {
            event.etag.clone_from(&object.etag);
        }
        let changes = vec![event];
        let Some(version) = stored.filter(|row| row.live().is_some_and(|version| is_named(version, name)))
        else {
            let pending_promotion = objects.pending_promotion(bucket, &deletion.key, write).await?;
            return Ok(pending_promotion
                .map_or(Step::Abort(NotRemoved::Absent), |object| Step::commit_changes(&[object], changes)));
        };
        Ok(match objects.removal(bucket, name, deletion, write, version).await {
            Err(error) => Step::Abort(NotRemoved::Refused(error)),
            Ok(removal) if removal.is_retained => Step::Abort(NotRemoved::Retained),
            Ok(removal) if !removal.matches_kind(required_kind) => Step::Abort(NotRemoved::OtherKind),
            Ok(removal) => {
                self.deleted.marker = removal.is_marker.then_some(name);
                Step::commit_changes(&removal.rows, changes)
            }
        })
    }
}

/// Fails if a retention or legal hold protects the version. `bypass` overrides a governance retention.
pub(super) fn check_lock(row: &ObjectRow, now_ms: u64, bypass: bool) -> DomainResult<()> {
    let detail = row.live().and_then(|version| version.detail.as_ref());
    let why = detail.and_then(|detail| detail.metadata.lock().protection(now_ms, bypass));
    why.map_or(Ok(()), |why| Err(DomainError::Locked { key: row.key.clone(), why }))
}

impl Objects {
    /// Removes a governance retention early, unless the version is also protected in a way that cannot be bypassed.
    async fn end_governance(&self, bucket: &Bucket, key: &str, name: VersionName) -> DomainResult<()> {
        let now_ms = self.rows.env.wall_millis();
        let change = |metadata: &mut ObjectMetadata| {
            let lock = metadata.lock();
            if lock.protection(now_ms, true).is_none() {
                metadata.set_lock(Lock { retention: None, ..lock });
            }
            Ok(())
        };
        self.update_metadata(bucket, key, Some(name), change).await.map(drop)
    }

    /// Permanently deletes a version or a delete marker, unless it is locked. If it was the latest, the previous
    /// version takes its place. Does nothing if it is not of the kind `required_kind`. Three or four round trips.
    ///
    /// Garbage collection also writes the key's row, once per deleted version and in fewer round trips. Every attempt can therefore hit a write
    /// conflict even without other clients, so the whole deletion is retried.
    pub(super) async fn remove_version(
        &self,
        bucket: &Bucket,
        name: VersionName,
        deletion: &Deletion,
        required_kind: VersionKind,
    ) -> DomainResult<Deleted> {
        let mut plan = RemoveVersion {
            objects: self,
            bucket,
            name,
            deletion,
            required_kind,
            deleted: Deleted::default(),
        };
        let (began, mut retries, mut may_be_deleted) =
            (Instant::now(), RetryBudget::new(&self.rows, Consistency::Plain), false);
        loop {
            let error = match self.try_remove_version(&mut plan).await {
                Ok(deleted) => return Ok(deleted),
                Err(error) => error,
            };
            may_be_deleted |= matches!(error, DomainError::AmbiguousConflict);
            let is_conflict = matches!(error, DomainError::AmbiguousConflict | DomainError::Contention);
            if !(is_conflict && began.elapsed() < RETRY_TIMEOUT && retries.take()) {
                // If an earlier write may have taken effect, report an unknown outcome instead of a definite failure.
                return Err(if may_be_deleted { DomainError::AmbiguousConflict } else { error });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_remove_version(&self, plan: &mut RemoveVersion<'_>) -> DomainResult<Deleted> {
        let (bucket, name, deletion) = (plan.bucket, plan.name, plan.deletion);
        let key = &deletion.key;
        let mut write = self.rows.begin_write(shard_of(bucket, key), key).await?;
        let mut outcome = write.run(plan).await?;
        if matches!(outcome, Outcome::Aborted(NotRemoved::Retained)) {
            // Storage nodes refuse to delete a retained version too, so its retention has to end first.
            self.end_governance(bucket, key, name).await?;
            write = self.rows.begin_write(shard_of(bucket, key), key).await?;
            outcome = write.run(plan).await?;
        }
        match outcome {
            Outcome::Committed(_) => Ok(plan.deleted),
            // The version is already gone. Emit the event anyway, because an attempt of this or an earlier request may have
            // deleted it without recording one.
            Outcome::Aborted(NotRemoved::Absent) => {
                let change = change::deleted(key, Some(name));
                let stamp = write.row_stamp().successor().unwrap_or(write.row_stamp());
                self.rows.feed.announce(shard_of(bucket, key), stamp, change).await?;
                Ok(plan.deleted)
            }
            Outcome::Aborted(NotRemoved::OtherKind) => Ok(Deleted::default()),
            Outcome::Aborted(NotRemoved::Retained) => Err(write.contention()),
            // A read may have missed the version while some node held the attempt, so the deletion cannot be called refused.
            Outcome::Aborted(NotRemoved::Refused(error)) if write.has_sent_attempt() => {
                Err(DomainError::outcome_unknown(error))
            }
            Outcome::Aborted(NotRemoved::Refused(error)) => Err(error),
        }
    }

    /// The newest version or delete marker other than the one in the slot `deleted_slot`. Rows newer than the current object
    /// are ignored, because they belong to attempts that have not taken effect.
    pub(super) async fn newest_remaining(
        &self,
        bucket: &Bucket,
        key: &str,
        write: &ConditionalWrite,
        deleted_slot: Option<Slot>,
    ) -> DomainResult<Option<ObjectRow>> {
        let newest = write.row().and_then(ObjectRow::live).map_or(write.row_stamp(), created_at);
        let remains = |row: &ObjectRow| {
            Some(row.slot) != deleted_slot && row.live().is_some_and(|version| created_at(version) <= newest)
        };
        self.newest_version(bucket, key, remains).await
    }

    /// Detects a partly applied removal of a delete marker: the marker is gone, but the object's row is still a
    /// tombstone. Returns the row that makes the newest version current again.
    async fn pending_promotion(
        &self,
        bucket: &Bucket,
        key: &str,
        write: &ConditionalWrite,
    ) -> DomainResult<Option<ObjectRow>> {
        if write.row().is_none_or(|row| row.live().is_some()) {
            return Ok(None);
        }
        let next = self.newest_remaining(bucket, key, write, None).await?;
        let next = next.filter(|row| row.live().is_some_and(|version| !version.is_marker()));
        Ok(next.map(|next| object_row(bucket, key, write.stamp(), next.state)))
    }

    /// Checks that a version may be deleted, and builds the rows that delete it. The version was read after the prepare phase
    /// of `write`, so any lock set earlier is seen, and a lock set later causes a write conflict.
    async fn removal(
        &self,
        bucket: &Bucket,
        name: VersionName,
        Deletion { key, condition, bypass, .. }: &Deletion,
        write: &ConditionalWrite,
        version: ObjectRow,
    ) -> DomainResult<Removal> {
        let (stamp, current) = (write.stamp(), write.row());
        if let Some(condition) = condition {
            condition.precondition.check(version.live(), key)?;
        }
        let enforces_locks = !self.blocks.config.planted.has(PlantedBug::GatewayIgnoresLocks);
        if enforces_locks {
            check_lock(&version, self.rows.env.expiry_millis(), *bypass)?;
        }
        self.check_snapshots(bucket, &version, current).await?;
        let is_marker = version.live().is_some_and(ObjectVersion::is_marker);
        let slot = slot_of(name);
        let object = current.and_then(ObjectRow::live);
        let (is_latest, state) = match (object, current) {
            (Some(object), Some(row)) if !is_named(object, name) => (false, row.state.clone()),
            (None, _) if !is_marker => (false, ObjectState::Tombstone),
            _ => {
                // The newest remaining version becomes current. If that is a delete marker or there is none, the key
                // has no object.
                let next = self.newest_remaining(bucket, key, write, Some(slot)).await?;
                let next = next.as_ref().and_then(ObjectRow::live);
                let is_newer =
                    |next| version.live().is_some_and(|version| created_at(version) > created_at(next));
                let is_latest = object.is_some() || is_marker && next.is_none_or(is_newer);
                let promoted = next.filter(|next| !next.is_marker()).cloned().map(Box::new);
                (is_latest, promoted.map_or(ObjectState::Tombstone, ObjectState::Live))
            }
        };
        let mut rows = vec![object_row(bucket, key, stamp, state)];
        rows.extend(lock_row(&version));
        rows.push(new_version_row(bucket, key, slot, stamp, ObjectState::Tombstone));
        let is_retained =
            enforces_locks && check_lock(&version, self.rows.env.expiry_millis(), false).is_err();
        Ok(Removal { rows, is_retained, is_marker, is_latest })
    }
}
