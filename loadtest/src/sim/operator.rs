//! The operator: changes the layout while clients work and faults strike. Nodes are added, removed, replaced, moved to
//! other zones and resized, the replication factor goes to five and back, two operators apply at once, and nodes that
//! are permanently lost are skipped. Turmoil runs replace whole replica sets while the messages of gateways and of a node are delayed, so that
//! requests arrive in other epochs than their own.
//!
//! The operator stays within the guarantees: enough nodes and zones remain for the replication factor, and in runs that check liveness, every zone
//! keeps a node and zone labels match the simulated sites. A node is destroyed only after it has left the layout, except for one that dies and has to
//! be skipped, which counts as a lost copy.

use super::faults::draw::any;
use super::faults::ledger::Ledger;
use super::faults::links;
use super::knobs::{ZONES, rng};
use super::log::FAULT;
use super::members;
use super::net::HostId;
use super::options::Redundancy;
use super::world::{HostStatus, RunningGateway, World, role};
use hayloft_common::layout::{ActiveLayout, Layout, Parameters, Phase, Role, StagedChanges, ZoneRedundancy};
use hayloft_common::stamp::Stamp;
use hayloft_gateway::admin::health::Monitor;
use hayloft_gateway::admin::layout_changes::{ApplyError, Skipped};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// For one command of an operator.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a node's messages stay delayed in a turmoil run.
const SYNCED_HOLD: Duration = Duration::from_secs(6);

/// A change of the layout, by host.
#[derive(Clone, Debug)]
enum Change {
    Assign(HostId, usize, u64),
    Remove(HostId),
    Replace { old: HostId, new: HostId, zone: usize },
    Copies(usize),
}

/// Roles by host, as the newest layout has them.
struct Assignment {
    roles: BTreeMap<HostId, Role>,
    copies: usize,
}

impl Assignment {
    fn of(world: &World, layout: &Layout) -> Self {
        let role = |host| layout.roles.get(&world.id(host)).map(|role| (host, role.clone()));
        let copies = layout.parameters.replication_factor;
        Self { roles: world.storage_hosts().filter_map(role).collect(), copies }
    }

    fn zones(&self) -> BTreeSet<String> {
        self.roles.values().map(|role| role.zone.clone()).collect()
    }

    /// The number of nodes that have a role and are not lost.
    fn there(&self, world: &World) -> usize {
        self.roles.keys().filter(|host| !world.is_gone(**host)).count()
    }

    /// Whether enough nodes and zones remain without `host`.
    fn can_spare(&self, world: &World, host: HostId) -> bool {
        let stays = |other: HostId| other != host && !world.is_gone(other);
        let rest = || self.roles.iter().filter(|(other, _)| stays(**other)).map(|(_, role)| &role.zone);
        rest().count() >= self.copies && rest().collect::<BTreeSet<_>>().len() == self.zones().len()
    }
}

fn stage(world: &World, staged: &mut StagedChanges, stamp: Stamp, change: &Change) {
    let mut set = |host: HostId, role: Option<Role>| staged.stage_role(world.id(host), role, stamp);
    match *change {
        Change::Assign(host, zone, capacity) => set(host, Some(role(zone, capacity))),
        Change::Remove(host) => set(host, None),
        Change::Replace { old, new, zone } => {
            set(old, None);
            set(new, Some(role(zone, 1 << 40)));
        }
        Change::Copies(replication_factor) => {
            let zone_redundancy = ZoneRedundancy::Maximum;
            staged.stage_parameters(Parameters { replication_factor, zone_redundancy, coding: false }, stamp);
        }
    }
}

/// Replaces as many nodes as there are free ones, each by one of its zone: sets move as a whole.
fn shuffle(world: &World, now: &Assignment) -> Vec<Change> {
    let mut held: BTreeMap<HostId, &Role> = now.roles.iter().map(|(host, role)| (*host, role)).collect();
    let mut changes = Vec::new();
    for new in free(world, now) {
        let zone = world.zone(new);
        let old = held.iter().find(|(_, role)| role.zone == format!("z{zone}")).map(|(host, _)| *host);
        if let Some(old) = old {
            held.remove(&old);
            changes.push(Change::Replace { old, new, zone });
        }
    }
    changes
}

/// Nodes that run, have no role and may get one.
fn free(world: &World, now: &Assignment) -> Vec<HostId> {
    world
        .storage_hosts()
        .filter(|host| {
            !now.roles.contains_key(host)
                && world.host_status(*host) == HostStatus::Member
                && world.is_up(*host)
        })
        .filter(|host| !world.knobs.members.without_data.contains(host))
        .collect()
}

/// A change that is possible now.
fn draw(world: &World, random: &mut StdRng, now: &Assignment) -> Option<Change> {
    let free = free(world, now);
    let held: Vec<HostId> = now.roles.keys().copied().collect();
    let spared: Vec<HostId> = held.iter().copied().filter(|host| now.can_spare(world, *host)).collect();
    match random.random_range(0..12) {
        0..3 => any(random, &free).map(|host| Change::Assign(host, world.zone(host), 1 << 40)),
        3..6 => any(random, &spared).map(Change::Remove),
        6..8 => {
            let new = any(random, &free)?;
            let zone = world.zone(new);
            // In the old one's zone, so that all zones stay.
            let old: Vec<HostId> =
                held.iter().copied().filter(|host| now.roles[host].zone == format!("z{zone}")).collect();
            any(random, &old).map(|old| Change::Replace { old, new, zone })
        }
        8 => {
            let host = any(random, &spared).filter(|_| world.knobs.victims.is_none())?;
            Some(Change::Assign(host, random.random_range(0..ZONES), now.roles[&host].capacity))
        }
        9 => {
            let host = any(random, &held)?;
            Some(Change::Assign(
                host,
                super::world::zone_of(&now.roles[&host].zone),
                1 << random.random_range(38..42),
            ))
        }
        _ if now.copies == 5 => Some(Change::Copies(3)),
        _ => (now.there(world) >= 5).then_some(Change::Copies(5)),
    }
}

/// A gateway that is up.
pub(super) fn any_running_gateway(world: &World, random: &mut StdRng) -> Option<(usize, RunningGateway)> {
    let running_gateways: Vec<(usize, RunningGateway)> = (0..world.knobs.gateways.len())
        .filter_map(|gateway| world.front(gateway).map(|front| (gateway, front)))
        .collect();
    any(random, &running_gateways)
}

/// Runs an operator's command at a gateway, as a task of it.
pub(super) async fn command<T: Send + 'static>(
    front: &RunningGateway,
    work: impl Future<Output = Result<T, ApplyError>> + Send + 'static,
) -> Result<T, String> {
    let (done, result) = tokio::sync::oneshot::channel();
    front.env.spawn("operator", async move {
        // An operator that gave up needs no answer.
        let _ = done.send(work.await);
    });
    match tokio::time::timeout(COMMAND_TIMEOUT, result).await {
        Ok(Ok(result)) => result.map_err(|error| error.to_string()),
        Ok(Err(_)) | Err(_) => Err("no answer".into()),
    }
}

pub(super) async fn current(front: &RunningGateway) -> Result<Arc<ActiveLayout>, String> {
    let manager = front.layout.clone();
    command(front, async move { manager.current().await.map(|(active, _)| active) }).await
}

/// Stages and applies.
async fn apply(
    world: &World,
    (gateway, front): &(usize, RunningGateway),
    changes: &[Change],
) -> Result<(), String> {
    let (manager, this, staged) = (front.layout.clone(), world.clone(), changes.to_vec());
    let version = command(front, async move {
        let edit = |all: &mut StagedChanges, stamp| {
            for change in &staged {
                stage(&this, all, stamp, change);
            }
        };
        manager.stage(edit).await.map(|(active, _)| active.newest().version + 1)
    });
    let version = version.await?;
    let manager = front.layout.clone();
    world.log.event(FAULT, format!("operator at gateway {gateway} applies version {version}: {changes:?}"));
    let applied = command(front, async move {
        let applied = manager.apply(version).await;
        // Not every change suits erasure coding or a witness. It would stay staged, and block all later ones.
        if matches!(applied, Err(ApplyError::Layout(_))) {
            manager.stage(StagedChanges::clear).await?;
        }
        applied
    });
    let applied = applied.await?;
    let (epoch, phase, queued) = (applied.active.epoch, applied.active.phase, applied.active.queued.len());
    world.log.event(FAULT, format!("version {version} is applied: epoch {epoch} {phase:?}, {queued} queued"));
    Ok(())
}

/// `hayloft layout skip-dead-nodes`, directly on the layout manager. `Command::SkipDeadNodes` goes through the admin API.
pub(super) async fn skip_dead(
    front: &RunningGateway,
    version: u64,
    accepts_loss: bool,
) -> Result<Skipped, String> {
    let (manager, monitor) =
        (front.layout.clone(), Monitor::new(front.membership.clone(), front.gateway.clone(), None, None));
    command(front, async move { manager.skip_dead(version, accepts_loss, monitor.losses().await).await })
        .await
}

/// Treats stopped nodes as dead: replaces or removes them, and tries to skip them.
pub(super) async fn give_up_on_stopped_nodes(world: &World) {
    let Some(at) = world.front(0).map(|front| (0, front)) else { return };
    let given_up = async {
        let now = Assignment::of(world, current(&at.1).await?.newest());
        let mut free = free(world, &now);
        let replace = |(old, role): (&HostId, &Role)| match free.pop() {
            Some(new) => Change::Replace { old: *old, new, zone: super::world::zone_of(&role.zone) },
            None => Change::Remove(*old),
        };
        let changes: Vec<Change> =
            now.roles.iter().filter(|(host, _)| !world.is_up(**host)).map(replace).collect();
        apply(world, &at, &changes).await?;
        tokio::time::sleep(SYNCED_HOLD).await;
        skip_dead(&at.1, at.1.membership.cluster().layout().current.version, false).await.map(drop)
    };
    log_result(world, given_up.await);
}

pub(super) fn log_result(world: &World, result: Result<(), String>) -> bool {
    if let Err(reason) = &result {
        world.log.event(FAULT, format!("operator: {reason}"));
    }
    result.is_ok()
}

/// Changes the layout now and then until `until`.
pub(super) async fn run(world: World, ledger: Ledger, until: Duration) {
    let Some(every) = world.knobs.layout_every else { return };
    let mut random = world.rng("operator");
    let random = &mut random;
    loop {
        tokio::time::sleep(every.mul_f64(random.random_range(0.2..1.8))).await;
        if world.log.now() >= until {
            return;
        }
        let Some(at) = any_running_gateway(&world, random) else { continue };
        if world.knobs.turmoil && random.random_bool(0.8) {
            turmoil(&world, random, &at).await;
            continue;
        }
        let now = match current(&at.1).await {
            Ok(active) => Assignment::of(&world, active.newest()),
            Err(reason) => {
                log_result(&world, Err(reason));
                continue;
            }
        };
        if random.random_bool(0.1) && lose(&world, &ledger, random, &now) {
            continue;
        }
        if random.random_bool(0.2) {
            let changes = shuffle(&world, &now);
            if !changes.is_empty() {
                log_result(&world, apply(&world, &at, &changes).await);
                continue;
            }
        }
        let Some(change) = draw(&world, random, &now) else { continue };
        match any_running_gateway(&world, random).filter(|_| random.random_bool(0.25)) {
            None => drop(log_result(&world, apply(&world, &at, &[change]).await)),
            Some(other) => {
                // Two concurrent operators: either their staged changes are merged, or one of them gets a conflict.
                let Some(rival) = draw(&world, random, &now) else { continue };
                if !compatible(&now, &[&change, &rival]) {
                    continue;
                }
                let (changes, rivals) = ([change], [rival]);
                let both =
                    futures::future::join(apply(&world, &at, &changes), apply(&world, &other, &rivals));
                let (one, two) = Box::pin(both).await;
                log_result(&world, one);
                log_result(&world, two);
            }
        }
    }
}

/// Replaces as many nodes as possible, if the layout is stable. It first delays another gateway's messages by seconds, so that requests for the old
/// layout arrive under the new one. Once the data is copied, it also delays one node's messages, which prolongs the phase in which both replica sets
/// are active.
async fn turmoil(world: &World, random: &mut StdRng, at: &(usize, RunningGateway)) {
    let first = world.knobs.storage.len();
    links::clear_send_delay(world, first + at.0);
    let active = match current(&at.1).await {
        Ok(active) if active.phase == Phase::Stable && active.queued.is_empty() => active,
        Ok(_) => return,
        Err(reason) => {
            log_result(world, Err(reason));
            return;
        }
    };
    let changes = shuffle(world, &Assignment::of(world, active.newest()));
    let mut others = world.victims(false, true);
    others.retain(|host| *host != first + at.0);
    if let Some(behind) = any(random, &others) {
        let hold = Duration::from_millis(random.random_range(8_000..12_000));
        links::delay_sends(world, random, behind, 4_000, hold);
    }
    tokio::time::sleep(Duration::from_millis(random.random_range(0..1_000))).await;
    if changes.is_empty() || !log_result(world, apply(world, at, &changes).await) {
        return;
    }
    if is_synced(world, active.newest().version + 1).await
        && let Some(slow) = any(random, &world.victims(true, false))
    {
        links::delay_sends(world, random, slow, 4_000, SYNCED_HOLD);
    }
}

/// Waits up to 10 seconds until some node knows that all nodes have synced layout `version`.
async fn is_synced(world: &World, version: u64) -> bool {
    let there = |host| {
        world.node(host).is_some_and(|node| {
            let layout = node.control.cluster.layout();
            layout.current.version >= version && layout.phase != Phase::Introduced
        })
    };
    for _ in 0..2_000 {
        if world.storage_hosts().any(there) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    false
}

/// Whether changes may come into force together or in any order.
fn compatible(now: &Assignment, changes: &[&Change]) -> bool {
    // Two changes that each take a node away might leave too few. Adding a node is always safe.
    let takes = |change: &&&Change| {
        matches!(change, Change::Remove(_) | Change::Replace { .. } | Change::Copies(_))
            || matches!(change, Change::Assign(host, ..) if now.roles.contains_key(host))
    };
    changes.iter().filter(takes).count() < 2
}

/// A node is gone for good, with all its disks: it dies, or is removed from the roster while it runs. The operator will
/// remove it from the layout.
fn lose(world: &World, ledger: &Ledger, random: &mut StdRng, now: &Assignment) -> bool {
    let candidates: Vec<HostId> = now
        .roles
        .keys()
        .copied()
        .filter(|host| {
            world.knobs.may_fail(*host)
                && now.can_spare(world, *host)
                && world.host_status(*host) == HostStatus::Member
        })
        .filter(|host| !world.knobs.must_stay(*host))
        .collect();
    let Some(host) = any(random, &candidates).filter(|host| ledger.may_lose(*host)) else { return false };
    if world.knobs.members.starts_with_roster() && random.random_bool(0.7) {
        members::start_removal(world, host);
        return true;
    }
    world.log.event(FAULT, format!("{} is gone for good", world.name(host)));
    world.crash(host, false, 0);
    world.set_host_status(host, HostStatus::Gone);
    true
}

/// Removes and skips lost nodes after the faults have ended, until the layout is stable with nothing queued. Returns false on timeout.
pub(super) async fn finish(world: &World, within: Duration) -> bool {
    let random = &mut rng(world.seed(), "operator's end");
    let end = world.log.now() + within;
    loop {
        // With shares, the lost block of a write that failed looks like lost data, and holds a replacement up.
        let accepts_loss = world.knobs.redundancy != Redundancy::Copies && world.log.now() + within / 2 > end;
        if let Some(at) = any_running_gateway(world, random)
            && step_to_stable(world, &at, accepts_loss).await
        {
            return true;
        }
        if world.log.now() >= end {
            return false;
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}

/// Whether the layout is stable and has no lost nodes. If not, takes the operator's next step towards that.
async fn step_to_stable(world: &World, at: &(usize, RunningGateway), accepts_loss: bool) -> bool {
    let active = match current(&at.1).await {
        Ok(active) => active,
        Err(reason) => return log_result(world, Err(reason)),
    };
    let now = Assignment::of(world, active.newest());
    let gone: Vec<HostId> = now.roles.keys().copied().filter(|host| world.is_gone(*host)).collect();
    if !gone.is_empty() {
        let mut changes: Vec<Change> = gone.into_iter().map(Change::Remove).collect();
        if now.there(world) < now.copies {
            changes.push(Change::Copies(3));
        }
        log_result(world, apply(world, at, &changes).await);
        return false;
    }
    if active.phase == Phase::Stable {
        return active.queued.is_empty();
    }
    if world.storage_hosts().any(|host| world.is_gone(host)) {
        match skip_dead(&at.1, active.current.version, accepts_loss).await {
            Ok(skipped) => {
                world.log.event(FAULT, format!("operator skips {} dead nodes", skipped.nodes.len()));
            }
            // Usually no node counts as dead yet, or skipping it would still risk data.
            Err(reason) => drop(log_result(world, Err(reason))),
        }
    }
    false
}
