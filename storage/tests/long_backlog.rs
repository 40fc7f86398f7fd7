//! A refill can last for weeks. While it makes no progress, its cost must not grow with the number of missing blocks.

use crate::support::{BITS, TestCluster, retry};
use futures::future::join_all;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, VersionId};
use hayloft_common::schema::BlockOwner;
use hayloft_storage::workers::Settings;
use hayloft_storage::workers::repair::{backlog, resync};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// With the default `down_after`, so that a layout change waits for a node that is idle between two pings.
async fn three_members_and_a_spare() -> TestCluster {
    let nodes = TestCluster::boot(4, Settings::default(), Duration::from_millis(500)).await;
    nodes.apply(&[0, 1, 2], 3).await;
    nodes
}

fn pause_resync(nodes: &TestCluster, i: usize, paused: bool) {
    nodes.machines[i].background().workers.get(resync::NAME).unwrap().pause(paused);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_layout_sync_does_not_resend_all_missing_hashes() {
    let nodes = three_members_and_a_spare().await;
    pause_resync(&nodes, 3, true);
    join_all((0..16).map(|writer| nodes.write(0, writer * 100..(writer + 1) * 100))).await;
    nodes.until_converged().await;
    nodes.apply(&[1, 2, 3], 3).await;
    retry("the new node has all references", async || nodes.missing(3) == 1600).await;
    // The search for lost blocks begins after ten seconds.
    sleep(Duration::from_secs(12)).await;
    retry("traffic is less than half of one hash per block and second", async || {
        let (before, began) = (nodes.traffic.bytes(), Instant::now());
        sleep(Duration::from_secs(5)).await;
        let rate = (nodes.traffic.bytes() - before) / began.elapsed().as_secs();
        eprintln!("{rate} bytes a second");
        rate < 1600 * 32 / 2
    })
    .await;
    assert!(nodes.client().layout().is_changing());
    pause_resync(&nodes, 3, false);
    nodes.until_stable(2).await;
    assert_eq!(nodes.missing(3), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_downloads_nothing_until_it_has_space() {
    let nodes = three_members_and_a_spare().await;
    nodes.write(0, 0..1).await;
    let owner = BlockOwner::Object { bucket: BucketId([1; 16]), shard: 0, key: "large".into() };
    for byte in 0..15 {
        nodes.put_blocks(VersionId([1; 16]), &owner, &[&vec![byte; 1 << 20]]).await;
    }
    nodes.until_converged().await;
    nodes.disks[3].set_capacity(0);
    nodes.node(3).blocks.store.stats().await.unwrap();
    let before = nodes.traffic.bytes();
    nodes.apply(&[1, 2, 3], 3).await;
    let work = &nodes.machines[3].background().block_work;
    retry("every block has an error", async || work.resync_error_count() == 16).await;
    let sent = nodes.traffic.bytes() - before;
    assert!(sent < 8 << 20, "{sent} bytes");
    nodes.disks[3].set_capacity(1 << 30);
    nodes.until_stable(2).await;
    assert_eq!(nodes.missing(3), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_that_cannot_be_checked_in_time_count_as_incomplete() {
    let nodes = TestCluster::with_three_members(3, 3).await;
    nodes.until_stable(1).await;
    pause_resync(&nodes, 0, true);
    let unreferenced: Vec<Hash> = (0..1000u32).map(|n| Hash::of(&n.to_le_bytes())).collect();
    nodes.machines[0].background().check_blocks(&unreferenced).await.unwrap();
    let node = nodes.node(0);
    let incomplete = |time_limit| {
        backlog::incomplete_partitions(node, &*node.rows.engine.snapshot(), time_limit).unwrap().len()
    };
    assert_eq!(incomplete(Duration::MAX), 0);
    assert_eq!(incomplete(Duration::ZERO), 1 << BITS);
}
