//! Replicas that pull from each other converge, and transfer little more than the difference. Requests are passed directly, without a
//! network.

use crate::support::{
    Dump, ETAG, block_ref, dump_spaces, inline_object, open_fjall, row_bytes, stored_rows, transact,
};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::layout::Partition;
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::message;
use hayloft_proto_rpc::message::sync::{LeavesReply, SyncRows};
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode, WriteRows};
use hayloft_storage::commit::{CommitQueue, Config, Job};
use hayloft_storage::meta::memory::MemoryDisk;
use hayloft_storage::meta::{Engine, Space, View};
use hayloft_storage::tables::Tables;
use hayloft_storage::tables::compare::{self, Walk};
use hayloft_storage::tables::fingerprint::leaf_of;
use proptest::prelude::*;
use std::sync::Arc;

/// Few partitions, so that each holds several rows.
pub(crate) const BITS: u8 = 2;

pub(crate) fn tables() -> Tables {
    Tables::new(BITS)
}

pub(crate) fn object(bucket: u8, key: &str, micros: u64, inline: usize) -> RowBytes {
    row_bytes(&inline_object(bucket, key, micros, inline, ETAG))
}

pub(crate) fn reference(block: u8, version: u8, deleted: bool) -> RowBytes {
    row_bytes(&block_ref(Hash([block; 32]), version, deleted))
}

pub(crate) fn apply(engine: &dyn Engine, rows: &[RowBytes]) {
    for rows in rows.chunks(1000) {
        assert!(transact(engine, |overlay| tables().apply(overlay, WriteMode::Merge, rows, 1).unwrap().kept));
    }
}

fn with(rows: &[RowBytes]) -> Box<dyn Engine> {
    let engine = MemoryDisk::new().open().unwrap();
    apply(&engine, rows);
    Box::new(engine)
}

/// The cost of a pull.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PullStats {
    rows: usize,
    pages: usize,
    /// Encoded, in both directions.
    bytes: usize,
}

/// Pulls one table from `from` for `to`, as the worker does, and passes the rows to `store`.
fn pull_table(
    to: &dyn Engine,
    from: &dyn Engine,
    table: TableId,
    partition: Partition,
    store: &mut dyn FnMut(Vec<RowBytes>),
) -> PullStats {
    let leaves = LeavesReply { leaves: compare::leaves(from, table, partition).unwrap() };
    let wanted = compare::leaves_to_pull(&compare::leaves(to, table, partition).unwrap(), &leaves.leaves);
    let mut stats = PullStats { bytes: message::encode(&leaves).len(), ..PullStats::default() };
    if wanted.is_empty() {
        return stats;
    }
    let mut walk = Walk::new(table, partition, wanted);
    loop {
        let request = walk.next_request(&*to.snapshot()).unwrap();
        let response = compare::page(&*from.snapshot(), &request).unwrap();
        stats.bytes += message::encode(&request).len() + message::encode(&response).len();
        stats.rows += response.rows.len();
        stats.pages += 1;
        let has_more = walk.advance(&response).unwrap();
        store(response.rows.into_iter().map(|row| RowBytes { table, bytes: row.into_vec() }).collect());
        if !has_more {
            return stats;
        }
    }
}

fn pull(to: &dyn Engine, from: &dyn Engine) -> PullStats {
    let mut all = PullStats::default();
    for partition in (0..1 << BITS).map(Partition) {
        let theirs = compare::totals(from, partition).unwrap();
        let ours = compare::totals(to, partition).unwrap();
        for (table, _) in theirs.into_iter().filter(|total| !ours.contains(total)) {
            let stats = pull_table(to, from, table, partition, &mut |rows| apply(to, &rows));
            all.rows += stats.rows;
            all.pages += stats.pages;
            all.bytes += stats.bytes;
        }
    }
    all
}

/// All entries that depend only on the rows. That excludes the leaf index, which depends on their order until it is rebuilt.
pub(crate) fn dump(view: &dyn View) -> Dump {
    let mut dump = dump_spaces(view, Space::ALL.into_iter().filter(|space| *space != Space::Queue));
    dump.retain(|(space, key), _| *space != Space::Fingerprint.name() || !key.starts_with(&[0xff]));
    dump
}

fn any_row() -> impl Strategy<Value = RowBytes> {
    let objects = (0u8..3, "[a-d]{1,3}", 1u64..6, prop_oneof![1 => Just(0usize), 3 => 1usize..40])
        .prop_map(|(bucket, key, micros, inline)| object(bucket, &key, micros, inline));
    let references = (0u8..20, 0u8..3, any::<bool>()).prop_map(|(b, v, deleted)| reference(b, v, deleted));
    prop_oneof![3 => objects, 2 => references]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// After two replicas have pulled from each other, both hold the merge of all rows, and a further pull finds nothing.
    #[test]
    fn replicas_are_equal_once_each_has_pulled(
        both in prop::collection::vec(any_row(), 0..60),
        ours in prop::collection::vec(any_row(), 0..30),
        theirs in prop::collection::vec(any_row(), 0..30),
    ) {
        let one = with(&[&both[..], &ours[..]].concat());
        let other = with(&[&both[..], &theirs[..]].concat());
        pull(&*one, &*other);
        let all = with(&[&both[..], &ours[..], &theirs[..]].concat());
        prop_assert_eq!(dump(&*one), dump(&*all), "the first has everything after its pull alone");
        pull(&*other, &*one);
        prop_assert_eq!(dump(&*other), dump(&*all));
        prop_assert_eq!(pull(&*one, &*other), PullStats::default());
    }
}

#[test]
fn a_page_ends_at_the_byte_limit_and_the_next_resumes_there() {
    let rows: Vec<_> = (0..60).map(|i| object(1, &format!("key{i:02}"), 7, 100 << 10)).collect();
    let (empty, full) = (with(&[]), with(&rows));
    let stats = pull(&*empty, &*full);
    // 60 rows of 100 KiB: eleven to a page of 1 MiB.
    assert_eq!((stats.rows, stats.pages), (60, 6));
    assert_eq!(dump(&*empty), dump(&*full));
}

#[test]
fn many_rows_take_several_requests() {
    let rows: Vec<_> = (0..20_000).map(|i| object(1, &format!("key{i:05}"), 7, 1)).collect();
    let more: Vec<_> = (0..3000).map(|i| object(1, &format!("key{:05}x", i * 6), 7, 1)).collect();
    let (one, other) = (with(&rows), with(&rows));
    apply(&*other, &more);
    let stats = pull(&*one, &*other);
    assert_eq!(stats.rows, more.len(), "only differing rows");
    assert!(stats.pages >= 2, "{stats:?}");
    assert_eq!(dump(&*one), dump(&*other));
}

#[test]
fn the_traffic_is_close_to_the_difference() {
    let rows: Vec<_> = (0..10_000).map(|i| object(1, &format!("key{i:05}"), 7, 50)).collect();
    let more: Vec<_> = (0..10).map(|i| object(1, &format!("more{i}"), 7, 50)).collect();
    let (one, other) = (with(&rows), with(&[&rows[..], &more[..]].concat()));
    let all: usize = rows.iter().map(|row| row.bytes.len()).sum();
    let lacking: usize = more.iter().map(|row| row.bytes.len()).sum();
    let stats = pull(&*one, &*other);
    assert_eq!(stats.rows, 10);
    // 1,024 leaves of 30 bytes, about ten 9-byte hashes per differing leaf, and the missing rows.
    assert!(stats.bytes < 40_000 + 1500 + lacking + 1000, "{stats:?} of {all}");
}

#[test]
fn only_rows_in_the_requested_range_leaves_and_partition_are_returned() {
    let rows: Vec<_> =
        (0..40).flat_map(|b| (0..10).map(move |i| object(b, &format!("k{i}"), 7, 3))).collect();
    let engine = with(&rows);
    let keys: Vec<_> = stored_rows(&*engine, TableId::Object).iter().map(|(key, _)| key.to_vec()).collect();
    let partition = Partition(1);
    let ours: Vec<_> = keys.iter().filter(|key| key.starts_with(&partition.0.to_be_bytes())).collect();
    assert!(ours.len() > 40 && ours.len() < 300, "{}", ours.len());
    let (from, to) = (ours[10].clone(), ours[35].clone());
    let leaves: Vec<u16> = ours.iter().step_by(2).map(|key| leaf_of(key)).collect();
    let expected = ours[10..35].iter().filter(|key| leaves.contains(&leaf_of(key))).count();
    let ask = |leaves: &[u16], from: Option<Vec<u8>>, to: Option<Vec<u8>>| {
        let (from, to) = (from.map(serde_bytes::ByteBuf::from), to.map(serde_bytes::ByteBuf::from));
        let (table, leaves, have) = (TableId::Object, leaves.to_vec(), vec![]);
        compare::page(&*engine, &SyncRows { table, partition, leaves, have, from, to }).unwrap().rows.len()
    };
    assert_eq!(ask(&leaves, Some(from.clone()), Some(to.clone())), expected);
    let all: Vec<u16> = (0..1024).collect();
    assert_eq!(ask(&all, None, None), ours.len());
    // A range that extends beyond the partition is clamped to it.
    assert_eq!(ask(&all, Some(vec![0]), Some(vec![0xff; 9])), ours.len());
    assert_eq!(ask(&all, Some(to), Some(from)), 0);
    assert_eq!(ask(&[5000], None, None), 0, "no such leaf");
}

/// A measurement: `cargo test --release -p hayloft-storage --test all -- --ignored --nocapture sync_rows`.
#[tokio::test]
#[ignore = "a measurement"]
async fn traffic_to_sync_1000_of_100000_rows() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let engines = dirs.each_ref().map(|dir| Arc::new(open_fjall(dir.path())));
    let env = Env::real();
    let rows: Vec<_> = (0..100_000).map(|i| object(1, &format!("photos/{i:06}.jpg"), 7, 1)).collect();
    let differing: Vec<_> =
        (0..1000).map(|i| object(1, &format!("photos/{:06}.jpg", i * 97), 8, 1)).collect();
    for engine in &engines {
        apply(&**engine, &rows);
    }
    apply(&*engines[1], &differing);
    let queue = CommitQueue::start(&env, engines[0].clone(), tables(), Config::default(), Arc::new(|| 0));
    let partition =
        Partition(tables().partition(&hayloft_common::schema::index_partition_key(&BucketId([1; 16]), 0)));
    let begin = env.now();
    let mut pages = Vec::new();
    let stats =
        pull_table(&*engines[0], &*engines[1], TableId::Object, partition, &mut |rows| pages.push(rows));
    let asked = env.now();
    for rows in pages.concat().chunks(256) {
        let rows = rows.to_vec();
        queue.submit(Job::rows(WriteRows::new(WriteMode::Merge, rows))).await.unwrap();
    }
    let done = env.now();
    println!(
        "{stats:?}; rows themselves {} bytes; finding {:?}, merging {:?}: {:.0} rows/s",
        differing.iter().map(|row| row.bytes.len()).sum::<usize>(),
        asked.saturating_sub(begin),
        done.saturating_sub(asked),
        stats.rows as f64 / done.saturating_sub(begin).as_secs_f64()
    );
}
