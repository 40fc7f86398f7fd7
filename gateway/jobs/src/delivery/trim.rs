//! Trims the feeds of all buckets periodically, so that they stay within their retention.
//!
//! Buckets are found by the `FEED` record in their settings. The record stays even after the feed is disabled, because its removal could
//! race with `open_feed` and leave a feed that is never trimmed. A feed is skipped while it and its settings are unchanged.

use super::options::Options;
use crate::buckets::{self, JobError, Work};
use crate::lease::NodeLease;
use futures::stream::{self, StreamExt as _};
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::number::FEED;
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::subscribers::Subscriber;
use hayloft_gateway_data::feed::{Cursor, Shard};
use hayloft_gateway_data::invalidation::Mark;
use hayloft_gateway_data::limits::FAN_OUT;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_data::{Control, DomainError, Gateway};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Keeps gateways from trimming a bucket at the same moment, which would be safe but wasteful.
const LEASE: &str = "trim";

/// How soon a new feed is checked for events. Most have none, and then need no round until they change.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct FeedTrim {
    options: Arc<Options>,
    next_round: Mutex<Duration>,
    /// The buckets that were checked. Those that needed no more trimming have their settings and feeds as they were then.
    buckets: Mutex<BTreeMap<BucketId, Option<Trimmed>>>,
}

type Trimmed = (Arc<Settings>, Mark);

impl Worker<Gateway> for FeedTrim {
    type Error = JobError;

    fn name(&self) -> &'static str {
        "feed trim"
    }

    fn start_jitter(&self) -> Duration {
        CHECK_INTERVAL.min(self.options.trim_interval)
    }

    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let (is_round, pause) = (gateway.env().now() >= *self.next_round.lock(), self.start_jitter());
        if !is_round && !gateway.changes.is_available() {
            return Ok(Next::After(pause));
        }
        let (mut all, mut checks) = (buckets::with_setting(gateway, report, FEED).await?, Vec::new());
        for settings in all.iter().filter(|settings| !self.buckets.lock().contains_key(&settings.row.bucket))
        {
            checks.push(self.check(gateway, settings.clone()));
        }
        // A feed whose check fails is left to the round, which reports the error.
        stream::iter(checks).buffer_unordered(2 * FAN_OUT).count().await;
        if is_round {
            self.buckets
                .lock()
                .retain(|id, _| all.is_empty() || all.binary_search_by_key(id, |it| it.row.bucket).is_ok());
            all.retain(|settings| !self.is_trimmed(settings));
            buckets::visit_all(gateway, report, all, |settings| self.visit(gateway, settings)).await?;
            *self.next_round.lock() = gateway.env().now() + self.options.trim_interval;
        }
        Ok(Next::After(pause))
    }
}

impl FeedTrim {
    /// The first round is at a random time, so that gateways which start together spread out.
    pub(super) fn new(env: &Env, options: Arc<Options>) -> Self {
        let first_round =
            env.now() + options.trim_interval.mul_f64((env.random_u64() % 1024) as f64 / 1024.0);
        Self { options, next_round: Mutex::new(first_round), buckets: Mutex::default() }
    }

    fn is_trimmed(&self, settings: &Settings) -> bool {
        let buckets = self.buckets.lock();
        matches!(buckets.get(&settings.row.bucket), Some(Some((then, mark))) if then.row == settings.row && mark.is_unchanged())
    }

    /// Counts a bucket as trimmed if its feeds have no events.
    async fn check(&self, gateway: &Gateway, settings: Arc<Settings>) -> Result<(), DomainError> {
        let bucket = settings.row.bucket;
        self.buckets.lock().insert(bucket, None);
        let row = gateway.control.cached_bucket_row(bucket).await?;
        let mark = gateway.changes.mark_feeds(Shard::all(&row));
        let backlogs =
            all(Shard::all(&row).map(|shard| gateway.feed.backlog(shard, Cursor::default(), 1)).collect());
        if backlogs.await?.iter().all(|backlog| backlog.events == 0) {
            self.buckets.lock().insert(bucket, Some((settings, mark)));
        }
        Ok(())
    }

    async fn visit(&self, gateway: &Gateway, settings: Arc<Settings>) -> Result<Work, DomainError> {
        let bucket = settings.row.bucket;
        let mark = gateway.changes.mark_feeds(Shard::all(&*gateway.control.cached_bucket_row(bucket).await?));
        let work = async {
            trim(gateway, &self.options, bucket).await?;
            self.buckets.lock().insert(bucket, Some((settings, mark)));
            Ok(())
        };
        let lease = NodeLease { gateway, shard: Shard { bucket, index: 0 }, name: LEASE };
        lease.run_if_free(work).await.map(|()| Work::Done)
    }
}

async fn trim(gateway: &Gateway, options: &Options, bucket: BucketId) -> Result<(), DomainError> {
    let row = gateway.control.bucket_row(bucket).await?;
    for shard in Shard::all(&row) {
        // Reread the subscribers for each shard, because a stale list would miss a new subscriber.
        let settings = gateway.control.read_settings(bucket).await?;
        let Some(record) = settings.feed_record()? else { return Ok(()) };
        let names: Vec<String> =
            Control::subscribers_of(&settings.row)?.iter().map(Subscriber::name).collect();
        gateway.feed.trim(shard, &names, options.retention.unwrap_or(record.retention())).await?;
    }
    Ok(())
}
