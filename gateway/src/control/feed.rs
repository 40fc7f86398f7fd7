//! Opens the change feed of a bucket, and records that it has one.

use super::Control;
use crate::error::DomainError;
use crate::feed::{Cursor, Shard};
use crate::rows::all;
use hayloft_common::capability::Capability;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::FeedRecord;
use hayloft_common::schema::setting::number::FEED;

impl Control {
    /// Opens the feeds of all index shards, and returns their present positions. The record comes first, because a feed without one
    /// would never be trimmed.
    pub async fn open_feed(&self, bucket: BucketId) -> Result<Vec<Cursor>, DomainError> {
        let (row, settings) = tokio::try_join!(self.bucket_row(bucket), self.read_settings(bucket))?;
        if settings.row.document(FEED).is_none() {
            self.require(Capability::ChangeFeed)?;
            self.set_record(bucket, FEED, &FeedRecord::default()).await?;
        }
        all(Shard::all(&row).map(|shard| self.rows.feed.open(shard)).collect()).await
    }
}
