//! Promises on one node: they are durable before the reply, refuse plain writes but not copies, and can be released and collected. An
//! accept is atomic.

use crate::support::{deleted, read_request, row_bytes, stamp_at, upload_row};
use bytes::Bytes;
use hayloft_common::cas::{AcceptReply, Lineage, Prepared, RowStamp, Wanted};
use hayloft_common::env::Env;
use hayloft_common::schema::{FloorRow, ObjectRow, Row, TableId, UploadRow};
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::cas::{AcceptRow, MarkDecided, PrepareRow, PrepareRowReply, ReleasePromises};
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes, RowOutcome, WriteMode, WriteRows};
use hayloft_storage::commit::{CommitError, CommitQueue, Config, Job, Outcome};
use hayloft_storage::meta::memory::{MemoryDisk, MemoryEngine};
use hayloft_storage::meta::{KeyRange, Space};
use hayloft_storage::tables::{Tables, conditional, promise};
use std::sync::Arc;

const NOTHING: RowStamp = RowStamp::Absent { floor: Stamp::ZERO };

struct Node {
    disk: MemoryDisk,
    engine: Arc<MemoryEngine>,
    commit: CommitQueue,
}

impl Node {
    fn start(disk: MemoryDisk) -> Self {
        let engine = Arc::new(disk.open().unwrap());
        let epoch = Arc::new(|| 7);
        let commit =
            CommitQueue::start(&Env::real(), engine.clone(), Tables::new(4), Config::default(), epoch);
        Self { disk, engine, commit }
    }

    /// Cuts the power and starts again.
    fn power_cycle(self) -> Self {
        let Self { disk, engine, commit } = self;
        disk.crash(3);
        drop((engine, commit));
        Self::start(disk)
    }

    async fn job(&self, job: Job) -> Outcome {
        self.commit.submit(job).await.unwrap()
    }

    async fn prepare(&self, micros: u64, wanted: Wanted) -> PrepareRowReply {
        let request = PrepareRow { row: row_key(), ballot: stamp_at(micros), wanted };
        self.job(Job::prepare(request)).await.prepared.unwrap()
    }

    async fn accept(&self, micros: u64, base: RowStamp, others: Vec<RowBytes>) -> AcceptReply {
        let rows = [vec![object(micros)], others].concat();
        self.job(accept_job(micros, base, rows)).await.accepted.unwrap()
    }

    async fn write(&self, mode: WriteMode, micros: u64) -> RowOutcome {
        let rows = WriteRows::new(mode, vec![object(micros)]);
        self.job(Job::rows(rows)).await.rows[0]
    }

    fn row(&self) -> Option<u64> {
        let row: Option<ObjectRow> =
            Tables::new(4).row(&*self.engine, &row_key().partition_key, &row_key().sort_key).unwrap();
        row.map(|row| row.stamp.micros)
    }

    fn has<R: Row>(&self, row: &R) -> bool {
        let found: Option<R> =
            Tables::new(4).row(&*self.engine, &row.partition_key(), &row.sort_key()).unwrap();
        found.is_some()
    }

    fn promises(&self) -> Vec<(Bytes, Bytes)> {
        promise::entries(&*self.engine, &KeyRange::all(), 100).unwrap().0
    }

    /// Deletes the promises that are no longer needed.
    async fn forget(&self) -> Vec<bool> {
        self.job(Job::forget_promises(self.promises())).await.done
    }
}

fn object(micros: u64) -> RowBytes {
    row_bytes(&deleted("k", micros))
}

fn row_key() -> ReadRow {
    read_request(&deleted("k", 0))
}

fn accept_job(micros: u64, base: RowStamp, rows: Vec<RowBytes>) -> Job {
    let ballot = stamp_at(micros);
    Job::accept(AcceptRow {
        ballot,
        base,
        lineage: Lineage::default(),
        rows,
        events: Vec::new(),
        is_for_read: false,
    })
}

fn upload() -> UploadRow {
    upload_row(2, true)
}

#[tokio::test]
async fn an_acknowledged_promise_survives_a_power_cut() {
    let node = Node::start(MemoryDisk::new());
    assert_eq!(node.prepare(9, Wanted::Nothing).await.reply, Prepared::Promised { settled: true });
    let node = node.power_cycle();
    assert_eq!(node.write(WriteMode::Put, 5).await, RowOutcome::Outdated(stamp_at(9)));
    assert_eq!(node.prepare(8, Wanted::Anything).await.reply, Prepared::Refused { above: stamp_at(9) });
    assert_eq!(node.accept(9, NOTHING, vec![]).await, AcceptReply::Accepted);
    let node = node.power_cycle();
    assert_eq!(node.row(), Some(9));
    let result = node.prepare(20, Wanted::Anything).await;
    assert_eq!(result.reply, Prepared::Promised { settled: true });
    assert_ne!(result.lineage, Lineage::default(), "the lineage records the write's outcome");
}

#[tokio::test]
async fn plain_writes_honour_promises_and_merged_copies_are_not_settled() {
    let node = Node::start(MemoryDisk::new());
    node.prepare(9, Wanted::Anything).await;
    assert_eq!(node.write(WriteMode::Put, 8).await, RowOutcome::Outdated(stamp_at(9)));
    assert_eq!(node.write(WriteMode::Merge, 8).await, RowOutcome::Written);
    assert_eq!(node.prepare(10, Wanted::Anything).await.reply, Prepared::Promised { settled: false });
    assert_eq!(node.prepare(11, Wanted::Never).await.reply, Prepared::Declined { settled: false });
    // The condition was evaluated before the copy arrived.
    assert_eq!(node.accept(10, NOTHING, vec![]).await, AcceptReply::Refused { above: stamp_at(10) });
    assert_eq!(node.write(WriteMode::Put, 12).await, RowOutcome::Written);
    assert_eq!(node.prepare(13, Wanted::Never).await.reply, Prepared::Declined { settled: true });
    // Merging a copy of a row that was written here directly leaves it settled.
    assert_eq!(node.write(WriteMode::Merge, 12).await, RowOutcome::Written);
    assert_eq!(node.prepare(13, Wanted::Never).await.reply, Prepared::Declined { settled: true });
}

#[tokio::test]
async fn an_accept_is_atomic() {
    let node = Node::start(MemoryDisk::new());
    let closed = row_bytes(&upload());
    node.prepare(9, Wanted::Anything).await;
    let refused = node.accept(8, NOTHING, vec![closed.clone()]).await;
    assert_eq!(refused, AcceptReply::Refused { above: stamp_at(9) });
    assert!(node.row().is_none() && !node.has(&upload()));
    assert_eq!(node.accept(9, NOTHING, vec![closed.clone()]).await, AcceptReply::Accepted);
    assert!(node.row() == Some(9) && node.has(&upload()));
    for wrong in [vec![], vec![object(19)], vec![closed]] {
        let error = node.commit.submit(accept_job(20, NOTHING, wrong)).await.unwrap_err();
        assert!(matches!(error, CommitError::Tables(_)), "{error}");
    }
    let late = Job::prepare(PrepareRow { row: row_key(), ballot: stamp_at(30), wanted: Wanted::Anything });
    let error = node.commit.submit(late.at_epoch(6)).await.unwrap_err();
    assert!(matches!(error, CommitError::StaleEpoch), "{error}");
    assert_eq!(node.prepare(21, Wanted::Anything).await.reply, Prepared::Promised { settled: true });
}

#[tokio::test]
async fn promises_are_released_and_collected_once_redundant() {
    let node = Node::start(MemoryDisk::new());
    node.prepare(9, Wanted::Anything).await;
    let release = ReleasePromises { row: row_key(), ballots: vec![stamp_at(9)] };
    node.job(Job::release_promises(release)).await;
    assert!(node.promises().is_empty());
    // If there is no row, deleting the promise raises the floor instead.
    node.prepare(9, Wanted::Anything).await;
    assert_eq!(node.forget().await, [true]);
    assert!(node.promises().is_empty());
    assert_eq!(node.write(WriteMode::Put, 9).await, RowOutcome::Outdated(stamp_at(9)));
    let floor = FloorRow { of: TableId::Object, partition_key: row_key().partition_key, stamp: stamp_at(9) };
    assert!(node.has(&floor));
    // The floor is not raised into the future, which would affect all keys of the shard.
    let future = Stamp { micros: u64::MAX >> 2, writer: 1 };
    let ahead = PrepareRow { row: row_key(), ballot: future, wanted: Wanted::Anything };
    node.job(Job::prepare(ahead)).await;
    assert_eq!(node.forget().await, [false]);
    let release = ReleasePromises { row: row_key(), ballots: vec![future] };
    node.job(Job::release_promises(release)).await;
    // A promise above the row stays until something is written above it.
    assert_eq!(node.write(WriteMode::Put, 10).await, RowOutcome::Written);
    node.prepare(11, Wanted::Anything).await;
    let entry = node.promises();
    assert_eq!(node.forget().await, [false]);
    let unsettled = |(key, value): &(Bytes, Bytes)| {
        conditional::unsettled(Tables::new(4), &*node.engine, key, value).unwrap()
    };
    assert_eq!(unsettled(&entry[0]), Some(row_key()));
    assert_eq!(node.write(WriteMode::Put, 12).await, RowOutcome::Written);
    assert_eq!(unsettled(&entry[0]), None);
    // An entry that has changed since it was read is not deleted.
    node.prepare(13, Wanted::Never).await;
    node.accept(13, RowStamp::Row(stamp_at(12)), vec![]).await;
    assert_eq!(node.job(Job::forget_promises(entry)).await.done, [false]);
    // Nor is one whose row is not known to be decided.
    for (stamp, is_deleted) in [(12, false), (13, true)] {
        node.job(Job::mark_decided(MarkDecided::new(&row_key(), stamp_at(stamp)).unwrap())).await;
        assert_eq!(node.forget().await, [is_deleted]);
    }
}

#[tokio::test]
async fn promises_are_handed_over_by_partition_in_pages() {
    let node = Node::start(MemoryDisk::new());
    node.prepare(9, Wanted::Anything).await;
    let (key, _) = node.promises()[0].clone();
    let partition = u16::from_be_bytes([key[0], key[1]]);
    let page = promise::page(&*node.engine, partition, &[]).unwrap();
    assert_eq!((page.entries.len(), page.next), (1, None));
    assert_eq!(promise::page(&*node.engine, partition ^ 1, &[]).unwrap().entries.len(), 0);
    let other = Node::start(MemoryDisk::new());
    let entries = page.entries.into_iter().map(|(k, v)| (k.into_vec().into(), v.into_vec().into()));
    other.job(Job::adopt_promises(entries.collect())).await;
    assert_eq!(other.write(WriteMode::Put, 8).await, RowOutcome::Outdated(stamp_at(9)));
    // An adopted promise cannot be released.
    other.job(Job::release_promises(ReleasePromises { row: row_key(), ballots: vec![stamp_at(9)] })).await;
    assert_eq!(other.write(WriteMode::Put, 8).await, RowOutcome::Outdated(stamp_at(9)));
    // Dropping the partition drops its promises.
    other.job(Job::drop_partition(partition, 100)).await;
    assert!(other.promises().is_empty());
    assert_eq!(Space::Promise.name(), "promise");
}

#[tokio::test]
async fn a_row_below_an_adopted_promise_is_not_settled() {
    let old = Node::start(MemoryDisk::new());
    old.prepare(9, Wanted::Anything).await;
    for (stamp, settled) in [(6, false), (10, true)] {
        let new = Node::start(MemoryDisk::new());
        assert_eq!(new.write(WriteMode::Put, stamp).await, RowOutcome::Written);
        new.job(Job::adopt_promises(old.promises())).await;
        assert_eq!(new.prepare(20, Wanted::Never).await.reply, Prepared::Declined { settled });
    }
}
