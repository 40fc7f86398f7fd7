//! Opens the change feeds of a bucket, and drains them before the bucket is deleted.

use super::Control;
use super::subscribers::Subscriber;
use crate::error::DomainError;
use crate::feed::{Cursor, Shard};
use crate::rows::all;
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::setting::FeedRecord;
use hayloft_common::schema::setting::number::FEED;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Deleting a bucket waits this long at most for its subscribers, and less if none of them makes progress for `STALL_TIMEOUT`.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
const STALL_TIMEOUT: Duration = Duration::from_secs(6);
const DRAIN_INTERVAL: Duration = Duration::from_millis(250);

impl Control {
    /// Opens the feeds of all index shards, and returns their present positions. Stores the `FeedRecord` first: a feed without one
    /// would never be trimmed.
    #[boxed]
    pub async fn open_feed(&self, bucket: BucketId) -> Result<Vec<Cursor>, DomainError> {
        let (row, settings) = tokio::try_join!(self.bucket_row(bucket), self.read_settings(bucket))?;
        if settings.row.document(FEED).is_none() {
            self.set_record(bucket, FEED, &FeedRecord::default()).await?;
        }
        all(Shard::all(&row).map(|shard| self.rows.feed.open(shard)).collect()).await
    }

    /// Gives the subscribers of a bucket that is about to be deleted a short time to finish, because clients usually empty a bucket just before they
    /// delete it. A notification target that is down must not prevent the deletion. Returns whether there are any subscribers.
    pub(crate) async fn drain_feed(&self, bucket: &BucketRow) -> Result<bool, DomainError> {
        // If the settings cannot be parsed, no delivery is running, so there is nothing to wait for.
        let subscribers = Self::subscribers_of(&self.read_settings(bucket.id).await?.row).unwrap_or_default();
        if !timeout(DRAIN_TIMEOUT, self.await_delivery(bucket, &subscribers)).await.unwrap_or(Ok(false))? {
            tracing::warn!(bucket = %bucket.id, "the bucket is being deleted with undelivered events, which are dropped");
        }
        Ok(!subscribers.is_empty())
    }

    /// Returns true once all subscribers have received all events, or false once they have stalled.
    async fn await_delivery(
        &self,
        bucket: &BucketRow,
        subscribers: &[Subscriber],
    ) -> Result<bool, DomainError> {
        let feed = &self.rows.feed;
        let lagging_cursor = |(shard, name): (Shard, String)| async move {
            let cursor = feed.cursor(shard, &name).await?.unwrap_or_default();
            Ok::<_, DomainError>((feed.backlog(shard, cursor, 1).await?.events > 0).then_some(cursor))
        };
        let (mut last, mut last_progress) = (Vec::new(), Instant::now());
        while last_progress.elapsed() < STALL_TIMEOUT {
            let mut reads = Vec::new();
            for subscriber in subscribers {
                reads.extend(Shard::all(bucket).map(|shard| lagging_cursor((shard, subscriber.name()))));
            }
            let cursors = all(reads).await?;
            if cursors.iter().all(Option::is_none) {
                return Ok(true);
            }
            if cursors != last {
                (last, last_progress) = (cursors, Instant::now());
            }
            sleep(DRAIN_INTERVAL).await;
        }
        Ok(false)
    }
}
