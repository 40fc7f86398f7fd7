//! Machine faults: crashes, power cuts, and failed syncs followed by a crash.

use super::super::log::FAULT;
use super::super::net::HostId;
use super::super::world::World;
use super::draw::{any, any_storage, fault_duration, later};
use hayloft_storage::meta;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::time::Duration;

/// Crashes a host and starts it again later.
pub(in super::super) fn crash(world: &World, random: &mut StdRng, host: HostId) {
    let (resets, seed, duration) = (random.random_bool(0.5), random.next_u64(), fault_duration(random));
    let how = if resets { "crashes" } else { "crashes without resets" };
    world.log.event(FAULT, format!("{} {how} for {duration:?}", world.name(host)));
    world.crash(host, resets, seed);
    later(world, duration, move |world| world.start(host));
}

pub(super) fn storage(world: &World, random: &mut StdRng) {
    if let Some(host) = any_storage(world, random) {
        crash(world, random, host);
    }
}

pub(super) fn gateway(world: &World, random: &mut StdRng) {
    if let Some(host) = any(random, &world.victims(false, true)) {
        crash(world, random, host);
    }
}

pub(super) fn power_cut(world: &World, random: &mut StdRng) {
    world.log.event(FAULT, "power cut of all eligible storage nodes");
    for host in world.victims(true, false) {
        crash(world, random, host);
    }
}

/// Crashes a host soon, and starts it again later.
fn crash_soon(world: &World, random: &mut StdRng, host: HostId) {
    let (resets, seed) = (random.random_bool(0.5), random.next_u64());
    let (delay, duration) = (Duration::from_millis(random.random_range(1..500)), fault_duration(random));
    later(world, delay, move |world| {
        world.log.event(FAULT, format!("{} crashes for {duration:?}", world.name(host)));
        world.crash(host, resets, seed);
        later(world, duration, move |world| world.start(host));
    });
}

/// Makes a disk stop after a random number of operations, and crashes its host soon afterwards.
pub(super) fn during_io(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| world.is_up(*host)) else { return };
    let (disk, operations) = (random.random_range(0..world.knobs.disks), random.random_range(0..40));
    world
        .log
        .event(FAULT, format!("disk {disk} of {} stops after {operations} operations", world.name(host)));
    world.disk(host, disk).crash_after(operations);
    crash_soon(world, random, host);
}

/// Makes data or metadata syncs fail, and crashes the host soon afterwards.
pub(super) fn failed_sync(world: &World, random: &mut StdRng) {
    let Some(host) = any_storage(world, random).filter(|host| world.is_up(*host)) else { return };
    if random.random_bool(0.5) {
        let disk = random.random_range(0..world.knobs.disks);
        world.log.event(FAULT, format!("syncs of disk {disk} of {} fail", world.name(host)));
        world.disk(host, disk).fail_syncs(random.random_range(1..4));
    } else {
        let kind = [meta::memory::Fault::Sync, meta::memory::Fault::Write][random.random_range(0..2)];
        world.log.event(FAULT, format!("metadata of {}: {kind:?} fails", world.name(host)));
        world.metadata(host).inject(kind, random.random_range(0..10));
    }
    crash_soon(world, random, host);
}
