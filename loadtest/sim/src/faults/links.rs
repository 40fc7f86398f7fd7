//! Faults of the network: cuts, resets, and packets that are delayed.

use super::super::knobs::ZONES;
use super::super::log::FAULT;
use super::super::net::{HostId, Link};
use super::super::world::World;
use super::draw::{any, fault_duration, later};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// Cuts links for a while.
fn cut(world: &World, random: &mut StdRng, links: Vec<Link>, what: String) {
    let duration = fault_duration(random);
    world.log.event(FAULT, format!("{what} for {duration:?}"));
    world.network.cut(&links);
    later(world, duration, move |world| {
        world.network.heal(&links);
        world.log.event(FAULT, format!("healed: {what}"));
    });
}

/// Returns the links between the `inside` hosts and the rest in a random direction (inbound, outbound or both), and a label for the log.
fn links_around(
    world: &World,
    random: &mut StdRng,
    inside: impl Fn(HostId) -> bool,
) -> (Vec<Link>, &'static str) {
    let direction = random.random_range(0..4);
    let (into, out) = (direction != 0, direction != 1);
    let mut links = Vec::new();
    for a in world.hosts().filter(|host| inside(*host)) {
        for b in world.hosts().filter(|host| !inside(*host)) {
            links.extend(into.then_some((b, a)));
            links.extend(out.then_some((a, b)));
        }
    }
    (links, ["from", "to", "to and from", "to and from"][direction])
}

pub(super) fn cut_host(world: &World, random: &mut StdRng) {
    let Some(host) = any(random, &world.victims(true, true)) else { return };
    let (links, direction) = links_around(world, random, |other| other == host);
    cut(world, random, links, format!("cut everything {direction} {}", world.name(host)));
}

pub(super) fn cut_zone(world: &World, random: &mut StdRng) {
    let zone = random.random_range(0..ZONES);
    let victims = world.victims(true, true);
    let affected = |host| world.zone(host) == zone && victims.contains(&host);
    let (links, direction) = links_around(world, random, affected);
    if !links.is_empty() {
        cut(world, random, links, format!("cut everything {direction} zone z{zone}"));
    }
}

/// Picks a link between a host that faults may affect and any other host.
fn pair(world: &World, random: &mut StdRng) -> Option<(HostId, HostId)> {
    let a = any(random, &world.victims(true, true))?;
    let b = random.random_range(world.hosts());
    (a != b).then(|| if random.random_bool(0.5) { (a, b) } else { (b, a) })
}

pub(super) fn cut_pair(world: &World, random: &mut StdRng) {
    if let Some((a, b)) = pair(world, random) {
        let what = format!("cut {} to {}", world.name(a), world.name(b));
        cut(world, random, vec![(a, b)], what);
    }
}

/// Delays a link by seconds, so that requests are hedged and retried, and the duplicates all arrive later.
pub(super) fn delay(world: &World, random: &mut StdRng) {
    let Some((a, b)) = pair(world, random) else { return };
    let duration = fault_duration(random);
    let extra = Duration::from_millis([100, 1_000, 5_000, 20_000][random.random_range(0..4)]);
    world.log.event(
        FAULT,
        format!("{} to {} takes {extra:?} longer for {duration:?}", world.name(a), world.name(b)),
    );
    world.network.set_extra_delay(a, b, extra);
    later(world, duration, move |world| world.network.set_extra_delay(a, b, Duration::ZERO));
}

/// Delays a gateway's messages by seconds, differently for each node. The layout may have changed when they arrive.
pub(super) fn delay_gateway(world: &World, random: &mut StdRng) {
    let Some(gateway) = any(random, &world.victims(false, true)) else { return };
    let max_ms = [500, 3_000, 8_000][random.random_range(0..3)];
    let duration = fault_duration(random);
    delay_sends(world, random, gateway, max_ms, duration);
}

/// Delays a host's messages to storage nodes by `max_ms / 4` to `max_ms` milliseconds.
pub(in super::super) fn delay_sends(
    world: &World,
    random: &mut StdRng,
    host: HostId,
    max_ms: u64,
    duration: Duration,
) {
    let extra = Duration::from_millis(random.random_range(max_ms / 4..max_ms));
    world.log.event(
        FAULT,
        format!(
            "messages from {} are delayed by {extra:?} to {max_ms} ms for {duration:?}",
            world.name(host)
        ),
    );
    for node in world.storage_hosts().filter(|node| *node != host) {
        let link_delay = if random.random_bool(0.7) { extra } else { Duration::from_millis(max_ms) };
        world.network.set_extra_delay(host, node, link_delay);
    }
    later(world, duration, move |world| clear_send_delay(world, host));
}

/// Removes the delay from a host's messages.
pub(in super::super) fn clear_send_delay(world: &World, host: HostId) {
    world.storage_hosts().for_each(|node| world.network.set_extra_delay(host, node, Duration::ZERO));
}

/// Resets every connection between two hosts. Bytes in flight are lost.
pub(super) fn reset(world: &World, random: &mut StdRng) {
    let Some((a, b)) = pair(world, random) else { return };
    world.log.event(FAULT, format!("connections between {} and {} are reset", world.name(a), world.name(b)));
    world.network.reset(a, b);
}
