//! One storage node as the tests need it: the real tables over the engine in memory, each message applied as the commit
//! queue applies it; and blocks in a map.

use bytes::Bytes;
use hayloft_common::cas::AcceptReply;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::schema::feed::Watermarks;
use hayloft_common::schema::{BlockRefRow, Row};
use hayloft_common::stamp::Stamp;
use hayloft_gateway_data::store::{StoreError, row_bytes};
use hayloft_proto::message::cas::{AcceptRow, MarkDecided, PrepareRow, PrepareRowReply, ReleasePromises};
use hayloft_proto::message::feed::{CountEvents, EventCount, EventPage, ReadEvents, Shard, Watched};
use hayloft_proto::message::table::{
    IndexCounters, ListKeys, ListKeysReply, ReadCounters, ReadFoldersReply, ReadRange, ReadRow, ReadRowReply,
    RowBytes, WriteMode,
};
use hayloft_storage::meta::memory::{MemoryDisk, MemoryEngine};
use hayloft_storage::meta::{Direction, Engine as _, KeyRange, Space, Step, View as _};
use hayloft_storage::tables::queue::{self, Kind, Work};
use hayloft_storage::tables::read::Folders;
use hayloft_storage::tables::stored::Stored;
use hayloft_storage::tables::{Applied, Overlay, Tables, TablesError, key};
use std::collections::{BTreeMap, VecDeque};

/// The base-2 logarithm of the number of partitions.
pub(super) const BITS: u8 = 8;

/// A message that is still on its way.
type DelayedMessage = Box<dyn FnOnce(&Replica) + Send>;

pub(super) struct Replica {
    engine: MemoryEngine,
    tables: Tables,
    /// Its clock decides whether a retention period has ended.
    pub(super) env: Env,
    pub(super) blocks: BTreeMap<Hash, Bytes>,
    pub(super) dead: bool,
    /// Chance in 256 to get a message late.
    pub(super) stale: u8,
    pub(super) late: VecDeque<DelayedMessage>,
    /// Sends every tombstone, which the protocol permits.
    pub(super) is_old: bool,
}

fn refused(error: &TablesError) -> StoreError {
    match error {
        TablesError::Locked { why } => StoreError::Locked(why.clone()),
        _ => StoreError::Unavailable(format!("refused: {error}")),
    }
}

impl Replica {
    pub(super) fn new() -> Self {
        Self {
            engine: MemoryDisk::new().open().unwrap(),
            tables: Tables::new(BITS),
            env: Env::real(),
            blocks: BTreeMap::new(),
            dead: false,
            stale: 0,
            is_old: false,
            late: VecDeque::new(),
        }
    }

    /// One job of the commit queue.
    fn commit<T>(&self, job: impl FnOnce(&mut Overlay<'_>) -> T) -> T {
        let mut overlay = Overlay::new(&self.engine);
        overlay.requested_at(Some(self.env.wall_millis()));
        let done = job(&mut overlay);
        overlay.keep();
        self.engine.commit(overlay.into_batch(), true).unwrap();
        done
    }

    pub(super) fn write(&self, mode: WriteMode, rows: &[RowBytes]) -> Result<Applied, StoreError> {
        self.commit(|overlay| self.tables.apply(overlay, mode, rows, 0)).map_err(|e| refused(&e))
    }

    /// Writes references. If one of them has a tombstone, this is a conflict and nothing is written.
    pub(super) fn refer(&self, references: &[RowBytes]) -> Result<Vec<Hash>, StoreError> {
        let applied = self.commit(|overlay| {
            let applied = self.tables.apply(overlay, WriteMode::Merge, references, 0);
            if applied.as_ref().is_ok_and(|applied| !applied.refused.is_empty()) {
                overlay.discard();
            }
            applied
        });
        let Applied { referenced, refused: deleted, .. } = applied.map_err(|e| refused(&e))?;
        if deleted.is_empty() {
            Ok(referenced)
        } else {
            Err(StoreError::Conflict("a deleted reference".into()))
        }
    }

    pub(super) fn prepare(&self, request: &PrepareRow) -> PrepareRowReply {
        self.commit(|overlay| self.tables.prepare(overlay, request)).unwrap()
    }

    pub(super) fn accept(&self, accept: &AcceptRow) -> Result<AcceptReply, StoreError> {
        self.commit(|overlay| {
            let reply = self.tables.accept(overlay, accept, 0);
            if !matches!(reply, Ok(AcceptReply::Accepted)) {
                overlay.discard();
            }
            reply.map_err(|error| match error {
                TablesError::Locked { why } => StoreError::Locked(why),
                error => panic!("{error}"),
            })
        })
    }

    pub(super) fn release(&self, request: &ReleasePromises) {
        self.commit(|overlay| self.tables.release(overlay, request)).unwrap();
    }

    pub(super) fn mark_decided(&self, request: &MarkDecided) {
        self.commit(|overlay| self.tables.mark_decided(overlay, request)).unwrap();
    }

    pub(super) fn store_events(&self, events: &[RowBytes]) {
        self.commit(|overlay| self.tables.store_events(overlay, events, 0)).unwrap();
    }

    pub(super) fn marks(&self, partition_key: &[u8]) -> Watermarks {
        self.tables.feed_watermarks(&Overlay::new(&self.engine), partition_key).unwrap()
    }

    pub(super) fn read_events(&self, read: &ReadEvents) -> EventPage {
        self.tables.read_events(&self.engine, read).unwrap()
    }

    pub(super) fn count_events(&self, count: &CountEvents) -> EventCount {
        self.tables.count_events(&self.engine, count).unwrap()
    }

    pub(super) fn watched_value(&self, shard: Shard, watched: &Watched) -> Stamp {
        self.tables.watched_value(&self.engine, shard, watched).unwrap()
    }

    pub(super) fn read_row(&self, request: &ReadRow) -> ReadRowReply {
        self.tables.read_with_evidence(&self.engine, request).unwrap()
    }

    /// How many of the tombstones that a request allows are omitted. Small pages also end within runs of them.
    fn omits(&self, allowed: u32, page: usize) -> u32 {
        match page {
            _ if self.is_old => 0,
            ..100 => allowed.min(page as u32),
            _ => allowed,
        }
    }

    pub(super) fn read_range(
        &self,
        request: &ReadRange,
        folders: Option<&Folders>,
        page: usize,
    ) -> ReadFoldersReply {
        let (limit, omit) = (request.limit.min(page as u32), self.omits(request.omit, page));
        self.tables
            .read_folders(&self.engine, &ReadRange { limit, omit, ..request.clone() }, folders)
            .unwrap()
    }

    pub(super) fn list_keys(&self, request: &ListKeys, page: usize) -> ListKeysReply {
        let (limit, omit) = (request.limit.min(page as u32), self.omits(request.omit, page));
        self.tables.list_keys(&self.engine, &ListKeys { limit, omit, ..request.clone() }).unwrap()
    }

    pub(super) fn read_counters(&self, request: &ReadCounters) -> IndexCounters {
        self.tables.read_counters(&self.engine, request).unwrap()
    }

    pub(super) fn row<R: Row>(&self, partition_key: &[u8], sort_key: &[u8]) -> Option<R> {
        self.tables.row(&self.engine, partition_key, sort_key).unwrap()
    }

    /// All rows of a table.
    pub(super) fn rows<R: Row>(&self) -> Vec<R> {
        let mut keys = Vec::new();
        let mut visit = |key: &Bytes, _: &Bytes| {
            keys.push(key.clone());
            Step::Next
        };
        self.engine.scan(Space::Table(R::TABLE), &KeyRange::all(), Direction::Forward, &mut visit).unwrap();
        keys.iter()
            .filter_map(|stored| key::split(stored))
            .filter_map(|(pk, sort)| self.row(pk, sort))
            .collect()
    }

    /// Stores a row as if it were copied from another replica.
    pub(super) fn copy<R: Row>(&self, row: &R) {
        self.write(WriteMode::Merge, &[row_bytes(row)]).unwrap();
    }

    /// The queued background work of one kind.
    pub(super) fn queued(&self, kind: Kind) -> Vec<(Bytes, Work)> {
        let entries = queue::read(&self.engine, &kind.range(), usize::MAX).unwrap();
        entries.into_iter().map(|(key, entry)| (key, entry.work)).collect()
    }

    pub(super) fn done(&self, key: &Bytes) {
        self.commit(|overlay| overlay.extend(queue::done([key.clone()])));
    }

    /// Removes blocks without a live reference.
    pub(super) fn collect(&mut self) {
        let overlay = Overlay::new(&self.engine);
        self.blocks.retain(|block, _| self.tables.is_referenced(&overlay, block).unwrap());
    }

    pub(super) fn collect_tombstone<R: Row>(&self, row: &R) {
        let key = self.tables.key(&row.partition_key(), &row.sort_key());
        let key = key.as_bytes();
        let value = self.engine.get(Space::Table(R::TABLE), key).unwrap().unwrap();
        let hash = Stored::parse(R::TABLE, key, &value).unwrap().hash;
        assert!(self.commit(|overlay| self.tables.collect(overlay, R::TABLE, key, hash, 0)).unwrap());
    }

    /// Live references.
    pub(super) fn references(&self) -> Vec<BlockRefRow> {
        self.rows::<BlockRefRow>().into_iter().filter(Row::is_live).collect()
    }
}
