//! Replicates one key: first the versions referenced by its events, then its current state.
//!
//! During a lease handover, two gateways may upload the same key concurrently, and the older object may arrive last. Only the gateway that
//! sent the older object can detect this. So after each write to the replica, a job reads the local key again (the *second read*), and
//! repairs the copy if it is stale.
//!
//! A gateway may crash before its second read. To limit that risk, a job whose worker has stopped writes only to repair its own stale
//! uploads. A job may leave the repair to the key's next job, but does the repair itself if the worker stops before the next job is done.

use super::evidence::Evidence;
use super::queue::Job;
use super::replica::{NEWER_COPY, Replica};
use futures::TryStreamExt as _;
use hayloft_common::planted::PlantedBug;
use hayloft_gateway_data::{DomainError, ListStart, ObjectHead, RemoteBucket, VersionName};
use hayloft_gateway_remote::copier::{Difference, Update, is_unchanged};
use std::time::Duration;
use tokio::time::sleep;

/// An object above this size is looked up in the replica before it is sent, so that a duplicate event does not cause a second large upload.
const MAX_SIZE_WITHOUT_LOOKUP: u64 = 8 << 20;
/// If a key is still changing after this many rounds, the job ends. The events of those changes queue another job.
const MAX_ROUNDS: usize = 3;
/// How often, and at what interval, a job looks for the event of a change that it has noticed.
const EVENT_CHECKS: u32 = 30;
const EVENT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The attempt limit for the second read. It covers a short outage, because the gateway may lose its lease and never retry the job.
const SECOND_READ_ATTEMPTS: u32 = 60;
const SECOND_READ_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const LEADING_SLASH: &str =
    "the key begins with a slash, which other stores may drop: rename the object";

/// A job's view of the worker that started it.
pub(super) trait WorkerHandle: Sync {
    /// Whether the worker has stopped. The next worker then repeats the job, possibly on another gateway.
    fn has_ended(&self) -> bool;
    /// Whether another job waits for the key.
    fn has_successor(&self, key: &str) -> bool;
}

/// What a job has done, whether or not it succeeded.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) has_written: bool,
    /// The copy that the job wrote is outdated, and the key's next job must replace it.
    pub(super) is_outdated: bool,
    /// Versions from the job's events that failed permanently.
    pub(super) skipped: Vec<VersionName>,
    /// Objects and versions that were gone before they could be sent.
    pub(super) vanished: u64,
    /// The key has no local object.
    pub(super) is_gone: bool,
    /// The key has no local object, but the replica's copy is kept because there is no record that a client deleted it.
    pub(super) is_extra: bool,
    /// The uploads that the job has started.
    pub(super) sent: Evidence,
}

/// Whether an error is specific to one object, so that an immediate retry would fail too.
pub(super) fn is_object_error(error: &DomainError) -> bool {
    matches!(
        error,
        DomainError::CustomerKeyMissing
            | DomainError::InvalidArgument { .. }
            | DomainError::Damaged { .. }
            | DomainError::Archived { .. }
            | DomainError::KeyLength { .. }
    )
}

/// Whether the store may confuse this key with another. MinIO drops a leading slash, so `/a` would overwrite or delete `a`.
pub(super) async fn is_ambiguous(remote: &dyn RemoteBucket, key: &str) -> Result<bool, DomainError> {
    if !key.starts_with('/') || remote.hayloft_bucket_id().await?.is_some() {
        return Ok(false);
    }
    // Verify access with a listing, because a Hayloft cluster that rejects all requests also returns no bucket id.
    remote.page("", &ListStart::Beginning, 1).await.map(|_| true)
}

impl Replica {
    /// Runs a job, and removes from it the versions that are done.
    pub(super) async fn run(
        &self,
        key: &str,
        job: &mut Job,
        progress: &mut Progress,
        worker: &impl WorkerHandle,
    ) -> Result<(), DomainError> {
        if is_ambiguous(&*self.copier.remote, key).await? {
            let refusal = DomainError::invalid_argument(LEADING_SLASH);
            return if self.read(key, false).await?.is_some() { Err(refusal) } else { Ok(()) };
        }
        let _guard = self.copier.spellings.lock(key).await;
        let (is_new, has_versions) = (std::mem::take(&mut job.is_new), !job.versions.is_empty());
        if has_versions && job.evidence.has_replay && self.has_only_copy(key, &job.evidence).await? {
            progress.skipped.extend(std::mem::take(&mut job.versions).into_values());
        }
        let last = self.send_versions(key, job, progress, worker).await?;
        let current = self.read(key, last.is_some()).await?;
        if last.is_none() && worker.has_ended() {
            return Ok(());
        }
        progress.is_gone = current.is_none();
        if let Some(head) = &current {
            // The current object is tried once more below, and reported under its key.
            progress.skipped.retain(|name| *name != VersionName::of(head.version.id));
        } else if !has_versions && (is_new || job.evidence.last_etag().is_some()) {
            let remote_object = self.copier.remote.head(key, None).await?;
            let was_sent = remote_object.is_some_and(|remote_object| {
                Some(remote_object.head.version.etag.as_str()) == job.evidence.last_etag()
            });
            progress.vanished += u64::from(!was_sent);
        }
        progress.is_outdated = last.is_some() && current.is_some();
        if progress.is_outdated && is_unchanged(last.as_ref(), current.as_ref()) {
            progress.is_outdated = false;
            return Ok(());
        }
        // Trust an event's `is_new` only if the event matches the current object, because the object that it describes may have been lost
        // locally.
        let etag = current.as_ref().map(|head| head.version.etag.as_str());
        let is_new = is_new && (job.event.is_none() || job.evidence.explains(etag));
        self.converge(key, current, is_new, &job.evidence, progress, worker).await
    }

    /// Whether the replica holds the only copy of an object that was lost locally. Resending older versions would overwrite that copy.
    async fn has_only_copy(&self, key: &str, evidence: &Evidence) -> Result<bool, DomainError> {
        let Some(remote_object) = self.copier.remote.head(key, None).await? else { return Ok(false) };
        let evidence = &evidence.with_copy(&remote_object.head);
        let (local_object, remote_object) = (self.read(key, false).await?, remote_object.head.version);
        if let Some(head) = &local_object
            && self.copier.is_same(key, &head.version, &remote_object).await?
        {
            // Read the whole local object, so that the job fails if one of its blocks is lost.
            let mut content =
                self.copier.objects.open(&self.copier.bucket, key, None).await?.read(0..u64::MAX);
            while content.try_next().await?.is_some() {}
            return Ok(false);
        }
        Ok(!self.is_superseded(key, local_object.as_ref(), &remote_object, evidence).await?)
    }

    /// Replaces an outdated object that a job has written, after its worker has ended.
    pub(super) async fn repair(
        &self,
        key: &str,
        sent: &Evidence,
        worker: &impl WorkerHandle,
    ) -> Result<(), DomainError> {
        let mut progress = Progress { is_outdated: true, ..Progress::default() };
        self.converge(key, None, false, sent, &mut progress, worker).await
    }

    /// Sends the key's current object until it stops changing. `current` is read again first if `progress.is_outdated` is set.
    async fn converge(
        &self,
        key: &str,
        mut current: Option<ObjectHead>,
        mut is_new: bool,
        events: &Evidence,
        progress: &mut Progress,
        worker: &impl WorkerHandle,
    ) -> Result<(), DomainError> {
        for _ in 0..MAX_ROUNDS {
            if progress.is_outdated {
                if self.planted.has(PlantedBug::NoSecondRead) || wait_for_successor(worker, key).await {
                    return Ok(());
                }
                current = self.read(key, true).await?;
            }
            let mut evidence = events.clone();
            evidence.merge(progress.sent.clone());
            let update = self.update(key, current.as_ref(), std::mem::take(&mut is_new), &evidence).await;
            let Some(update) = update.transpose() else {
                // The copy differs with no evidence of a client's change. Wait briefly, because the event of a very recent change may still
                // arrive.
                if wait_for_successor(worker, key).await {
                    return Ok(());
                }
                (progress.is_outdated, progress.is_extra) = (false, current.is_none());
                return if progress.is_extra {
                    Ok(())
                } else {
                    Err(DomainError::invalid_argument(NEWER_COPY))
                };
            };
            if let Some(head) = &current {
                progress.sent.add_etag(&head.version.etag, head.stamp);
            }
            if matches!(update, Ok(Update::Nothing)) {
                progress.is_outdated = false;
                return Ok(());
            }
            progress.has_written |= update.is_ok();
            // Do the second read even after an error, because an upload also fails when a client replaces the object meanwhile.
            if is_unchanged(current.as_ref(), self.read(key, true).await?.as_ref()) {
                progress.is_outdated &= update.is_err();
                return update.map(drop);
            }
            progress.is_outdated = true;
        }
        Ok(())
    }

    /// Sends the job's versions in write order, and returns the last one that was sent.
    async fn send_versions(
        &self,
        key: &str,
        job: &mut Job,
        progress: &mut Progress,
        worker: &impl WorkerHandle,
    ) -> Result<Option<ObjectHead>, DomainError> {
        let mut last = None;
        while let Some((_, &name)) = job.versions.first_key_value() {
            let send = async {
                let head =
                    self.copier.objects.head_version(&self.copier.bucket, key, Some(name), None).await?;
                // Checked after the read, which a network partition can delay for longer than the lease lasts.
                if worker.has_ended() {
                    return Ok(None);
                }
                progress.sent.add_etag(&head.version.etag, head.stamp);
                self.copier.send(key, &head).await.map(|_| Some(head))
            };
            match send.await {
                Ok(Some(head)) => (last, progress.has_written) = (Some(head), true),
                Ok(None) => break,
                Err(DomainError::NoSuchVersion { .. }) => progress.vanished += 1,
                Err(error) if is_object_error(&error) => {
                    tracing::warn!(bucket = self.copier.bucket.name, key, version = %name, %error, "cannot replicate a version");
                    progress.skipped.push(name);
                }
                Err(error) => return Err(error),
            }
            job.versions.pop_first();
        }
        Ok(last)
    }

    /// Updates the replica to `current`, as the rules require. Returns `None` if the copy differs but no client has superseded it.
    async fn update(
        &self,
        key: &str,
        current: Option<&ObjectHead>,
        is_new: bool,
        evidence: &Evidence,
    ) -> Result<Option<Update>, DomainError> {
        let copier = &self.copier;
        let matches_live_event = evidence.explains(current.map(|head| head.version.etag.as_str()));
        let may_delete = || async {
            let Some(remote_object) = copier.remote.head(key, None).await? else { return Ok(true) };
            self.is_superseded(
                key,
                current,
                &remote_object.head.version,
                &evidence.with_copy(&remote_object.head),
            )
            .await
        };
        let update = match current {
            None if !self.follows_deletions(key) => Update::Nothing,
            None if matches_live_event || may_delete().await? => copier.delete(key).await?,
            None => return Ok(None),
            Some(head)
                if is_new
                    && head.version.size <= MAX_SIZE_WITHOUT_LOOKUP
                    && head.metadata().import_mark().is_none() =>
            {
                copier.send(key, head).await?
            }
            Some(head) if self.has_outdated_stamp(key, head, evidence).await? => {
                copier.send(key, head).await?
            }
            Some(head) if matches_live_event || head.verified_key().is_err() => {
                copier.update(key, head).await?
            }
            Some(head) => return self.update_if_outdated(key, head, evidence).await,
        };
        Ok(Some(update))
    }

    /// Whether the copy equals `head` only because the key has returned to earlier contents. It must be sent again: with the stamp of the
    /// earlier write, it would be replaced if restored metadata replayed the change in between.
    async fn has_outdated_stamp(
        &self,
        key: &str,
        head: &ObjectHead,
        evidence: &Evidence,
    ) -> Result<bool, DomainError> {
        let Some(written) = evidence.changed_to(&head.version.etag).filter(|_| head.verified_key().is_ok())
        else {
            return Ok(false);
        };
        let copy = self.copier.remote.peek(key).await?;
        let Some(copy) = copy.filter(|copy| copy.head.stamp.micros < written.micros) else {
            return Ok(false);
        };
        Ok(matches!(self.copier.difference(key, head, &copy).await?, None | Some(Difference::NotKept(_))))
    }

    /// As [`Replica::update`], for an object that matches no event seen while this worker ran.
    async fn update_if_outdated(
        &self,
        key: &str,
        local_object: &ObjectHead,
        evidence: &Evidence,
    ) -> Result<Option<Update>, DomainError> {
        let copier = &self.copier;
        let Some(copy) = copier.remote.head(key, None).await? else {
            return copier.send(key, local_object).await.map(Some);
        };
        let remote_object = &copy.head.version;
        let is_outdated = match copier.difference(key, local_object, &copy).await? {
            None => return Ok(Some(Update::Nothing)),
            Some(Difference::Content | Difference::Header(_)) => {
                self.is_superseded(key, Some(local_object), remote_object, &evidence.with_copy(&copy.head))
                    .await?
            }
            Some(Difference::Tags) if copy.head.stamp.micros > local_object.stamp.micros => false,
            // Tags have no timestamp of their own, so use the timestamp of the object's row.
            Some(Difference::Tags) => {
                evidence.has_new_tags || remote_object.modified_ms <= local_object.stamp.micros / 1000
            }
            Some(Difference::NotKept(_)) => true,
        };
        if is_outdated { copier.update_copy(key, local_object, &copy).await.map(Some) } else { Ok(None) }
    }

    /// Reads the current object by quorum.
    async fn read(&self, key: &str, is_after_write: bool) -> Result<Option<ObjectHead>, DomainError> {
        for _ in 1..if is_after_write { SECOND_READ_ATTEMPTS } else { 1 } {
            match self.copier.fetch(key).await {
                Err(DomainError::Unavailable { .. }) => sleep(SECOND_READ_INTERVAL).await,
                head => return head,
            }
        }
        self.copier.fetch(key).await
    }
}

/// Waits briefly for a change's event to queue another job for the key, and returns whether it did. Deferring to that job avoids duplicate uploads
/// and keeps versions in order. A write that was never acknowledged may have no event.
async fn wait_for_successor(worker: &impl WorkerHandle, key: &str) -> bool {
    for _ in 0..EVENT_CHECKS {
        if worker.has_successor(key) {
            return true;
        }
        sleep(EVENT_CHECK_INTERVAL).await;
    }
    false
}
