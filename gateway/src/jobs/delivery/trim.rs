//! Trims the feeds of all buckets periodically, so that they stay within their retention.
//!
//! The record `FEED`, by which a bucket is found, is never removed. Its removal could overwrite a concurrent `open_feed` and leave
//! a feed that is never trimmed, whereas a fenced feed costs one read in each round.

use super::options::Options;
use crate::data::control::subscribers::Subscriber;
use crate::data::feed::{LEASE_RENEWAL, Shard};
use crate::data::{Control, DomainError, Gateway};
use crate::jobs::buckets::{self, JobError, Work};
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::FeedRecord;
use hayloft_common::schema::setting::number::FEED;
use hayloft_common::worker::{Next, Report, Worker};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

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
            trim_under_lease(gateway, &self.0, row.bucket).await.map(|()| Work::Done)
        };
        buckets::for_each(gateway, report, FEED, visit).await?;
        Ok(Next::After(self.0.trim_interval))
    }
}

async fn trim_under_lease(gateway: &Gateway, options: &Options, bucket: BucketId) -> Result<(), DomainError> {
    let first = Shard { bucket, index: 0 };
    if !gateway.feed.take_lease(first, LEASE, Vec::new()).await? {
        return Ok(());
    }
    let renew = async {
        loop {
            sleep(LEASE_RENEWAL).await;
            // Trimming continues without the lease, so the result does not matter.
            let _ = gateway.feed.take_lease(first, LEASE, Vec::new()).await;
        }
    };
    let result = tokio::select! { biased;
        result = trim(gateway, options, bucket) => result,
        result = renew => result,
    };
    gateway.feed.release_lease(first, LEASE).await;
    result
}

async fn trim(gateway: &Gateway, options: &Options, bucket: BucketId) -> Result<(), DomainError> {
    let row = gateway.control.bucket_row(bucket).await?;
    for shard in Shard::all(&row) {
        // Read for each shard, because a stale list would miss a new subscriber.
        let settings = gateway.control.read_settings(bucket).await?;
        let Some(json) = settings.row.document(FEED) else { return Ok(()) };
        let damaged = |e| DomainError::Damaged { detail: format!("the limits of the bucket's feed: {e}") };
        let retention = serde_json::from_slice::<FeedRecord>(json).map_err(damaged)?.retention();
        let names: Vec<String> =
            Control::subscribers_of(&settings.row)?.iter().map(Subscriber::name).collect();
        gateway.feed.trim(shard, &names, options.retention.unwrap_or(retention)).await?;
    }
    Ok(())
}
