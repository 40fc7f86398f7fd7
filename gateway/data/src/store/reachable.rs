//! The [`Store`] for offline reads, which a gateway serves while it is cut off from a quorum. It reads from any reachable replicas, so rows
//! may be stale.
//!
//! All writes are rejected, including read repairs and write-backs, so that no write is ever based on a stale row.

use super::cluster::ClusterStore;
use super::error::to_store_error;
use super::feed::FeedStore;
use super::items::K2vStore;
use super::refusing::{Refusing, no_quorum};
use super::{
    Conditional, EarlyRow, Put, RefPurpose, RefusedWrite, Replies, Store, StoreError, StoredRow, WriteOutcome,
};
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::cas::Wanted;
use hayloft_common::crypt::BlockKey;
use hayloft_common::hash::Hash;
use hayloft_common::layout::ActiveLayout;
use hayloft_common::schema::{BlockEntry, placement_hash_of};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_proto::cluster::Cluster;
use hayloft_proto::message::Message;
use hayloft_proto::message::stale::Stale;
use hayloft_proto::message::table::{
    IndexCounters, ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, RowBytes, WriteMode,
};
use hayloft_proto::quorum::reachable;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::transport::flow_control::{Direction, Flow};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub struct ReachableStore {
    cluster: Arc<Cluster>,
    /// Blocks never change and need no quorum, so they are read through the regular store.
    quorum_store: Arc<ClusterStore>,
}

impl ReachableStore {
    pub fn new(cluster: Arc<Cluster>, quorum_store: Arc<ClusterStore>) -> Self {
        Self { cluster, quorum_store }
    }
}

async fn read<M>(cluster: &Cluster, placement: Hash, message: M) -> Result<Replies<M::Reply>, StoreError>
where
    M: Message + Clone,
    Stale<M>: Message<Reply = M::Reply>,
{
    let all = reachable::read(cluster, placement, &message, &Stale(message.clone()))
        .await
        .map_err(to_store_error)?;
    // Report a write quorum so that callers skip the write-back, which cannot succeed offline.
    Ok(Replies::new(all, true))
}

async fn read_row(cluster: &Cluster, request: ReadRow) -> Result<Replies<StoredRow>, StoreError> {
    Ok(read(cluster, placement_hash_of(&request.partition_key), request).await?.into())
}

/// A row read whose `first` waits for all replies. The replicas are nearby, so returning early would gain little.
struct RowRead {
    cluster: Arc<Cluster>,
    request: ReadRow,
    replies: Option<Replies<StoredRow>>,
}

#[async_trait]
impl EarlyRow for RowRead {
    async fn first(&mut self) -> Result<StoredRow, StoreError> {
        let replies = read_row(&self.cluster, self.request.clone()).await?;
        Ok(self.replies.insert(replies).all.first().cloned().flatten())
    }

    async fn quorum(self: Box<Self>) -> Result<Replies<StoredRow>, StoreError> {
        let Self { cluster, request, replies } = *self;
        match replies {
            Some(replies) => Ok(replies),
            None => read_row(&cluster, request).await,
        }
    }
}

fn map_block_error(error: StoreError) -> StoreError {
    match error {
        StoreError::Unavailable(detail) => StoreError::NoReachableCopy(detail),
        error => error,
    }
}

#[async_trait]
impl Store for ReachableStore {
    fn partition_of(&self, placement: &Hash) -> u16 {
        self.quorum_store.partition_of(placement)
    }

    fn layout(&self) -> Option<Arc<ActiveLayout>> {
        self.quorum_store.layout()
    }

    fn is_encrypted(&self) -> bool {
        self.quorum_store.is_encrypted()
    }

    fn trust(&self) -> Option<&Trust> {
        self.quorum_store.trust()
    }

    fn has_keys(&self) -> bool {
        self.quorum_store.has_keys()
    }

    fn accepts_plaintext(&self) -> bool {
        self.quorum_store.accepts_plaintext()
    }

    fn round_trip(&self, block: &Hash, direction: Direction) -> Option<Duration> {
        self.quorum_store.round_trip(block, direction)
    }

    fn flow(&self) -> Arc<Flow> {
        self.quorum_store.flow()
    }

    fn decides_reads(&self) -> bool {
        false
    }

    fn has_coding(&self) -> bool {
        self.quorum_store.has_coding()
    }

    async fn read_row(&self, request: ReadRow) -> Result<Replies<StoredRow>, StoreError> {
        read_row(&self.cluster, request).await
    }

    fn read_row_early(&self, request: ReadRow) -> Box<dyn EarlyRow> {
        Box::new(RowRead { cluster: self.cluster.clone(), request, replies: None })
    }

    async fn read_range(&self, request: ReadRange) -> Result<Replies<ReadRangeReply>, StoreError> {
        read(&self.cluster, placement_hash_of(&request.partition_key), request).await
    }

    async fn list_keys(&self, request: ListKeys) -> Result<Replies<ListKeysReply>, StoreError> {
        read(&self.cluster, placement_hash_of(&request.partition_key), request).await
    }

    async fn get_block(&self, block: Hash, max: usize) -> Result<Bytes, StoreError> {
        self.quorum_store.get_block(block, max).await.map_err(map_block_error)
    }

    async fn get_decrypted(&self, block: Hash, key: BlockKey, len: usize) -> Result<Bytes, StoreError> {
        self.quorum_store.get_decrypted(block, key, len).await.map_err(map_block_error)
    }

    async fn get_slice(&self, block: BlockEntry, range: Range<usize>) -> Result<Bytes, StoreError> {
        self.quorum_store.get_slice(block, range).await.map_err(map_block_error)
    }

    async fn read_counters(&self, _: Vec<u8>) -> Result<Vec<IndexCounters>, StoreError> {
        Err(no_quorum())
    }

    async fn write_rows(&self, _: Hash, _: WriteMode, _: Vec<RowBytes>) -> Result<WriteOutcome, StoreError> {
        Err(no_quorum())
    }

    async fn put_rows(
        &self,
        _: Hash,
        _: Stamp,
        _: Vec<RowBytes>,
        _: Vec<RowBytes>,
    ) -> Result<Put, StoreError> {
        Err(no_quorum())
    }

    fn conditional(
        &self,
        _: &HybridClock,
        _: ReadRow,
        _: Wanted,
        _: Stamp,
        _: Option<RefusedWrite>,
    ) -> Box<dyn Conditional> {
        Box::new(Refusing)
    }

    async fn put_block(&self, _: Hash, _: RowBytes, _: Bytes) -> Result<(), StoreError> {
        Err(no_quorum())
    }

    async fn refer_blocks(&self, _: Hash, _: Vec<RowBytes>, _: RefPurpose) -> Result<Vec<Hash>, StoreError> {
        Err(no_quorum())
    }

    fn k2v(&self) -> &dyn K2vStore {
        &Refusing
    }

    fn feeds(&self) -> &dyn FeedStore {
        &Refusing
    }
}
