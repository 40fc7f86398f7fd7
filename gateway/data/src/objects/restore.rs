//! Returns objects to the state that they had at a given time, from versions and from recovery points (`common/docs/restore.md`).
//!
//! Each object is written as a copy that refers to the same blocks, and keeps its encryption mode and class. A batch compares one page of each
//! listing, so its cost does not depend on the size of the bucket. Repeating a batch changes nothing.

use super::Objects;
use super::snapshot::KeyVersions;
use super::types::{
    CopyObject, ListRequest, ListStart, ObjectHead, RequestedEncryption, Restore, Restored, VersionEntry,
    VersionName, VersionStart,
};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use crate::rows::precondition::{Condition, Precondition};
use crate::store::undo::Undo;
use futures::stream::{FuturesOrdered, StreamExt as _};
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::setting::{AccessList, ObjectLock};
use hayloft_common::schema::{Lock, ObjectMetadata, ObjectVersion, Quotas};
use hayloft_proto::admin::RestoreAction;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Keys in flight. Each takes three round trips.
const PARALLEL: usize = 32;
/// A batch begins no further key after this time, so that its caller can show progress.
const BATCH_TIME: Duration = Duration::from_secs(5);
const MAX_EXAMPLES: usize = 10;

/// A bucket as recovery points have it.
pub struct PastBucket {
    /// Read-only.
    pub objects: Objects,
    pub bucket: Bucket,
    /// The time of the newest of those points.
    pub(crate) taken_ms: u64,
}

/// What a restore reads and writes.
pub struct Job<'a> {
    pub restore: &'a Restore,
    /// `None` if the bucket was deleted.
    pub source: Option<&'a Arc<Bucket>>,
    pub past: Option<&'a PastBucket>,
    /// `None` in the dry run for a deleted bucket.
    pub destination: Option<&'a Arc<Bucket>>,
    /// The destination is not the source, nor its successor.
    pub is_into_other: bool,
    /// `None` if only a versioned bucket may be restored.
    pub undo: Option<&'a Undo>,
    /// The time of the first batch.
    pub began_ms: u64,
}

impl Job<'_> {
    /// Whether data that was last written at `modified_ms` is closer to the requested time than the points are.
    pub(crate) fn supersedes_points(&self, modified_ms: u64) -> bool {
        let at_ms = self.restore.at_ms;
        modified_ms <= at_ms && self.past.is_none_or(|past| past.taken_ms < at_ms)
    }
}

/// What the listings show of one key.
#[derive(Default)]
struct KeyState {
    /// The source's version at the requested time, if it still exists.
    historical: Option<VersionEntry>,
    in_point: Option<ObjectVersion>,
    /// The destination's latest version or delete marker.
    latest: Option<VersionEntry>,
}

#[derive(Clone, Copy)]
enum Origin {
    Version(VersionName),
    Point,
}

impl KeyState {
    /// The object that the key had at the requested time.
    fn wanted(&self, job: &Job<'_>) -> Option<(&ObjectVersion, Origin)> {
        let is_later = |entry: &&VersionEntry| match &self.in_point {
            // Without versioning, the present object has replaced the point's, whatever their dates say.
            Some(old) if entry.version.id.slot().is_none() && !old.id.is_versioned() => {
                old.id == entry.version.id || job.supersedes_points(entry.version.modified_ms)
            }
            Some(old) => {
                (old.id.created_at(), old.modified_ms)
                    <= (entry.version.id.created_at(), entry.version.modified_ms)
                    || entry.version.id.slot().is_none() && old.modified_ms <= entry.version.modified_ms
            }
            None => entry.version.id.slot().is_some() || job.supersedes_points(entry.version.modified_ms),
        };
        match self.historical.as_ref().filter(is_later) {
            Some(entry) => {
                (!entry.version.is_marker()).then_some((&entry.version, Origin::Version(entry.name)))
            }
            None => self.in_point.as_ref().map(|old| (old, Origin::Point)),
        }
    }
}

/// What a restore did to a key, or would do.
pub(crate) enum Outcome {
    Changed {
        action: RestoreAction,
        bytes: u64,
    },
    Unchanged,
    Kept,
    /// With the time of the delete marker, if there is one.
    Absent(Option<u64>),
    Failed(String),
}

impl Restored {
    pub(crate) fn record(&mut self, key: &str, outcome: Outcome) {
        match outcome {
            Outcome::Changed { action, bytes } => {
                *if action == RestoreAction::Delete { &mut self.removed } else { &mut self.objects } += 1;
                self.replaced += u64::from(action == RestoreAction::Replace);
                self.bytes += bytes;
                if self.examples.len() < MAX_EXAMPLES {
                    self.examples.push((key.to_owned(), action));
                }
            }
            Outcome::Unchanged => self.unchanged += 1,
            Outcome::Kept => self.kept += 1,
            Outcome::Absent(deleted_ms) => self.still_deleted_ms.extend(deleted_ms),
            Outcome::Failed(reason) => self.failed.push((key.to_owned(), reason)),
        }
    }
}

/// The metadata to restore. Excludes Object Lock settings, which apply only to the version on which they were set.
fn restorable(head: &ObjectHead) -> ObjectMetadata {
    let mut metadata = head.metadata().clone();
    metadata.set_lock(Lock::default());
    metadata.clear_provenance();
    metadata
}

impl Objects {
    /// Restores one batch of a versioned bucket's objects from its versions, and returns where to continue.
    #[boxed]
    pub async fn restore(&self, bucket: &Arc<Bucket>, restore: &Restore) -> DomainResult<Restored> {
        if self.control.versioning_mode(bucket.id()).await? != VersioningMode::Enabled {
            let reason = "The bucket has no versions to restore from, because its versioning is not enabled.";
            return Err(DomainError::BucketState { reason });
        }
        let (source, destination) = (Some(bucket), Some(bucket));
        self.restore_batch(&Job {
            restore,
            source,
            past: None,
            destination,
            is_into_other: false,
            undo: None,
            began_ms: u64::MAX,
        })
        .await
    }

    #[boxed]
    pub(crate) async fn restore_batch(&self, job: &Job<'_>) -> DomainResult<Restored> {
        let (mut keys, next) = self.compare_listings(job).await?;
        let (mut restored, mut running) = (Restored::default(), FuturesOrdered::new());
        let (deadline, mut failure) = (self.rows.env.now() + BATCH_TIME, None);
        loop {
            while running.len() < PARALLEL
                && failure.is_none()
                && (restored.next.is_none() || self.rows.env.now() < deadline)
                && let Some((key, state)) = keys.pop_first()
            {
                running.push_back(async move { (self.restore_key(job, &key, &state).await, key) });
            }
            // Writes in flight finish after an error too, so that they leave no references behind.
            let Some((outcome, key)) = running.next().await else { break };
            match outcome {
                Ok(outcome) if failure.is_none() => {
                    restored.record(&key, outcome);
                    restored.next = Some(key);
                }
                Ok(outcome @ Outcome::Changed { .. }) => restored.record(&key, outcome),
                Ok(_) => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        match failure {
            Some(error) if job.restore.dry_run || restored.objects + restored.removed == 0 => {
                return Err(error);
            }
            // An error would hide the changes. The next batch begins at the failed key, and reports the error if it lasts.
            Some(_) if restored.next.is_none() => {
                restored.next = Some(job.restore.after.clone().unwrap_or_default());
            }
            None if keys.is_empty() => restored.next = next,
            _ => {}
        }
        Ok(restored)
    }

    /// Joins a page of each listing. Also returns the key to continue after, if there are more.
    async fn compare_listings(
        &self,
        job: &Job<'_>,
    ) -> DomainResult<(BTreeMap<String, KeyState>, Option<String>)> {
        let Restore { prefix, is_one_key, at_ms, after, .. } = job.restore;
        let (mut keys, mut last) = (BTreeMap::<String, KeyState>::new(), is_one_key.then(|| prefix.clone()));
        if let Some(past) = job.past {
            let start = after.clone().map_or(ListStart::Beginning, ListStart::After);
            let max = if *is_one_key { 1 } else { MAX_LIST_PAGE };
            let page = past
                .objects
                .list(&past.bucket, ListRequest { prefix: prefix.clone(), delimiter: None, start, max })
                .await?;
            last = last.or(page.next.as_ref().and(page.last_name(|entry| &entry.key)));
            for entry in page.items() {
                keys.entry(entry.key.clone()).or_default().in_point = Some(entry.version.clone());
            }
        }
        let id_of = |bucket: Option<&Arc<Bucket>>| bucket.map(|bucket| bucket.id());
        let (source, destination) = (id_of(job.source), id_of(job.destination));
        for bucket in job.source.into_iter().chain(job.destination.filter(|_| source != destination)) {
            let start = after.clone().map_or(VersionStart::Beginning, VersionStart::AfterKey);
            let (page, next) = self.keys_at(bucket, prefix, start, last.as_deref(), *at_ms).await?;
            last = next.or(last);
            for KeyVersions { key, latest, historical } in page {
                let state = keys.entry(key).or_default();
                if source == Some(bucket.id()) {
                    state.historical = historical;
                }
                if destination == Some(bucket.id()) {
                    state.latest = Some(latest);
                }
            }
        }
        keys.retain(|key, _| last.as_ref().is_none_or(|last| key <= last));
        Ok((keys, last.filter(|_| !is_one_key)))
    }

    async fn restore_key(&self, job: &Job<'_>, key: &str, state: &KeyState) -> DomainResult<Outcome> {
        let present = state.latest.as_ref().filter(|latest| !latest.version.is_marker());
        let wanted = state.wanted(job);
        let result = match (wanted, present) {
            (None, None) => {
                Ok(Outcome::Absent(state.latest.as_ref().map(|marker| marker.version.modified_ms)))
            }
            (Some((wanted, _)), Some(present)) if wanted.id == present.version.id => {
                let is_newer = !wanted.id.is_versioned()
                    && job.past.is_some()
                    && state.in_point.as_ref().is_none_or(|old| old.etag != wanted.etag);
                Ok(if is_newer { Outcome::Kept } else { Outcome::Unchanged })
            }
            (Some(wanted), _) => self.revert(job, key, wanted, present).await,
            (None, Some(present)) if job.restore.exact => self.remove_newer(job, present).await,
            (None, Some(_)) => Ok(Outcome::Kept),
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

    /// Makes sure that a write can be undone. Returns the condition under which that holds.
    async fn prepare_write(
        &self,
        job: &Job<'_>,
        bucket: &Bucket,
        present: Option<&VersionEntry>,
    ) -> DomainResult<Option<Condition>> {
        let is_versioned = self.control.versioning_mode(bucket.id()).await? == VersioningMode::Enabled;
        // Versions do not record that an object from a point was absent, so an undo needs a point with them too.
        let Some(undo) = job.undo.filter(|_| !is_versioned || job.past.is_some()) else { return Ok(None) };
        if is_versioned {
            return undo.prepare(false).await.map(|()| None);
        }
        // The point lacks what clients have written since the restore began.
        if present.is_some_and(|present| {
            (job.began_ms..=self.rows.env.wall_millis()).contains(&present.version.modified_ms)
        }) {
            return Err(DomainError::Conflict);
        }
        undo.prepare(present.is_some()).await?;
        Ok(Some(
            present
                .map_or(Precondition::Absent, |present| Precondition::Etag(present.version.etag.clone()))
                .into(),
        ))
    }

    async fn remove_newer(&self, job: &Job<'_>, present: &VersionEntry) -> DomainResult<Outcome> {
        if let Some(bucket) = job.destination.filter(|_| !job.restore.dry_run) {
            let (key, id) = (&present.key, Some(present.version.id));
            if let Some(condition) = self.prepare_write(job, bucket, Some(present)).await? {
                self.delete_if(bucket, key, Some(condition)).await?;
            } else if self
                .add_delete_marker(bucket, key, None, VersioningMode::Enabled, id)
                .await?
                .marker
                .is_none()
            {
                return Ok(Outcome::Kept);
            }
        }
        Ok(Outcome::Changed { action: RestoreAction::Delete, bytes: 0 })
    }

    async fn revert(
        &self,
        job: &Job<'_>,
        key: &str,
        (wanted, origin): (&ObjectVersion, Origin),
        present: Option<&VersionEntry>,
    ) -> DomainResult<Outcome> {
        let action = if present.is_some() { RestoreAction::Replace } else { RestoreAction::Create };
        let changed = Outcome::Changed { action, bytes: wanted.size };
        // An object with the same bytes may have other metadata, tags or ACL. Listings do not show these.
        let similar = present
            .filter(|present| (&present.version.etag, present.version.size) == (&wanted.etag, wanted.size));
        let Some(bucket) = job.destination.filter(|_| !job.restore.dry_run || similar.is_some()) else {
            return Ok(changed);
        };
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
        let mut metadata = restorable(&source);
        if job.is_into_other {
            // As in any copy, grants do not follow the object into a bucket with other rules.
            metadata.set_acl(&AccessList::default());
        }
        if let Some(similar) = similar
            && let Some(current) = self.listed_version(bucket, key, similar.name).await?
            && metadata.is_equivalent(&restorable(&current))
        {
            return Ok(Outcome::Unchanged);
        }
        if job.restore.dry_run {
            return Ok(changed);
        }
        let condition = self.prepare_write(job, bucket, present).await?;
        let lock = self.control.settings(bucket.id()).await?.get::<ObjectLock>()?;
        metadata.set_lock(Lock {
            retention: lock.and_then(|lock| lock.retention(self.rows.env.wall_millis())),
            legal_hold: None,
        });
        let mut bucket = bucket.clone();
        if past.is_none() && !job.is_into_other {
            // The bucket's own versions already count, and an attacker must not be able to prevent their restore by filling it.
            Arc::make_mut(&mut bucket).row.quotas.value = Quotas::default();
        }
        let (key, encryption) = (key.to_owned(), RequestedEncryption::default());
        let copy =
            CopyObject { bucket, key, metadata: Some(metadata), checksum: None, encryption, class: None };
        self.copy_as_stored(&source, past, copy, condition).await?;
        Ok(changed)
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
