//! Garbage collection on three nodes: the blocks of replaced versions, abandoned uploads and closed multipart uploads are freed, and then
//! the tombstones. Live data survives, whichever node was down.

use crate::support::{
    BUCKET, TestCluster, block_on, deleted, isolated, keys, object, object_of, owner, part_version,
    read_request, reference, row_bytes, rows, short_delays, stamp_at, until, upload_row, version,
};
use hayloft_common::cas::Wanted;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::{UploadId, VersionId};
use hayloft_common::schema::{
    BlockEntry, BlockOwner, ManifestRow, ObjectData, ObjectRow, PartRow, PartState, Row, TableId,
};
use hayloft_common::stamp::HybridClock;
use hayloft_proto_rpc::message::table::{WriteMode, WriteRows};
use hayloft_proto_rpc::quorum;
use hayloft_proto_rpc::quorum::cas::{Operation, StepOutcome};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::meta::Space;
use hayloft_storage::node::Node;
use hayloft_storage::tables::queue::{self, Kind};
use hayloft_storage::workers::Settings;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Whether a node has no rows, blocks or queued work. Floors are never removed.
fn is_empty(node: &Arc<Node>) -> bool {
    let tables = TableId::ALL.into_iter().filter(|table| *table != TableId::Floor);
    tables.map(|table| rows(node, table).0).sum::<usize>() == 0
        && keys(node, Space::Queue).is_empty()
        && keys(node, Space::BlockIndex).is_empty()
        && keys(node, Space::Counters).is_empty()
        && keys(node, Space::Detail).is_empty()
}

/// Whether a node holds exactly `count` block references, all live, and has no queued work.
fn is_settled(node: &Node, count: usize) -> bool {
    rows(node, TableId::BlockRef) == (count, count) && keys(node, Space::Queue).is_empty()
}

async fn read(cluster: &TestCluster, key: &str) -> Option<ObjectRow> {
    let request = read_request(&deleted(key, 0));
    let place = Hash::of(&request.partition_key);
    let replies = quorum::read(cluster.client(), place, request).await.unwrap();
    let mut merged: Option<ObjectRow> = None;
    for bytes in replies.into_iter().filter_map(|(_, reply)| reply.row) {
        let row: ObjectRow = hayloft_common::codec::decode(&bytes).unwrap();
        match &mut merged {
            Some(merged) => merged.merge(&row),
            None => merged = Some(row),
        }
    }
    merged.filter(Row::is_live)
}

#[tokio::test]
async fn replaced_and_deleted_versions_are_collected_completely() {
    let cluster = TestCluster::start(short_delays()).await;
    let first = cluster.put_blocks(version(1), &owner("k"), &[b"one", b"shared"]).await;
    cluster.put(&[object("k", 10, version(1), first)]).await;
    let second = cluster.put_blocks(version(2), &owner("k"), &[b"two", b"shared"]).await;
    cluster.put(&[object("k", 20, version(2), second.clone())]).await;
    let has_two = |node: &Arc<Node>| is_settled(node, 2) && keys(node, Space::BlockIndex).len() == 2;
    cluster.until_all("the replaced version's references are gone", has_two).await;
    assert_eq!(read(&cluster, "k").await.unwrap().live().unwrap().id, version(2));
    cluster.put(&[deleted("k", 30)]).await;
    cluster.until_all("all is gone", is_empty).await;
    // A write from a gateway with a slow clock is outdated until its stamp exceeds the collected tombstone's.
    let late = WriteRows::new(WriteMode::Put, vec![row_bytes(&deleted("other", 29))]);
    for node in cluster.up() {
        let reply = cluster.client().call(node.id, &late, Body::empty(), Duration::from_secs(5)).await;
        let outcomes = reply.unwrap().0.outcomes;
        let floor = stamp_at(30);
        assert_eq!(outcomes, [hayloft_proto_rpc::message::table::RowOutcome::Outdated(floor)]);
    }
}

#[tokio::test]
async fn references_of_an_upload_live_as_long_as_they_are_renewed() {
    let cluster = TestCluster::start(short_delays()).await;
    let blocks = cluster.put_blocks(version(1), &owner("kept"), &[b"kept"]).await;
    cluster.put_blocks(version(2), &owner("left"), &[b"left"]).await;
    for _ in 0..60 {
        tokio::time::sleep(short_delays().uncommitted_age / 20).await;
        cluster.renew(version(1), &owner("kept"), &blocks).await;
    }
    cluster.put(&[object("kept", 10, version(1), blocks)]).await;
    let is_checked = |node: &Arc<Node>| is_settled(node, 1) && keys(node, Space::BlockIndex).len() == 1;
    cluster.until_all("the abandoned upload is gone and the committed one was looked at", is_checked).await;
}

#[tokio::test]
async fn a_version_that_only_one_node_has_keeps_its_references() {
    let cluster = TestCluster::start(isolated()).await;
    let blocks = cluster.put_blocks(version(1), &owner("k"), &[b"one"]).await;
    // A commit that reached one node and was never answered.
    let rows_of = vec![row_bytes(&object("k", 10, version(1), blocks))];
    let write = WriteRows::new(WriteMode::Put, rows_of);
    let one = cluster.node(2).id;
    cluster.client().call(one, &write, Body::empty(), Duration::from_secs(5)).await.unwrap();
    tokio::time::sleep(isolated().uncommitted_age + Duration::from_secs(3)).await;
    for node in cluster.up() {
        assert_eq!(rows(node, TableId::BlockRef), (1, 1));
        assert_eq!(keys(node, Space::BlockIndex).len(), 1);
    }
}

/// A writer has read a version and is about to change it, while a failed deletion has reached one node. Either the change is refused, or
/// the version keeps its blocks.
#[tokio::test]
async fn a_retained_version_is_not_collected_during_a_change() {
    let cluster = TestCluster::start(isolated()).await;
    let id = VersionId::versioned(stamp_at(10));
    let blocks = cluster.put_blocks(id, &owner("k"), &[b"one"]).await;
    let kept = |row: ObjectRow, stamp| ObjectRow { slot: id.slot().unwrap(), stamp, ..row };
    let live = |stamp| kept(object("k", 0, id, blocks.clone()), stamp);
    let newer = object_of("k", 0, version(9), 3, ObjectData::Inline(b"new".into()));
    let head = |stamp| ObjectRow { stamp, ..newer.clone() };
    let first = stamp_at(20);
    cluster.put(&[head(first), live(first)]).await;
    cluster.until_all("all nodes have it", |node| rows(node, TableId::Object) == (2, 2)).await;

    let read = read_request(&head(first));
    let clock = HybridClock::new(Env::real());
    let mut change = Operation::new(cluster.client(), &clock, read, Wanted::Anything, None);
    assert_eq!(change.prepare().await.unwrap(), StepOutcome::Row);
    let gone = vec![row_bytes(&kept(deleted("k", 0), stamp_at(30)))];
    let write = WriteRows::new(WriteMode::Merge, gone);
    let one = cluster.node(2);
    cluster.client().call(one.id, &write, Body::empty(), Duration::from_secs(5)).await.unwrap();
    assert!(!keys(one, Space::Queue).is_empty(), "no cleanup was queued");
    until("the cleanup queue is empty", || keys(one, Space::Queue).is_empty()).await;

    let stamp = change.stamp();
    let found =
        change.write(vec![row_bytes(&head(stamp)), row_bytes(&live(stamp))], Vec::new()).await.unwrap();
    let has_blocks = cluster.up().all(|node| rows(node, TableId::BlockRef) == (1, 1));
    assert!(found == StepOutcome::Row || has_blocks, "{found:?}");
}

fn part_owner(number: u16) -> BlockOwner {
    BlockOwner::Part { bucket: BUCKET, shard: 0, key: "k".into(), upload: UploadId([9; 16]), number }
}

async fn put_part(cluster: &TestCluster, number: u16, id: u8, micros: u64) {
    let plain = format!("part {number} {id}");
    let blocks = cluster.put_blocks(version(id), &part_owner(number), &[plain.as_bytes()]).await;
    let state = PartState::Live(part_version(id, plain.len() as u64, blocks));
    let stamp = stamp_at(micros);
    let (key, upload) = ("k".into(), UploadId([9; 16]));
    cluster.put(&[PartRow { bucket: BUCKET, shard: 0, key, upload, number, stamp, state }]).await;
}

#[tokio::test]
async fn parts_of_a_closed_upload_are_collected_even_if_late() {
    let cluster = TestCluster::start(short_delays()).await;
    cluster.put(&[upload_row(9, false)]).await;
    put_part(&cluster, 1, 1, 10).await;
    put_part(&cluster, 2, 2, 11).await;
    put_part(&cluster, 2, 3, 12).await;
    cluster.until_all("the replaced part is gone, the others were checked", |node| is_settled(node, 2)).await;
    cluster.put(&[upload_row(9, true)]).await;
    cluster.until_all("all parts are gone", is_empty).await;
    put_part(&cluster, 3, 4, u64::from(u32::MAX)).await;
    cluster.until_all("the late part is gone", is_empty).await;
}

#[tokio::test]
async fn manifest_rows_are_collected_with_their_version() {
    let cluster = TestCluster::start(short_delays()).await;
    let plain: Vec<Vec<u8>> = (0..70u8).map(|i| vec![i; 10]).collect();
    let plain: Vec<&[u8]> = plain.iter().map(Vec::as_slice).collect();
    let write = async |id: u8, blocks: &[_]| {
        let chunks = blocks.chunks(7).enumerate();
        let row = |(chunk, blocks): (usize, &[_])| ManifestRow {
            version: version(id),
            chunk: chunk as u32,
            blocks: blocks.to_vec(),
            deleted: false,
            sealed: None,
        };
        cluster.put(&chunks.map(row).collect::<Vec<_>>()).await;
    };
    // Write the object first: these references are not renewed, and on a busy machine they could expire before the last put.
    let entry = |plain: &&[u8]| BlockEntry { hash: Hash::of(plain), len: plain.len() as u32, key: None };
    let blocks: Vec<_> = plain.iter().map(entry).collect();
    let chunk_offsets = (0..10).map(|chunk| chunk * 70).collect();
    let data = ObjectData::Manifest { chunk_offsets, first: blocks[..1].to_vec(), digests: Vec::new() };
    cluster.put(&[object_of("k", 10, version(1), 700, data)]).await;
    write(1, &blocks).await;
    cluster.put_blocks(version(1), &owner("k"), &plain).await;
    // Never committed.
    let blocks = cluster.put_blocks(version(2), &owner("k"), &plain[..20]).await;
    write(2, &blocks).await;
    let is_clean = |node: &Arc<Node>| rows(node, TableId::Manifest) == (10, 10) && is_settled(node, 70);
    cluster.until_all("what was not committed is gone", is_clean).await;
    cluster.put(&[deleted("k", 20)]).await;
    cluster.until_all("all is gone", is_empty).await;
}

#[tokio::test]
async fn a_node_that_missed_a_deletion_does_not_resurrect_the_object() {
    let mut cluster = TestCluster::start(short_delays()).await;
    let blocks = cluster.put_blocks(version(1), &owner("k"), &[b"one"]).await;
    cluster.put(&[object("k", 10, version(1), blocks)]).await;
    let tables = [TableId::Object, TableId::BlockRef];
    cluster.until_all("all nodes have it", |node| tables.map(|table| rows(node, table)) == [(1, 1); 2]).await;
    cluster.crash(2);
    cluster.put(&[deleted("k", 20)]).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    for node in cluster.up() {
        assert_eq!(rows(node, TableId::Object), (1, 0), "the tombstone waits for the node that is down");
    }
    cluster.restart(2).await;
    cluster.until_connected().await;
    cluster.until_all("all is gone", is_empty).await;
    assert!(read(&cluster, "k").await.is_none());
}

/// Benchmarks the garbage collection of many deleted single-block objects. Run it alone, optimised:
/// `cargo test --release -p hayloft-storage --test all -- --ignored --nocapture garbage`.
#[test]
#[ignore = "a measurement"]
fn collection_time_of_many_deleted_objects() {
    const OBJECTS: u64 = 5_000;
    let settings = Settings {
        drop_delay: Duration::from_secs(1),
        takeover_delay: Duration::from_mins(10),
        uncommitted_age: Duration::from_hours(1),
        tombstone_delay: Duration::from_secs(1),
        ..short_delays()
    };
    block_on(async {
        let cluster = TestCluster::start(settings).await;
        let clock = hayloft_common::env::Env::real();
        let id = |n: u64| VersionId([n.to_le_bytes(), [7; 8]].concat().try_into().unwrap());
        let block = |n: u64| BlockEntry { hash: Hash::of(&n.to_le_bytes()), len: 10, key: None };
        let key = |n: u64| format!("key{n:08}");
        let numbers: Vec<u64> = (0..OBJECTS).collect();
        for chunk in numbers.chunks(500) {
            let row = |n: &u64| object(&key(*n), 10, id(*n), vec![block(*n)]);
            cluster.put(&chunk.iter().map(row).collect::<Vec<_>>()).await;
            let mut groups: BTreeMap<u16, Vec<_>> = BTreeMap::new();
            for n in chunk {
                let partition = cluster.client().layout().partition_of_key(block(*n).hash.as_bytes()).0;
                let reference = reference(block(*n).hash, id(*n), &owner(&key(*n)));
                groups.entry(partition).or_default().push(reference);
            }
            for group in groups.into_values() {
                cluster.put(&group).await;
            }
        }
        let began = clock.now();
        let log_elapsed =
            |what: &str| eprintln!("{what}: {:.1} s", clock.now().saturating_sub(began).as_secs_f64());
        for chunk in numbers.chunks(1000) {
            cluster.put(&chunk.iter().map(|n| deleted(&key(*n), 20)).collect::<Vec<_>>()).await;
        }
        log_elapsed("deleted");
        let drops =
            |node: &Arc<Node>| queue::read(&*node.rows.engine, &Kind::DropVersion.range(), 1).unwrap().len();
        while cluster.up().any(|node| drops(node) > 0) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        log_elapsed("references dropped");
        while cluster.up().any(|node| rows(node, TableId::Object).0 + rows(node, TableId::BlockRef).0 > 0) {
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        log_elapsed("tombstones gone");
    });
}
