//! Trims the feeds of all buckets periodically, so that they stay within their retention.
//!
//! Buckets are found by the `FEED` record in their settings. The record stays even after the feed is disabled, because its removal could
//! race with `open_feed` and leave a feed that is never trimmed. A feed is skipped while it and its settings are unchanged.

use super::options::Options;
use crate::buckets::{self, JobError, Work};
use crate::lease::NodeLease;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::number::FEED;
use hayloft_common::worker::{Next, Report, Worker};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::subscribers::Subscriber;
use hayloft_gateway_data::feed::Shard;
use hayloft_gateway_data::invalidation::Mark;
use hayloft_gateway_data::{Control, DomainError, Gateway};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Keeps gateways from trimming a bucket at the same moment, which would be safe but wasteful.
const LEASE: &str = "trim";

pub(super) struct FeedTrim {
    options: Arc<Options>,
    /// The settings and the feeds of each bucket at its last trim.
    trimmed: Mutex<BTreeMap<BucketId, (Arc<Settings>, Mark)>>,
}

impl Worker<Gateway> for FeedTrim {
    type Error = JobError;

    fn name(&self) -> &'static str {
        "feed trim"
    }

    fn start_jitter(&self) -> Duration {
        self.options.trim_interval
    }

    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let mut before = std::mem::take(&mut *self.trimmed.lock());
        let mut all = buckets::with_setting(gateway, report, FEED).await?;
        all.retain(|settings| {
            let bucket = settings.row.bucket;
            let same = before
                .remove(&bucket)
                .filter(|(trimmed, mark)| trimmed.row == settings.row && mark.is_unchanged());
            same.map(|same| self.trimmed.lock().insert(bucket, same)).is_none()
        });
        buckets::visit_all(gateway, report, all, |settings| self.visit(gateway, settings)).await?;
        Ok(Next::After(self.options.trim_interval))
    }
}

impl FeedTrim {
    pub(super) fn new(options: Arc<Options>) -> Self {
        Self { options, trimmed: Mutex::default() }
    }

    async fn visit(&self, gateway: &Gateway, settings: Arc<Settings>) -> Result<Work, DomainError> {
        let bucket = settings.row.bucket;
        let mark = gateway.changes.mark_feeds(Shard::all(&*gateway.control.cached_bucket_row(bucket).await?));
        let work = async {
            trim(gateway, &self.options, bucket).await?;
            self.trimmed.lock().insert(bucket, (settings, mark));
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
