//! Injects faults while nodes trim blocks, that is, replace full copies with fragments. Random faults seldom hit these short windows.

use super::client::Client;
use super::monitor::{Event, Monitor};
use crate::faults::draw::{any, later};
use crate::log::FAULT;
use crate::net::{HostId, Link};
use crate::world::World;
use hayloft_common::hash::Hash;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::time::Duration;

/// How long to wait for a trim, which faults may prevent.
pub(super) const TRIM_TIMEOUT: Duration = Duration::from_secs(7);
const SOURCE_KEY: &str = "race/source";
const SECOND_KEY: &str = "race/second";

fn millis(random: &mut StdRng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

/// Repeatedly writes a block, and adds a second reference to it that one member of its replica set misses.
pub(super) async fn miss_references(mut client: Client, until: Duration) {
    let monitor = client.monitor.clone();
    let world = monitor.world();
    while world.log.now() + Duration::from_secs(3) < until {
        tokio::time::sleep(millis(&mut client.random, 100..1_000)).await;
        let (content, class) = (client.fresh(SOURCE_KEY), client.coded_if_enabled());
        if !client.put(SOURCE_KEY, &content, class).await {
            continue;
        }
        let Some(block) = monitor.blocks_of(SOURCE_KEY).first().copied() else { continue };
        let members = members(&monitor, &block);
        let Some(absent) = any(&mut client.random, &members) else { continue };
        let is_after_trim = client.random.random_bool(0.4);
        if is_after_trim {
            let is_trim = |event| matches!(event, Event::Trim { block: trimmed, .. } if trimmed == block);
            monitor.next(TRIM_TIMEOUT, is_trim).await;
        }
        // Give the slowest replica time to receive the first reference, or to trim its own copy.
        tokio::time::sleep(millis(&mut client.random, 50..400)).await;
        let links: Vec<Link> = world.gateway_hosts().map(|gateway| (gateway, absent)).collect();
        world.log.event(FAULT, format!("cut the gateways to {}", world.name(absent)));
        world.network.cut(&links);
        if !is_after_trim && client.random.random_bool(0.6) {
            delay_trims(world, &mut client.random, absent, &members).await;
        }
        let class = if client.random.random_bool(0.7) { class } else { client.class() };
        if client.random.random_bool(0.5) {
            client.copy(SOURCE_KEY, SECOND_KEY, class).await;
        } else {
            client.put(SECOND_KEY, &content, class).await;
        }
        if client.random.random_bool(0.3) {
            client.delete(SOURCE_KEY).await;
        }
        // If the block is not trimmed yet, keep the link cut until the other replicas try to trim it while `absent` lacks the new reference.
        let duration = if is_after_trim { Duration::ZERO } else { world.knobs.workers.block_grace };
        tokio::time::sleep(duration + millis(&mut client.random, 200..2_500)).await;
        world.network.heal(&links);
        world.log.event(FAULT, format!("healed: cut the gateways to {}", world.name(absent)));
    }
}

/// The nodes that serve reads of a block.
fn members(monitor: &Monitor, block: &Hash) -> Vec<HostId> {
    let (world, Some(layout)) = (monitor.world(), monitor.layout()) else { return Vec::new() };
    let is_member =
        |host: &HostId| layout.read_layout().holds(world.id(*host), layout.partition_of_key(&block.0));
    world.storage_hosts().filter(is_member).collect()
}

/// Lengthens the window between the replicas confirming their shares and a node committing its trim. Returns roughly inside that window.
async fn delay_trims(world: &World, random: &mut StdRng, absent: HostId, members: &[HostId]) {
    let others: Vec<HostId> = members.iter().copied().filter(|host| *host != absent).collect();
    let grace = world.knobs.workers.block_grace;
    if random.random_bool(0.7) {
        let delay = millis(random, 1_200..2_200);
        world.log.event(FAULT, format!("the answers of {} take {delay:?} longer", world.name(absent)));
        for other in others {
            world.network.set_extra_delay(absent, other, delay);
            later(world, grace + 3 * delay, move |world| {
                world.network.set_extra_delay(absent, other, Duration::ZERO);
            });
        }
        // Aim for the confirmation, which is the second of two delayed round trips. Its exact time varies, because the trim worker polls.
        tokio::time::sleep(grace + delay.mul_f64(random.random_range(1.3..2.4))).await;
    } else {
        world.log.event(FAULT, format!("the members other than {} have slow disks", world.name(absent)));
        for other in others {
            world.set_slowness(other, 100, 1.0);
            later(world, grace + Duration::from_secs(4), move |world| world.set_slowness(other, 1, 1.0));
        }
        tokio::time::sleep(grace + millis(random, 300..2_000)).await;
    }
}

/// Crashes a node within milliseconds of a trim. The victim is either the trimming node, before it frees its full copy, or another replica that may
/// be trimming the same block.
pub(super) async fn crash_during_trims(monitor: &Monitor, crashes: u32, until: Duration) {
    let world = monitor.world();
    let random = &mut world.rng("trim crashes");
    for _ in 0..crashes {
        let timeout = until.saturating_sub(world.log.now());
        let trim = monitor.next(timeout, |event| matches!(event, Event::Trim { .. })).await;
        let Some(Event::Trim { host, block }) = trim else { return };
        let host = any(random, &members(monitor, &block)).filter(|_| random.random_bool(0.5)).unwrap_or(host);
        tokio::time::sleep(millis(random, 0..8)).await;
        let duration = millis(random, 100..2_000);
        world.log.event(FAULT, format!("{} crashes during a trim, for {duration:?}", world.name(host)));
        monitor.ctx.tally("shares: crashes during trims");
        world.crash(host, true, random.next_u64());
        tokio::time::sleep(duration).await;
        world.start(host);
    }
}
