//! Reads the state of the subscribers of change feeds, and keeps the last result for health, metrics and alerts.
//!
//! One pass over all feeds is called a survey. Surveys are read-only and run on demand. They skip the feeds that are idle.

use super::facts::LifecycleLag;
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::setting::{Destination, Replication, Targets};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::invalidation::Mark;
use hayloft_gateway_data::{ControlRows, DomainError, Freshness, Gateway, Shard, bucket_name, rows};
use hayloft_gateway_jobs::delivery::{replicate, subscriber_state};
use hayloft_gateway_jobs::lifecycle;
use hayloft_proto::admin::{BucketFeed, SubscriberKind};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The minimum pause after a successful survey, as a multiple of that survey's duration.
const THROTTLE_FACTOR: u32 = 10;
/// A replication worker may fail for this long after the last change of its feed or its settings.
const REPLICATION_SETTLE_MS: u64 = 90_000;

/// The feed of one bucket. `now_ms` is the cluster's time.
pub(crate) async fn bucket_feed(
    gateway: &Gateway,
    id: BucketId,
    targets: &Targets,
    now_ms: u64,
) -> Result<BucketFeed, DomainError> {
    let row = gateway.control.bucket_row(id).await?;
    // Reading the row has just refreshed the cached settings.
    feed_of(gateway, &row, &*gateway.control.settings(id).await?, targets, now_ms).await
}

async fn feed_of(
    gateway: &Gateway,
    row: &BucketRow,
    settings: &Settings,
    targets: &Targets,
    now_ms: u64,
) -> Result<BucketFeed, DomainError> {
    let id = row.id;
    let retention = settings.feed_record()?.unwrap_or_default().retention();
    let rules = settings.get::<Replication>()?;
    let mut states = Vec::new();
    for subscriber in settings.subscribers()? {
        states.push(subscriber_state(gateway, row, subscriber.clone(), targets, now_ms));
    }
    let mut subscribers = rows::all(states).await?;
    let replica = subscribers.iter_mut().find(|subscriber| subscriber.kind == SubscriberKind::Replication);
    if let Some((replica, rules)) = replica.zip(rules) {
        let status = replica.replication.insert(replicate::status(settings, rules.destination()));
        if let Some(Destination::Store(store)) =
            targets.usable_by(rules.target(), id).map(|target| &target.destination)
        {
            status.warnings =
                gateway.overlay.journal(id, &store.bucket(rules.destination())).warnings().await?;
        }
    }
    Ok(BucketFeed {
        bucket_id: id,
        bucket: bucket_name(row),
        keep_secs: retention.keep_unread.as_secs(),
        max_events: retention.max_events,
        subscribers,
    })
}

/// A feed that had nothing to deliver when it was read.
struct IdleFeed {
    feed: BucketFeed,
    read_ms: u64,
    inputs: (Arc<Settings>, Arc<BucketRow>, Arc<Targets>),
    mark: Mark,
    /// Since when the feed and `inputs` are known to be unchanged.
    unchanged_ms: u64,
}

#[derive(Default)]
struct IdleFeeds(Mutex<BTreeMap<BucketId, IdleFeed>>);

impl IdleFeed {
    /// The feed at `now_ms`, unless its replication may have failed without a change that nodes report.
    fn at(&self, now_ms: u64) -> Option<BucketFeed> {
        let is_replicated =
            self.feed.subscribers.iter().any(|subscriber| subscriber.kind == SubscriberKind::Replication);
        let has_settled = self.read_ms.saturating_sub(self.unchanged_ms) >= REPLICATION_SETTLE_MS;
        if is_replicated && !(has_settled && replicate::is_at_rest(&self.inputs.0, now_ms)) {
            return None;
        }
        let mut feed = self.feed.clone();
        for secs in feed.subscribers.iter_mut().filter_map(|subscriber| subscriber.rejected_secs.as_mut()) {
            *secs += now_ms.saturating_sub(self.read_ms) / 1000;
        }
        Some(feed)
    }
}

/// The feeds that have subscribers, sorted by bucket name.
pub(crate) async fn all_feeds(gateway: &Gateway, now_ms: u64) -> Result<Vec<BucketFeed>, DomainError> {
    IdleFeeds::default()
        .all_feeds(gateway, &gateway.control.settings_listing(Freshness::Latest).await?, now_ms)
        .await
}

impl IdleFeeds {
    async fn all_feeds(
        &self,
        gateway: &Gateway,
        all: &ControlRows<Settings>,
        now_ms: u64,
    ) -> Result<Vec<BucketFeed>, DomainError> {
        let control = &gateway.control;
        let subscribed: Vec<_> =
            all.iter().filter(|(_, settings)| !settings.subscribers().is_ok_and(<[_]>::is_empty)).collect();
        let mut before = std::mem::take(&mut *self.0.lock());
        if subscribed.is_empty() {
            return Ok(Vec::new());
        }
        let (targets, buckets, synchronized) = futures::join!(
            control.targets(),
            control.bucket_listing(Freshness::Latest),
            gateway.changes.synchronize()
        );
        let (targets, buckets, mut surveys) = (Arc::new(targets?), buckets?, Vec::new());
        for (id, settings) in subscribed {
            let Some(row) = buckets.get(id) else { continue };
            let is_unchanged = |idle: &IdleFeed| {
                (&idle.inputs.0.row, &idle.inputs.1, &idle.inputs.2) == (&settings.row, row, &targets)
                    && idle.mark.is_unchanged_at(synchronized)
                    && !control.has_open_review()
            };
            let unchanged = before.remove(&row.id).filter(is_unchanged);
            surveys.push(self.survey(
                gateway,
                (settings.clone(), row.clone(), targets.clone()),
                unchanged,
                now_ms,
            ));
        }
        let mut feeds: Vec<BucketFeed> = rows::all(surveys).await?.into_iter().flatten().collect();
        feeds.sort_by(|a, b| a.bucket.cmp(&b.bucket));
        Ok(feeds)
    }

    async fn survey(
        &self,
        gateway: &Gateway,
        inputs: (Arc<Settings>, Arc<BucketRow>, Arc<Targets>),
        unchanged: Option<IdleFeed>,
        now_ms: u64,
    ) -> Result<Option<BucketFeed>, DomainError> {
        let (id, unchanged_ms) = (inputs.1.id, unchanged.as_ref().map_or(now_ms, |idle| idle.unchanged_ms));
        if let Some((feed, idle)) = unchanged.and_then(|idle| Some((idle.at(now_ms)?, idle))) {
            self.0.lock().insert(id, idle);
            return Ok(Some(feed));
        }
        let mark = gateway.changes.mark_feeds(Shard::all(&inputs.1));
        let feed = match Box::pin(feed_of(gateway, &inputs.1, &inputs.0, &inputs.2, now_ms)).await {
            // Skip a bucket with damaged settings, so that the other feeds are still reported.
            Err(error @ DomainError::Damaged { .. }) => {
                tracing::warn!(bucket = %id, %error, "cannot read the bucket's feed");
                return Ok(None);
            }
            feed => feed?,
        };
        if feed
            .subscribers
            .iter()
            .all(|state| state.backlog == 0 && !state.lost_events && state.last_error.is_none())
        {
            self.0
                .lock()
                .insert(id, IdleFeed { feed: feed.clone(), read_ms: now_ms, inputs, mark, unchanged_ms });
        }
        Ok(Some(feed))
    }
}

/// The names of the buckets whose lifecycle rules have fallen behind, with how long their round has taken.
async fn lifecycle_lags(gateway: &Gateway, all: &ControlRows<Settings>, now_ms: u64) -> Vec<LifecycleLag> {
    let mut lags = Vec::new();
    for settings in all.values() {
        if let Some(took) = lifecycle::lag(&settings.row, now_ms) {
            let id = settings.row.bucket;
            lags.push(LifecycleLag { id, bucket: gateway.control.bucket_name(id).await, took });
        }
    }
    lags
}

/// Runs [`all_feeds`] in the background, one at a time.
#[derive(Default)]
pub(super) struct Survey(Mutex<State>, IdleFeeds);

#[derive(Default)]
struct State {
    feeds: Option<Arc<[BucketFeed]>>,
    lifecycle_lags: Vec<LifecycleLag>,
    started: Option<Duration>,
    /// The earliest start of the next survey; `Duration::MAX` while one runs.
    next: Duration,
}

impl Survey {
    /// The result of the last survey that succeeded.
    pub(super) fn feeds(&self) -> Option<Arc<[BucketFeed]>> {
        self.0.lock().feeds.clone()
    }

    pub(super) fn lifecycle_lags(&self) -> Vec<LifecycleLag> {
        self.0.lock().lifecycle_lags.clone()
    }

    async fn run(&self, gateway: &Gateway, now_ms: u64) -> Result<Vec<BucketFeed>, DomainError> {
        let all = gateway.control.settings_listing(Freshness::Latest).await?;
        let lags = lifecycle_lags(gateway, &all, now_ms).await;
        self.0.lock().lifecycle_lags = lags;
        self.1.all_feeds(gateway, &all, now_ms).await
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
            let result = this.run(&gateway, now_ms).await;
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
