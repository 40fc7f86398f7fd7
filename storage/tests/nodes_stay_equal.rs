//! Replicas converge after an outage, after a layout change with concurrent writes, and after the loss of a node's metadata.

use crate::support::{BITS, TestCluster, retry, rows_of};
use hayloft_common::layout::PartitionState;
use hayloft_storage::tables::leaf_index::LeafIndex;
use hayloft_storage::workers::repair::recount;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_catches_up_after_an_outage() {
    let mut nodes = TestCluster::with_three_members(3, 3).await;
    nodes.write(0, 0..20).await;
    nodes.take_down(2).await;
    nodes.write(0, 20..100).await;
    nodes.restart(2).await;
    nodes.until_converged().await;
    nodes.check_holders_have(0..100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_catches_up_however_briefly_it_was_full() {
    let nodes = TestCluster::with_three_members(3, 3).await;
    nodes.until_stable(1).await;
    let space = nodes.node(2).blocks.store.space_limit();
    // Several rounds, because a comparison that runs for another reason would repair one of them.
    for first in [0, 3, 6, 9] {
        space.update(Some(0), 0, 0);
        nodes.write(0, first..first + 3).await;
        assert!(rows_of(nodes.node(2)) < rows_of(nodes.node(0)), "the full node refuses the writes");
        space.update(None, 0, 0);
        nodes.until_converged().await;
    }
    nodes.check_holders_have(0..12);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_leaf_index_is_rebuilt_and_used_to_sync_after_an_outage() {
    let mut nodes = TestCluster::with_three_members(3, 3).await;
    nodes.write(0, 0..20).await;
    nodes.until_converged().await;
    for i in 0..3 {
        nodes.take_down(i).await;
        nodes.machines[i].commit.leaf_index_rows = 1;
        nodes.restart(i).await;
        nodes.until_converged().await;
        let is_stale = || {
            let view = nodes.node(i).rows.engine.snapshot();
            (0..1u16 << BITS).any(|at| !LeafIndex::new(1).stale_tables(&*view, at).unwrap().is_empty())
        };
        assert!(is_stale(), "the first rows were written without an index");
        recount::start(nodes.machines[i].background());
        retry("the index is rebuilt", async || !is_stale()).await;
    }
    nodes.take_down(2).await;
    nodes.write(0, 20..100).await;
    nodes.restart(2).await;
    nodes.until_converged().await;
    nodes.check_holders_have(0..100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_moves_to_a_new_node_during_writes_and_the_old_node_drops_it() {
    let nodes = TestCluster::with_three_members(4, 3).await;
    nodes.write(1, 0..100).await;
    let (moved, next) = (AtomicBool::new(false), AtomicU32::new(100));
    let writing = async {
        while !moved.load(Ordering::Relaxed) {
            nodes.write(1, [next.fetch_add(1, Ordering::Relaxed)]).await;
        }
    };
    let moving = async {
        nodes.apply(&[1, 2, 3], 3).await;
        nodes.until_stable(2).await;
        moved.store(true, Ordering::Relaxed);
    };
    tokio::join!(biased; writing, moving);
    let written = next.load(Ordering::Relaxed);
    assert!(written > 101, "nothing was written while data moved");
    // The new node has all acknowledged writes once it serves reads. The others have them after one anti-entropy round.
    nodes.until_converged().await;
    nodes.check_holders_have(0..written);
    let left = nodes.node(0);
    retry("the node that left forgets its rows", async || {
        left.control.layout_store.leftovers().is_empty() && rows_of(left) == 0
    })
    .await;
    assert_eq!(nodes.node(3).control.layout_store.synced(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_the_replication_factor_moves_data() {
    let nodes = TestCluster::with_three_members(3, 1).await;
    nodes.write(0, 0..60).await;
    nodes.apply(&[0, 1, 2], 3).await;
    nodes.until_stable(2).await;
    nodes.until_converged().await;
    nodes.check_holders_have(0..60);
    nodes.apply(&[0, 1, 2], 2).await;
    nodes.until_stable(3).await;
    nodes.until_converged().await;
    nodes.check_holders_have(0..60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_metadata_refills_before_it_serves() {
    let mut nodes = TestCluster::with_three_members(3, 3).await;
    nodes.write(0, 0..60).await;
    nodes.until_converged().await;
    nodes.take_down(2).await;
    nodes.machines[2].metadata.wipe();
    nodes.restart(2).await;
    let node = nodes.node(2).clone();
    retry("it serves again", async || {
        let holdings = node.control.layout_store.holdings();
        holdings.synced() == 1 && holdings.partitions_in(PartitionState::Member).len() == 1 << BITS
    })
    .await;
    nodes.check_holders_have(0..60);
    nodes.until_converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layout_sync_finishes_despite_a_crash_and_a_lost_block() {
    let mut nodes = TestCluster::with_three_members(4, 3).await;
    nodes.write(0, 0..150).await;
    nodes.until_converged().await;
    for i in 0..3 {
        nodes.lose_block(i, 7).await;
    }
    nodes.apply(&[1, 2, 3], 3).await;
    let new = nodes.node(3).clone();
    retry("the new node has begun", async || rows_of(&new) > 0).await;
    drop(new);
    nodes.take_down(3).await;
    nodes.restart(3).await;
    nodes.until_stable(2).await;
    nodes.check_holders_have(0..150);
    assert_eq!(nodes.missing(3), 1, "only the lost block is missing");
}
