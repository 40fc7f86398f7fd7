//! K2V's items: the gateway's real assignment of dots, over one copy of the real tables behind a commit queue, which may be dead.

use async_trait::async_trait;
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, Item, KeyRange, Marker, MarkerError};
use hayloft_common::layout::Partition;
use hayloft_common::schema::K2vItemRow;
use hayloft_common::watch;
use hayloft_gateway_data::store::items::K2vStore;
use hayloft_gateway_data::store::row_bytes;
use hayloft_proto::message::k2v::{K2vEntryRow, ReadK2vIndex, ReadK2vItems, ReadK2vRange, Want};
use hayloft_proto::message::table::{RowOutcome, WriteMode, WriteRows};
use hayloft_proto::quorum::QuorumError;
use hayloft_proto::quorum::k2v::{
    Dots, IndexPage, IndexQuery, Insert, K2vCounts, K2vError, MAX_PAGE_BYTES, RangeChanges, RangePage,
    RangeQuery,
};
use hayloft_storage::commit::{self, CommitQueue, Job};
use hayloft_storage::meta::memory::{MemoryDisk, MemoryEngine};
use hayloft_storage::tables::Tables;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const BITS: u8 = 2;

pub struct Items {
    engine: Arc<MemoryEngine>,
    tables: Tables,
    commit: CommitQueue,
    dots: Dots,
    dead: AtomicBool,
    /// Quorum operations so far, by name.
    calls: Mutex<BTreeMap<&'static str, usize>>,
    changed: watch::Sender<()>,
}

fn item_of(row: &[u8]) -> Item {
    codec::decode::<K2vItemRow>(row).unwrap().item
}

impl Items {
    pub(super) fn new() -> Self {
        let (engine, tables) = (Arc::new(MemoryDisk::new().open().unwrap()), Tables::new(BITS));
        let epoch = Arc::new(|| 0);
        let commit =
            CommitQueue::start(&Env::real(), engine.clone(), tables, commit::Config::default(), epoch);
        let (dead, calls) = (AtomicBool::new(false), Mutex::default());
        Self {
            engine,
            tables,
            commit,
            dots: Dots::new(Env::real()),
            dead,
            calls,
            changed: watch::Sender::new(()),
        }
    }

    /// Kills or revives the replica.
    pub fn set_dead(&self, dead: bool) {
        self.dead.store(dead, Ordering::SeqCst);
    }

    /// How often `call` was made.
    pub fn calls(&self, call: &str) -> usize {
        self.calls.lock().get(call).copied().unwrap_or(0)
    }

    fn called(&self, call: &'static str) -> Result<(), K2vError> {
        *self.calls.lock().entry(call).or_default() += 1;
        if self.dead.load(Ordering::SeqCst) {
            return Err(QuorumError::NoQuorum { wanted: 2, answered: 0, errors: Vec::new() }.into());
        }
        Ok(())
    }

    /// Writes changes as a gateway sends them. Returns the indexes of those that would make their items too large.
    async fn write(&self, changes: Vec<K2vItemRow>) -> Result<Vec<usize>, K2vError> {
        let mut refused = Vec::new();
        for (index, change) in changes.iter().enumerate() {
            let job = Job::rows(WriteRows::new(WriteMode::Put, vec![row_bytes(change)]));
            if self.commit.submit(job).await.unwrap().rows != [RowOutcome::Written] {
                refused.push(index);
            }
        }
        self.changed.send_replace(());
        Ok(refused)
    }

    /// Reads up to `limit + 1` items of a range, within a size limit. Also returns the marker up to which they were read.
    fn scan(&self, request: ReadK2vRange, limit: usize) -> Result<(RangePage, Marker), K2vError> {
        let place = Hash::of(&K2vItemRow::partition_key_of(&request.bucket, &request.partition_key));
        if let Some(marker) = &request.marker {
            marker.check(place, &request.range)?;
        }
        let mut marker = Marker::new(place, request.range.clone());
        let (mut page, mut bytes, mut range) = (RangePage::default(), 0, request.range.clone());
        while !range.is_empty() {
            let at = self.commit.k2v().log_position(&*self.engine).unwrap();
            let remaining = ReadK2vRange { range: range.clone(), ..request.clone() };
            let reply = self.tables.read_k2v_range(&*self.engine, &remaining, at).unwrap();
            if reply.expired {
                return Err(MarkerError::Expired.into());
            }
            marker.logs.entry(at.log).or_insert(at.position);
            for entry in reply.entries {
                let K2vEntryRow::Row(row) = entry.row else { continue };
                let (key, item) = (String::from_utf8(entry.sort_key).unwrap(), item_of(&row));
                if page.items.len() >= limit || (bytes >= MAX_PAGE_BYTES && !page.items.is_empty()) {
                    page.next = Some(key);
                    return Ok((page, marker));
                }
                bytes += item.value_bytes();
                page.items.push((key, item));
            }
            let Some(next) = reply.next else { break };
            range = range.resume_from(&next);
        }
        Ok((page, marker))
    }

    /// Checks for a result now and after each change, until `timeout` has passed.
    async fn wait<T>(
        &self,
        timeout: Duration,
        mut check_once: impl FnMut() -> Result<Option<T>, K2vError>,
    ) -> Result<Option<T>, K2vError> {
        let (end, mut changes) = (Instant::now() + timeout, self.changed.subscribe());
        loop {
            if let Some(news) = check_once()? {
                return Ok(Some(news));
            }
            if tokio::time::timeout_at(end, changes.changed()).await.is_err() {
                return Ok(None);
            }
        }
    }

    fn items(&self, bucket: BucketId, partition_key: &str, sort_keys: &[String]) -> Vec<Option<Item>> {
        let (partition_key, sort_keys) = (partition_key.to_owned(), sort_keys.to_vec());
        let request = ReadK2vItems { bucket, partition_key, sort_keys };
        let rows = self.tables.read_k2v_items(&*self.engine, &request).unwrap().rows;
        rows.into_iter().map(|row| row.map(|row| item_of(&row))).collect()
    }
}

#[async_trait]
impl K2vStore for Items {
    async fn insert(&self, bucket: BucketId, items: Vec<Insert>) -> Result<(), K2vError> {
        self.called("insert")?;
        self.dots.insert(bucket, items, |rows| self.write(rows)).await
    }

    async fn read(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_keys: &[String],
        _monotonic: bool,
    ) -> Result<Vec<Option<Item>>, K2vError> {
        self.called("read")?;
        Ok(self.items(bucket, partition_key, sort_keys))
    }

    async fn range(
        &self,
        bucket: BucketId,
        query: &RangeQuery,
        _monotonic: bool,
    ) -> Result<RangePage, K2vError> {
        self.called("range")?;
        let want = match (query.conflicts_only, query.tombstones) {
            (true, _) => Want::Conflicts,
            (false, true) => Want::All,
            (false, false) => Want::Live,
        };
        let (partition_key, range) = (query.partition_key.clone(), query.range.clone());
        let request = ReadK2vRange { bucket, partition_key, range, limit: 1000, want, marker: None };
        Ok(self.scan(request, query.limit.unwrap_or(usize::MAX))?.0)
    }

    async fn index(&self, bucket: BucketId, query: &IndexQuery) -> Result<IndexPage, K2vError> {
        self.called("index")?;
        let request = ReadK2vIndex { bucket, range: query.range.clone(), limit: query.limit as u32 + 1 };
        let (mut entries, _) = self.tables.read_k2v_index(&*self.engine, &request, &|_| true).unwrap();
        let next = entries.get(query.limit).map(|(key, _)| key.clone());
        entries.truncate(query.limit);
        Ok(IndexPage { entries, next })
    }

    async fn totals(&self, bucket: BucketId) -> Result<K2vCounts, K2vError> {
        self.called("totals")?;
        let of = |n| self.tables.read_k2v_totals(&*self.engine, &bucket, Partition(n)).unwrap();
        Ok((0..1 << BITS).map(of).fold(K2vCounts::default(), |sum, counts| K2vCounts {
            entries: sum.entries + counts.entries,
            conflicts: sum.conflicts + counts.conflicts,
            values: sum.values + counts.values,
            bytes: sum.bytes + counts.bytes,
        }))
    }

    async fn poll_item(
        &self,
        bucket: BucketId,
        partition_key: &str,
        sort_key: &str,
        seen: Context,
        timeout: Duration,
        _monotonic: bool,
    ) -> Result<Option<Item>, K2vError> {
        let keys = [sort_key.to_owned()];
        let check_once = || {
            self.called("poll_item")?;
            let found = self.items(bucket, partition_key, &keys).into_iter().flatten();
            Ok(found.into_iter().find(|item| item.is_newer_than(&seen)))
        };
        self.wait(timeout, check_once).await
    }

    async fn poll_range(
        &self,
        bucket: BucketId,
        partition_key: &str,
        range: KeyRange,
        marker: Option<Marker>,
        timeout: Duration,
        _monotonic: bool,
    ) -> Result<Option<RangeChanges>, K2vError> {
        let (partition_key, is_first) = (partition_key.to_owned(), marker.is_none());
        let want = if is_first { Want::All } else { Want::Unseen };
        let request = ReadK2vRange { bucket, partition_key, range, limit: 1000, want, marker };
        let check_once = || {
            self.called("poll_range")?;
            let (RangePage { items, .. }, marker) = self.scan(request.clone(), usize::MAX)?;
            Ok((is_first || !items.is_empty()).then_some(RangeChanges { marker, items }))
        };
        self.wait(timeout, check_once).await
    }
}
