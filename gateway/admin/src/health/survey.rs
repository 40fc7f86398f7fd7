//! Reads the state of the subscribers of change feeds, and keeps the last result for health, metrics and alerts.
//!
//! One pass over all feeds is called a survey. Surveys are read-only and run on demand.

use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{Destination, Replication, Targets};
use hayloft_gateway_data::limits::FAN_OUT;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{Control, DomainError, Gateway, bucket_name};
use hayloft_gateway_jobs::delivery::{replicate, subscriber_state};
use hayloft_proto::admin::{BucketFeed, SubscriberKind};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The minimum pause after a successful survey, as a multiple of that survey's duration.
const THROTTLE_FACTOR: u32 = 10;

/// The feed of one bucket. `now_ms` is the cluster's time.
pub(crate) async fn bucket_feed(
    gateway: &Gateway,
    id: BucketId,
    targets: &Targets,
    now_ms: u64,
) -> Result<BucketFeed, DomainError> {
    let row = gateway.control.bucket_row(id).await?;
    // Reading the row has just refreshed the cached settings.
    let settings = gateway.control.settings(id).await?;
    let retention = settings.feed_record()?.unwrap_or_default().retention();
    let rules = settings.get::<Replication>()?;
    let mut states = Vec::new();
    for subscriber in Control::subscribers_of(&settings.row)? {
        states.push(subscriber_state(gateway, &row, subscriber, targets, now_ms));
    }
    let mut subscribers = all(states).await?;
    let replica = subscribers.iter_mut().find(|subscriber| subscriber.kind == SubscriberKind::Replication);
    if let Some((replica, rules)) = replica.zip(rules) {
        let status = replica.replication.insert(replicate::status(&settings, rules.destination()));
        if let Some(Destination::Store(store)) =
            targets.usable_by(rules.target(), id).map(|target| &target.destination)
        {
            status.warnings =
                gateway.overlay.journal(id, &store.bucket(rules.destination())).warnings().await?;
        }
    }
    Ok(BucketFeed {
        bucket_id: id,
        bucket: bucket_name(&row),
        keep_secs: retention.keep_unread.as_secs(),
        max_events: retention.max_events,
        subscribers,
    })
}

/// The feeds that have subscribers, sorted by bucket name.
pub(crate) async fn all_feeds(gateway: &Gateway, now_ms: u64) -> Result<Vec<BucketFeed>, DomainError> {
    let mut rows = gateway.control.all_settings().await?;
    rows.retain(|row| !Control::subscribers_of(row).is_ok_and(|subscribers| subscribers.is_empty()));
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let (targets, mut feeds) = (gateway.control.targets().await?, Vec::new());
    for batch in rows.chunks(FAN_OUT) {
        let surveyed = batch.iter().map(|row| bucket_feed(gateway, row.bucket, &targets, now_ms));
        for (row, feed) in batch.iter().zip(futures::future::join_all(surveyed).await) {
            match feed {
                Ok(feed) => feeds.push(feed),
                Err(DomainError::NoSuchBucket { .. }) => {}
                // Skip a bucket with damaged settings, so that the other feeds are still reported.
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
    started: Option<Duration>,
    /// The earliest start of the next survey; `Duration::MAX` while one runs.
    next: Duration,
}

impl Survey {
    /// The result of the last survey that succeeded.
    pub(super) fn feeds(&self) -> Option<Arc<[BucketFeed]>> {
        self.0.lock().feeds.clone()
    }

    /// Starts a survey unless one began within `max_age`. The receiver resolves when it ends, or at once if none was started.
    pub(super) fn start(
        self: &Arc<Self>,
        env: &Env,
        gateway: &Arc<Gateway>,
        now_ms: u64,
        max_age: Duration,
    ) -> oneshot::Receiver<()> {
        let ((done, surveyed), started) = (oneshot::channel(), env.now());
        let mut state = self.0.lock();
        if started < state.next || state.started.is_some_and(|last| started.saturating_sub(last) < max_age) {
            return surveyed;
        }
        (state.started, state.next) = (Some(started), Duration::MAX);
        drop(state);
        let (this, gateway, clock) = (self.clone(), gateway.clone(), env.clone());
        env.spawn("survey the feeds", async move {
            let result = all_feeds(&gateway, now_ms).await;
            let (mut state, now) = (this.0.lock(), clock.now());
            state.next = now;
            match result {
                Ok(mut feeds) => {
                    // Drop the per-object failures, because the health report must not reveal object keys.
                    let subscribers = feeds.iter_mut().flat_map(|feed| &mut feed.subscribers);
                    for replication in subscribers.filter_map(|subscriber| subscriber.replication.as_mut()) {
                        replication.failures.clear();
                    }
                    state.feeds = Some(feeds.into());
                    state.next += now.saturating_sub(started) * THROTTLE_FACTOR;
                }
                Err(error) => tracing::debug!(%error, "the feeds could not be surveyed"),
            }
            // The caller may have stopped waiting.
            let _ = done.send(());
        });
        surveyed
    }
}
