//! Trims the feeds of all buckets periodically, so that they stay within their retention.
//!
//! Buckets are found by the `FEED` record in their settings. The record stays even after the feed is disabled, because its removal could
//! race with `open_feed` and leave a feed that is never trimmed. Keeping it costs only one read in each round.

use super::options::Options;
use crate::buckets::{self, JobError, Work};
use crate::lease::NodeLease;
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::FEED;
use hayloft_common::worker::{Next, Report, Worker};
use hayloft_gateway_data::control::subscribers::Subscriber;
use hayloft_gateway_data::feed::Shard;
use hayloft_gateway_data::{Control, DomainError, Gateway};
use std::sync::Arc;
use std::time::Duration;

/// Keeps gateways from trimming a bucket at the same moment, which would be safe but wasteful.
const LEASE: &str = "trim";

pub(super) struct FeedTrim(pub(super) Arc<Options>);

impl Worker<Gateway> for FeedTrim {
    type Error = JobError;

    fn name(&self) -> &'static str {
        "feed trim"
    }

    fn start_jitter(&self) -> Duration {
        self.0.trim_interval
    }

    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let visit = |row: SettingsRow| async move {
            let lease = NodeLease { gateway, shard: Shard { bucket: row.bucket, index: 0 }, name: LEASE };
            lease.run_if_free(trim(gateway, &self.0, row.bucket)).await.map(|()| Work::Done)
        };
        buckets::for_each(gateway, report, FEED, visit).await?;
        Ok(Next::After(self.0.trim_interval))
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
