//! Layout changes advance automatically while some nodes are down, including the first driver.

use crate::support::{TestCluster, deleted, owner, read_request, reference, retry, rows_of, version};
use hayloft_common::hash::Hash;
use hayloft_common::layout::{ActiveLayout, PartitionState, Phase};
use hayloft_storage::workers::Settings;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_changes_proceed_while_the_first_driver_is_down_and_it_catches_up() {
    let mut nodes = TestCluster::with_three_members(4, 3).await;
    nodes.until_stable(1).await;
    nodes.write(0, 0..20).await;
    // The node with the lowest id would propose first.
    let first = (0..3).min_by_key(|i| nodes.machines[*i].id()).unwrap();
    let rest: Vec<usize> = (0..3).filter(|i| *i != first).collect();
    nodes.take_down(first).await;
    // Move the data off that node and back while it is down. The second change is queued behind the first.
    nodes.apply(&[rest[0], rest[1], 3], 3).await;
    nodes.apply(&[rest[0], rest[1], first], 3).await;
    nodes.write(rest[0], 20..40).await;
    nodes.until_stable(3).await;
    let late = nodes.node(rest[0]).control.membership.progress();
    assert!(late.get(&nodes.machines[first].id()).is_none_or(|progress| progress.synced < 3));

    nodes.restart(first).await;
    retry("the node that slept has everything", async || {
        let node = nodes.node(first);
        node.control.layout_store.synced() == 3 && node.control.layout_store.leftovers().is_empty()
    })
    .await;
    let holdings = nodes.node(first).control.layout_store.holdings();
    assert!(holdings.partitions_in(PartitionState::Lost).is_empty());
    nodes.until_converged().await;
    nodes.check_holders_have(0..40);
    // Once all replicas are complete, the intermediate node drops its partitions.
    retry("leftovers are gone", async || nodes.node(3).control.layout_store.leftovers().is_empty()).await;
    assert_eq!(rows_of(nodes.node(3)), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_overtakes_its_layout_is_served_when_the_layout_arrives() {
    let nodes = TestCluster::with_three_members(3, 3).await;
    nodes.until_stable(1).await;
    let (caller, behind, request) = (nodes.node(0), nodes.node(1), read_request(&deleted("key", 0)));
    // A busy machine may store the layout too late for the request.
    retry("the request is served", async || {
        let current = behind.control.cluster.layout();
        let next = ActiveLayout { epoch: current.epoch + 1, ..(*current).clone() };
        let call =
            caller.control.cluster.request_at(next.epoch, behind.id, &request, Duration::from_secs(10));
        let arrival = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            assert!(behind.control.cluster.learn(next).await);
        };
        tokio::join!(biased; call, arrival).0.is_ok()
    })
    .await;
}

/// Starts to replace node 2 with node 3 while node 2 is down and has the only copy of an object's block.
async fn replace_the_last_copy() -> TestCluster {
    let mut nodes = TestCluster::with_three_members(4, 3).await;
    nodes.until_stable(1).await;
    nodes.write(0, [1]).await;
    nodes.until_converged().await;
    retry("node 2 has the block", async || nodes.missing(2) == 0).await;
    nodes.take_down(2).await;
    for i in 0..2 {
        nodes.lose_block(i, 1).await;
    }
    nodes.apply(&[0, 1, 3], 3).await;
    nodes
}

async fn move_without_the_last_copy() -> TestCluster {
    let nodes = replace_the_last_copy().await;
    nodes.skip(2).await;
    nodes.until_stable(2).await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_waits_for_a_dead_node_only_if_an_object_needs_a_missing_block() {
    let with_object = replace_the_last_copy().await;
    let mut with_failed_upload = TestCluster::with_three_members(4, 3).await;
    with_failed_upload.until_stable(1).await;
    with_failed_upload.put(&[reference(Hash::of(b"never stored"), version(1), &owner("key"))]).await;
    with_failed_upload.take_down(2).await;
    with_failed_upload.apply(&[0, 1, 3], 3).await;
    with_failed_upload.until_stable(2).await;
    assert_eq!(with_object.node(0).control.cluster.layout().phase, Phase::Introduced);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_finishes_although_the_only_copy_of_a_block_is_on_a_lost_node() {
    move_without_the_last_copy().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_skipped_node_keeps_the_last_copy_of_a_block_until_the_members_have_fetched_it() {
    let mut nodes = move_without_the_last_copy().await;
    assert_eq!(nodes.missing(3), 1);
    nodes.restart(2).await;
    nodes.until_stable(2).await;
    retry("leftovers are gone", async || nodes.node(2).control.layout_store.leftovers().is_empty()).await;
    assert_eq!(nodes.missing(3), 0, "the block was fetched before its partition was dropped");
}

/// Clones can find at the same time that they are behind. With equal incarnations, both would serve, and no peer could tell them apart.
#[tokio::test]
async fn copies_that_roll_back_from_the_same_incarnation_take_different_ones() {
    const SHARED: u64 = 1 << 30;
    let mut taken = BTreeSet::new();
    for _ in 0..3 {
        let nodes = TestCluster::boot(1, Settings::default(), Duration::from_millis(200)).await;
        let membership = &nodes.node(0).control.membership;
        membership.renew(SHARED);
        membership.record_rollback();
        retry("the node takes a new incarnation", async || membership.newer_incarnation().is_none()).await;
        taken.insert(membership.incarnation().unwrap());
    }
    assert!(taken.len() > 1 && taken.iter().all(|incarnation| *incarnation > SHARED), "{taken:?}");
}
