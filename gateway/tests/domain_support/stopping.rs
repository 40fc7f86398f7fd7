//! Simulates a gateway that pauses mid-operation: a clock that tests advance, and a store that advances it or fails at a chosen call.
use crate::replicas::Replicas;
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::cas::Wanted;
use hayloft_common::env::{Clock, Env};
use hayloft_common::hash::Hash;
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_gateway::data::store::feed::FeedStore;
use hayloft_gateway::data::store::items::K2vStore;
use hayloft_gateway::data::store::{
    Conditional, EarlyRow, Put, RefPurpose, RefusedWrite, Replies, Store, StoreError, StoredRow, WriteOutcome,
};
use hayloft_proto::message::table::{
    IndexCounters, ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, RowBytes, WriteMode,
};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Follows tokio's paused time. Tests can advance its wall time or its monotonic time.
pub(crate) struct Watch {
    start: tokio::time::Instant,
    monotonic_ms: AtomicU64,
    wall_ms: AtomicU64,
}

impl Watch {
    pub(crate) fn new() -> Arc<Self> {
        let (monotonic_ms, wall_ms) = (AtomicU64::new(0), AtomicU64::new(1_900_000_000_000));
        Arc::new(Self { start: tokio::time::Instant::now(), monotonic_ms, wall_ms })
    }

    pub(crate) fn env(self: &Arc<Self>) -> Env {
        Env { clock: self.clone(), ..Env::real() }
    }

    pub(crate) fn forward(&self, monotonic: Duration, wall: Duration) {
        self.monotonic_ms.fetch_add(monotonic.as_millis() as u64, Ordering::SeqCst);
        self.wall_ms.fetch_add(wall.as_millis() as u64, Ordering::SeqCst);
    }
}

impl Clock for Watch {
    fn wall_micros(&self) -> u64 {
        self.start.elapsed().as_micros() as u64 + self.wall_ms.load(Ordering::SeqCst) * 1000
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed() + Duration::from_millis(self.monotonic_ms.load(Ordering::SeqCst))
    }
}

type Hook = Box<dyn Fn(&Replicas) + Send>;

/// A store that runs a hook after chosen calls.
pub(crate) struct Stopping {
    pub(crate) inner: Arc<Replicas>,
    /// The call's name, the remaining number of runs, and the hook.
    hook: Mutex<Option<(&'static str, usize, Hook)>>,
    /// References can't be written.
    pub(crate) no_references: AtomicBool,
    /// For this many more row reads, another writer invalidates the ballot of the latest conditional write.
    pub(crate) rivals: AtomicU64,
    latest_write: Mutex<Option<(HybridClock, ReadRow)>>,
}

impl Stopping {
    pub(crate) fn new(inner: &Arc<Replicas>) -> Arc<Self> {
        let (hook, no_references, rivals, latest_write) = Default::default();
        Arc::new(Self { inner: inner.clone(), hook, no_references, rivals, latest_write })
    }

    /// Runs `hook` once, after the next `call` returns.
    pub(crate) fn after(&self, call: &'static str, hook: impl Fn(&Replicas) + Send + 'static) {
        self.after_each(call, 1, hook);
    }

    /// As `after`, for several consecutive calls.
    pub(crate) fn after_each(
        &self,
        call: &'static str,
        times: usize,
        hook: impl Fn(&Replicas) + Send + 'static,
    ) {
        *self.hook.lock().unwrap() = Some((call, times, Box::new(hook)));
    }

    fn done(&self, call: &'static str) {
        let mut waiting = self.hook.lock().unwrap();
        if let Some((_, times, hook)) = waiting.as_mut().filter(|(at, _, _)| *at == call) {
            hook(&self.inner);
            *times -= 1;
            if *times == 0 {
                *waiting = None;
            }
        }
    }
}

#[async_trait]
impl Store for Stopping {
    fn k2v(&self) -> &dyn K2vStore {
        self.inner.k2v()
    }

    fn feeds(&self) -> &dyn FeedStore {
        self.inner.feeds()
    }

    fn partition_of(&self, place: &Hash) -> u16 {
        self.inner.partition_of(place)
    }

    fn has_coding(&self) -> bool {
        self.inner.has_coding()
    }

    fn is_encrypted(&self) -> bool {
        self.inner.is_encrypted()
    }

    async fn write_rows(
        &self,
        place: Hash,
        mode: WriteMode,
        rows: Vec<RowBytes>,
    ) -> Result<WriteOutcome, StoreError> {
        self.inner.write_rows(place, mode, rows).await
    }

    async fn put_rows(
        &self,
        place: Hash,
        stamp: Stamp,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<Put, StoreError> {
        self.inner.put_rows(place, stamp, rows, events).await
    }

    fn conditional(
        &self,
        clock: &HybridClock,
        read: ReadRow,
        wanted: Wanted,
        floor: Stamp,
        tried: Option<RefusedWrite>,
    ) -> Box<dyn Conditional> {
        *self.latest_write.lock().unwrap() = Some((clock.clone(), read.clone()));
        self.inner.conditional(clock, read, wanted, floor, tried)
    }

    async fn read_row(&self, read: ReadRow) -> Result<Replies<StoredRow>, StoreError> {
        let latest_write = self.latest_write.lock().unwrap().clone();
        if let Some((clock, row)) = latest_write.filter(|_| self.rivals.load(Ordering::SeqCst) > 0) {
            self.rivals.fetch_sub(1, Ordering::SeqCst);
            self.inner.conditional(&clock, row, Wanted::Anything, Stamp::ZERO, None).prepare().await.unwrap();
        }
        let replies = self.inner.read_row(read).await;
        self.done("read_row");
        replies
    }

    fn read_row_early(&self, read: ReadRow) -> Box<dyn EarlyRow> {
        self.inner.read_row_early(read)
    }

    async fn read_range(&self, read: ReadRange) -> Result<Replies<ReadRangeReply>, StoreError> {
        let replies = self.inner.read_range(read).await;
        self.done("read_range");
        replies
    }

    async fn list_keys(&self, list: ListKeys) -> Result<Replies<ListKeysReply>, StoreError> {
        self.inner.list_keys(list).await
    }

    async fn read_counters(&self, partition_key: Vec<u8>) -> Result<Vec<IndexCounters>, StoreError> {
        self.inner.read_counters(partition_key).await
    }

    async fn put_block(&self, block: Hash, reference: RowBytes, envelope: Bytes) -> Result<(), StoreError> {
        let put = self.inner.put_block(block, reference, envelope).await;
        self.done("put_block");
        put
    }

    async fn refer_blocks(
        &self,
        place: Hash,
        references: Vec<RowBytes>,
        refer: RefPurpose,
    ) -> Result<Vec<Hash>, StoreError> {
        if self.no_references.load(Ordering::SeqCst) {
            return Err(StoreError::Unavailable("no references for now".into()));
        }
        let missing = self.inner.refer_blocks(place, references, refer).await;
        self.done("refer_blocks");
        missing
    }

    async fn get_block(&self, block: Hash, max: usize) -> Result<Bytes, StoreError> {
        self.inner.get_block(block, max).await
    }
}
