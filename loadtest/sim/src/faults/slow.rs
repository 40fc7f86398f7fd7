//! Timing faults: slow machines and disks, paused machines, and clock jumps.

use super::super::knobs::clock_offset;
use super::super::log::FAULT;
use super::super::net::HostId;
use super::super::world::World;
use super::draw::{any, any_storage, fault_duration, later};
use rand::RngExt as _;
use rand::rngs::StdRng;

fn slow(world: &World, random: &mut StdRng, host: usize, fraction: f64) {
    let (factor, duration) = (random.random_range(10..1_000), fault_duration(random));
    let part = if fraction < 1.0 { " (one disk)" } else { "" };
    world.log.event(FAULT, format!("{}{part} is {factor} times slower for {duration:?}", world.name(host)));
    world.set_slowness(host, factor, fraction);
    later(world, duration, move |world| world.set_slowness(host, 1, 1.0));
}

/// All blocking work of a host is slow.
pub(super) fn host(world: &World, random: &mut StdRng) {
    if let Some(host) = any(random, &world.victims(true, true)) {
        slow(world, random, host, 1.0);
    }
}

/// Models one slow data or metadata disk by slowing that disk's share of the blocking work.
pub(super) fn disk(world: &World, random: &mut StdRng) {
    if let Some(host) = any_storage(world, random) {
        slow(world, random, host, 1.0 / (world.knobs.disks + 1) as f64);
    }
}

/// Pauses a machine (SIGSTOP, a suspended VM or laptop). It later resumes with everything that has queued up.
pub(super) fn pause(world: &World, random: &mut StdRng) {
    let Some(host) = any(random, &world.victims(true, true)).filter(|host| world.is_up(*host)) else {
        return;
    };
    pause_host(world, random, host);
}

pub(in super::super) fn pause_host(world: &World, random: &mut StdRng, host: HostId) {
    let duration = fault_duration(random) * random.random_range(1..4);
    world.log.event(FAULT, format!("{} is paused for {duration:?}", world.name(host)));
    world.pause(host, true);
    later(world, duration, move |world| {
        world.log.event(FAULT, format!("{} resumes", world.name(host)));
        world.pause(host, false);
    });
}

/// A wall clock jumps.
pub(super) fn clock(world: &World, random: &mut StdRng) {
    // Clock skew does not count against the quorum, so it may affect any host, not only the run's designated victims.
    let host = random.random_range(world.hosts());
    let offset = clock_offset(random);
    world.log.event(FAULT, format!("{}'s clock offset jumps to {offset} us", world.name(host)));
    world.set_clock(host, offset);
}
