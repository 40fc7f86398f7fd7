//! Writes or deletes one object for a restore, and only if that can be undone.

use super::batch::{Change, Outcome};
use super::job::{Job, Origin};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use crate::objects::Objects;
use crate::objects::delete::delete_marker;
use crate::objects::row::{object_row, read_object};
use crate::objects::types::{CopyObject, ObjectHead, RequestedEncryption, VersionEntry, VersionName};
use crate::rows::precondition::{Compound, Condition, Etags, Precondition};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::setting::{AccessList, ObjectLock};
use hayloft_common::schema::{Lock, ObjectMetadata, ObjectRow, ObjectState, ObjectVersion, Quotas};
use std::sync::Arc;

/// The metadata to restore. Excludes Object Lock settings, which apply only to the version on which they were set.
fn restorable(head: &ObjectHead, with_acl: bool) -> ObjectMetadata {
    let mut metadata = head.metadata().clone();
    metadata.set_lock(Lock::default());
    metadata.clear_provenance();
    if !with_acl {
        metadata.set_acl(&AccessList::default());
    }
    metadata
}

/// Holds while the key is as it was listed.
fn is_unchanged(present: Option<&VersionEntry>) -> Condition {
    let same = |present: &VersionEntry| Compound {
        if_match: Some(Etags::OneOf(vec![present.version.etag.clone()])),
        modified_secs: Some(present.version.modified_ms / 1000),
        ..Compound::default()
    };
    present.map_or(Precondition::Absent, |present| Precondition::Compound(Box::new(same(present)))).into()
}

impl Objects {
    /// Replaces `present` by `wanted`.
    pub(crate) async fn change_key(
        &self,
        job: &Job<'_>,
        key: &str,
        wanted: Option<(&ObjectVersion, Origin)>,
        present: Option<&VersionEntry>,
    ) -> DomainResult<Outcome> {
        let is_own_version = !job.is_into_other && matches!(wanted, Some((_, Origin::Version(_))));
        let (before, after) =
            (present.map(|present| present.version.size), wanted.map(|(wanted, _)| wanted.size));
        let mut change = Change::of(before, after);
        if let Some(bucket) = job.destination
            && self.control.versioning_mode(bucket.id()).await? == VersioningMode::Enabled
        {
            // The bucket's own versions already count, and an attacker must not be able to prevent their restore by filling it.
            change.growth = Change::of(None, after.filter(|_| !is_own_version)).growth;
        }
        let result = match (wanted, present) {
            (Some(wanted), _) => self.revert(job, key, wanted, present, change).await,
            (None, Some(present)) => self.remove_newer(job, present).await.map(|()| Outcome::Changed(change)),
            (None, None) => Ok(Outcome::Absent(None)),
        };
        match result {
            // A client has written the key since it was listed.
            Err(DomainError::PreconditionFailed { .. } | DomainError::Conflict) => Ok(Outcome::Kept),
            Err(
                error @ (DomainError::Damaged { .. }
                | DomainError::NoReachableCopy { .. }
                | DomainError::NoSuchKey { .. }
                | DomainError::Locked { .. }
                | DomainError::InvalidArgument { .. }),
            ) if matches!(wanted, None | Some((_, Origin::Point))) => Ok(Outcome::Failed(error.to_string())),
            result => result,
        }
    }

    /// Makes sure that a write can be undone. Returns the operations that mark it as the restore's.
    async fn prepare_write(
        &self,
        job: &Job<'_>,
        bucket: &Bucket,
        key: &str,
        present: Option<&VersionEntry>,
    ) -> DomainResult<Self> {
        let Some(undo) = job.undo else { return Ok(self.clone()) };
        let marked = self.marked(undo.mark(present.is_some()));
        let is_versioned = self.control.versioning_mode(bucket.id()).await? == VersioningMode::Enabled;
        // Versions do not record that an object from a point was absent, so a return to the undo's time needs a point with them too.
        if is_versioned && job.past.is_none() {
            return Ok(marked);
        }
        let destroyed = present.filter(|_| !is_versioned);
        let version = ObjectVersion { etag: "0".repeat(32), ..delete_marker(marked.new_version(), 0) };
        let sample = object_row(bucket, key, marked.rows.clock.next(), ObjectState::Live(Box::new(version)));
        undo.prepare(destroyed.is_some(), &sample).await?;
        if let Some(destroyed) = destroyed {
            let kept: Option<ObjectRow> = undo.read(read_object(bucket, key)).await?;
            if kept.as_ref().and_then(ObjectRow::live).is_none_or(|kept| kept.id != destroyed.version.id) {
                undo.record_newer_write();
                return Err(DomainError::Conflict);
            }
        }
        Ok(marked)
    }

    async fn remove_newer(&self, job: &Job<'_>, present: &VersionEntry) -> DomainResult<()> {
        let Some(bucket) = job.destination.filter(|_| !job.restore.dry_run) else { return Ok(()) };
        let marked = self.prepare_write(job, bucket, &present.key, Some(present)).await?;
        deleted_is_conflict(marked.delete_if(bucket, &present.key, Some(is_unchanged(Some(present)))).await)
    }

    async fn revert(
        &self,
        job: &Job<'_>,
        key: &str,
        (wanted, origin): (&ObjectVersion, Origin),
        present: Option<&VersionEntry>,
        mut change: Change,
    ) -> DomainResult<Outcome> {
        // An object with the same bytes may have other metadata or tags. Listings do not show these.
        let similar = present
            .filter(|present| (&present.version.etag, present.version.size) == (&wanted.etag, wanted.size));
        // Only the source shows whether an ACL returns, which a preview must say.
        if job.restore.dry_run
            && similar.is_none()
            && (!job.restore.with_access || job.restore.undoes.is_some())
        {
            return Ok(Outcome::Changed(change));
        }
        let (source, past) = match (origin, job.source, job.past) {
            (Origin::Version(name), Some(source), _) => (self.listed_version(source, key, name).await?, None),
            (Origin::Point, _, Some(past)) => {
                (Some(past.objects.head(&past.bucket, key, None).await?), Some(&past.objects))
            }
            _ => (None, None),
        };
        let Some(source) = source.filter(|source| source.version.etag == wanted.etag) else {
            return Ok(Outcome::Failed("its source changed during the restore".to_owned()));
        };
        // As in any copy, grants do not follow the object into a bucket with other rules.
        let with_acl =
            job.restore.with_access && !job.is_into_other || self.rows.has_bug(PlantedBug::RestoreKeepsAcls);
        let mut metadata = restorable(&source, with_acl);
        change.lacks_acl = !job.is_into_other && metadata.acl() != source.metadata().acl();
        change.has_acl = metadata.acl() != AccessList::default();
        if let Some((similar, bucket)) = similar.zip(job.destination)
            && let Some(current) = self.listed_version(bucket, key, similar.name).await?
            && metadata.is_equivalent(&restorable(&current, with_acl))
        {
            return Ok(Outcome::Unchanged);
        }
        let Some(bucket) = job.destination.filter(|_| !job.restore.dry_run) else {
            return Ok(Outcome::Changed(change));
        };
        let marked = self.prepare_write(job, bucket, key, present).await?;
        let lock = self.control.settings(bucket.id()).await?.get::<ObjectLock>()?;
        metadata.set_lock(Lock {
            retention: lock.and_then(|lock| lock.retention(self.rows.env.wall_millis())),
            legal_hold: None,
        });
        let mut bucket = bucket.clone();
        if job.restore.fits_quota || past.is_none() && !job.is_into_other {
            Arc::make_mut(&mut bucket).row.quotas.value = Quotas::default();
        }
        let (key, encryption) = (key.to_owned(), RequestedEncryption::default());
        let copy =
            CopyObject { bucket, key, metadata: Some(metadata), checksum: None, encryption, class: None };
        deleted_is_conflict(marked.copy_as_stored(&source, past, copy, Some(is_unchanged(present))).await)?;
        Ok(Outcome::Changed(change))
    }

    /// Reads a version that appeared in the listing. Returns `None` if it has since been deleted permanently.
    async fn listed_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
    ) -> DomainResult<Option<ObjectHead>> {
        match self.head_version(bucket, key, Some(name), None).await {
            Err(DomainError::NoSuchVersion { .. }) => Ok(None),
            head => head.map(Some),
        }
    }
}

/// A condition on an object that a client has deleted meanwhile fails with `NoSuchKey`.
fn deleted_is_conflict<T>(result: DomainResult<T>) -> DomainResult<T> {
    result.map_err(
        |error| if matches!(error, DomainError::NoSuchKey { .. }) { DomainError::Conflict } else { error },
    )
}
