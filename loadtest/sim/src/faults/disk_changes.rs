//! The operator adds, retires, replaces and reorders data disks while other faults go on. A disk is pulled as soon as its node calls that safe.

use super::super::log::FAULT;
use super::super::net::HostId;
use super::super::world::World;
use super::draw::{any, any_storage, later};
use anyhow::ensure;
use hayloft_storage::blocks::{self, BlockIndex as _};
use hayloft_storage::data_disks::EngineIndex;
use hayloft_storage::disk::{Disk as _, MemoryDisk};
use hayloft_storage::recovery::{self, Catalog};
use hayloft_storage::workers::Background;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::time::Duration;

const MAX_DISKS: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After the faults, a retirement on a node with damaged files gets this long before the rest is given up.
const GIVE_UP_AFTER: Duration = Duration::from_mins(2);
const TIMEOUT: Duration = Duration::from_mins(10);

/// A node never has fewer writable disks than it began with.
pub(super) fn change(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random) else { return };
    let (disks, retiring, seed) = (world.disks(host), world.retiring_disks(host), random.next_u64());
    let Some(name) = any(random, &disks).map(|disk| disk.name()) else { return };
    let (can_add, can_shrink) = (disks.len() < MAX_DISKS, disks.len() - retiring.len() > world.knobs.disks);
    let what = match random.random_range(0..5) {
        _ if retiring.contains(&name)
            && world
                .background(host)
                .is_some_and(|node| node.node.blocks.store.retired_disks().is_empty()) =>
        {
            world.set_retiring(host, name.clone(), false);
            format!("cancels the retirement of {name}")
        }
        0 if can_add => {
            world.add_disk(host);
            "adds a disk".to_owned()
        }
        1 | 2 if can_shrink => {
            world.set_retiring(host, name.clone(), true);
            format!("retires {name}")
        }
        1..=3 if can_add => {
            world.add_disk(host);
            world.set_retiring(host, name.clone(), true);
            format!("replaces {name}")
        }
        _ => {
            world.shuffle_disks(host, random);
            "reorders its disks".to_owned()
        }
    };
    world.log.event(FAULT, format!("{} {what}", world.name(host)));
    world.apply_disks(host);
    if random.random_bool(0.4) {
        later(world, Duration::from_millis(seed % 1_500), move |world| {
            if world.is_up(host) {
                world.log.event(FAULT, format!("{} crashes while its disks change", world.name(host)));
                world.crash(host, true, seed);
                world.start(host);
            }
        });
    }
}

/// Follows the nodes until `until`.
pub(in super::super) async fn operate(world: World, until: Duration) {
    while world.log.now() < until {
        tokio::time::sleep(POLL_INTERVAL).await;
        for host in world.storage_hosts() {
            follow(&world, host);
        }
    }
}

/// Waits until all nodes use the disks that they should. The faults must have ended.
pub(in super::super) async fn finish(world: &World) {
    let began = world.log.now();
    for host in world.storage_hosts() {
        while !follow(world, host) {
            let (waited, losses) = (world.log.now().saturating_sub(began), world.losses(host));
            if waited > TIMEOUT {
                return world.fail_run(format!("{} does not finish changing its disks", world.name(host)));
            }
            if waited > GIVE_UP_AFTER
                && losses.flipped_bits > 0
                && let Some(disk) =
                    world.retiring_disks(host).first().and_then(|name| world.position_of(host, name))
            {
                world.log.event(FAULT, format!("{} gives up disk {disk}", world.name(host)));
                world.record_lost_disk(host, disk);
                world.pull_disk(host, disk);
                world.apply_disks(host);
            }
            if waited > GIVE_UP_AFTER {
                pull_unused(world, host);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// A disk that was retired before its node first opened it is offline for good. The command then
/// advises `--lost`, which loses nothing here.
fn pull_unused(world: &World, host: HostId) {
    for name in world.retiring_disks(host) {
        let Some(disk) = world.position_of(host, &name) else { continue };
        if matches!(blocks::owner(&world.disk(host, disk).salvage(blocks::MARKER)), Ok(None)) {
            world.log.event(FAULT, format!("{name} of {} was never used and is pulled", world.name(host)));
            world.pull_disk(host, disk);
            world.apply_disks(host);
        }
    }
}

/// Pulls the retired disks, and repeats a change that the node has missed. Returns whether nothing is left to do.
fn follow(world: &World, host: HostId) -> bool {
    let Some(background) = world.background(host) else { return !world.is_up(host) };
    let (store, retiring) = (&background.node.blocks.store, world.retiring_disks(host));
    for name in store.retired_disks().iter().filter(|name| retiring.contains(*name)) {
        let Some(disk) = world.position_of(host, name) else { continue };
        if let Err(error) = check_unneeded(world, host, &background, &world.disk(host, disk)) {
            world.fail_run(format!("{} says that {name} is safe to remove, but {error:#}", world.name(host)));
        }
        world.log.event(FAULT, format!("{name} of {} is retired and pulled", world.name(host)));
        world.pull_disk(host, disk);
    }
    let (open, retiring) = (store.disks(), world.retiring_disks(host));
    let is_applied = open.len() == world.disks(host).len()
        && open.iter().filter(|disk| disk.is_retiring).count() == retiring.len();
    if !is_applied {
        world.apply_disks(host);
    }
    // A node without a layout runs no workers.
    is_applied && retiring.is_empty() || background.node.rows.plane().is_err()
}

/// The index must not point to the disk, and another disk must have each of its recovery points durably.
fn check_unneeded(
    world: &World,
    host: HostId,
    background: &Background,
    disk: &MemoryDisk,
) -> anyhow::Result<()> {
    let Some((_, id)) = blocks::owner(&disk.salvage(blocks::MARKER))? else { return Ok(()) };
    let (index, mut copies) = (EngineIndex(background.node.rows.engine.snapshot()), Vec::new());
    index.for_each(&mut |_, location| copies.push(location));
    index.for_each_retained(&mut |location| copies.push(location));
    ensure!(copies.iter().all(|copy| copy.disk != id), "its index points to it");
    if !world.losses(host).mirrors.is_empty() {
        return Ok(());
    }
    let states = |disk: &MemoryDisk| {
        anyhow::Ok(Catalog::load(&disk.salvage(recovery::DIRECTORY))?.unwrap_or_default().states)
    };
    let mut elsewhere = Vec::new();
    for other in world.disks(host).iter().filter(|other| other.name() != disk.name()) {
        elsewhere.extend(states(other)?.into_iter().map(|state| state.id));
    }
    let points = background.recovery.point_ids();
    for id in states(disk)?.into_iter().map(|state| state.id).filter(|id| points.contains(id)) {
        ensure!(elsewhere.contains(&id), "no other disk has its point {id:016x}");
    }
    Ok(())
}
