//! Verification finds each kind of inconsistency among many consistent rows, whether or not a node holds both ends of a reference.

use crate::support::{TestCluster, keys, object, object_of, owner, reference, retry, version};
use hayloft_common::hash::Hash;
use hayloft_common::schema::{BlockEntry, ManifestRow, ObjectData};
use hayloft_storage::blocks::format::record_position;
use hayloft_storage::meta::{Batch, Space};
use hayloft_storage::workers::repair::verify;
use std::collections::BTreeMap;

const LOST: &str = "block without a good copy on any node";

/// The problems and the pending findings of all nodes, without the lengths of their queues.
async fn findings(cluster: &TestCluster) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for machine in &cluster.machines {
        let background = machine.background();
        verify::start(background);
        retry("the verification ends", async || !background.verification.findings().running).await;
        let found = background.verification.findings();
        for (kind, count) in found.wrong.into_iter().chain(found.pending) {
            *all.entry(kind).or_default() += count;
        }
    }
    all.retain(|kind, _| !kind.starts_with("queued"));
    all
}

/// Writes an object with two manifest rows, of which only `stored` exist.
async fn put_with_manifest(cluster: &TestCluster, id: u8, blocks: &[BlockEntry], stored: u32) {
    for chunk in 0..stored {
        let blocks = blocks.to_vec();
        cluster
            .put(&[ManifestRow { version: version(id), chunk, blocks, deleted: false, sealed: None }])
            .await;
    }
    let len = blocks.iter().map(|block| u64::from(block.len)).sum();
    let data = ObjectData::Manifest {
        chunk_offsets: vec![0, len],
        first: blocks[..1].to_vec(),
        digests: Vec::new(),
    };
    cluster.put(&[object_of(&format!("k{id}"), 10, version(id), 2 * len, data)]).await;
}

async fn finds_every_inconsistency(copies: usize) {
    let cluster = TestCluster::with_three_members(3, copies).await;
    cluster.until_stable(1).await;
    cluster.write(0, 0..40).await;
    let store =
        async |id: u8| cluster.put_blocks(version(id), &owner(&format!("k{id}")), &[&[id], b"shared"]).await;
    put_with_manifest(&cluster, 100, &store(100).await, 2).await;
    retry("nothing is found", async || findings(&cluster).await.is_empty()).await;

    // The block exists, but only other versions refer to it.
    let unreferenced = vec![BlockEntry { hash: Hash::of(&[100]), len: 1, key: None }];
    cluster.put(&[object("k101", 10, version(101), [store(101).await, unreferenced.clone()].concat())]).await;
    put_with_manifest(&cluster, 102, &[store(102).await, unreferenced].concat(), 2).await;
    put_with_manifest(&cluster, 103, &store(103).await, 1).await;
    // References without an object, and references that name another object than the one that lists them.
    store(104).await;
    cluster.put(&[object("other", 10, version(105), store(105).await)]).await;
    cluster.until_converged().await;
    // Move an index entry to a hash that nothing refers to.
    let (engine, entries) = (&cluster.node(0).rows.engine, keys(cluster.node(0), Space::BlockIndex));
    let location = engine.get(Space::BlockIndex, &entries[0]).unwrap().unwrap();
    let mut batch = Batch::of_put(Space::BlockIndex, vec![7; 32], location);
    batch.delete(Space::BlockIndex, entries[0].clone());
    engine.commit(batch, true).unwrap();

    let found = findings(&cluster).await;
    assert_eq!(found.get("version without its reference"), Some(&3), "{found:?}");
    assert_eq!(found.get("reference of an uncommitted version"), Some(&4), "{found:?}");
    assert_eq!(found.get("block without reference"), Some(&1), "{found:?}");
    assert!(found.contains_key("missing block"), "{found:?}");
}

#[tokio::test]
async fn nodes_that_hold_all_partitions_find_every_inconsistency() {
    finds_every_inconsistency(3).await;
}

#[tokio::test]
async fn nodes_that_hold_different_partitions_find_every_inconsistency() {
    finds_every_inconsistency(1).await;
}

#[tokio::test]
async fn a_block_that_exists_nowhere_is_lost_only_while_an_object_needs_it() {
    let cluster = TestCluster::with_three_members(3, 3).await;
    cluster.until_stable(1).await;
    let hash = Hash::of(b"never stored");
    cluster.put(&[reference(hash, version(1), &owner("key"))]).await;
    retry("every node has searched for the block", async || {
        cluster.machines.iter().all(|machine| machine.background().block_work.lost().contains(&hash))
    })
    .await;
    let uncommitted = findings(&cluster).await;
    assert!(uncommitted.contains_key("reference of an uncommitted version"), "{uncommitted:?}");
    for machine in &cluster.machines {
        assert_eq!(machine.background().verification.findings().wrong, BTreeMap::new());
    }

    cluster.put(&[object("key", 10, version(1), vec![BlockEntry { hash, len: 1, key: None }])]).await;
    assert_eq!(findings(&cluster).await.get(LOST), Some(&3));

    cluster.put(&[object("key", 20, version(2), Vec::new())]).await;
    assert_eq!(findings(&cluster).await.get(LOST), None, "the object was overwritten");
}

#[tokio::test]
async fn a_block_with_a_bad_sector_in_every_copy_is_lost_until_it_is_uploaded_again() {
    // Longer than a sector, so that the second upload is not appended to the bad one.
    let contents: Vec<u8> = (0..=u8::MAX).flat_map(|n| Hash::of(&[n]).0).collect();
    for copies in [1, 3] {
        let cluster = TestCluster::with_three_members(3, copies).await;
        cluster.until_stable(1).await;
        let upload = async |id| {
            let blocks = cluster.put_blocks(version(id), &owner("key"), &[&contents]).await;
            cluster.put(&[object("key", id.into(), version(id), blocks)]).await;
            cluster.until_converged().await;
        };
        upload(1).await;
        let (hash, mut holders) = (Hash::of(&contents), Vec::new());
        for (machine, disk) in cluster.machines.iter().zip(&cluster.disks) {
            if let Some(location) = machine.node().blocks.locate(hash).await.unwrap() {
                let (path, offset) = record_position(&hash, location.place);
                assert!(disk.fail_sector(&path, offset));
                holders.push(machine.background());
            }
        }
        for holder in holders {
            holder.check_blocks(&[hash]).await.unwrap();
            retry("the holder has searched for the block", async || holder.block_work.lost().contains(&hash))
                .await;
        }
        assert!(findings(&cluster).await.contains_key(LOST), "{copies}");

        upload(2).await;
        retry("the loss has ended", async || !findings(&cluster).await.contains_key(LOST)).await;
    }
}
