//! The change feed client: watermarks, subscriber cursors, leases, and the state shared by this gateway's writers.

use super::dates::TimestampAllocator;
use crate::error::DomainError;
use crate::invalidation::Tracker;
use crate::store::feed::Pages;
use crate::store::{Store, row_bytes};
use hayloft_common::boxed;
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::planted::PlantedBugs;
use hayloft_common::schema::feed::{Cursor, FeedEntry, FeedRow, Watermarks};
use hayloft_common::schema::setting::Retention;
use hayloft_common::schema::{ObjectRow, TableId, placement_hash_of};
use hayloft_proto::message::feed::{LeaseAction, LeaseState, ReadEvents, Shard, UseLease};
use hayloft_proto::message::table::{ReadRow, RowBytes, WriteMode};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// A reader's delay before it fences a timestamp (closes the feed up to it). A write in flight for longer needs a second round trip.
const FENCE_DELAY: Duration = Duration::from_secs(1);

/// The feeds of all buckets. A gateway has one instance.
pub struct Feed {
    pub(super) env: Env,
    pub(super) store: Arc<dyn Store>,
    pub(super) changes: Arc<Tracker>,
    pub(super) planted: PlantedBugs,
    /// A timestamp allocator for each shard whose feed was open at this gateway's last write.
    pub(super) dates: Mutex<BTreeMap<Shard, TimestampAllocator>>,
    /// The state of each feed when this gateway last trimmed it.
    pub(super) trimmed: Mutex<BTreeMap<Shard, TrimInputs>>,
    pub(super) fence_delay: Mutex<Duration>,
    /// Identifies this process as the holder of leases.
    holder: OnceLock<u64>,
}

/// The inputs of a trim. If they have not changed, the scan of events is skipped, so that idle disks can spin down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TrimInputs {
    pub(super) newest: u64,
    /// The timestamp up to which all subscribers have read.
    pub(super) read: u64,
    pub(super) retention: Retention,
}

/// The merged watermarks of all replies, and the newest event timestamp in any of them.
pub(super) fn merged_watermarks(pages: &Pages) -> (Watermarks, u64) {
    pages.pages.iter().fold((Watermarks::default(), 0), |(marks, newest), (_, page)| {
        (marks.merged(page.marks), newest.max(page.newest))
    })
}

/// The request that reads an object's row.
pub(crate) fn read_object(shard: Shard, key: &str) -> ReadRow {
    ReadRow {
        table: TableId::Object,
        partition_key: shard.partition_key(),
        sort_key: ObjectRow::current_key(key),
    }
}

pub(super) fn feed_row(shard: Shard, entry: FeedEntry) -> RowBytes {
    row_bytes(&FeedRow { bucket: shard.bucket, shard: shard.index, entry })
}

pub(super) fn decode(bytes: &[u8]) -> Result<FeedRow, DomainError> {
    codec::decode(bytes).map_err(|error| DomainError::Damaged { detail: error.to_string() })
}

impl Feed {
    pub(crate) fn new(env: Env, store: Arc<dyn Store>, changes: Arc<Tracker>, planted: PlantedBugs) -> Self {
        let (dates, trimmed, fence_delay) = (Mutex::default(), Mutex::default(), Mutex::new(FENCE_DELAY));
        Self { env, store, changes, planted, dates, trimmed, fence_delay, holder: OnceLock::new() }
    }

    /// For tests: a shorter delay makes more events arrive behind the fence.
    pub fn set_fence_delay(&self, delay: Duration) {
        *self.fence_delay.lock() = delay;
    }

    /// Opens the feed if it is closed. Every write that begins after this returns has an event after the returned cursor. Two round trips.
    #[boxed]
    pub async fn open(&self, shard: Shard) -> Result<Cursor, DomainError> {
        self.open_above(shard, Watermarks::default()).await
    }

    /// As [`Feed::open`], for a caller that has seen watermarks which may have reached only a minority of replicas.
    pub(super) async fn open_above(&self, shard: Shard, seen: Watermarks) -> Result<Cursor, DomainError> {
        let (marks, newest) = self.raise(shard, seen).await?;
        // An odd generation means open. Write it even if the feed appears open, because it may be open on only a minority of replicas.
        let raised = Watermarks { generation: marks.generation | 1, fence: marks.fence.max(newest), ..marks };
        self.raise(shard, raised).await?;
        Ok(Cursor { generation: raised.generation, date: raised.fence })
    }

    /// A subscriber's stored cursor. One round trip.
    #[boxed]
    pub async fn cursor(&self, shard: Shard, subscriber: &str) -> Result<Option<Cursor>, DomainError> {
        let rows = self.read_rows(shard, FeedRow::cursor_key(subscriber)).await?;
        let cursors = rows.into_iter().flatten().filter_map(|row| match row.entry {
            FeedEntry::Cursor { cursor, .. } => Some(cursor),
            _ => None,
        });
        Ok(cursors.max())
    }

    /// Raises a subscriber's stored cursor. One round trip.
    #[boxed]
    pub async fn advance(&self, shard: Shard, subscriber: &str, cursor: Cursor) -> Result<(), DomainError> {
        let row = feed_row(shard, FeedEntry::Cursor { subscriber: subscriber.to_owned(), cursor });
        self.store.write_rows(placement_hash_of(&shard.partition_key()), WriteMode::Merge, vec![row]).await?;
        Ok(())
    }

    /// Sends a lease request to the storage node that manages the lease. Background jobs call this through `jobs::lease`.
    #[boxed]
    pub async fn use_lease(
        &self,
        shard: Shard,
        name: &str,
        action: LeaseAction,
    ) -> Result<LeaseState, DomainError> {
        let holder = *self.holder.get_or_init(|| self.env.random_u64());
        Ok(self.store.feeds().use_lease(UseLease { shard, name: name.to_owned(), holder, action }).await?)
    }

    /// Advances the watermarks on a write quorum. Returns the highest watermarks and the newest event timestamp on those nodes.
    pub(super) async fn raise(
        &self,
        shard: Shard,
        raise: Watermarks,
    ) -> Result<(Watermarks, u64), DomainError> {
        let read = ReadEvents { shard, raise, after: raise.fence, limit: 1 };
        Ok(merged_watermarks(&self.store.feeds().read_events(read).await?))
    }

    /// Reads the watermarks of each node of a read quorum. A node whose release predates change feeds counts as having none.
    pub(super) async fn read_watermarks(&self, shard: Shard) -> Result<Vec<Watermarks>, DomainError> {
        let rows = self.read_rows(shard, FeedRow::WATERMARKS_KEY.to_vec()).await?;
        Ok(rows.iter().map(|row| row.as_ref().and_then(FeedRow::watermarks).unwrap_or_default()).collect())
    }

    async fn read_rows(&self, shard: Shard, sort_key: Vec<u8>) -> Result<Vec<Option<FeedRow>>, DomainError> {
        let read = ReadRow { table: TableId::Feed, partition_key: shard.partition_key(), sort_key };
        let replies = self.store.read_row(read).await?.all;
        replies.iter().map(|row| row.as_deref().map(decode).transpose()).collect()
    }
}
