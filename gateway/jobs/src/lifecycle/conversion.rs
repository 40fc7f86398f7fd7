//! Converts the existing versions of a bucket to the erasure-coded storage class (`hayloft bucket set-class BUCKET coded --existing`).
//!
//! The worker processes the buckets round-robin, in time slices of a few seconds. Each slice loads the progress record from the bucket's
//! settings, and saves it at the end. Saving renews the lease, and lets any gateway resume the conversion. Transitions are idempotent, so
//! two workers on one bucket only waste effort.

use super::throttle::{RequestCount, Throttle};
use super::transition::{can_transition, transition_all};
use crate::buckets::{self, JobError, Work};
use crate::lease::{Lease, LeaseRecord};
use hayloft_common::env::Env;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::setting::number::CLASS_CONVERSION;
use hayloft_common::schema::setting::{DefaultClass, Setting as _};
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::limits::CONTROL_PROPAGATION;
use hayloft_gateway_data::{
    Bucket, ClassConversion, DomainError, Gateway, ListVersions, Transition, VersionEntry, VersionName,
    VersionStart,
};
use std::sync::Arc;
use std::time::Duration;

/// How often a gateway looks for a conversion that failed, or whose worker has stopped.
const POLL_INTERVAL: Duration = Duration::from_mins(1);
/// Transitions between two throttle pauses.
const BATCH_SIZE: usize = 50;
/// The maximum number of scans. A scan is repeated if it skipped versions.
const MAX_SCANS: u32 = 3;

impl LeaseRecord for ClassConversion {
    const TTL: Duration = Duration::from_mins(1);
    const RENEW_INTERVAL: Duration = Duration::from_secs(5);

    fn renewed_ms(&self) -> u64 {
        self.renewed_ms
    }

    fn set_renewed_ms(&mut self, now_ms: u64) {
        self.renewed_ms = now_ms;
    }
}

/// The background worker that runs class conversions on this gateway.
pub struct Converter {
    id: u64,
    request_count: RequestCount,
}

impl Worker<Gateway> for Converter {
    type Error = JobError;

    fn name(&self) -> &'static str {
        "class conversion"
    }

    fn start_jitter(&self) -> Duration {
        POLL_INTERVAL
    }

    fn wakeup(&self, gateway: &Gateway) -> impl Future<Output = ()> + Send {
        gateway.control.job_setting_changed()
    }

    /// Gives a time slice to each unfinished conversion that no other worker holds.
    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let visit = |settings| self.run_slice(gateway, settings);
        let is_pending = gateway.control.has_coding()
            && buckets::for_each(gateway, report, DefaultClass::NUMBER, visit).await? == Work::Pending;
        Ok(if is_pending { Next::Again } else { Next::After(POLL_INTERVAL) })
    }
}

impl Converter {
    pub fn new(env: &Env, request_count: &RequestCount) -> Self {
        Self { id: env.random_u64(), request_count: request_count.clone() }
    }

    /// Continues the bucket's conversion, unless it is done or another worker holds its lease.
    async fn run_slice(&self, gateway: &Gateway, settings: Arc<Settings>) -> Result<Work, DomainError> {
        let Some(record) = settings.class_conversion()?.filter(|record| !record.is_done) else {
            return Ok(Work::Done);
        };
        let (bucket, now_ms) = (settings.row.bucket, gateway.env().wall_millis());
        let mut lease = Lease::new(bucket, CLASS_CONVERSION, record);
        if lease.record.holder.is_some_and(|holder| holder != self.id) && lease.is_live(now_ms) {
            return Ok(Work::Done);
        }
        let bucket = Bucket { name: bucket.to_string(), row: gateway.control.bucket_row(bucket).await? };
        let previous = lease.record.holder.replace(self.id);
        if previous != Some(self.id) {
            lease.renew(gateway).await?;
        }
        if previous.is_none() {
            // Other gateways may write standard objects until they have seen the new default.
            tokio::time::sleep(CONTROL_PROPAGATION).await;
        }
        let mut slice = TimeSlice {
            gateway,
            bucket: &bucket,
            throttle: Throttle::new(gateway.env(), &self.request_count),
            deadline: gateway.env().now() + ClassConversion::RENEW_INTERVAL,
            progress: &mut lease.record,
        };
        let result = slice.run().await;
        lease.renew(gateway).await?;
        if let ClassConversion { is_done: true, converted, failed, .. } = lease.record {
            tracing::info!(bucket = %bucket.id(), converted, failed, "existing objects converted to the coded class");
        }
        result.map(|()| Work::Pending)
    }
}

/// A few seconds of work on one bucket.
struct TimeSlice<'a> {
    gateway: &'a Gateway,
    bucket: &'a Bucket,
    throttle: Throttle,
    /// The end of the time slice, on the `Env::now` clock.
    deadline: Duration,
    progress: &'a mut ClassConversion,
}

impl TimeSlice<'_> {
    async fn run(&mut self) -> Result<(), DomainError> {
        while !self.progress.is_done && self.gateway.env().now() < self.deadline {
            self.convert_page().await?;
        }
        Ok(())
    }

    /// Converts the next page of versions, or as much of it as the time slice allows.
    async fn convert_page(&mut self) -> Result<(), DomainError> {
        let start = match &self.progress.after {
            Some((key, name)) => VersionStart::After(key.clone(), name.parse()?),
            None => VersionStart::Beginning,
        };
        let list = ListVersions { start, max: MAX_LIST_PAGE, ..ListVersions::default() };
        let page = self.gateway.objects.list_versions(self.bucket, list).await?;
        let position = |entry: &VersionEntry| (entry.key.clone(), entry.name.to_string());
        let until_ms = self.progress.until_ms;
        let due: Vec<VersionEntry> = page
            .items()
            .filter(|entry| can_transition(entry) && entry.version.modified_ms <= until_ms)
            .cloned()
            .collect();
        for batch in due.chunks(BATCH_SIZE) {
            self.convert(batch).await?;
            self.progress.after = batch.last().map(position);
            self.throttle.pause().await;
            if self.gateway.env().now() >= self.deadline {
                return Ok(());
            }
        }
        self.progress.after = page.items().last().filter(|_| page.next.is_some()).map(position);
        if self.progress.after.is_none() {
            self.end_scan();
        }
        self.throttle.pause().await;
        Ok(())
    }

    async fn convert(&mut self, batch: &[VersionEntry]) -> Result<(), DomainError> {
        let results = transition_all(self.gateway, self.bucket, batch, self.throttle.concurrency()).await?;
        for (entry, result) in batch.iter().zip(results) {
            match result {
                Some(Transition::Coded) => {
                    self.progress.converted += 1;
                    self.progress.converted_bytes += entry.version.size;
                }
                Some(Transition::AlreadyCoded) => {}
                // A null version gets a new id when it becomes noncurrent, so it may still exist. Request another scan to find it.
                Some(Transition::Gone) => self.progress.has_skipped |= entry.name == VersionName::Null,
                None => {
                    self.progress.failed += 1;
                    self.progress.has_skipped = true;
                }
            }
        }
        Ok(())
    }

    fn end_scan(&mut self) {
        let progress = &mut *self.progress;
        progress.scans += 1;
        progress.is_done = !progress.has_skipped || progress.scans >= MAX_SCANS;
        if !progress.is_done {
            (progress.has_skipped, progress.failed) = (false, 0);
        }
    }
}
