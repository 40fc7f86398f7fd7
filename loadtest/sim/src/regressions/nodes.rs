//! Regression tests for refills (a node copying lost metadata back from other replicas), verification and layout changes.

use super::{
    MINUTE, SECOND, add_nodes, is_serving, scenario, scenario_with, wait_for_second_layout, wait_until,
};
use crate::admin::AdminClient;
use crate::inspect::rows_of;
use crate::knobs::Knobs;
use crate::net::HostId;
use crate::options::Members;
use crate::quiet::{BLOCK, GATEWAY};
use hayloft_common::layout::may_advance;
use hayloft_common::schema::TableId;
use hayloft_loadtest_core::history::State;
use hayloft_proto::admin::{Endpoint, PerNode, Verification};
use hayloft_storage::blocks::format::segment_path;
use hayloft_storage::recovery;
use hayloft_storage::workers::disks::compaction;
use serde_json::json;
use std::collections::BTreeSet;
use tokio::time::sleep;

/// A refill needs both other nodes. If the node without its disk discarded its metadata too, neither could ever be refilled.
#[test]
fn a_node_keeps_waiting_for_its_disk_while_another_needs_it_for_a_refill() {
    const WIPED: HostId = 0;
    const UNPLUGGED: HostId = 1;
    scenario(|ctx| async move {
        let world = &ctx.world;
        assert!(ctx.put("t", 0, "key", BLOCK as u64 / 2, 0).await);
        sleep(5 * SECOND).await;
        world.crash(WIPED, true, 0);
        world.crash(UNPLUGGED, true, 0);
        world.wipe_metadata_and_mirror(WIPED);
        world.disk(UNPLUGGED, 0).unplug();
        world.start(WIPED);
        world.start(UNPLUGGED);
        // Wait past the timeout after which a node normally gives up on a missing disk and refills from other replicas.
        sleep(6 * MINUTE).await;
        assert!(!world.node(WIPED).unwrap().control.layout_store.lost().is_empty());
        assert!(world.node(UNPLUGGED).unwrap().control.pending_replay.load().is_some());

        world.disk(UNPLUGGED, 0).plug_in();
        wait_until("both nodes serve", 5 * MINUTE, || {
            is_serving(world, WIPED) && is_serving(world, UNPLUGGED)
        })
        .await;
        world.crash(2, true, 0);
        assert!(matches!(ctx.get("t", 0, "key", None).await, Ok(State::Present { .. })));
    });
}

/// A disk without the latest metadata mirror, such as a new one, makes the node check whether its disks were rolled back.
#[test]
fn a_crash_right_after_a_compaction_is_not_mistaken_for_a_rollback() {
    scenario(|ctx| async move {
        let (world, background) = (&ctx.world, ctx.world.background(0).unwrap());
        background.recovery.enable().await.unwrap();
        background.recovery.take_point().await.unwrap();
        sleep(MINUTE).await;
        assert!(ctx.put("t", 0, "key", BLOCK as u64 / 2, 0).await);
        let has_segment = || world.disk(0, 0).files().contains(&segment_path(1));
        assert!(has_segment());
        compaction::start(&background).await.unwrap();
        drop(background);
        wait_until("the segment is removed", 2 * SECOND, || !has_segment()).await;
        world.crash(0, true, 0);
        world.disk(0, 0).wipe_dir(recovery::DIRECTORY);
        world.start(0);
        sleep(SECOND).await;
        assert!(is_serving(world, 0));
    });
}

#[test]
fn a_bridge_proposes_no_layout_when_the_storage_nodes_are_slow() {
    const NEW: HostId = 3;
    const BRIDGE: HostId = 4;
    let change = |knobs: &mut Knobs| {
        knobs.members.kind = Members::Roster;
        assert_eq!((knobs.add_node(0, 0), knobs.add_bridge(0, 0)), (NEW, BRIDGE));
    };
    scenario_with(change, |ctx| async move {
        let world = &ctx.world;
        // The bridge learns that a phase is complete before the storage nodes can agree on the next one.
        for from in 0..BRIDGE {
            (0..BRIDGE).for_each(|to| world.network.set_extra_delay(from, to, SECOND));
        }
        add_nodes(world, &[(NEW, 0)]).await;
        let bridge = world.membership(BRIDGE).unwrap();
        let could_propose = || may_advance(&bridge.cluster().layout(), &bridge.progress(), &BTreeSet::new());
        wait_until("the bridge sees a complete phase", 5 * MINUTE, could_propose).await;
        (0..BRIDGE).for_each(|host| world.pause(host, true));
        // Wait until it would be the bridge's turn to propose. Each of the four other nodes gets two seconds first.
        sleep(9 * SECOND).await;
        assert!(could_propose());

        (0..BRIDGE).for_each(|host| world.pause(host, false));
        world.network.heal_all();
        wait_for_second_layout(world).await;
        assert_eq!(world.forbidden(), 0);
    });
}

/// Only the gateway's link is cut. The nodes stay connected, so no reconnect triggers anti-entropy before the verification runs.
#[test]
fn verify_passes_after_a_replica_has_missed_a_write() {
    let change = |knobs: &mut Knobs| (knobs.rpc.max_bridged, knobs.versions) = (0, false);
    for behind in 0..GATEWAY {
        scenario_with(change, |ctx| async move {
            let (world, links) = (&ctx.world, [(GATEWAY, behind), (behind, GATEWAY)]);
            world.network.cut(&links);
            sleep(MINUTE).await;
            assert!(ctx.put("t", 0, "key", 100, 0).await);
            world.network.heal(&links);
            sleep(MINUTE).await;
            assert!(rows_of(&*world.metadata_view(behind).unwrap(), TableId::Object).unwrap().is_empty());

            let admin = AdminClient { world, gateway: 0 };
            admin.post(Endpoint::LaunchRepairOperation, json!({ "repairType": "verify" })).await.unwrap();
            sleep(5 * MINUTE).await;
            let found: PerNode<Verification> = admin.get(Endpoint::GetVerification).await.unwrap();
            let passed = found
                .success
                .values()
                .filter(|node| node.round > 0 && !node.running && node.wrong.is_empty());
            assert_eq!(passed.count(), 3, "{found:?}");
        });
    }
}
