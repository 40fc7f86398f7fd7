//! Regression tests for layout changes while a block has no spare copy.

use super::{
    MINUTE, SECOND, replace_node, reports_lost_blocks, scenario_with, wait_for_second_layout, wait_until,
};
use crate::inspect;
use crate::knobs::Knobs;
use crate::net::HostId;
use crate::quiet::BLOCK;
use crate::world::World;
use hayloft_common::hash::Hash;
use hayloft_storage::blocks::Location;
use hayloft_storage::blocks::format::record_position;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const OLD: HostId = 0;
const NEW: HostId = 3;
const GRACE: Duration = Duration::from_mins(10);

fn with_spare_node(knobs: &mut Knobs) {
    assert_eq!(knobs.add_node(0, 0), NEW);
    (knobs.workers.block_grace, knobs.rpc.max_bridged) = (GRACE, 0);
}

fn index(world: &World, host: HostId) -> BTreeMap<Hash, Location> {
    inspect::index(&*world.metadata_view(host).unwrap()).unwrap()
}

#[test]
fn a_partition_that_returns_to_a_node_keeps_its_blocks_until_its_rows_are_back() {
    scenario_with(with_spare_node, |ctx| async move {
        let world = &ctx.world;
        assert!(ctx.put("t", 0, "key", 4 * BLOCK as u64, 0).await);
        sleep(MINUTE).await;
        let (node, before) = (world.node(OLD).unwrap(), index(world, OLD));
        replace_node(world, OLD, NEW, 2).await;
        wait_for_second_layout(world).await;
        wait_until("the old node drops its rows", GRACE / 2, || {
            node.control.layout_store.leftovers().is_empty()
        })
        .await;

        // The gateway still tells it of the next layout.
        world.network.cut(&Vec::from_iter((1..=NEW).flat_map(|other| [(OLD, other), (other, OLD)])));
        replace_node(world, NEW, OLD, 3).await;
        sleep(2 * GRACE).await;
        assert_eq!((node.control.cluster.layout().current.version, node.control.synced()), (3, 2));
        assert_eq!((before.len(), index(world, OLD)), (4, before));
    });
}

#[test]
fn a_block_with_a_bad_sector_on_every_node_is_reported_and_holds_up_no_layout_change() {
    scenario_with(with_spare_node, |ctx| async move {
        let world = &ctx.world;
        assert!(ctx.put("t", 0, "key", 4 * BLOCK as u64, 0).await);
        sleep(MINUTE).await;
        for host in 0..NEW {
            let (block, location) = index(world, host).pop_first().unwrap();
            let (path, offset) = record_position(&block, location.place);
            assert!(world.disk(host, 0).fail_sector(&path, offset + u64::from(location.len) / 2));
        }
        replace_node(world, OLD, NEW, 2).await;
        wait_for_second_layout(world).await;
        sleep(30 * SECOND).await;
        assert_eq!(index(world, NEW).len(), 3);
        assert!(reports_lost_blocks(&ctx).await);
    });
}
