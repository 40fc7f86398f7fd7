//! Pulls through the leaf index read only the leaves that differ, and bring the same rows as a scan whatever state the index is in.

use crate::support::{Counting, open_fjall, scan_range};
use crate::sync_rows::{dump, object};
use bytes::Bytes;
use hayloft_common::layout::Partition;
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode};
use hayloft_storage::limits::DEFAULT_LEAF_INDEX_ROWS;
use hayloft_storage::meta::memory::MemoryDisk;
use hayloft_storage::meta::{Batch, Engine, KeyRange, Space};
use hayloft_storage::tables::compare::{self, Walk};
use hayloft_storage::tables::fingerprint::LEAVES;
use hayloft_storage::tables::leaf_index::{self, Rebuild};
use hayloft_storage::tables::stored::Stored;
use hayloft_storage::tables::{Overlay, Tables};
use proptest::prelude::*;
use std::sync::atomic::{AtomicUsize, Ordering};

const TABLE: TableId = TableId::Object;
const PARTITION: Partition = Partition(0);
/// About 39 rows in each leaf.
const LARGE: usize = 40_000;
/// No leaf reaches this threshold, so the node writes and reads like release 0.2.
const NO_INDEX: u64 = u64::MAX;

/// The result and cost of a pull. The reads exclude the fingerprints that are compared first.
#[derive(Debug, Default)]
struct Pulled {
    rows: Vec<Vec<u8>>,
    requests: usize,
    requester_reads: AtomicUsize,
    source_reads: AtomicUsize,
    found_stale: bool,
}

impl Pulled {
    /// The reads of the side that read more.
    fn reads(&self) -> usize {
        self.requester_reads.load(Ordering::Relaxed).max(self.source_reads.load(Ordering::Relaxed))
    }
}

/// A node with one partition.
struct Replica {
    engine: Box<dyn Engine>,
    tables: Tables,
}

impl Replica {
    fn new(engine: impl Engine, index_rows: u64) -> Self {
        Self { engine: Box::new(engine), tables: Tables::new(0).with_leaf_index_rows(index_rows) }
    }

    fn in_memory(index_rows: u64) -> Self {
        Self::new(MemoryDisk::new().open().unwrap(), index_rows)
    }

    fn set_index_rows(&mut self, index_rows: u64) {
        self.tables = self.tables.with_leaf_index_rows(index_rows);
    }

    fn change<T>(&self, change: impl FnOnce(&mut Overlay<'_>) -> T) -> T {
        let snapshot = self.engine.snapshot();
        let mut overlay = Overlay::new(&*snapshot);
        let result = change(&mut overlay);
        overlay.keep();
        let batch = overlay.into_batch();
        drop(snapshot);
        self.engine.commit(batch, false).unwrap();
        result
    }

    fn write(&self, rows: &[RowBytes]) {
        for rows in rows.chunks(5000) {
            let applied =
                self.change(|overlay| self.tables.apply(overlay, WriteMode::Merge, rows, 1).unwrap());
            assert!(applied.kept);
        }
    }

    fn index_entries(&self) -> Vec<(Bytes, Bytes)> {
        scan_range(&*self.engine, Space::Fingerprint, &leaf_index::entries_of(PARTITION.0))
    }

    fn collect_tombstones(&self) {
        let rows = scan_range(&*self.engine, Space::Table(TABLE), &KeyRange::all());
        self.change(|overlay| {
            for (key, value) in &rows {
                let stored = Stored::parse(TABLE, key, value).unwrap();
                if !stored.live {
                    assert!(self.tables.collect(overlay, TABLE, key, stored.hash, 1).unwrap());
                }
            }
        });
    }

    fn drop_partition(&self) {
        while self.change(|overlay| self.tables.forget(overlay, PARTITION.0, 20_000, 1).unwrap()) {}
    }

    /// Rebuilds the index as the worker does, and calls `meanwhile` between the read of each page and its commit. Returns the number of
    /// entries that it repaired.
    fn rebuild_while(&self, mut meanwhile: impl FnMut()) -> usize {
        let (index, mut rebuild) = (self.tables.leaf_index(), Rebuild::new(TABLE, PARTITION.0));
        let mut repaired = 0;
        while !rebuild.is_done() {
            let wrong = rebuild.next_page(index, &*self.engine.snapshot()).unwrap();
            meanwhile();
            self.change(|overlay| index.repair(overlay, TABLE, &wrong).unwrap());
            repaired += wrong.len();
        }
        repaired
    }

    fn rebuild(&self) -> usize {
        self.rebuild_while(|| {})
    }

    fn is_stale(&self) -> bool {
        let stale = self.tables.leaf_index().stale_tables(&*self.engine.snapshot(), PARTITION.0);
        stale.unwrap().contains(&TABLE)
    }

    /// Asks `source` as the worker does, but stores nothing. The rows are sorted and distinct.
    fn fetch(&self, source: &Self) -> Pulled {
        let leaves = |of: &Self| compare::leaves(&*of.engine.snapshot(), TABLE, PARTITION).unwrap();
        let mut pulled = Pulled::default();
        let walk = Walk::plan(self.tables.leaf_index(), TABLE, PARTITION, &leaves(self), &leaves(source));
        let Some(mut walk) = walk else { return pulled };
        loop {
            let ours = Counting { view: self.engine.snapshot(), reads: &pulled.requester_reads };
            let theirs = Counting { view: source.engine.snapshot(), reads: &pulled.source_reads };
            let request = walk.next_request(&ours).unwrap();
            let answered = compare::respond(source.tables.leaf_index(), &theirs, &request).unwrap();
            pulled.requests += 1;
            pulled.found_stale |= answered.is_index_stale || walk.is_index_stale();
            pulled.rows.extend(answered.reply.rows.iter().map(|row| row[..].to_owned()));
            if !walk.advance(&answered.reply).unwrap() {
                break;
            }
        }
        pulled.rows.sort_unstable();
        pulled.rows.dedup();
        pulled
    }

    fn pull(&self, source: &Self) -> Pulled {
        let pulled = self.fetch(source);
        let rows: Vec<_> =
            pulled.rows.iter().map(|row| RowBytes { table: TABLE, bytes: row.clone() }).collect();
        self.write(&rows);
        pulled
    }
}

/// `count` objects with `inline` bytes each; 0 bytes makes tombstones.
fn objects(prefix: &str, count: usize, micros: u64, inline: usize) -> Vec<RowBytes> {
    (0..count).map(|n| object(1, &format!("{prefix}{n:05}"), micros, inline)).collect()
}

/// Writes ten rows on `source`, and checks that pulling them reads about ten leaves of a [`LARGE`] table on each side.
fn assert_pull_is_proportional(requester: &Replica, source: &Replica, prefix: &str) {
    source.write(&objects(prefix, 10, 7, 1));
    let pulled = requester.pull(source);
    assert_eq!((pulled.rows.len(), pulled.requests, pulled.found_stale), (10, 1, false), "{prefix}");
    assert!(pulled.reads() < 2 * 10 * LARGE / LEAVES, "{prefix}: {} reads", pulled.reads());
    assert_eq!(requester.fetch(source).requests, 0, "{prefix}: nothing differs any more");
}

/// `open` opens the engine of replica 0 or 1 again.
fn check_reads<E: Engine>(open: impl Fn(usize) -> E) {
    let start = || [0, 1].map(|n| Replica::new(open(n), DEFAULT_LEAF_INDEX_ROWS));
    let [requester, source] = start();
    let rows = objects("key", LARGE, 7, 1);
    requester.write(&rows);
    source.write(&rows);
    source.write(&objects("first", 10, 7, 1));
    let pulled = requester.pull(&source);
    assert!(pulled.found_stale && pulled.reads() >= LARGE, "the first rows of each leaf are not indexed yet");
    assert_eq!(pulled.rows.len(), 10);
    for replica in [&requester, &source] {
        assert!(replica.is_stale() && replica.rebuild() > 0 && !replica.is_stale());
    }
    assert_pull_is_proportional(&requester, &source, "rebuilt");

    for replica in [requester, source] {
        replica.engine.sync().unwrap();
    }
    let [requester, source] = start();
    assert_pull_is_proportional(&requester, &source, "restarted");

    for replica in [&requester, &source] {
        replica.write(&objects("key", 1000, 8, 0));
        replica.collect_tombstones();
    }
    assert_pull_is_proportional(&requester, &source, "collected");

    requester.drop_partition();
    assert!(requester.index_entries().is_empty());
    assert_eq!(requester.pull(&source).rows.len(), LARGE - 1000 + 40);
    requester.rebuild();
    assert_pull_is_proportional(&requester, &source, "refilled");
}

#[test]
fn reads_are_proportional_to_the_difference_in_memory() {
    let disks = [MemoryDisk::new(), MemoryDisk::new()];
    check_reads(|n| disks[n].open().unwrap());
}

#[test]
fn reads_are_proportional_to_the_difference_on_fjall() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    check_reads(|n| open_fjall(dirs[n].path()));
}

#[test]
fn a_small_table_has_no_index() {
    let (requester, source) = (Replica::in_memory(NO_INDEX), Replica::in_memory(DEFAULT_LEAF_INDEX_ROWS));
    source.write(&objects("key", 3000, 7, 1));
    assert!(source.index_entries().is_empty() && !source.is_stale());
    assert_eq!(source.rebuild(), 0);
    let pulled = requester.fetch(&source);
    assert_eq!((pulled.rows.len(), pulled.found_stale), (3000, false));
}

#[test]
fn many_leaves_are_requested_in_groups_unless_the_source_scans() {
    // More rows than one page of a scan visits.
    const ROWS: usize = 60_000;
    let (requester, mut source) = (Replica::in_memory(1), Replica::in_memory(1));
    let rows = objects("key", ROWS, 7, 1);
    requester.write(&rows);
    source.write(&rows);
    // These fall into about 395 leaves, which hold about 23,000 rows.
    source.write(&objects("more", 500, 7, 1));
    let indexed = requester.fetch(&source);
    assert_eq!((indexed.rows.len(), indexed.requests), (500, 2));
    assert!(indexed.reads() < ROWS / 2, "{} reads", indexed.reads());

    source.set_index_rows(NO_INDEX);
    let scanned = requester.fetch(&source);
    assert_eq!(scanned.rows, indexed.rows);
    assert!(
        scanned.reads() < 2 * ROWS,
        "one page and one scan, not a scan for each group: {}",
        scanned.reads()
    );
}

#[test]
fn an_indexed_page_ends_at_the_byte_limit() {
    let (requester, source) = (Replica::in_memory(1), Replica::in_memory(1));
    source.write(&objects("key", 60, 7, 100 << 10));
    let pulled = requester.pull(&source);
    assert_eq!((pulled.rows.len(), pulled.requests, pulled.found_stale), (60, 6, false));
    assert_eq!(dump(&*requester.engine.snapshot()), dump(&*source.engine.snapshot()));
}

#[test]
fn no_entry_outlives_its_row() {
    let replica = Replica::in_memory(3);
    replica.write(&objects("key", 4000, 7, 0));
    replica.rebuild();
    assert!(replica.index_entries().len() > 2000);
    replica.collect_tombstones();
    assert!(replica.index_entries().is_empty());
}

#[test]
fn a_rebuild_is_correct_although_rows_change_meanwhile() {
    let mut replica = Replica::in_memory(NO_INDEX);
    replica.write(&objects("key", 2000, 7, 1));
    replica.set_index_rows(1);
    let mut micros = 7;
    replica.rebuild_while(|| {
        micros += 1;
        replica.write(&objects("key", 700, micros, 2));
        replica.write(&objects("key", 100, micros + 100, 0));
        replica.collect_tombstones();
    });
    assert!(!replica.is_stale());
    assert_eq!(replica.rebuild(), 0, "a correct index is not written again");
}

/// Something that happens to a replica.
#[derive(Clone, Debug)]
enum Event {
    Write(Vec<RowBytes>),
    /// A restart with another threshold.
    IndexRows(u64),
    Collect,
    Drop,
    Rebuild,
    /// An entry is lost, gets a wrong value, or moves to a wrong key.
    Damage(prop::sample::Index, u8),
}

impl Event {
    fn apply(&self, replica: &mut Replica) {
        match self {
            Self::Write(rows) => replica.write(rows),
            Self::IndexRows(rows) => replica.set_index_rows(*rows),
            Self::Collect => replica.collect_tombstones(),
            Self::Drop => replica.drop_partition(),
            Self::Rebuild => {
                replica.rebuild();
            }
            Self::Damage(which, how) => {
                let entries = replica.index_entries();
                if entries.is_empty() {
                    return;
                }
                let (key, value) = which.get(&entries).clone();
                let mut batch = Batch::new();
                batch.delete(Space::Fingerprint, key.clone());
                match how {
                    0 => {}
                    1 => batch.put(Space::Fingerprint, key, "?"),
                    _ => batch.put(Space::Fingerprint, [&key[..], &b"x"[..]].concat(), value),
                }
                replica.engine.commit(batch, false).unwrap();
            }
        }
    }
}

fn any_rows() -> impl Strategy<Value = Vec<RowBytes>> {
    let row =
        ("[a-f]{1,3}", 1u64..6, 0usize..4).prop_map(|(key, micros, inline)| object(1, &key, micros, inline));
    prop::collection::vec(row, 0..80)
}

fn any_events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        6 => any_rows().prop_map(Event::Write),
        2 => prop::sample::select(vec![1, 1, 2, NO_INDEX]).prop_map(Event::IndexRows),
        2 => Just(Event::Collect),
        1 => Just(Event::Drop),
        2 => Just(Event::Rebuild),
        2 => (any::<prop::sample::Index>(), 0u8..3).prop_map(|(which, how)| Event::Damage(which, how)),
    ];
    prop::collection::vec(event, 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_pull_brings_the_same_rows_as_a_scan(both in any_rows(), ours in any_events(), theirs in any_events()) {
        let (mut requester, mut source) = (Replica::in_memory(1), Replica::in_memory(1));
        for (replica, events) in [(&mut requester, &ours), (&mut source, &theirs)] {
            replica.write(&both);
            for event in events {
                event.apply(replica);
            }
            replica.set_index_rows(1);
        }
        let as_found = requester.fetch(&source);
        for replica in [&requester, &source] {
            replica.rebuild();
            prop_assert!(!replica.is_stale());
        }
        let rebuilt = requester.fetch(&source);
        prop_assert!(!rebuilt.found_stale);
        requester.set_index_rows(NO_INDEX);
        source.set_index_rows(NO_INDEX);
        let scanned = requester.fetch(&source);
        prop_assert_eq!(&as_found.rows, &scanned.rows);
        prop_assert_eq!(&rebuilt.rows, &scanned.rows);
    }
}
