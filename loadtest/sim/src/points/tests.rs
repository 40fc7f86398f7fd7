//! Tests the guarantees of recovery points with fixed scenarios. Where a guarantee has a planted bug, the scenario must also detect that bug.

use super::{MAX_LAG, Monitor, POLL_INTERVAL, check_quiescent_node, extraction};
use crate::admin::AdminClient;
use crate::clients::BUCKET;
use crate::knobs::Knobs;
use crate::options::{Bug, Redundancy};
use crate::quiet::{BLOCK, MINUTE, QuietCluster, SECOND};
use crate::world::World;
use anyhow::ensure;
use hayloft_loadtest_core::history::State;
use hayloft_proto::admin::{Endpoint, PastFolder, PerNode, RecoveryPointInfo};
use serde_json::{Value, json};
use std::time::Duration;

const KEY: &str = "key";
const INTERVAL: Duration = Duration::from_secs(20);
const RETENTION: Duration = Duration::from_mins(3);

impl Monitor {
    async fn watch(&self, time: Duration) -> anyhow::Result<()> {
        let random = &mut self.ctx.world.rng("extraction");
        for _ in 0..time.as_secs() {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.poll(random)?;
        }
        self.check_all()
    }

    /// Deletes the object, and checks that it can still be extracted from node 0's recovery points after garbage collection.
    async fn delete(&self) -> anyhow::Result<()> {
        assert!(self.ctx.delete("t", 0, KEY, false).await);
        self.watch(MINUTE).await?;
        assert!(self.retained_bytes() > 0);
        self.check_extractable()
    }

    fn check_extractable(&self) -> anyhow::Result<()> {
        let mut has_key = false;
        for point in self.nodes.lock()[0].points() {
            has_key |= extraction::check(&self.ctx, &[point])?.contains(KEY);
        }
        ensure!(has_key, "no point has the object");
        Ok(())
    }

    fn retained_bytes(&self) -> u64 {
        self.ctx.world.background(0).unwrap().recovery.status().retained_bytes
    }
}

fn restart(world: &World, host: usize, while_down: impl FnOnce()) {
    world.crash(host, true, 0);
    while_down();
    world.start(host);
}

/// Runs `test` when every node has a point with one object.
fn run(
    bug: Option<Bug>,
    change: fn(&mut Knobs),
    test: impl AsyncFnOnce(&Monitor, &World) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let change = |knobs: &mut Knobs| {
        (knobs.victims, knobs.versions, knobs.partition_bits) = (None, false, 1);
        let workers = &mut knobs.workers;
        (workers.block_grace, workers.drop_delay, workers.takeover_delay) = (SECOND, SECOND, SECOND);
        (workers.compact_dead_percent, workers.compact_min_size) = (10, 1);
        (workers.recovery_point_interval, workers.recovery_point_retention) = (INTERVAL, RETENTION);
        workers.recovery_points = Some(true);
        change(knobs);
    };
    QuietCluster::with(change).bug(bug).run(|ctx| async move {
        let (monitor, world) = (Monitor::new(&ctx), &ctx.world);
        // Restart the nodes, because the monitor observes only nodes that start after it was created.
        world.storage_hosts().for_each(|host| restart(world, host, || {}));
        monitor.watch(INTERVAL).await?;
        assert!(ctx.put("t", 0, KEY, 3 * BLOCK as u64, 0).await);
        monitor.watch(MAX_LAG).await?;
        test(&monitor, world).await
    })
}

fn assert_detected(bug: Bug, symptom: &str, test: impl AsyncFn(&Monitor, &World) -> anyhow::Result<()>) {
    run(None, |_| {}, &test).unwrap();
    let found = format!("{:#}", run(Some(bug), |_| {}, &test).unwrap_err());
    assert!(found.contains(symptom), "{found}");
}

#[test]
fn the_mirror_gets_the_changes_from_just_before_a_crash() {
    assert_detected(Bug::MirrorSkipsComparison, "differs from the database", async |monitor, world| {
        assert!(monitor.ctx.put("t", 0, "late", 100, 0).await);
        restart(world, 0, || {});
        monitor.watch(MAX_LAG).await?;
        check_quiescent_node(world, 0)
    });
}

#[test]
fn deleted_blocks_stay_until_their_point_expires() {
    assert_detected(Bug::PointBlocksFreed, "has lost block", async |monitor, world| {
        monitor.delete().await?;
        monitor.watch(RETENTION + MAX_LAG).await?;
        check_quiescent_node(world, 0)
    });
}

#[test]
fn a_clock_that_jumps_ahead_expires_no_point() {
    assert_detected(Bug::PointAgesByWallClock, "early", async |monitor, world| {
        monitor.delete().await?;
        world.set_clock(0, Duration::from_hours(1000).as_micros() as i64);
        monitor.watch(INTERVAL).await?;
        monitor.check_extractable()
    });
}

/// The number of points that a restore to `at` reads, and whether it warns that they are too few.
async fn points_used(world: &World, at: &str) -> anyhow::Result<(usize, bool)> {
    let (admin, query) = (AdminClient { world, gateway: 0 }, format!("bucket={BUCKET}&at={at}"));
    let PastFolder { points, warnings, .. } =
        admin.call(Endpoint::ReadRecoveryPoint, query, Value::Null).await?;
    Ok((points.used.len(), warnings.concat().contains("Too few nodes")))
}

/// Takes a point on node 0 alone, and returns its time.
async fn take_point(world: &World) -> anyhow::Result<String> {
    take_point_on(world, 0).await
}

async fn take_point_on(world: &World, host: usize) -> anyhow::Result<String> {
    let (admin, query) = (AdminClient { world, gateway: 0 }, format!("node={}", world.id(host)));
    let taken: PerNode<RecoveryPointInfo> =
        admin.call(Endpoint::CreateRecoveryPoint, query, Value::Null).await?;
    Ok(taken.success.into_values().next().unwrap().taken)
}

#[test]
fn a_restore_reads_a_quorum_of_points_although_a_clock_is_or_was_ahead() {
    let test = async |monitor: &Monitor, world: &World| {
        world.set_clock(0, Duration::from_hours(1).as_micros() as i64);
        let at = take_point(world).await?;
        assert_eq!(points_used(world, &at).await?, (2, false));
        world.set_clock(0, 0);
        assert!(monitor.ctx.put("t", 0, "late", 100, 0).await);
        monitor.watch(2 * MINUTE).await?;
        assert_eq!(points_used(world, &at).await?, (2, false));
        Ok(())
    };
    run(None, |_| {}, test).unwrap();
}

#[test]
fn a_restore_to_the_time_of_a_clock_that_is_behind_warns() {
    let test = async |_: &Monitor, world: &World| {
        world.set_clock(0, -(Duration::from_hours(1).as_micros() as i64));
        let at = take_point(world).await?;
        assert_eq!(points_used(world, &at).await?, (1, true));
        Ok(())
    };
    run(None, |_| {}, test).unwrap();
}

#[test]
fn a_clock_that_is_behind_brings_no_later_deletion_into_a_restore() {
    let test = async |monitor: &Monitor, world: &World| {
        world.set_clock(1, -((10 * SECOND).as_micros() as i64));
        let mut seconds_left = 600u32;
        while world.running_gateway(0).unwrap().membership.clocks()[&world.id(1)] > -5000 {
            seconds_left = seconds_left.checked_sub(1).expect("the gateway measures the slow clock");
            monitor.watch(SECOND).await?;
        }
        let at = take_point(world).await?;
        monitor.watch(2 * SECOND).await?;
        assert!(monitor.ctx.delete("t", 0, KEY, false).await);
        monitor.watch(3 * SECOND).await?;
        assert!(take_point_on(world, 1).await? < at);
        let (admin, query) = (AdminClient { world, gateway: 0 }, format!("bucket={BUCKET}&at={at}"));
        let folder: PastFolder = admin.call(Endpoint::ReadRecoveryPoint, query, Value::Null).await?;
        assert_eq!((folder.entries.len(), folder.warnings), (1, Vec::new()));
        Ok(())
    };
    run(None, |_| {}, test).unwrap();
}

#[test]
fn a_restore_leaves_out_points_that_are_old_by_both_clocks() {
    let test = async |monitor: &Monitor, world: &World| {
        monitor.watch(2 * MINUTE).await?;
        let at = take_point(world).await?;
        assert!(monitor.ctx.put("t", 0, "late", 100, 0).await);
        monitor.watch(3 * INTERVAL).await?;
        assert_eq!(points_used(world, &at).await?, (1, true));
        Ok(())
    };
    run(None, |_| {}, test).unwrap();
}

#[test]
fn a_full_disk_keeps_its_points() {
    assert_detected(Bug::FullDiskDropsPoints, "early", async |monitor, world| {
        monitor.delete().await?;
        let disk = world.disk(0, 0);
        disk.set_capacity(disk.used() + world.knobs.blocks.disk_reserve * 3 / 4);
        assert!(monitor.ctx.put("t", 0, "more", 3 * BLOCK as u64, 0).await);
        monitor.watch(MINUTE).await?;
        monitor.check_extractable()
    });
}

/// A deletion reaches nodes 0 and 1. Node 0 then loses it by restoring an older mirror. A quorum of nodes 0 and 2 would resurrect the object.
#[test]
fn a_restored_node_joins_no_quorum_before_it_has_caught_up() {
    assert_detected(Bug::RestoredNodeTrusted, "has come back", async |monitor, world| {
        let ctx = &monitor.ctx;
        world.crash(2, true, 0);
        assert!(ctx.delete("t", 0, KEY, false).await);
        world.crash(1, true, 0);
        restart(world, 0, || world.metadata(0).wipe());
        monitor.watch(INTERVAL).await?;
        world.start(2);
        monitor.watch(MINUTE).await?;
        ensure!(
            !matches!(ctx.get("t", 0, KEY, None).await, Ok(State::Present { .. })),
            "a deleted object has come back"
        );
        world.start(1);
        monitor.watch(5 * MINUTE).await?;
        assert!(!world.is_refilling(0));
        assert_eq!(ctx.get("t", 0, KEY, None).await?, State::Absent);
        Ok(())
    });
}

#[test]
fn points_survive_the_loss_of_the_database_while_disks_are_unplugged() {
    for unplugged in 0..=2 {
        let test = async |monitor: &Monitor, world: &World| {
            monitor.delete().await?;
            restart(world, 0, || {
                world.metadata(0).wipe();
                (0..unplugged).for_each(|disk| world.disk(0, disk).unplug());
            });
            monitor.watch(INTERVAL).await?;
            (0..unplugged).for_each(|disk| world.disk(0, disk).plug_in());
            monitor.watch(INTERVAL).await?;
            restart(world, 0, || {});
            monitor.watch(INTERVAL).await?;
            monitor.check_extractable()?;
            monitor.watch(RETENTION).await
        };
        run(None, |knobs| knobs.disks = 2, test).unwrap();
    }
}

#[test]
fn later_points_do_not_retain_the_whole_copy_of_a_trimmed_block() {
    let coded =
        |knobs: &mut Knobs| (knobs.redundancy, knobs.workers.block_grace) = (Redundancy::Coding, MINUTE);
    let test = async |monitor: &Monitor, world: &World| {
        monitor.watch(MINUTE).await?;
        assert!(monitor.retained_bytes() > 0);
        monitor.check_extractable()?;
        monitor.watch(RETENTION + MAX_LAG).await?;
        check_quiescent_node(world, 0)
    };
    run(None, coded, test).unwrap();
}

#[test]
fn a_removed_node_keeps_its_points() {
    let test = async |monitor: &Monitor, world: &World| {
        monitor.delete().await?;
        let admin = AdminClient { world, gateway: 0 };
        let added = json!({ "id": world.id(3), "zone": "z0", "capacity": 1_u64 << 40, "tags": [] });
        let roles = json!({ "roles": [added, { "id": world.id(0), "remove": true }] });
        admin.post(Endpoint::UpdateClusterLayout, roles).await?;
        admin.post(Endpoint::ApplyClusterLayout, json!({ "version": 2 })).await?;
        let points: Vec<_> = monitor.nodes.lock()[0].points().collect();
        monitor.watch(2 * RETENTION).await?;
        let has_object = |point| extraction::check(&monitor.ctx, &[point]).unwrap().contains(KEY);
        assert!(points.into_iter().any(has_object));
        Ok(())
    };
    run(None, |knobs| assert_eq!(knobs.add_node(0, 0), 3), test).unwrap();
}
