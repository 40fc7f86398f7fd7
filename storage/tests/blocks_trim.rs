//! Nodes trim coded blocks to their fragments only when all others have theirs, and restore fragments that they lose.

use crate::blocks_support::block;
use crate::blocks_support::on_node::*;
use crate::support::{Machine, join, row_bytes};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::Share;
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::schema::{BlockRefRow, StorageClass, placement_hash_of_block};
use hayloft_proto_rpc::message::block::{PutBlock, ShowShares};
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode, WriteRows};
use hayloft_proto_rpc::quorum::fetch;
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::commit::Job;
use hayloft_storage::daemon::Running;
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::node::Node;
use hayloft_storage::tables::Overlay;
use hayloft_storage::tables::queue::{self, Kind};
use hayloft_storage::workers::disks::trim;
use hayloft_storage::workers::repair::scrub;
use std::time::Duration;

const LEN: usize = 20_000;
const DEADLINE: Duration = Duration::from_secs(20);

/// Three nodes with erasure coding. Their whole blocks are files, and their fragments are packed.
async fn start(planted: PlantedBugs) -> (Vec<Running>, [MemoryDisk; 3]) {
    let disks = ["a", "b", "c"].map(MemoryDisk::new);
    let mut running = Vec::new();
    for disk in &disks {
        let mut machine = Machine::in_memory([disk]);
        machine.planted = planted;
        running.push(machine.start().await);
    }
    join(&running, true).await;
    (running, disks)
}

fn reference_of(hash: Hash, version: u8, class: StorageClass, deleted: bool) -> RowBytes {
    let row: BlockRefRow = codec::decode(&reference(hash, deleted).bytes).unwrap();
    let row = BlockRefRow { version: VersionId([version; 16]), class, ..row };
    row_bytes(&row)
}

async fn put_coded(running: &[Running], seed: u64) -> (Hash, Bytes) {
    let (hash, envelope) = block(seed, LEN);
    let put = PutBlock::new(hash, reference_of(hash, 1, StorageClass::Coded, false));
    for node in running.iter().map(|one| &one.node) {
        call(node, &put, Body::from(envelope.clone())).await.unwrap();
    }
    (hash, envelope)
}

async fn merge(node: &Node, row: RowBytes) {
    let write = WriteRows::new(WriteMode::Merge, vec![row]);
    call(node, &write, Body::empty()).await.unwrap();
}

async fn held(node: &Node, hash: Hash) -> Share {
    node.blocks.held(node.blocks.locate(hash).await.unwrap())
}

fn minimum(node: &Node, hash: Hash) -> Share {
    let layout = node.control.cluster.layout();
    layout.minimum_share(node.id, layout.partition_of(&placement_hash_of_block(&hash)))
}

async fn until_trimmed(running: &[Running], hash: Hash) {
    for node in running.iter().map(|one| &one.node) {
        until("a fragment is stored", async || {
            held(node, hash).await == minimum(node, hash) && has(node, &hash).await
        })
        .await;
    }
}

/// Reads a block without `node`'s share.
async fn read_without(node: &Node, hash: Hash) -> Bytes {
    let open = |envelope: Bytes| Ok::<_, String>(envelope);
    fetch::block(&node.control.cluster, hash, 2 * LEN, None, open).await.unwrap().value
}

fn digest(node: &Node, hash: Hash) -> Hash {
    let view = node.rows.engine.snapshot();
    node.rows.plane().unwrap().tables.references(&Overlay::new(&*view), &hash).unwrap().digest.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn any_two_nodes_rebuild_a_trimmed_block_although_bits_flip_during_coding() {
    let (running, _) = start(PlantedBugs::default().with_if(PlantedBug::FlipFragmentBits, true)).await;
    let mut blocks = Vec::new();
    for seed in 0..12 {
        blocks.push(put_coded(&running, seed).await);
    }
    for (hash, envelope) in blocks {
        until_trimmed(&running, hash).await;
        for node in running.iter().map(|one| &one.node) {
            assert_eq!(read_without(node, hash).await, envelope);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standard_reference_restores_whole_copies_until_it_is_deleted() {
    let (running, _) = start(PlantedBugs::default()).await;
    let (hash, _) = put_coded(&running, 1).await;
    until_trimmed(&running, hash).await;
    for node in running.iter().map(|one| &one.node) {
        merge(node, reference_of(hash, 2, StorageClass::Standard, false)).await;
    }
    for node in running.iter().map(|one| &one.node) {
        until("the block is whole", async || held(node, hash).await == Share::Whole).await;
    }
    for node in running.iter().map(|one| &one.node) {
        merge(node, reference_of(hash, 2, StorageClass::Standard, true)).await;
    }
    until_trimmed(&running, hash).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_restores_a_corrupt_fragment() {
    let (running, disks) = start(PlantedBugs::default()).await;
    let (hash, envelope) = put_coded(&running, 1).await;
    until_trimmed(&running, hash).await;
    for (one, disk) in running.iter().zip(&disks) {
        corrupt_record(&one.node, disk, hash, 1000).await;
        assert!(!has(&one.node, &hash).await);
        scrub::start(&one.background).await.unwrap();
        until_trimmed(&running, hash).await;
    }
    for node in running.iter().map(|one| &one.node) {
        assert_eq!(read_without(node, hash).await, envelope);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_references_invalidate_a_confirmation_and_a_trim() {
    let (running, _) = start(PlantedBugs::default()).await;
    for one in &running {
        one.background.workers.get(trim::NAME).unwrap().pause(true);
    }
    let (hash, _) = put_coded(&running, 1).await;
    let (node, other) = (&running[0].node, running[1].node.id);
    let before = digest(node, hash);
    let request = ShowShares { blocks: vec![(hash, before), (hash, Hash::default())] };
    let (response, _) = node.control.cluster.call(other, &request, Body::empty(), DEADLINE).await.unwrap();
    assert_eq!(response.confirmed, [true, false]);

    merge(node, reference_of(hash, 2, StorageClass::Coded, false)).await;
    let entry: Bytes = node.blocks.locate(hash).await.unwrap().unwrap().encode().into();
    let commit = &node.rows.plane().unwrap().commit;
    assert_eq!(commit.submit(Job::trim(hash, entry.clone(), None, before)).await.unwrap().done, [false]);
    assert_eq!(held(node, hash).await, Share::Whole);
    assert_eq!(commit.submit(Job::trim(hash, entry, None, digest(node, hash))).await.unwrap().done, [true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_a_new_reference_keeps_its_fragment_when_the_old_one_is_deleted() {
    let (running, _) = start(PlantedBugs::default()).await;
    let [(kept, _), (released, _)] = [put_coded(&running, 1).await, put_coded(&running, 2).await];
    until_trimmed(&running, kept).await;
    until_trimmed(&running, released).await;
    let (node, before) = (&running[0].node, locations(&running[0].node, &[kept]).await);
    for other in &running[1..] {
        merge(&other.node, reference_of(kept, 2, StorageClass::Coded, false)).await;
    }
    for hash in [kept, released] {
        for one in &running {
            merge(&one.node, reference_of(hash, 1, StorageClass::Coded, true)).await;
        }
    }
    until("the other block is released", async || held(node, released).await == Share::Nothing).await;
    assert_eq!(locations(node, &[kept]).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_copy_stays_queued_for_trimming_while_its_disk_is_offline() {
    let (running, disks) = start(PlantedBugs::default()).await;
    let node = &running[0].node;
    for disk in &disks[1..] {
        disk.set_read_only(true);
    }
    let (hash, _) = put_coded(&running[..1], 1).await;
    disks[0].unplug();
    let location = locations(node, &[hash]).await[0];
    until("the disk is offline", async || !node.blocks.store.is_still_readable(&location).await.unwrap())
        .await;
    let queued_copies = || queue::read(&*node.rows.engine, &Kind::TrimBlock.range(), 9).unwrap().len();
    // Several passes of the trim worker.
    for _ in 0..6 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        running[0].background.workers.wake(trim::NAME);
        assert_eq!(queued_copies(), 1);
    }
}
