//! Applies lifecycle rules: expires objects, noncurrent versions, delete markers and incomplete uploads, and moves versions to the
//! erasure-coded storage class. Also converts whole buckets to that class on request (`conversion`).
//!
//! Once a day, and when the rules change, one gateway scans what the rules of a bucket can match (`scan`), under a lease (`record`). That
//! is a *round*. Concurrent rounds only waste effort: every removal is conditional on the version being unchanged, and object locks apply as
//! for any client. A round is throttled while clients are active. The expiration of a version is deferred until it has been replicated, and
//! a round that deferred any is repeated with backoff.
//!
//! Most buckets have nothing due on most days. A *probe* finds that out for a small bucket without a lease, and so without a write. After
//! a probe or a round, the bucket is left alone until its objects change or something in it is due.

mod classify;
mod conversion;
mod record;
mod round;
mod scan;
mod throttle;
mod transition;

pub use conversion::Converter;
pub use record::lag;
pub use throttle::RequestCount;
pub(crate) use throttle::Throttle;

use crate::buckets::{self, JobError, Work};
use crate::delivery::replicate::ExpiryGuard;
use crate::lease::Lease;
use futures::stream::{self, StreamExt as _};
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::setting::number::LIFECYCLE_LEASE;
use hayloft_common::schema::setting::{Lifecycle, Setting as _};
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_data::lifecycle_scans::Scanned;
use hayloft_gateway_data::limits::FAN_OUT;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, Shard, VersioningMode};
use record::{DAY_MS, INITIAL_REPEAT_DELAY, RoundRecord, is_due, repeat_pause};
use round::{PAUSED, Round, Totals};
use scan::Scan;
use std::sync::Arc;
use std::time::Duration;

/// How often a gateway checks for buckets that are due, unless a settings change wakes it.
const POLL_INTERVAL: Duration = Duration::from_mins(10);
/// The most entries that a probe lists. Every gateway probes, so a larger bucket is left to the one with the lease.
const PROBE_ENTRIES: usize = 100;

/// Applies the rules of each bucket that is due. Client requests throttle it.
pub struct LifecycleRules(pub RequestCount);

/// One step of the worker.
struct Step<'a> {
    gateway: &'a Arc<Gateway>,
    report: &'a Report,
    request_count: &'a RequestCount,
}

impl Worker<Gateway> for LifecycleRules {
    type Error = JobError;

    /// The backoff is long, because each retry scans the bucket from its start.
    const BACK_OFF: BackOff = BackOff { first: Duration::from_secs(10), longest: POLL_INTERVAL };

    fn name(&self) -> &'static str {
        "lifecycle"
    }

    fn start_jitter(&self) -> Duration {
        Duration::from_mins(1)
    }

    fn wakeup(&self, gateway: &Gateway) -> impl Future<Output = ()> + Send {
        gateway.control.job_setting_changed()
    }

    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let step = Step { gateway, report, request_count: &self.0 };
        let all = buckets::with_setting(gateway, report, Lifecycle::NUMBER).await?;
        gateway
            .lifecycle_scans
            .lock()
            .retain(|id, _| all.binary_search_by_key(id, |settings| settings.row.bucket).is_ok());
        if !all.is_empty() {
            gateway.changes.synchronize().await;
        }
        let mut probes = Vec::new();
        for settings in &all {
            if let Some(record) = step.due_round(settings) {
                probes.push(step.probe(settings, record));
            }
        }
        // A failed probe is followed by a round, which reports the error.
        stream::iter(probes).buffer_unordered(2 * FAN_OUT).count().await;
        let work = buckets::visit_all(gateway, report, all, |settings| step.run_if_due(settings)).await?;
        Ok(Next::After(if work == Work::Pending { INITIAL_REPEAT_DELAY } else { POLL_INTERVAL }))
    }
}

impl<'a> Step<'a> {
    /// The record of the round that is due, if one is. Sends no request.
    fn due_round(&self, settings: &Settings) -> Option<RoundRecord> {
        let (env, row) = (self.gateway.env(), &settings.row);
        let (today, now_ms) = (env.confirmed_wall_millis()? / DAY_MS, env.wall_millis());
        let rules = Hash::of(row.document(Lifecycle::NUMBER)?).to_string();
        let has_nothing_due = self.gateway.lifecycle_scans.lock().get(&row.bucket).is_some_and(|scanned| {
            (&scanned.rules, scanned.has_coding) == (&rules, self.gateway.control.has_coding())
                && (scanned.days.start == today
                    || scanned.days.contains(&today) && scanned.objects.is_unchanged())
        });
        if has_nothing_due && !is_unsettled(settings) {
            return None;
        }
        Some(RoundRecord::next(row, today, rules, now_ms)).filter(|record| is_due(row, record, now_ms))
    }

    /// Begins a scan, and the [`Scanned`] that is remembered once it has finished.
    fn begin_scan(
        &self,
        row: BucketRow,
        settings: &Settings,
        record: &RoundRecord,
    ) -> Result<(Scan<'a>, Scanned), DomainError> {
        let (objects, has_coding) =
            (self.gateway.changes.mark_objects(Shard::all(&row)), self.gateway.control.has_coding());
        let rules = settings.get::<Lifecycle>()?.unwrap_or(Lifecycle { rules: Vec::new() });
        let has_versions = settings.versioning_mode()? != VersioningMode::Unversioned;
        let bucket = Arc::new(Bucket { name: row.id.to_string(), row });
        let scanned =
            Scanned { rules: record.rules.clone(), has_coding, days: record.day..record.day, objects };
        Ok((Scan::new(self.gateway, bucket, rules, has_versions, record.day), scanned))
    }

    fn finish_scan(&self, scan: &Scan<'_>, mut scanned: Scanned) {
        scanned.days.end = scan.next_due_day;
        self.gateway.lifecycle_scans.lock().insert(scan.bucket.id(), scanned);
    }

    /// Scans a bucket until something is due, or it turns out to be large.
    async fn probe(&self, settings: &Settings, record: RoundRecord) -> Result<(), DomainError> {
        if is_unsettled(settings) {
            return Ok(());
        }
        let row = self.gateway.control.cached_bucket_row(settings.row.bucket).await?;
        let ((mut scan, scanned), mut left) =
            (self.begin_scan(BucketRow::clone(&row), settings, &record)?, PROBE_ENTRIES);
        while !scan.is_finished() {
            let page = Box::pin(scan.next(left, self.gateway.env().expiry_millis())).await?;
            left = left.saturating_sub(page.listed);
            if left == 0 || !page.versions.is_empty() || !page.uploads.is_empty() {
                return Ok(());
            }
        }
        self.finish_scan(&scan, scanned);
        Ok(())
    }

    async fn run_if_due(&self, settings: Arc<Settings>) -> Result<Work, DomainError> {
        let (control, bucket) = (&self.gateway.control, settings.row.bucket);
        if self.gateway.env().confirmed_wall_millis().is_none() {
            let note = "lifecycle rules are not applied until a majority of the storage nodes has reported its clock";
            tracing::warn!("{note}");
            self.report.notes(vec![note.into()]);
            return Ok(Work::Done);
        }
        if control.awaits_review(Item::Lifecycle(bucket)).await? {
            self.report.notes(vec![PAUSED.into()]);
            return Ok(Work::Done);
        }
        let mut last = RoundRecord::stored(&settings.row).unwrap_or_default();
        if self.due_round(&settings).is_some() {
            // The rounds of other buckets may have taken hours, so the rules and the lease are read again.
            let row = control.bucket_row(bucket).await?;
            let settings = control.settings(bucket).await?;
            if let Some(record) = self.due_round(&settings) {
                last.deferred = Some(Box::pin(self.run(row, &settings, record)).await?.deferred);
            }
        }
        // Request an early step only if the repeat is due sooner than the next regular poll.
        let repeats_before_next_poll = repeat_pause(last.repeats.unwrap_or(0)) < POLL_INTERVAL;
        Ok(if last.deferred > Some(0) && repeats_before_next_poll { Work::Pending } else { Work::Done })
    }

    async fn run(
        &self,
        row: BucketRow,
        settings: &Settings,
        record: RoundRecord,
    ) -> Result<Totals, DomainError> {
        let (gateway, bucket) = (self.gateway, row.id);
        let (scan, scanned) = self.begin_scan(row, settings, &record)?;
        if scan.rules.has_transitions() && !scanned.has_coding {
            tracing::warn!(%bucket, "lifecycle transitions are not applied, because erasure coding is off");
        }
        let mut round = Round {
            gateway,
            replication: ExpiryGuard::new(gateway, &scan.bucket).await?,
            scan,
            lease: Lease::new(bucket, LIFECYCLE_LEASE, record),
            throttle: Throttle::new(gateway.env(), self.request_count),
            totals: Totals::default(),
        };
        round.run().await?;
        self.finish_scan(&round.scan, scanned);
        let totals = round.totals;
        self.report.count(totals.objects + totals.versions + totals.uploads + totals.transitions, 0);
        tracing::info!(%bucket, ?totals, "lifecycle rules applied");
        Ok(totals)
    }
}

fn is_unsettled(settings: &Settings) -> bool {
    RoundRecord::stored(&settings.row).is_some_and(|last| last.is_unsettled())
}
