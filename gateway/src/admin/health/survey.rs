//! Reads the state of the subscribers of change feeds, and keeps the last result for health, metrics and alerts.
//!
//! A survey only reads, and runs only while something asks for its result.

use crate::data::{Control, DomainError, Gateway};
use crate::http::date;
use crate::jobs::delivery::{self, SubscriberKind, SubscriberState, replicate};
use crate::limits::FAN_OUT;
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::FEED;
use hayloft_common::schema::setting::{FeedRecord, Replication, Targets};
use hayloft_proto::admin::{self as api, BucketFeed, FeedSubscriber, ReplicationProgress};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// After a survey, the next one waits at least this many times as long as it took.
const PAUSE_FACTOR: u32 = 10;

/// A bucket's first global alias, or else its id.
pub(crate) fn bucket_name(row: &BucketRow) -> String {
    row.names().into_iter().next().unwrap_or_else(|| row.id.to_string())
}

pub(crate) fn feed_record(settings: &SettingsRow) -> Result<FeedRecord, DomainError> {
    let damaged = |e| DomainError::Damaged { detail: format!("the limits of the bucket's feed: {e}") };
    settings
        .document(FEED)
        .map_or_else(|| Ok(FeedRecord::default()), |json| serde_json::from_slice(json).map_err(damaged))
}

/// The feed of one bucket. `now_ms` is the cluster's time.
pub(crate) async fn bucket_feed(
    gateway: &Gateway,
    id: BucketId,
    targets: &Targets,
    now_ms: u64,
) -> Result<BucketFeed, DomainError> {
    let row = gateway.control.bucket_row(id).await?;
    // Reading the row has just refreshed them.
    let settings = gateway.control.settings(id).await?;
    let retention = feed_record(&settings.row)?.retention();
    let replication = settings.get::<Replication>()?.map(|setting| {
        let status = replicate::status(&settings);
        ReplicationProgress {
            remote_bucket: setting.destination().to_owned(),
            comparing: status.comparison.is_some(),
            compared_objects: status.comparison.map(|comparison| comparison.objects),
            compared_at: status.compared_ms.map(date::iso),
            failed_objects: status.failed,
            failures: status.failures,
            skipped_encrypted: status.skipped_encrypted,
            skipped_versions: status.skipped_versions,
            extra_objects: status.extra,
        }
    });
    let states = delivery::subscriber_states(gateway, &row, &settings.row, targets).await?;
    Ok(BucketFeed {
        bucket_id: id,
        bucket: bucket_name(&row),
        keep_secs: retention.keep_unread.as_secs(),
        max_events: retention.max_events,
        subscribers: states
            .into_iter()
            .map(|state| subscriber(state, replication.as_ref(), now_ms))
            .collect(),
    })
}

fn subscriber(
    state: SubscriberState,
    replication: Option<&ReplicationProgress>,
    now_ms: u64,
) -> FeedSubscriber {
    let age = |ms: u64| now_ms.saturating_sub(ms) / 1000;
    let (kind, replication) = match state.subscriber.kind {
        SubscriberKind::Notification => (api::SubscriberKind::Notification, None),
        SubscriberKind::Replication => (api::SubscriberKind::Replication, replication.cloned()),
    };
    let oldest_secs = state.oldest_ms.map(age);
    // Without its target, a subscriber has no worker to report when the failure began.
    let failing_secs =
        if state.is_allowed { state.failing_since_ms.map(age) } else { oldest_secs.or(Some(0)) };
    FeedSubscriber {
        kind,
        target: state.subscriber.target,
        backlog: state.backlog,
        backlog_capped: state.is_capped,
        oldest_secs,
        failing_secs,
        failing_event: None,
        last_error: state.error,
        lost_events: state.is_lost,
        replication,
    }
}

/// The feeds that have subscribers, by the name of their bucket.
pub(crate) async fn all_feeds(gateway: &Gateway, now_ms: u64) -> Result<Vec<BucketFeed>, DomainError> {
    let mut rows = gateway.control.all_settings().await?;
    rows.retain(|row| !Control::subscribers_of(row).is_ok_and(|subscribers| subscribers.is_empty()));
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let (targets, mut feeds) = (gateway.control.targets().await?, Vec::new());
    for some in rows.chunks(FAN_OUT) {
        let surveyed = some.iter().map(|row| bucket_feed(gateway, row.bucket, &targets, now_ms));
        for (row, feed) in some.iter().zip(futures::future::join_all(surveyed).await) {
            match feed {
                Ok(feed) => feeds.push(feed),
                Err(DomainError::NoSuchBucket { .. }) => {}
                // One bucket must not hide the state of all others.
                Err(error @ DomainError::Damaged { .. }) => {
                    tracing::warn!(bucket = %row.bucket, %error, "cannot read the bucket's feed");
                }
                Err(error) => return Err(error),
            }
        }
    }
    feeds.sort_by(|a, b| a.bucket.cmp(&b.bucket));
    Ok(feeds)
}

/// Runs [`all_feeds`] in the background, one at a time.
#[derive(Default)]
pub(super) struct Survey(Mutex<State>);

#[derive(Default)]
struct State {
    feeds: Option<Arc<[BucketFeed]>>,
    began: Option<Duration>,
    /// The earliest start of the next survey; `Duration::MAX` while one runs.
    next: Duration,
}

impl Survey {
    /// The result of the last survey that succeeded.
    pub(super) fn feeds(&self) -> Option<Arc<[BucketFeed]>> {
        self.0.lock().feeds.clone()
    }

    /// Starts a survey unless one began within `max_age`. The receiver resolves when there is nothing to wait for.
    pub(super) fn start(
        self: &Arc<Self>,
        env: &Env,
        gateway: &Arc<Gateway>,
        now_ms: u64,
        max_age: Duration,
    ) -> oneshot::Receiver<()> {
        let ((done, surveyed), began) = (oneshot::channel(), env.now());
        let mut state = self.0.lock();
        if began < state.next || state.began.is_some_and(|last| began.saturating_sub(last) < max_age) {
            return surveyed;
        }
        (state.began, state.next) = (Some(began), Duration::MAX);
        drop(state);
        let (this, gateway, clock) = (self.clone(), gateway.clone(), env.clone());
        env.spawn("survey the feeds", async move {
            let result = all_feeds(&gateway, now_ms).await;
            let (mut state, now) = (this.0.lock(), clock.now());
            state.next = now;
            match result {
                Ok(mut feeds) => {
                    // The health report names no objects.
                    let subscribers = feeds.iter_mut().flat_map(|feed| &mut feed.subscribers);
                    for replication in subscribers.filter_map(|subscriber| subscriber.replication.as_mut()) {
                        replication.failures.clear();
                    }
                    state.feeds = Some(feeds.into());
                    state.next += now.saturating_sub(began) * PAUSE_FACTOR;
                }
                Err(error) => tracing::debug!(%error, "the feeds could not be surveyed"),
            }
            // The caller may have stopped waiting.
            let _ = done.send(());
        });
        surveyed
    }
}
