//! Applies lifecycle rules: expires objects, noncurrent versions, delete markers and incomplete uploads, and moves versions to the
//! erasure-coded storage class. Also converts whole buckets to that class on request (`conversion`).
//!
//! Once a day, and when the rules change, one gateway scans each bucket that has rules, under a lease (`jobs::lease`).
//! Concurrent scans only waste effort: every removal is conditional on the version being unchanged, and object locks apply as
//! for any client. The scan is throttled while clients are active.
//!
//! One scan of a bucket is a *round*. The expiration of a version is deferred until it has been replicated, and a round that deferred any
//! is repeated with backoff.

mod classify;
mod conversion;
mod throttle;
mod transition;

pub use conversion::Converter;
pub use throttle::RequestCount;
pub(crate) use throttle::Throttle;

use crate::buckets::{self, JobError, Work};
use crate::delivery::replicate::ExpiryGuard;
use crate::lease::{Lease, LeaseRecord};
use classify::{VersionClassifier, VersionStatus};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::env::{BackOff, Env};
use hayloft_common::hash::Hash;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::LIFECYCLE_LEASE;
use hayloft_common::schema::setting::{Lifecycle, LifecycleItem, Setting as _, Tag};
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_data::{
    Bucket, Cause, DomainError, Gateway, ListUploads, ListVersions, Listed, Transition, UploadEntry,
    UploadRef, UploadStart, VersionEntry, VersionKind, VersionStart, caused_by,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use transition::{can_transition, transition_all};

/// How often a gateway checks for buckets that are due, unless a settings change wakes it.
const POLL_INTERVAL: Duration = Duration::from_mins(10);
/// The pause before a round with deferred expirations is repeated. It doubles each time, up to `MAX_DOUBLINGS` times.
const INITIAL_REPEAT_DELAY: Duration = Duration::from_secs(15);
const MAX_DOUBLINGS: u32 = 8;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Removals and transitions between two throttle pauses.
const BATCH_SIZE: usize = 50;
const PAUSED: &str = "lifecycle rules are paused, because a gateway was removed: see `hayloft review`";

/// The lease record of a bucket's latest round. Gateways of release 0.2 read and write it too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RoundRecord {
    /// Days since the Unix epoch.
    day: u64,
    /// The hash of the rules that the round applies.
    rules: String,
    seen_ms: u64,
    done: bool,
    /// The number of expirations that the last complete round deferred. Reported in the replication status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deferred: Option<u64>,
    /// The number of consecutive rounds that deferred expirations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    repeats: Option<u32>,
}

impl LeaseRecord for RoundRecord {
    const TTL: Duration = Duration::from_hours(1);
    const RENEW_INTERVAL: Duration = Duration::from_mins(15);

    fn renewed_ms(&self) -> u64 {
        self.seen_ms
    }

    fn set_renewed_ms(&mut self, now_ms: u64) {
        self.seen_ms = now_ms;
    }
}

/// Counts of a round's removals, transitions to the coded class, and deferred expirations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    objects: u64,
    versions: u64,
    uploads: u64,
    transitions: u64,
    deferred: u64,
}

/// Applies the rules of each bucket that is due. Client requests throttle it.
pub struct LifecycleRules(pub RequestCount);

impl Worker<Gateway> for LifecycleRules {
    type Error = JobError;

    /// The backoff is long, because each retry scans the bucket from its start.
    const BACK_OFF: BackOff = BackOff { first: Duration::from_secs(10), longest: POLL_INTERVAL };

    fn name(&self) -> &'static str {
        "lifecycle"
    }

    fn start_jitter(&self) -> Duration {
        POLL_INTERVAL
    }

    fn wakeup(&self, gateway: &Gateway) -> impl Future<Output = ()> + Send {
        gateway.control.job_setting_changed()
    }

    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let work = buckets::for_each(gateway, report, Lifecycle::NUMBER, |row| {
            self.run_if_due(gateway, report, row)
        })
        .await?;
        Ok(Next::After(if work == Work::Pending { INITIAL_REPEAT_DELAY } else { POLL_INTERVAL }))
    }
}

impl LifecycleRules {
    async fn run_if_due(
        &self,
        gateway: &Arc<Gateway>,
        report: &Report,
        settings: SettingsRow,
    ) -> Result<Work, DomainError> {
        let env = gateway.env();
        let Some(confirmed_ms) = env.confirmed_wall_millis() else {
            let note = "lifecycle rules are not applied until a majority of the storage nodes has reported its clock";
            tracing::warn!("{note}");
            report.notes(vec![note.into()]);
            return Ok(Work::Done);
        };
        if gateway.control.awaits_review(Item::Lifecycle(settings.bucket)).await? {
            report.notes(vec![PAUSED.into()]);
            return Ok(Work::Done);
        }
        let now_ms = env.wall_millis();
        let rules = Hash::of(settings.document(Lifecycle::NUMBER).unwrap_or_default()).to_string();
        let last = Lease::<RoundRecord>::read(&settings, LIFECYCLE_LEASE);
        let (mut deferred, repeats) =
            last.map_or((None, None), |last| (last.record.deferred, last.record.repeats));
        let record = RoundRecord {
            day: confirmed_ms / DAY_MS,
            rules,
            seen_ms: now_ms,
            done: false,
            deferred,
            repeats,
        };
        if is_due(&settings, &record, now_ms) {
            let totals = Box::pin(run(gateway, Throttle::new(env, &self.0), &settings, record)).await?;
            deferred = Some(totals.deferred);
            report.count(totals.objects + totals.versions + totals.uploads + totals.transitions, 0);
            tracing::info!(bucket = %settings.bucket, ?totals, "lifecycle rules applied");
        }
        // Request an early step only if the repeat is due sooner than the next regular poll.
        let repeats_before_next_poll = repeat_pause(repeats.unwrap_or(0)) < POLL_INTERVAL;
        Ok(if deferred > Some(0) && repeats_before_next_poll { Work::Pending } else { Work::Done })
    }
}

fn repeat_pause(repeats: u32) -> Duration {
    INITIAL_REPEAT_DELAY * 2_u32.pow(repeats.saturating_sub(1).min(MAX_DOUBLINGS))
}

/// Whether the round `next` should start. It does if the day or the rules differ from the last round's, if that round's lease expired
/// before it finished, or if its deferred expirations are due for a retry.
fn is_due(settings: &SettingsRow, next: &RoundRecord, now_ms: u64) -> bool {
    Lease::<RoundRecord>::read(settings, LIFECYCLE_LEASE).is_none_or(|last| {
        let is_same = (last.record.day, &last.record.rules) == (next.day, &next.rules);
        let must_repeat =
            last.record.repeats.is_some_and(|repeats| last.age(now_ms) >= repeat_pause(repeats));
        !is_same || if last.record.done { must_repeat } else { !last.is_live(now_ms) }
    })
}

/// A listed version, and whether it is current, noncurrent or an expired delete marker.
type Candidate = (VersionEntry, VersionStatus);

/// The actions that are due for a version. Expiration wins, unless a lock prevents it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Due {
    expiration: bool,
    transition: bool,
    /// Expiration is due, but deferred until the version is replicated.
    is_deferred: bool,
}

/// One round over a bucket.
struct Round<'a> {
    gateway: &'a Arc<Gateway>,
    env: &'a Env,
    bucket: Arc<Bucket>,
    rules: Lifecycle,
    replication: Option<ExpiryGuard>,
    lease: Lease<RoundRecord>,
    throttle: Throttle,
    totals: Totals,
}

async fn run(
    gateway: &Arc<Gateway>,
    throttle: Throttle,
    settings: &SettingsRow,
    record: RoundRecord,
) -> Result<Totals, DomainError> {
    let (env, row) = (gateway.env(), gateway.control.bucket_row(settings.bucket).await?);
    let Some(rules) = gateway.control.settings(row.id).await?.get::<Lifecycle>()? else {
        return Ok(Totals::default());
    };
    if rules.has_transitions() && !gateway.control.has_coding() {
        tracing::warn!(bucket = %row.id, "lifecycle transitions are not applied, because erasure coding is off");
    }
    let bucket = Arc::new(Bucket { name: row.id.to_string(), row });
    let lease = Lease::new(bucket.id(), LIFECYCLE_LEASE, record);
    let replication = ExpiryGuard::new(gateway, &bucket).await?;
    let mut round =
        Round { gateway, env, bucket, rules, replication, lease, throttle, totals: Totals::default() };
    let result = round.run().await;
    if result.is_err()
        && let Err(error) = round.lease.release(gateway).await
    {
        tracing::debug!(%error, "cannot release the lease of a failed lifecycle round; it will expire");
    }
    result.map(|()| round.totals)
}

impl Round<'_> {
    async fn run(&mut self) -> Result<(), DomainError> {
        self.lease.renew(self.gateway).await?;
        caused_by(Cause { operation: Cause::LIFECYCLE.into(), ..Cause::default() }, self.scan_versions())
            .await?;
        if self.rules.aborts_uploads() {
            self.abort_expired_uploads().await?;
        }
        let record = &mut self.lease.record;
        record.done = true;
        record.deferred = Some(self.totals.deferred).filter(|count| *count > 0);
        record.repeats = record.deferred.map(|_| record.repeats.unwrap_or(0).saturating_add(1));
        self.lease.renew(self.gateway).await
    }

    async fn pause(&mut self) -> Result<(), DomainError> {
        self.throttle.pause().await;
        if self.lease.needs_renewal(self.env.wall_millis()) {
            self.lease.renew(self.gateway).await?;
        }
        Ok(())
    }

    async fn scan_versions(&mut self) -> Result<(), DomainError> {
        let (mut classifier, mut start) = (VersionClassifier::default(), VersionStart::Beginning);
        loop {
            let list = ListVersions { start, max: MAX_LIST_PAGE, ..ListVersions::default() };
            let page = self.gateway.objects.list_versions(&self.bucket, list).await?;
            let (mut candidates, mut last) = (Vec::new(), None);
            for listed in page.entries {
                if let Listed::Entry(entry) = listed {
                    last = Some((entry.key.clone(), entry.name));
                    candidates.extend(classifier.observe(entry));
                }
            }
            let next = last.filter(|_| page.next.is_some());
            if next.is_none() {
                candidates.extend(classifier.end());
            }
            self.apply_due(candidates).await?;
            match next {
                Some((key, name)) => start = VersionStart::After(key, name),
                None => return Ok(()),
            }
            self.pause().await?;
        }
    }

    async fn apply_due(&mut self, candidates: Vec<Candidate>) -> Result<(), DomainError> {
        let now_ms = self.env.expiry_millis();
        let mut due = candidates;
        due.retain(|(entry, status)| self.due(entry, *status, None, now_ms) != Due::default());
        while !due.is_empty() {
            let batch = due.drain(..due.len().min(BATCH_SIZE)).collect();
            self.apply(batch, now_ms).await?;
            self.pause().await?;
        }
        Ok(())
    }

    /// Applies the actions that are still due once the tags are known.
    async fn apply(&mut self, batch: Vec<Candidate>, now_ms: u64) -> Result<(), DomainError> {
        if self.gateway.control.awaits_review(Item::Lifecycle(self.bucket.id())).await? {
            return Err(DomainError::BucketState { reason: PAUSED });
        }
        let (round, concurrency) = (&*self, self.throttle.concurrency());
        let confirmed = batch.into_iter().map(|candidate| round.confirm(candidate, now_ms));
        let batch: Vec<(Candidate, Due)> =
            stream::iter(confirmed).buffered(concurrency).try_collect().await?;
        let deferred = batch.iter().filter(|(_, due)| due.is_deferred).count() as u64;
        let (mut latest, mut noncurrent, mut to_transition) = (Vec::new(), Vec::new(), Vec::new());
        for ((entry, status), due) in batch {
            match due {
                Due { expiration: true, .. } if status == VersionStatus::Latest => latest.push(entry),
                Due { expiration: true, .. } => noncurrent.push(((entry, status), due)),
                Due { transition: true, .. } => to_transition.push(entry),
                Due { .. } => {}
            }
        }
        let objects = self.gateway.objects.expire(&self.bucket, latest, concurrency).await?;
        let removals: Vec<_> =
            noncurrent.iter().map(|(candidate, _)| round.remove_version(candidate.clone())).collect();
        let removed: Vec<bool> = stream::iter(removals).buffered(concurrency).try_collect().await?;
        self.totals.objects += objects;
        self.totals.deferred += deferred;
        for (((entry, _), due), is_removed) in noncurrent.into_iter().zip(removed) {
            self.totals.versions += u64::from(is_removed);
            to_transition.extend((due.transition && !is_removed).then_some(entry));
        }
        let results = transition_all(self.gateway, &self.bucket, &to_transition, concurrency).await?;
        self.totals.transitions +=
            results.into_iter().filter(|result| *result == Some(Transition::Coded)).count() as u64;
        Ok(())
    }

    /// Returns false if the version is locked.
    async fn remove_version(&self, (entry, status): Candidate) -> Result<bool, DomainError> {
        let kind = if status == VersionStatus::ExpiredDeleteMarker {
            VersionKind::DeleteMarker
        } else {
            VersionKind::Noncurrent
        };
        match self.gateway.overlay.expire_version(&self.bucket, &entry.key, entry.name, kind).await {
            Err(DomainError::Locked { .. }) => Ok(false),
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
        if self.rules.has_tags() {
            match self.gateway.objects.head_version(&self.bucket, &entry.key, Some(entry.name), None).await {
                Ok(head) => tags = head.metadata().tags().tags,
                Err(DomainError::DeleteMarker { .. }) => {}
                Err(DomainError::NoSuchVersion { .. }) => return Ok(((entry, status), Due::default())),
                Err(error) => return Err(error),
            }
        }
        let mut due = self.due(&entry, status, Some(&tags), now_ms);
        if let Some(guard) = self.replication.as_ref().filter(|_| due.expiration) {
            due.expiration = guard.allows(&entry).await;
            due.is_deferred = !due.expiration;
        }
        Ok(((entry, status), due))
    }

    fn due(&self, entry: &VersionEntry, status: VersionStatus, tags: Option<&[Tag]>, now_ms: u64) -> Due {
        let item_since =
            |since_ms| LifecycleItem { key: &entry.key, size: entry.version.size, tags, since_ms };
        let (rules, written) = (&self.rules, item_since(entry.version.modified_ms));
        let (expiration, transition) = match status {
            VersionStatus::Latest => (rules.expires(&written, now_ms), rules.transitions(&written, now_ms)),
            VersionStatus::Noncurrent { since_ms, newer } => {
                let noncurrent = item_since(since_ms);
                (
                    rules.expires_noncurrent(&noncurrent, newer, now_ms),
                    rules.transitions_noncurrent(&noncurrent, newer, now_ms),
                )
            }
            VersionStatus::ExpiredDeleteMarker => (rules.expires_marker(&written, now_ms), false),
        };
        Due {
            expiration,
            transition: transition && can_transition(entry) && self.gateway.control.has_coding(),
            is_deferred: false,
        }
    }

    async fn abort_expired_uploads(&mut self) -> Result<(), DomainError> {
        let mut start = UploadStart::Beginning;
        loop {
            let now_ms = self.env.expiry_millis();
            let list = ListUploads { start, max: MAX_LIST_PAGE, ..ListUploads::default() };
            let page = self.gateway.objects.list_uploads(&self.bucket, list).await?;
            let mut last = None;
            for listed in page.entries {
                let Listed::Entry(UploadEntry { key, upload, created_ms, .. }) = listed else { continue };
                last = Some((key.clone(), upload));
                let item = LifecycleItem { key: &key, size: 0, tags: None, since_ms: created_ms };
                if self.rules.aborts(&item, now_ms) {
                    let upload = UploadRef { bucket: self.bucket.clone(), key, upload };
                    match self.gateway.objects.abort_upload(&upload).await {
                        Ok(()) => self.totals.uploads += 1,
                        Err(DomainError::NoSuchUpload { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            match last.filter(|_| page.next.is_some()) {
                Some((key, upload)) => start = UploadStart::After(key, upload),
                None => return Ok(()),
            }
            self.pause().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_of_a_release_0_2_gateway_is_respected() {
        let is_due_after = |done: bool, (day, rules): (u64, &str), now_ms| {
            let json = format!(r#"{{"day":7,"rules":"a","seen_ms":1000,"done":{done}}}"#);
            let record: RoundRecord = serde_json::from_str(&json).unwrap();
            assert_eq!(serde_json::to_string(&record).unwrap(), json);
            let mut settings = SettingsRow::default();
            settings.documents.entry(10_000).or_default().value = Some(json.into_bytes().into());
            is_due(&settings, &RoundRecord { day, rules: rules.to_owned(), ..record }, now_ms)
        };
        assert!(!is_due_after(false, (7, "a"), 3_600_999), "the round is running");
        assert!(is_due_after(false, (7, "a"), 3_601_000), "the lease has expired");
        assert!(!is_due_after(true, (7, "a"), 3_601_000), "the round is done");
        assert!(is_due_after(true, (8, "a"), 1000), "a new day has begun");
        assert!(is_due_after(false, (7, "b"), 1000), "the rules have changed");
    }
}
