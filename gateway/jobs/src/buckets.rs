//! Runs a job on each bucket that has a given setting, so that one bucket's failure does not stop the others.

use hayloft_common::worker::{Host as _, Report};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::{DomainError, DomainResult, Freshness, Gateway};
use std::sync::Arc;

/// A failed step of a job on buckets.
#[derive(Debug, thiserror::Error)]
#[error("{subject}: {error}")]
pub struct JobError {
    subject: String,
    pub error: DomainError,
}

/// Whether a job should continue without its usual pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Done,
    Pending,
}

/// Turns a retryable error into `Ok(None)`. An unavailable cluster is recorded as a note instead of a job error, because the health check
/// already reports it.
pub(super) fn unless_unavailable<T>(report: &Report, result: DomainResult<T>) -> DomainResult<Option<T>> {
    match result {
        Err(error) if error.is_retryable() => {
            report.notes(vec![format!("waiting for the cluster: {error}")]);
            Ok(None)
        }
        result => {
            report.notes(Vec::new());
            result.map(Some)
        }
    }
}

/// The cached settings of the buckets that have the setting `setting_id`. Empty while the cluster is unavailable.
pub(super) async fn with_setting(
    gateway: &Gateway,
    report: &Report,
    setting_id: u16,
) -> Result<Vec<Arc<Settings>>, JobError> {
    let all = unless_unavailable(report, gateway.control.settings_listing(Freshness::Reported).await);
    let all =
        all.map_err(|error| JobError { subject: "the buckets' settings".into(), error })?.unwrap_or_default();
    Ok(all.values().filter(|settings| settings.row.document(setting_id).is_some()).cloned().collect())
}

/// As [`visit_all`], for the buckets that have the setting `setting_id`. A visit that finds no work in the settings must send no request.
pub(super) async fn for_each<F: Future<Output = DomainResult<Work>>>(
    gateway: &Gateway,
    report: &Report,
    setting_id: u16,
    visit: impl Fn(Arc<Settings>) -> F,
) -> Result<Work, JobError> {
    visit_all(gateway, report, with_setting(gateway, report, setting_id).await?, visit).await
}

/// Visits buckets in turn. Every failure is counted. The last failure is returned as the step's error, unless the resulting backoff would
/// delay another bucket's pending work.
pub(super) async fn visit_all<F: Future<Output = DomainResult<Work>>>(
    gateway: &Gateway,
    report: &Report,
    all: Vec<Arc<Settings>>,
    visit: impl Fn(Arc<Settings>) -> F,
) -> Result<Work, JobError> {
    let (mut work, mut failures) = (Work::Done, Vec::new());
    for settings in all {
        let id = settings.row.bucket;
        match visit(settings).await {
            Ok(Work::Pending) => work = Work::Pending,
            Ok(Work::Done) | Err(DomainError::NoSuchBucket { .. }) => {}
            Err(error) => {
                let subject = format!("bucket {}", gateway.control.bucket_name(id).await);
                failures.push(JobError { subject, error });
            }
        }
    }
    let last = failures.pop_if(|_| work == Work::Done);
    for error in failures {
        tracing::warn!(%error, "background work failed; retrying");
        report.error(gateway.env().now(), &error);
    }
    last.map_or(Ok(work), Err)
}
