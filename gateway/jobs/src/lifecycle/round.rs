//! One round over a bucket: applies what a [`Scan`] finds, under the bucket's lease.

use super::classify::VersionStatus;
use super::record::RoundRecord;
use super::scan::{Candidate, Due, Scan};
use super::throttle::Throttle;
use super::transition::transition_all;
use crate::delivery::replicate::ExpiryGuard;
use crate::lease::Lease;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_data::limits::FAN_OUT;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{
    Cause, Deletion, DomainError, Gateway, Transition, UploadEntry, UploadRef, VersionEntry, VersionKind,
    caused_by,
};

/// Transitions between two throttle pauses.
const TRANSITION_BATCH: usize = 50;
/// Listing this many entries is as much work as one removal.
const LISTED_PER_REMOVAL: usize = 20;
pub(super) const PAUSED: &str =
    "lifecycle rules are paused, because a gateway was removed: see `hayloft review`";

/// Counts of a round's removals, transitions to the coded class, and deferred expirations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) objects: u64,
    pub(super) versions: u64,
    pub(super) uploads: u64,
    pub(super) transitions: u64,
    pub(super) deferred: u64,
}

pub(super) struct Round<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) scan: Scan<'a>,
    pub(super) replication: Option<ExpiryGuard>,
    pub(super) lease: Lease<RoundRecord>,
    pub(super) throttle: Throttle,
    pub(super) totals: Totals,
}

impl Round<'_> {
    pub(super) async fn run(&mut self) -> Result<(), DomainError> {
        let result = self.run_under_lease().await;
        if result.is_err()
            && let Err(error) = self.lease.release(self.gateway).await
        {
            tracing::debug!(%error, "cannot release the lease of a failed lifecycle round; it will expire");
        }
        result
    }

    async fn run_under_lease(&mut self) -> Result<(), DomainError> {
        self.lease.renew(self.gateway).await?;
        while !self.scan.is_finished() {
            let now_ms = self.gateway.env().expiry_millis();
            let mut page = self.scan.next(MAX_LIST_PAGE, now_ms).await?;
            while !page.versions.is_empty() {
                let batch =
                    page.versions.drain(..page.versions.len().min(self.throttle.batch_size())).collect();
                let cause = Cause { operation: Cause::LIFECYCLE.into(), ..Cause::default() };
                caused_by(cause, Box::pin(self.apply(batch, now_ms))).await?;
            }
            for uploads in page.uploads.chunks(FAN_OUT) {
                let aborted = all(uploads.iter().map(|upload| self.abort(upload)).collect()).await?;
                self.totals.uploads += aborted.into_iter().map(u64::from).sum::<u64>();
                self.pause_after(uploads.len()).await?;
            }
            self.pause_after(page.listed / LISTED_PER_REMOVAL).await?;
        }
        let record = &mut self.lease.record;
        record.done = true;
        record.deferred = Some(self.totals.deferred).filter(|count| *count > 0);
        record.repeats = record.deferred.map(|_| record.repeats.unwrap_or(0).saturating_add(1));
        self.lease.renew(self.gateway).await
    }

    async fn pause_after(&mut self, removals: usize) -> Result<(), DomainError> {
        self.throttle.pause_after_removals(removals).await;
        if self.lease.needs_renewal(self.gateway.env().wall_millis()) {
            self.lease.renew(self.gateway).await?;
        }
        Ok(())
    }

    /// Applies the actions that are still due once the tags are known.
    async fn apply(&mut self, batch: Vec<Candidate>, now_ms: u64) -> Result<(), DomainError> {
        let (gateway, bucket, count) = (self.gateway, self.scan.bucket.clone(), batch.len());
        if gateway.control.awaits_review(Item::Lifecycle(bucket.id())).await? {
            return Err(DomainError::BucketState { reason: PAUSED });
        }
        // A replica is another store, which may not bear as many requests.
        let concurrency = if self.replication.is_some() { FAN_OUT } else { 8 * FAN_OUT };
        let confirmed: Vec<_> = batch.into_iter().map(|candidate| self.confirm(candidate, now_ms)).collect();
        let batch: Vec<(Candidate, Due)> =
            stream::iter(confirmed).buffered(concurrency).try_collect().await?;
        self.totals.deferred += batch.iter().filter(|(_, due)| due.is_deferred).count() as u64;
        let (mut latest, mut noncurrent, mut markers, mut to_transition) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for ((entry, status), due) in batch {
            match status {
                _ if !due.expiration => to_transition.extend(due.transition.then_some(entry)),
                VersionStatus::Latest => latest.push(entry),
                VersionStatus::Noncurrent { .. } => noncurrent.push((entry, due)),
                VersionStatus::ExpiredDeleteMarker => markers.push((entry, due)),
            }
        }
        self.totals.objects += gateway.objects.expire(&bucket, latest, count).await?;
        to_transition.extend(self.remove(noncurrent, VersionKind::Noncurrent).await?);
        self.remove(markers, VersionKind::DeleteMarker).await?;
        self.pause_after(count).await?;
        for entries in to_transition.chunks(TRANSITION_BATCH) {
            let results = transition_all(gateway, &bucket, entries, self.throttle.concurrency()).await?;
            self.totals.transitions +=
                results.into_iter().filter(|result| *result == Some(Transition::Coded)).count() as u64;
            self.throttle.pause().await;
            self.pause_after(0).await?;
        }
        Ok(())
    }

    /// Deletes versions permanently. Returns those that are locked, and due for a transition instead.
    async fn remove(
        &mut self,
        versions: Vec<(VersionEntry, Due)>,
        kind: VersionKind,
    ) -> Result<Vec<VersionEntry>, DomainError> {
        let deletion = |(entry, _): &(VersionEntry, Due)| Deletion {
            key: entry.key.clone(),
            version: Some(entry.name),
            ..Deletion::default()
        };
        let deletions: Vec<Deletion> = versions.iter().map(deletion).collect();
        let results = self.gateway.overlay.expire_versions(&self.scan.bucket, &deletions, kind).await?;
        let mut locked = Vec::new();
        for ((entry, due), result) in versions.into_iter().zip(results) {
            match result {
                Ok(()) => self.totals.versions += 1,
                Err(DomainError::Locked { .. }) => locked.extend(due.transition.then_some(entry)),
                Err(error) => return Err(error),
            }
        }
        Ok(locked)
    }

    /// Returns false if the upload has ended meanwhile.
    async fn abort(&self, entry: &UploadEntry) -> Result<bool, DomainError> {
        let upload =
            UploadRef { bucket: self.scan.bucket.clone(), key: entry.key.clone(), upload: entry.upload };
        match self.gateway.objects.abort_upload(&upload).await {
            Err(DomainError::NoSuchUpload { .. }) => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// Evaluates the rules again with the version's tags, which listings omit. Defers the expiration if the version is not replicated yet.
    async fn confirm(
        &self,
        (entry, status): Candidate,
        now_ms: u64,
    ) -> Result<(Candidate, Due), DomainError> {
        let mut tags = Vec::new();
        if self.scan.rules.has_tags() {
            match self
                .gateway
                .objects
                .head_version(&self.scan.bucket, &entry.key, Some(entry.name), None)
                .await
            {
                Ok(head) => tags = head.metadata().tags().tags,
                Err(DomainError::DeleteMarker { .. }) => {}
                Err(DomainError::NoSuchVersion { .. }) => return Ok(((entry, status), Due::default())),
                Err(error) => return Err(error),
            }
        }
        let mut due = self.scan.due(&entry, status, Some(&tags), now_ms);
        if let Some(guard) = self.replication.as_ref().filter(|_| due.expiration) {
            due.expiration = guard.allows(&entry).await;
            due.is_deferred = !due.expiration;
        }
        Ok(((entry, status), due))
    }
}
