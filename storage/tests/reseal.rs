//! The storage nodes' part in a conversion: they refuse old generations, report old rows, and release replaced blocks.

use crate::support::{
    BUCKET, TestCluster, block_on, deleted, isolated, keys, object, object_of, owner, row_bytes, rows,
    short_delays, version,
};
use hayloft_common::codec;
use hayloft_common::crdt::Lww;
use hayloft_common::crypt::{Generation, Keys, PLAINTEXT, Ring};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::Partition;
use hayloft_common::schema::{
    BlockEntry, BlockOwner, ObjectData, ObjectRow, ObjectState, Row, SettingsRow, TableId,
};
use hayloft_common::sealing::Sealable;
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::reseal::{ScanRows, ScanRowsReply, Selection};
use hayloft_proto_rpc::message::sync::CollectTombstones;
use hayloft_proto_rpc::message::table::{WriteMode, WriteRows};
use hayloft_proto_rpc::roster::{Authority, RecoveryKey, Roster};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::meta::{Batch, Space};
use hayloft_storage::node::Node;
use hayloft_storage::tables::scan;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(9);

/// Starts generation 1 on all nodes.
fn encrypt(cluster: &TestCluster) {
    let key = RecoveryKey::new([1; 20]);
    let authority =
        Authority { root: key.root_key().id(), cluster: cluster.client().pool().trust().cluster() };
    let roster = Roster::new(authority).with_new_key(&key, PLAINTEXT, &*Env::real().entropy).unwrap();
    for node in cluster.up() {
        node.control.cluster.pool().trust().learn(&roster.encode()).unwrap();
    }
}

/// Nodes cannot tell which key sealed a row.
fn sealed<R: Sealable>(mut row: R, generation: Generation) -> R {
    row.seal(&Keys::new(&Ring::new(generation, [2; 32]), PLAINTEXT));
    row
}

fn small(key: &str, micros: u64) -> ObjectRow {
    object_of(key, micros, version(1), 1, ObjectData::Inline(vec![7]))
}

async fn merge<R: Row>(cluster: &TestCluster, node: usize, rows: &[R]) -> Result<(), RpcError> {
    let write = WriteRows::new(WriteMode::Merge, rows.iter().map(row_bytes).collect());
    cluster.client().call(cluster.node(node).id, &write, Body::empty(), DEADLINE).await.map(drop)
}

async fn merge_everywhere<R: Row>(cluster: &TestCluster, rows: &[R]) {
    for node in 0..3 {
        merge(cluster, node, rows).await.unwrap();
    }
}

fn request(selection: Selection, count_only: bool) -> ScanRows {
    ScanRows { generation: 1, selection, count_only, from: None }
}

/// The pages of a node.
async fn pages(cluster: &TestCluster, node: usize, mut request: ScanRows) -> Vec<ScanRowsReply> {
    let (node, mut pages) = (cluster.node(node).id, Vec::new());
    loop {
        let (page, _) = cluster.client().call(node, &request, Body::empty(), DEADLINE).await.unwrap();
        request.from.clone_from(&page.next);
        pages.push(page);
        if request.from.is_none() {
            return pages;
        }
    }
}

#[tokio::test]
async fn a_node_reports_each_old_row_until_it_is_resealed() {
    let cluster = TestCluster::start(isolated()).await;
    let objects: Vec<ObjectRow> = (0..600).map(|n| small(&format!("{n:03}"), 10)).collect();
    let removed = [(1, Lww::new(Stamp { micros: 5, writer: 1 }, None))].into();
    let settings = SettingsRow { bucket: BUCKET, documents: removed };
    merge(&cluster, 1, &objects).await.unwrap();
    merge(&cluster, 1, &[deleted("gone", 10)]).await.unwrap();
    encrypt(&cluster);
    // The old settings arrive as anti-entropy delivers them.
    let write = WriteRows::new(WriteMode::Merge, vec![row_bytes(&settings)]);
    let commit = &cluster.node(1).rows.plane().unwrap().commit;
    commit.submit(hayloft_storage::commit::Job::rows(write)).await.unwrap();
    merge(&cluster, 1, &[sealed(small("new", 10), 1)]).await.unwrap();

    let found = pages(&cluster, 1, request(Selection::OldRows, false)).await;
    assert!(found.len() > 2 && found.iter().all(|page| page.incomplete == 0 && page.corrupt.is_empty()));
    let expected: Vec<_> = objects.iter().map(row_bytes).chain([row_bytes(&settings)]).collect();
    assert_eq!(found.into_iter().flat_map(|page| page.rows).collect::<Vec<_>>(), expected);
    let counted = pages(&cluster, 1, request(Selection::OldRows, true)).await;
    assert_eq!((counted.len(), counted[0].count, counted[0].rows.len()), (1, 601, 0));

    let resealed: Vec<ObjectRow> = objects.into_iter().map(|row| sealed(row, 1)).collect();
    merge(&cluster, 1, &resealed).await.unwrap();
    merge(&cluster, 1, &[sealed(settings, 1)]).await.unwrap();
    assert_eq!(pages(&cluster, 1, request(Selection::OldRows, false)).await, [ScanRowsReply::default()]);
    // The scan for unencrypted blocks selects none of these rows.
    assert_eq!(pages(&cluster, 1, request(Selection::PlainBlocks, false)).await, [ScanRowsReply::default()]);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(rows(cluster.node(1), TableId::Settings), (1, 0), "its tombstone is permanent");
}

#[tokio::test]
async fn a_node_refuses_to_collect_permanent_tombstones() {
    let cluster = TestCluster::start(isolated()).await;
    encrypt(&cluster);
    let collect = async |table| {
        let request = CollectTombstones { table, partition: Partition(0), rows: Vec::new() };
        cluster.client().call(cluster.node(1).id, &request, Body::empty(), DEADLINE).await.map(drop)
    };
    collect(TableId::Object).await.unwrap();
    for table in [TableId::Key, TableId::AdminToken, TableId::Bucket, TableId::Settings] {
        assert!(collect(table).await.unwrap_err().to_string().contains("never collected"));
    }
}

#[tokio::test]
async fn a_node_refuses_other_generations() {
    let cluster = TestCluster::start(isolated()).await;
    let is_refused = |result: Result<(), RpcError>| matches!(result, Err(RpcError::StaleKeys { .. }));
    let (node, scan) = (cluster.node(1).id, request(Selection::OldRows, false));
    assert!(is_refused(cluster.client().call(node, &scan, Body::empty(), DEADLINE).await.map(drop)));
    assert!(is_refused(merge(&cluster, 1, &[sealed(small("k", 10), 1)]).await));
    encrypt(&cluster);
    assert!(is_refused(merge(&cluster, 1, &[small("k", 10)]).await));
    assert!(is_refused(merge(&cluster, 1, &[sealed(small("k", 10), 2)]).await));
    assert_eq!(rows(cluster.node(1), TableId::Object), (0, 0));
    merge(&cluster, 1, &[sealed(small("k", 10), 1), deleted("other", 10)]).await.unwrap();
}

#[tokio::test]
async fn a_scan_names_corrupt_rows_and_leaves_out_other_partitions() {
    let cluster = TestCluster::start(isolated()).await;
    merge(&cluster, 1, &[small("a", 10), small("b", 10)]).await.unwrap();
    let node = cluster.node(1);
    let batch = Batch::of_delete(Space::Detail, keys(node, Space::Detail).remove(0));
    node.rows.engine.commit(batch, true).unwrap();
    let (view, ask) = (node.rows.engine.snapshot(), request(Selection::OldRows, false));
    let page = scan::page(&*view, &ask, &(0..4).collect()).unwrap();
    assert_eq!((page.reply.rows, page.reply.corrupt.len()), (vec![row_bytes(&small("b", 10))], 1));
    assert_eq!(page.corrupt.unwrap().sort_key, ObjectRow::current_key("a"));
    assert_eq!(scan::page(&*view, &ask, &BTreeSet::new()).unwrap().reply, ScanRowsReply::default());
}

#[tokio::test]
async fn a_current_version_with_plain_blocks_is_reported_twice_and_counted_once() {
    let cluster = TestCluster::start(isolated()).await;
    encrypt(&cluster);
    let id = VersionId::versioned(Stamp { micros: 10, writer: 1 });
    let blocks = vec![BlockEntry { hash: Hash::of(b"one"), len: 3, key: None }];
    merge(&cluster, 1, &[sealed(object("k", 10, id, blocks), 1)]).await.unwrap();
    let found = pages(&cluster, 1, request(Selection::PlainBlocks, false)).await.remove(0).rows;
    let is_current = |bytes: &[u8]| codec::decode::<ObjectRow>(bytes).unwrap().is_current();
    assert_eq!(found.iter().map(|row| is_current(&row.bytes)).collect::<Vec<_>>(), [true, false]);
    let counted = pages(&cluster, 1, request(Selection::PlainBlocks, true)).await.remove(0);
    assert_eq!((counted.count, counted.bytes), (1, 3));
}

/// The row of version `id` after its blocks were replaced by one with this content, under `blocks_id`.
async fn converted(
    cluster: &TestCluster,
    micros: u64,
    id: VersionId,
    blocks_id: u8,
    content: &[u8],
) -> ObjectRow {
    let owner = BlockOwner::Converted { bucket: BUCKET, shard: 0, key: "k".into(), version: id };
    let mut row = object("k", micros, id, cluster.put_blocks(version(blocks_id), &owner, &[content]).await);
    if let ObjectState::Live(live) = &mut row.state {
        live.extension.blocks_id = Some(version(blocks_id));
    }
    row
}

fn has_only(node: &Arc<Node>, content: &[u8]) -> bool {
    keys(node, Space::BlockIndex) == [Hash::of(content).0.to_vec()]
        && rows(node, TableId::BlockRef).1 == 1
        && keys(node, Space::Queue).is_empty()
}

#[test]
fn a_conversion_releases_the_old_blocks_and_those_of_failed_attempts() {
    for id in [version(1), VersionId::versioned(Stamp { micros: 10, writer: 1 })] {
        block_on(async {
            let cluster = TestCluster::start(short_delays()).await;
            let plain = cluster.put_blocks(id, &owner("k"), &[b"old"]).await;
            merge_everywhere(&cluster, &[object("k", 10, id, plain)]).await;
            converted(&cluster, 15, id, 2, b"bad").await;
            let row = converted(&cluster, 20, id, 3, b"new").await;
            merge_everywhere(&cluster, std::slice::from_ref(&row)).await;
            cluster.until_all("only the new block is left", |node| has_only(node, b"new")).await;

            let stamp = Stamp { micros: Env::real().wall_micros(), writer: 2 };
            let gone = |row: ObjectRow| ObjectRow { stamp, state: ObjectState::Tombstone, ..row };
            let tombstones: Vec<ObjectRow> =
                row.to_version_row().into_iter().chain([row]).map(gone).collect();
            merge_everywhere(&cluster, &tombstones).await;
            cluster.until_all("no block is left", |node| keys(node, Space::BlockIndex).is_empty()).await;
        });
    }
}

/// A failed conversion reached every node in the version's own row, but none in the object's row, which readers use.
#[tokio::test]
async fn the_blocks_of_the_current_object_survive_a_failed_conversion() {
    let cluster = TestCluster::start(short_delays()).await;
    let id = VersionId::versioned(Stamp { micros: 10, writer: 1 });
    let plain = cluster.put_blocks(id, &owner("k"), &[b"old"]).await;
    merge_everywhere(&cluster, &[object("k", 10, id, plain)]).await;
    let attempt = converted(&cluster, 20, id, 2, b"new").await.to_version_row().unwrap();
    merge_everywhere(&cluster, &[attempt]).await;
    cluster.until_all("only the old block is left", |node| has_only(node, b"old")).await;
}
