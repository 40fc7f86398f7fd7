//! Faults of clusters behind NAT: lost NAT mappings, and bridges (nodes that relay connections) that crash or slow down.

use super::super::log::FAULT;
use super::super::net::HostId;
use super::super::world::World;
use super::crash::crash;
use super::draw::{any, fault_duration, later};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// A router forgets its mappings, for one host or for its whole zone.
pub(super) fn mappings_lost(world: &World, random: &mut StdRng) {
    let mut behind_router = world.victims(true, true);
    let Some(host) = any(random, &behind_router) else { return };
    let (zone, whole_zone) = (world.zone(host), random.random_bool(0.5));
    behind_router.retain(|other| *other == host || (whole_zone && world.zone(*other) == zone));
    for host in behind_router {
        world.log.event(FAULT, format!("the NAT mappings of {} vanish", world.name(host)));
        for outside in world.hosts().filter(|other| world.zone(*other) != zone) {
            world.network.drop_mappings(host, outside);
        }
    }
}

/// Picks a node that is currently relaying a connection and that faults may affect.
fn busy_bridge(world: &World, random: &mut StdRng) -> Option<HostId> {
    let bridges = world.hosts().flat_map(|host| world.bridges_of(host));
    any(random, &bridges.filter(|bridge| world.knobs.may_fail(*bridge)).collect::<Vec<_>>())
}

pub(super) fn crash_bridge(world: &World, random: &mut StdRng) {
    if let Some(bridge) = busy_bridge(world, random) {
        crash(world, random, bridge);
    }
}

/// Everything that a bridge sends arrives late.
pub(super) fn slow_bridge(world: &World, random: &mut StdRng) {
    let Some(bridge) = busy_bridge(world, random) else { return };
    let (extra, duration) = (Duration::from_millis(random.random_range(100..4_000)), fault_duration(random));
    world.log.event(FAULT, format!("bridge {} takes {extra:?} longer for {duration:?}", world.name(bridge)));
    let delay = move |world: &World, extra| {
        world.hosts().for_each(|host| world.network.set_extra_delay(bridge, host, extra));
    };
    delay(world, extra);
    later(world, duration, move |world| delay(world, Duration::ZERO));
}
