//! Relayed blocks reach every replica with their references. Only the expected reader keeps them in its page cache.

use crate::support::{TestCluster, keys, owner, reference, row_bytes, rows, version};
use bytes::Bytes;
use hayloft_common::block;
use hayloft_common::config::BlockRelay;
use hayloft_common::hash::Hash;
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::message::block::PutBlock;
use hayloft_proto_rpc::quorum::relay::Relay;
use hayloft_proto_rpc::quorum::stragglers::Stragglers;
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::meta::Space;
use hayloft_storage::workers::Settings;
use std::sync::Arc;

/// Puts `count` blocks of `len` bytes, each with a reference.
async fn put_blocks(relay: &Relay, count: u8, len: usize) {
    for n in 0..count {
        let plain = Bytes::from(vec![n; len]);
        let hash = Hash::of(&plain);
        let reference = row_bytes(&reference(hash, version(n), &owner("key")));
        relay.put(PutBlock::new(hash, reference), block::encode(&plain, None)).await.unwrap();
    }
}

#[tokio::test]
async fn every_replica_gets_a_relayed_block() {
    let cluster = TestCluster::start(Settings::default()).await;
    let client = cluster.client().clone();
    let relay = Relay::new(client, BlockRelay::Always, Arc::new(Stragglers::new(1 << 20)));
    put_blocks(&relay, 20, 10_000).await;
    let all = |node: &Arc<_>| {
        keys(node, Space::BlockIndex).len() == 20 && rows(node, TableId::BlockRef) == (20, 20)
    };
    cluster.until_all("every node has every block", all).await;
}

#[tokio::test]
async fn large_blocks_stay_in_the_page_cache_only_where_they_will_be_read() {
    let cluster = TestCluster::start(Settings::default()).await;
    // The mirror's first state is due at the start.
    for running in cluster.running() {
        running.background.recovery.flush().await.unwrap();
    }
    let before: Vec<u64> = cluster.disks.iter().map(MemoryDisk::cached_files).collect();
    // The client is the first node, and nearest to itself.
    let relay = Relay::new(cluster.client().clone(), BlockRelay::Never, Arc::new(Stragglers::new(16 << 20)));
    put_blocks(&relay, 2, 4 << 20).await;
    // These are packed.
    put_blocks(&relay, 3, 1 << 20).await;
    cluster.until_all("every node has every block", |node| keys(node, Space::BlockIndex).len() == 5).await;
    let cached: Vec<u64> =
        cluster.disks.iter().zip(before).map(|(disk, before)| disk.cached_files() - before).collect();
    assert_eq!(cached, [2, 0, 0]);
    let evicted: Vec<u64> = cluster.disks.iter().map(|disk| disk.evicted_bytes() >> 20).collect();
    assert_eq!(evicted, [0, 3, 3]);
}
