//! Tests how long a node takes to rebuild its replicas when zones are far apart and there are 256 partitions.
//!
//! The cluster is nearly empty, so the time consists of round trips. A worker that handles one partition at a time needs several for each partition,
//! and exceeds the limit.

use super::inspect;
use super::knobs::{HostKnobs, Knobs};
use super::net::HostId;
use super::quiet::{BLOCK, ONE_WAY, QuietCluster, put};
use super::world::{World, role};
use hayloft_common::layout::{Partition, Phase, StagedChanges};
use hayloft_common::times::MIN_TOMBSTONE_SETTLE;
use hayloft_loadtest_core::check;
use std::time::Duration;

const PARTITION_BITS: u8 = 8;
const PARTITIONS: u16 = 1 << PARTITION_BITS;
const MAX_ROUND_TRIPS_PER_PARTITION: u32 = 2;
/// How long a node waits for a missing disk before it is refilled.
const LATE_DISK_WAIT: Duration = Duration::from_mins(5);
/// The node that loses data. It is alone in its zone, so it holds every partition.
const DAMAGED: HostId = 1;
/// The node that is replaced by [`NEW`]. Both are in zone 0.
const OLD: HostId = 0;
const NEW: HostId = 3;

/// Runs `test` on four nodes, of which the first `roles` are in the layout. Afterwards all replicas must be equal.
fn on_a_distant_cluster<F: Future<Output = ()>>(roles: usize, test: impl FnOnce(World) -> F) {
    let change = |knobs: &mut Knobs| {
        knobs.storage.push(HostKnobs { zone: 0, clock_offset: 0 });
        knobs.roles = roles;
        knobs.partition_bits = PARTITION_BITS;
        knobs.disks = 2;
    };
    QuietCluster::with(change).run(|ctx| async move {
        for (n, len) in [100, BLOCK / 2, 3 * BLOCK].into_iter().enumerate() {
            put(&ctx, 0, &format!("key{n}"), len, None, Duration::ZERO).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        test(ctx.world.clone()).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        let view = inspect::cluster(&ctx.world, false).await.unwrap();
        assert_eq!(check::replicas(&view), Vec::<String>::new());
    });
}

/// Asserts that `done` becomes true within the protocol's fixed delay `wait` plus the permitted round trips.
async fn assert_completes(world: &World, wait: Duration, done: impl Fn() -> bool) {
    let start = world.log.now();
    let limit = wait + 2 * ONE_WAY * MAX_ROUND_TRIPS_PER_PARTITION * u32::from(PARTITIONS);
    while !done() {
        assert!(world.log.now().saturating_sub(start) < limit, "not complete after {limit:?}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("complete after {:?}, of which {wait:?} is mandatory", world.log.now().saturating_sub(start));
}

fn lose_metadata(world: &World) {
    world.crash(DAMAGED, true, 0);
    world.wipe_metadata_and_mirror(DAMAGED);
    world.start(DAMAGED);
}

async fn replace_node(world: &World) {
    let manager = world.running_gateway(0).unwrap().layout;
    let (old, new) = (world.id(OLD), world.id(NEW));
    let replace = |staged: &mut StagedChanges, stamp| {
        staged.stage_role(old, None, stamp);
        staged.stage_role(new, Some(role(0, 1 << 40)), stamp);
    };
    manager.stage(replace).await.unwrap();
    manager.apply(2).await.unwrap();
}

fn is_synced(world: &World, host: HostId, version: u64) -> bool {
    world.node(host).is_some_and(|node| {
        node.control.pending_replay.load().is_none() && node.control.layout_store.synced() == version
    })
}

fn is_replaced(world: &World) -> bool {
    let layout = world.node(NEW).unwrap().control.cluster.layout();
    layout.phase == Phase::Stable && is_synced(world, NEW, 2) && is_synced(world, DAMAGED, 2)
}

#[test]
fn a_node_is_replaced() {
    on_a_distant_cluster(3, |world| async move {
        replace_node(&world).await;
        assert_completes(&world, Duration::ZERO, || is_replaced(&world)).await;
    });
}

#[test]
fn a_node_loses_its_metadata_during_a_layout_change() {
    on_a_distant_cluster(3, |world| async move {
        replace_node(&world).await;
        lose_metadata(&world);
        assert_completes(&world, MIN_TOMBSTONE_SETTLE, || is_replaced(&world)).await;
    });
}

#[test]
fn a_missing_disk_never_returns() {
    on_a_distant_cluster(3, |world| async move {
        world.crash(DAMAGED, true, 0);
        (0..2).for_each(|disk| world.disk(DAMAGED, disk).unplug());
        world.start(DAMAGED);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let control = &world.node(DAMAGED).unwrap().control;
        assert!(control.pending_replay.load().is_some(), "the node waits for its disk");
        let is_member = || (0..PARTITIONS).all(|partition| control.is_member(Partition(partition)));
        assert_completes(&world, LATE_DISK_WAIT, is_member).await;
    });
}

#[test]
fn partitions_without_a_quorum_do_not_hold_up_the_others() {
    on_a_distant_cluster(4, |world| async move {
        let layout = world.node(OLD).unwrap().control.cluster.layout();
        let without_quorum = layout.current.partitions_of(world.id(OLD));
        assert_eq!(without_quorum.len(), usize::from(PARTITIONS / 2));
        world.crash(OLD, false, 0);
        lose_metadata(&world);
        let lost = || world.node(DAMAGED).map(|node| node.control.layout_store.lost());
        assert_completes(&world, MIN_TOMBSTONE_SETTLE, || lost().as_ref() == Some(&without_quorum)).await;
        world.start(OLD);
        assert_completes(&world, Duration::ZERO, || is_synced(&world, DAMAGED, 1)).await;
    });
}
