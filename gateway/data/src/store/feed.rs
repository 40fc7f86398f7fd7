//! The change feed interface to the storage nodes: each method is one quorum operation or one wait.

use super::error::{StoreError, to_store_error};
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::id::NodeId;
use hayloft_common::schema::placement_hash_of;
use hayloft_common::stamp::Stamp;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::message::feed::{
    CountEvents, EventCount, LeaseState, ReadEvents, Shard, UseLease, Watched,
};
use hayloft_proto::message::table::{ReadRow, RowBytes, WriteMode, WriteRows, WriteRowsReply};
use hayloft_proto::quorum::feed::{self, WatchSlots};
pub use hayloft_proto::quorum::feed::{Pages, Receipt, Wake};
use hayloft_proto::quorum::{self, Verdict};
use hayloft_proto::transport::body::Body;
use std::sync::Arc;

/// See [`hayloft_proto::quorum::feed::Watch`].
#[async_trait]
pub trait Watch: Send + Sync {
    async fn wait(&mut self, floor: Stamp) -> Wake;
}

#[async_trait]
pub trait FeedStore: Send + Sync {
    /// Writes events without an object's row to a write quorum.
    async fn write_events(&self, shard: Shard, events: Vec<RowBytes>) -> Result<Receipt, StoreError>;

    /// Advances the feed's watermarks on a write quorum, and reads a page of events from the same nodes.
    async fn read_events(&self, read: ReadEvents) -> Result<Pages, StoreError>;

    /// Returns the event count from each node of a read quorum.
    async fn count_events(&self, count: CountEvents) -> Result<Vec<EventCount>, StoreError>;

    /// Reads a row from one node. `None` if it has none or does not answer.
    async fn read_row_at(&self, node: NodeId, read: &ReadRow) -> Option<Vec<u8>>;

    async fn use_lease(&self, request: UseLease) -> Result<LeaseState, StoreError>;

    fn watch(&self, shard: Shard, watched: Watched) -> Box<dyn Watch>;
}

pub(super) struct ClusterFeeds {
    cluster: Arc<Cluster>,
    slots: WatchSlots,
}

impl ClusterFeeds {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self { slots: WatchSlots::new(&cluster), cluster }
    }
}

#[async_trait]
impl Watch for feed::Watch {
    async fn wait(&mut self, floor: Stamp) -> Wake {
        Self::wait(self, floor).await
    }
}

#[async_trait]
impl FeedStore for ClusterFeeds {
    async fn write_events(&self, shard: Shard, events: Vec<RowBytes>) -> Result<Receipt, StoreError> {
        let write = WriteRows { mode: WriteMode::Merge, rows: Vec::new(), events };
        let (placement, accept) =
            (placement_hash_of(&shard.partition_key()), |_: &WriteRowsReply| Verdict::Accept);
        let replies = quorum::write(&self.cluster, placement, write, Bytes::new(), accept)
            .await
            .map_err(to_store_error)?;
        Ok(replies.iter().map(|reply| reply.feed).collect())
    }

    async fn read_events(&self, read: ReadEvents) -> Result<Pages, StoreError> {
        feed::read_events(&self.cluster, read).await.map_err(to_store_error)
    }

    async fn count_events(&self, count: CountEvents) -> Result<Vec<EventCount>, StoreError> {
        let placement = placement_hash_of(&count.shard.partition_key());
        let replies = quorum::read(&self.cluster, placement, count).await.map_err(to_store_error)?;
        Ok(replies.into_iter().map(|(_, count)| count).collect())
    }

    async fn read_row_at(&self, node: NodeId, read: &ReadRow) -> Option<Vec<u8>> {
        let reply = self.cluster.call(node, read, Body::empty(), CALL_DEADLINE).await;
        let (reply, _) = reply
            .inspect_err(|error| tracing::debug!(node = %node.short(), %error, "cannot read a row"))
            .ok()?;
        reply.row.map(serde_bytes::ByteBuf::into_vec)
    }

    async fn use_lease(&self, request: UseLease) -> Result<LeaseState, StoreError> {
        feed::use_lease(&self.cluster, &request).await.map_err(to_store_error)
    }

    fn watch(&self, shard: Shard, watched: Watched) -> Box<dyn Watch> {
        Box::new(feed::Watch::new(self.cluster.clone(), self.slots.clone(), shard, watched))
    }
}
