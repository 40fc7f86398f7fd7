//! Regression tests for a node whose block index is incomplete. It must not garbage collect the blocks that are missing from the index.

use super::{MINUTE, is_serving, scenario, wait_until};
use crate::clients::SimContext;
use crate::quiet::BLOCK;
use crate::world::World;
use hayloft_loadtest_core::history::State;
use hayloft_storage::meta::format::INDEX_KEY;
use hayloft_storage::meta::{Batch, Direction, KeyRange, Space, Step};
use tokio::time::sleep;

/// Stores an object of several blocks, which then exist on node 0 only.
async fn store_only_copy_on_node_0(ctx: &SimContext) {
    assert!(ctx.put("t", 0, "key", 4 * BLOCK as u64, 0).await);
    sleep(MINUTE).await;
    (1..3).for_each(|host| ctx.world.disk(host, 0).unplug());
}

async fn assert_survives(ctx: &SimContext) {
    wait_until("the node serves", 10 * MINUTE, || is_serving(&ctx.world, 0)).await;
    // Long enough for compaction and a block scan.
    sleep(5 * MINUTE).await;
    assert!(matches!(ctx.get("t", 0, "key", None).await, Ok(State::Present { .. })));
}

/// Leaves node 0 as an interrupted rebuild or a restored snapshot does: its index lacks a block, and is marked as incomplete.
fn crash_with_incomplete_index(world: &World) {
    let (engine, mut batch) = (world.node(0).unwrap().rows.engine.clone(), Batch::new());
    batch.delete(Space::Node, INDEX_KEY);
    let drop_first = engine.scan(Space::BlockIndex, &KeyRange::all(), Direction::Forward, &mut |key, _| {
        batch.delete(Space::BlockIndex, key.to_vec());
        Step::Stop
    });
    drop_first.and_then(|()| engine.commit(batch, true)).unwrap();
    world.crash(0, true, 0);
}

#[test]
fn a_disk_that_was_unplugged_after_metadata_loss_keeps_its_blocks() {
    start_without_disk(|world| {
        world.crash(0, true, 0);
        world.wipe_metadata_and_mirror(0);
    });
}

#[test]
fn a_known_disk_that_was_unplugged_during_an_index_rebuild_keeps_its_blocks() {
    start_without_disk(crash_with_incomplete_index);
}

fn start_without_disk(stop: fn(&World)) {
    scenario(move |ctx| async move {
        let world = &ctx.world;
        store_only_copy_on_node_0(&ctx).await;
        stop(world);
        world.disk(0, 0).unplug();
        world.start(0);
        sleep(MINUTE).await;
        world.disk(0, 0).plug_in();
        sleep(5 * MINUTE).await;
        let disks = world.node(0).unwrap().blocks.store.stats().await.unwrap();
        assert!(disks[0].health.to_string().contains("not indexed"), "{disks:?}");
        assert!(world.needs_restart(0));
        world.crash(0, true, 0);
        world.start(0);
        assert_survives(&ctx).await;
    });
}

#[test]
fn a_start_completes_an_interrupted_rebuild() {
    scenario(|ctx| async move {
        let world = &ctx.world;
        store_only_copy_on_node_0(&ctx).await;
        crash_with_incomplete_index(world);
        world.start(0);
        assert_survives(&ctx).await;
    });
}

fn indexed_blocks(world: &World) -> Vec<Vec<u8>> {
    let mut blocks = Vec::new();
    if let Some(node) = world.node(0) {
        node.rows
            .engine
            .for_each(Space::BlockIndex, &KeyRange::all(), &mut |key, _| blocks.push(key.to_vec()))
            .unwrap();
    }
    blocks
}

/// The index has the right number of entries throughout, so only a comparison of their contents finds the damage.
#[test]
fn the_scan_after_a_crash_restores_a_missing_entry_and_removes_an_unreferenced_one() {
    scenario(|ctx| async move {
        let world = &ctx.world;
        assert!(ctx.put("t", 0, "key", 4 * BLOCK as u64, 0).await);
        // Long enough for a checkpoint, so that replaying the redo records does not restore the entry.
        sleep(5 * MINUTE).await;
        let (intact, engine) = (indexed_blocks(world), world.node(0).unwrap().rows.engine.clone());
        let mut damage = Batch::of_delete(Space::BlockIndex, intact[0].clone());
        damage.put(
            Space::BlockIndex,
            vec![7; 32],
            engine.get(Space::BlockIndex, &intact[0]).unwrap().unwrap(),
        );
        engine.commit(damage, true).unwrap();
        drop(engine);
        world.crash(0, true, 0);
        world.start(0);
        wait_until("the index is repaired", 30 * MINUTE, || indexed_blocks(world) == intact).await;
    });
}
