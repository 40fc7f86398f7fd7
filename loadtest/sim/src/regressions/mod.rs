//! Scripted scenarios for bugs that random runs have found.
//!
//! A failing seed is useless as a regression test, because any change of timing alters its run. Each scenario here builds its situation step by step,
//! and asserts that the situation arose before it checks the outcome. Races between single messages of versioned writes are scripted in
//! `gateway/data/tests/domain_version_races.rs`.

mod block_index;
mod downloads;
mod last_copies;
mod nodes;
mod references;
mod simulator;
mod versions;
mod writes;

use super::clients::SimContext;
use super::health::status;
use super::knobs::Knobs;
use super::net::HostId;
use super::quiet::{MINUTE, QuietCluster, SECOND};
use super::world::{HostStatus, World, role};
use hayloft_common::layout::{Phase, StagedChanges};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `test` on a cluster with one gateway and no random faults.
fn scenario<F: Future<Output = ()>>(test: impl FnOnce(SimContext) -> F) {
    scenario_with(|_| {}, test);
}

fn scenario_with<F: Future<Output = ()>>(
    change: impl FnOnce(&mut Knobs),
    test: impl FnOnce(SimContext) -> F,
) {
    let change = |knobs: &mut Knobs| {
        knobs.victims = None;
        change(knobs);
    };
    QuietCluster::with(change).run(test);
}

pub(super) async fn wait_until(what: &str, timeout: Duration, done: impl Fn() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < timeout, "timed out after {timeout:?} waiting until {what}");
        sleep(POLL_INTERVAL).await;
    }
}

fn is_serving(world: &World, host: HostId) -> bool {
    world.node(host).is_some_and(|node| node.control.synced() > 0 && node.control.not_serving().is_empty())
}

/// Applies the second layout, which adds each host to the given zone.
pub(super) async fn add_nodes(world: &World, zones: &[(HostId, usize)]) {
    let manager = world.running_gateway(0).unwrap().layout;
    let add = |staged: &mut StagedChanges, stamp| {
        for (host, zone) in zones {
            staged.stage_role(world.id(*host), Some(role(*zone, 1 << 40)), stamp);
        }
    };
    manager.stage(add).await.unwrap();
    manager.apply(2).await.unwrap();
}

/// Applies the layout `version`, in which `new` has the place of `old` in zone 0.
async fn replace_node(world: &World, old: HostId, new: HostId, version: u64) {
    let manager = world.running_gateway(0).unwrap().layout;
    let replace = |staged: &mut StagedChanges, stamp| {
        staged.stage_role(world.id(old), None, stamp);
        staged.stage_role(world.id(new), Some(role(0, 1 << 40)), stamp);
    };
    manager.stage(replace).await.unwrap();
    manager.apply(version).await.unwrap();
}

async fn reports_lost_blocks(ctx: &SimContext) -> bool {
    status(ctx).await.unwrap().problems.iter().any(|problem| problem.contains("no good copy"))
}

pub(super) async fn wait_for_second_layout(world: &World) {
    let is_stable = |host| {
        let layout = world.membership(host).unwrap().cluster().layout();
        layout.current.version == 2 && layout.phase == Phase::Stable
    };
    wait_until("the layout is stable", 5 * MINUTE, || {
        world.hosts_with_status(HostStatus::Member).into_iter().all(is_stable)
    })
    .await;
}
