//! Accidents of operators and machines, beyond the one loss that a cluster promises to survive (`common/docs/data-safety.md`).
//!
//! They end a run. After each, two things must hold:
//!
//! - What could be recovered from the disks before still can be, apart from what the accident itself has physically destroyed.
//! - If the status says "healthy", every object can be read.

mod archive;
mod inventory;
#[cfg(test)]
mod tests;

use super::clients::Site;
use super::faults::draw::any;
use super::log::FAULT;
use super::net::HostId;
use super::operator;
use super::world::World;
use anyhow::Context as _;
use hayloft_common::layout::ActiveLayout;
use hayloft_gateway::admin::health::{Monitor, assess};
use hayloft_proto::admin::HealthStatus;
use hayloft_storage::layout_store::LayoutStore;
use hayloft_storage::meta::memory::MemoryDisk;
use rand::RngExt as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// For the cluster to act on an accident. It exceeds the delays after which nodes drop partitions and blocks.
const REACTION: Duration = Duration::from_secs(50);
/// For a restarted host to reconnect.
const RECONNECT: Duration = Duration::from_secs(20);
const YEARS_AHEAD: i64 = 3 * 365 * 86_400_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Accident {
    Stop(HostId),
    StartAll,
    LoseDisks(HostId),
    LoseMetadata(HostId),
    /// Its metadata returns to a state from before an object was deleted.
    RollBack(HostId),
    /// It and a gateway restart with their clocks years ahead, and lifecycle rules are applied.
    WrongClock(HostId),
    /// The operator replaces or removes the nodes that are down, and skips them, without confirming any loss.
    GiveUpOnNodes,
    /// A host runs `force-new-cluster` although the others are well.
    ForceNewCluster(HostId),
}

/// Draws accidents for a cluster at rest, and checks them.
pub(super) async fn check(site: &Site) {
    let world = &site.world;
    if !world.faults().is_empty() {
        return;
    }
    match run(site, &draw(world)).await {
        Ok(violations) => violations.into_iter().for_each(|violation| world.fault(violation)),
        Err(error) => world.fault(format!("accidents cannot be checked: {error:#}")),
    }
}

/// Only one node loses rows, and a forced layout comes last: otherwise acknowledged writes may be lost, and reads have no right answer.
fn draw(world: &World) -> Vec<Accident> {
    let Some(layout) = world.front(0).map(|front| front.membership.cluster().layout()) else {
        return Vec::new();
    };
    let members: Vec<HostId> =
        world.storage_hosts().filter(|host| layout.has_role(world.id(*host))).collect();
    let (random, mut accidents) = (&mut world.rng("accidents"), Vec::new());
    let mut has_lost_rows = false;
    for _ in 0..random.random_range(2..=4) {
        let Some(host) = any(random, &members) else { break };
        let accident = match random.random_range(0..12) {
            0..2 => Accident::LoseDisks(host),
            2 if !has_lost_rows => Accident::LoseMetadata(host),
            3 if !has_lost_rows => Accident::RollBack(host),
            4..6 => Accident::WrongClock(host),
            6..9 if accidents.iter().any(|earlier| matches!(earlier, Accident::Stop(_))) => {
                Accident::GiveUpOnNodes
            }
            _ => Accident::Stop(host),
        };
        has_lost_rows |= matches!(accident, Accident::LoseMetadata(_) | Accident::RollBack(_));
        accidents.push(accident);
    }
    accidents.push(Accident::StartAll);
    if !has_lost_rows && random.random_bool(0.4) {
        accidents.extend(any(random, &members).map(Accident::ForceNewCluster));
    }
    accidents
}

/// Returns the violations.
async fn run(site: &Site, accidents: &[Accident]) -> anyhow::Result<Vec<String>> {
    let world = &site.world;
    if accidents.iter().any(|accident| matches!(accident, Accident::WrongClock(_))) {
        // Only a minority of the clocks may be wrong.
        for host in world.hosts() {
            restart_with_clock(world, host, 0);
        }
        sleep(2 * RECONNECT).await;
    }
    archive::create(site).await?;
    let rolled_back = accidents.iter().find_map(|accident| match accident {
        Accident::RollBack(host) => Some(*host),
        _ => None,
    });
    let mut snapshot = match rolled_back {
        Some(host) => Some(snapshot_before_deletion(site, host).await?),
        None => None,
    };
    sleep(RECONNECT).await;
    let wanted = inventory::wanted(world).await?;
    let mut violations = Vec::new();
    for accident in accidents {
        world.log.event(FAULT, format!("accident: {accident:?}"));
        site.tally(&format!("accident: {}", format!("{accident:?}").split('(').next().unwrap_or_default()));
        let damaged = damage(world, *accident, &mut snapshot);
        let before = inventory::recoverable(world, &wanted)?;
        if let Some(host) = damaged {
            world.start(host);
        }
        operate(site, *accident).await?;
        sleep(REACTION).await;
        let after = inventory::recoverable(world, &wanted)?;
        violations.extend(
            before
                .difference(&after)
                .map(|item| format!("{item} could be recovered before {accident:?}, but not afterwards")),
        );
        if !violations.is_empty() {
            break;
        }
        violations
            .extend(unreadable_though_healthy(site).await.map(|what| format!("after {accident:?}: {what}")));
    }
    Ok(violations)
}

/// Copies a node's metadata, then deletes an object and waits until its tombstone can have been collected.
async fn snapshot_before_deletion(site: &Site, host: HostId) -> anyhow::Result<MemoryDisk> {
    let (world, key) = (&site.world, "probe/small");
    world.crash(host, true, 0);
    let snapshot = world.metadata(host).copy();
    world.start(host);
    sleep(2 * RECONNECT).await;
    anyhow::ensure!(site.delete("t", 0, key, false).await, "[{key}] cannot be deleted");
    sleep(2 * world.knobs.workers.tombstone_settle).await;
    Ok(snapshot)
}

/// The physical part of an accident. Returns the node that then starts again.
fn damage(world: &World, accident: Accident, snapshot: &mut Option<MemoryDisk>) -> Option<HostId> {
    let (Accident::Stop(host)
    | Accident::LoseDisks(host)
    | Accident::LoseMetadata(host)
    | Accident::RollBack(host)) = accident
    else {
        return None;
    };
    world.crash(host, true, 0);
    match accident {
        Accident::LoseDisks(_) => (0..world.knobs.disks).for_each(|disk| world.new_disk(host, disk)),
        Accident::LoseMetadata(_) => world.metadata(host).wipe(),
        Accident::RollBack(_) => world.set_metadata(host, snapshot.take()?),
        _ => return None,
    }
    Some(host)
}

async fn operate(site: &Site, accident: Accident) -> anyhow::Result<()> {
    let world = &site.world;
    match accident {
        Accident::StartAll => world.hosts().for_each(|host| world.start(host)),
        Accident::WrongClock(host) => {
            let hosts = [host, world.gateway_hosts().start];
            for offset in [YEARS_AHEAD, 0] {
                for host in hosts {
                    restart_with_clock(world, host, offset);
                }
                sleep(RECONNECT).await;
                archive::expire(site).await;
            }
        }
        Accident::GiveUpOnNodes => operator::give_up_on_stopped_nodes(world).await,
        Accident::ForceNewCluster(host) => force_new_cluster(world, host).await?,
        _ => {}
    }
    Ok(())
}

fn restart_with_clock(world: &World, host: HostId, offset: i64) {
    let was_up = world.is_up(host);
    world.crash(host, true, 0);
    world.set_clock(host, offset);
    if was_up {
        world.start(host);
    }
}

/// Stops a node, runs the command on it, and starts it.
async fn force_new_cluster(world: &World, host: HostId) -> anyhow::Result<()> {
    let layout = world.membership(host).context("the node does not run")?.cluster().layout();
    world.crash(host, true, 0);
    let empty = ActiveLayout::empty(layout.current.parameters, layout.current.bits);
    let engine = Arc::new(world.metadata(host).open()?);
    // The command refuses a node that has left the layout.
    if let Err(error) =
        LayoutStore::open(world.tester.clone(), engine, world.id(host), empty)?.go_on_alone().await
    {
        world.log.event(FAULT, format!("force-new-cluster: {error}"));
    }
    world.metadata(host).crash(0);
    world.start(host);
    Ok(())
}

async fn unreadable_though_healthy(site: &Site) -> Option<String> {
    let world = &site.world;
    let front = world.front(0)?;
    let monitor = Monitor::new(front.membership, front.gateway, None, None);
    let poll = world.run_on(world.gateway_hosts().start, |_| async move {
        monitor.poll_nodes().await;
        monitor.facts()
    });
    let mut facts = poll.await?;
    // A wrong clock degrades most simulated clusters, and says nothing about their data.
    facts.nodes.values_mut().for_each(|node| node.clock_ahead_ms = 0);
    let health = assess(&facts);
    world.log.event(FAULT, format!("status: {:?}. {} {:?}", health.status, health.summary, health.problems));
    // No status can know of undetected rot.
    if health.status != HealthStatus::Healthy || world.storage_hosts().any(|host| world.may_be_rotten(host)) {
        return None;
    }
    site.tally("accident: healthy afterwards");
    for key in site.history.snapshot().keys() {
        if let Err(failure) = site.get("t", 0, key, None).await {
            return Some(format!("the status says \"healthy\", but [{key}] cannot be read: {failure}"));
        }
    }
    None
}
