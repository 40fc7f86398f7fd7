//! Regression tests for false alarms, in which the simulator itself could report a violation in a correct cluster.

use super::{
    MINUTE, SECOND, add_nodes, is_serving, scenario, scenario_with, wait_for_second_layout, wait_until,
};
use crate::content::ContentSpec;
use crate::knobs::Knobs;
use crate::net::HostId;
use crate::options::Redundancy;
use crate::quiet::{BLOCK, GATEWAY};
use crate::{faults, health, inspect, liveness};
use hayloft_common::schema::TableId;
use hayloft_loadtest_core::check;
use hayloft_loadtest_core::history::Outcome;
use hayloft_storage::tables::queue::{self, Kind};
use std::time::Duration;
use tokio::time::sleep;

#[test]
fn healing_restarts_a_node_whose_disk_failed_a_sync_after_a_restart() {
    scenario(|ctx| async move {
        let world = &ctx.world;
        let is_writable = || world.node(0).unwrap().blocks.store.disks().iter().any(|disk| disk.writable);
        world.crash(0, true, 0);
        world.start(0);
        wait_until("the node serves", MINUTE, || is_serving(world, 0)).await;
        // Inject more sync failures than the node consumes before its restart. Healing must cancel the rest.
        world.disk(0, 0).fail_syncs(100);
        assert!(ctx.put("t", 0, "before", BLOCK as u64, 0).await);
        wait_until("the disk is offline", MINUTE, || !is_writable()).await;

        faults::heal(world);
        sleep(15 * SECOND).await;
        world.crash(1, true, 0);
        assert!(ctx.put("t", 0, "after", BLOCK as u64, 0).await);
        assert!(is_writable());
    });
}

#[test]
fn a_node_that_cannot_start_on_a_full_metadata_disk_is_restarted() {
    scenario(|ctx| async move {
        let world = &ctx.world;
        world.crash(0, true, 0);
        world.fill_metadata(0, None);
        world.start(0);
        wait_until("the start fails", MINUTE, || world.log.text().contains("s0 did not start")).await;
        world.restore_space(0);
        wait_until("the node serves", MINUTE, || is_serving(world, 0)).await;
    });
}

#[test]
fn a_multipart_completion_stays_unknown_if_its_response_is_lost_and_retries_fail() {
    scenario(|ctx| async move {
        let world = &ctx.world;
        let content = ContentSpec::fresh("key", ctx.history.generation(), 100);
        let upload = ctx.create_upload(0, "key", content.metadata()).await.unwrap();
        let part = ctx.part(0, &upload, 1, &content, 0..content.len).await.unwrap();
        let has_object = |host| {
            !inspect::rows_of(&*world.metadata_view(host).unwrap(), TableId::Object).unwrap().is_empty()
        };
        let crash = async {
            wait_until("the object is stored", MINUTE, || world.storage_hosts().all(has_object)).await;
            world.crash(GATEWAY, true, 0);
        };
        let mut was_up = Vec::new();
        let gateway = || {
            was_up.push(world.is_up(GATEWAY));
            0
        };
        tokio::join!(biased; ctx.complete("t", &upload, &content, vec![part], gateway), crash);
        assert_eq!(was_up, [true, false, false]);
        let history = ctx.history.snapshot();
        assert!(matches!(history["key"].writes.last().unwrap().outcome, Outcome::Unknown));
    });
}

#[test]
fn the_health_check_stops_a_zone_of_the_layout_and_not_a_simulated_site() {
    let change = |knobs: &mut Knobs| {
        knobs.workers.scrub_interval = Duration::from_hours(24);
        for site in 0..3 {
            knobs.add_node(site, 0);
        }
    };
    scenario_with(change, |ctx| async move {
        let world = &ctx.world;
        // Every zone spans two sites, so it does not matter which one the check draws.
        add_nodes(world, &[(3, 1), (4, 2), (5, 0)]).await;
        wait_for_second_layout(world).await;
        // Recording corruption keeps the check from wiping a node's metadata. After a wipe, it might time out without stopping a zone.
        world.record_corruption(0);
        health::check(&ctx).await;
        let stopped: Vec<HostId> = world.storage_hosts().filter(|host| !world.is_up(*host)).collect();
        assert!(matches!(stopped[..], [0, 5] | [1, 3] | [2, 4]), "{stopped:?}");
    });
}

#[test]
fn a_block_that_every_scan_queues_for_trimming_is_no_leak() {
    let change = |knobs: &mut Knobs| {
        knobs.redundancy = Redundancy::Coding;
        (knobs.workers.scrub_interval, knobs.workers.block_grace) = (MINUTE, 30 * SECOND);
    };
    scenario_with(change, |ctx| async move {
        let world = &ctx.world;
        let is_queued = || {
            !queue::read(&*world.metadata_view(0).unwrap(), &Kind::TrimBlock.range(), 1).unwrap().is_empty()
        };
        // Too large to be inline, and too small to be coded.
        assert!(ctx.put("t", 0, "small", 8 << 10, 0).await);
        wait_until("the upload has queued the block", MINUTE, is_queued).await;
        wait_until("the block is left whole", 5 * MINUTE, || !is_queued()).await;
        wait_until("a scan queues it again", 5 * MINUTE, is_queued).await;
        let view = inspect::cluster(world, true).await.unwrap();
        assert_eq!([check::copies(&view), check::leaks(&view, false)].concat(), Vec::<String>::new());
    });
}

#[test]
fn no_slow_node_extends_the_liveness_bound() {
    const VICTIM: HostId = 2;
    scenario_with(
        |knobs| knobs.victims = Some(vec![VICTIM]),
        |ctx| async move {
            let world = &ctx.world;
            let bound_with_slow = async |host| {
                world.network.heal_all();
                world.network.set_extra_delay(GATEWAY, host, 3 * SECOND);
                for _ in 0..20 {
                    assert!(ctx.put("t", 0, "key", 100, 0).await);
                    sleep(SECOND).await;
                }
                liveness::bound(world, 0)
            };
            assert!(bound_with_slow(VICTIM).await < 17 * SECOND);
            assert!(bound_with_slow(1).await < 17 * SECOND);
        },
    );
}
