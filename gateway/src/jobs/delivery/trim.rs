//! Trims the feeds of all buckets periodically, so that they stay within their retention.
//!
//! The record `FEED`, by which a bucket is found, is never removed. Its removal could overwrite a concurrent `open_feed` and leave
//! a feed that is never trimmed, whereas a fenced feed costs one read in each round.

use super::options::Options;
use crate::data::control::subscribers::Subscriber;
use crate::data::feed::{LEASE_RENEWAL, Shard};
use crate::data::{Control, DomainError, Gateway};
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::FeedRecord;
use hayloft_common::schema::setting::number::FEED;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::time::sleep;

/// Keeps gateways from trimming a bucket at the same moment, which would be safe but wasteful.
const LEASE: &str = "trim";

pub(super) async fn run(gateway: Arc<Gateway>, env: Env, options: Arc<Options>) -> Infallible {
    // The first round is at a random time, so that gateways spread out and one that restarts often still trims.
    sleep(options.trim_interval.mul_f64((env.random_u64() % 1024) as f64 / 1024.0)).await;
    loop {
        match gateway.control.all_settings().await {
            Ok(rows) => {
                let buckets: Vec<_> = rows
                    .into_iter()
                    .filter(|row| row.document(FEED).is_some())
                    .map(|row| row.bucket)
                    .collect();
                for bucket in buckets {
                    if let Err(error) = trim_under_lease(&gateway, &options, bucket).await {
                        tracing::warn!(%bucket, %error, "cannot trim the bucket's change feed; will retry");
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "cannot find the change feeds to trim; will retry"),
        }
        sleep(options.trim_interval).await;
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
    let row = match gateway.control.bucket_row(bucket).await {
        Ok(row) => row,
        // Deleting a bucket fences its feed.
        Err(DomainError::NoSuchBucket { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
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
