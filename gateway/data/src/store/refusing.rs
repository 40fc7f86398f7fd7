//! Conditional writes, K2V and change feeds for a store without a quorum: every operation fails, and no node is called.

use super::feed::{FeedStore, Pages, Receipt, Wake, Watch};
use super::items::K2vStore;
use super::{Conditional, ConditionalError, StoreError};
use async_trait::async_trait;
use hayloft_common::cas::{CasRow, IdempotencyToken, Lineage, RowStamp};
use hayloft_common::id::{BucketId, NodeId};
use hayloft_common::k2v::{Context, Item, KeyRange, Marker};
use hayloft_common::schema::ObjectRow;
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::feed::{
    CountEvents, EventCount, LeaseState, ReadEvents, Shard, UseLease, Watched,
};
use hayloft_proto::message::table::{ReadRow, RowBytes};
use hayloft_proto::quorum::QuorumError;
use hayloft_proto::quorum::cas::StepOutcome;
use hayloft_proto::quorum::k2v::{
    IndexPage, IndexQuery, Insert, K2vCounts, K2vError, RangeChanges, RangePage, RangeQuery,
};
use std::time::Duration;

pub(super) struct Refusing;

pub(super) fn no_quorum() -> StoreError {
    StoreError::Unavailable("the operation needs a quorum, and only offline reads are possible".into())
}

fn not_written() -> ConditionalError {
    ConditionalError { error: no_quorum(), maybe_written: false }
}

fn k2v_unavailable() -> K2vError {
    K2vError::Unavailable(QuorumError::NoQuorum { wanted: 1, answered: 0, errors: Vec::new() })
}

#[async_trait]
impl Conditional for Refusing {
    fn row(&self) -> Option<&CasRow> {
        None
    }

    fn stamp(&self) -> Stamp {
        Stamp::default()
    }

    fn row_stamp(&self) -> Stamp {
        Stamp::default()
    }

    fn has_sent_attempt(&self) -> bool {
        false
    }

    fn set_compensating_rows(&mut self, _: Vec<ObjectRow>) {}

    fn set_token(&mut self, _: IdempotencyToken) {}

    fn allow_reapply(&mut self) {}

    async fn prepare(&mut self) -> Result<StepOutcome, ConditionalError> {
        Err(not_written())
    }

    async fn read(&mut self) -> Result<(RowStamp, Lineage), ConditionalError> {
        Err(not_written())
    }

    async fn write(&mut self, _: Vec<RowBytes>, _: Vec<RowBytes>) -> Result<StepOutcome, ConditionalError> {
        Err(not_written())
    }

    fn receipt(&self) -> Option<Receipt> {
        None
    }

    async fn fail(&mut self) -> Result<StepOutcome, ConditionalError> {
        Err(not_written())
    }
}

#[async_trait]
impl FeedStore for Refusing {
    async fn write_events(&self, _: Shard, _: Vec<RowBytes>) -> Result<Receipt, StoreError> {
        Err(no_quorum())
    }

    async fn read_events(&self, _: ReadEvents) -> Result<Pages, StoreError> {
        Err(no_quorum())
    }

    async fn count_events(&self, _: CountEvents) -> Result<Vec<EventCount>, StoreError> {
        Err(no_quorum())
    }

    async fn read_row_at(&self, _: NodeId, _: &ReadRow) -> Option<Vec<u8>> {
        None
    }

    async fn use_lease(&self, _: UseLease) -> Result<LeaseState, StoreError> {
        Err(no_quorum())
    }

    fn watch(&self, _: Shard, _: Watched) -> Box<dyn Watch> {
        Box::new(Self)
    }
}

#[async_trait]
impl Watch for Refusing {
    /// Never returns, because nothing can change without a quorum.
    async fn wait(&mut self, _: Stamp) -> Wake {
        std::future::pending().await
    }
}

#[async_trait]
impl K2vStore for Refusing {
    async fn insert(&self, _: BucketId, _: Vec<Insert>) -> Result<(), K2vError> {
        Err(k2v_unavailable())
    }

    async fn read(&self, _: BucketId, _: &str, _: &[String], _: bool) -> Result<Vec<Option<Item>>, K2vError> {
        Err(k2v_unavailable())
    }

    async fn range(&self, _: BucketId, _: &RangeQuery, _: bool) -> Result<RangePage, K2vError> {
        Err(k2v_unavailable())
    }

    async fn index(&self, _: BucketId, _: &IndexQuery) -> Result<IndexPage, K2vError> {
        Err(k2v_unavailable())
    }

    async fn totals(&self, _: BucketId) -> Result<K2vCounts, K2vError> {
        Err(k2v_unavailable())
    }

    async fn poll_item(
        &self,
        _: BucketId,
        _: &str,
        _: &str,
        _: Context,
        _: Duration,
        _: bool,
    ) -> Result<Option<Item>, K2vError> {
        Err(k2v_unavailable())
    }

    async fn poll_range(
        &self,
        _: BucketId,
        _: &str,
        _: KeyRange,
        _: Option<Marker>,
        _: Duration,
        _: bool,
    ) -> Result<Option<RangeChanges>, K2vError> {
        Err(k2v_unavailable())
    }
}
