//! The operator: changes the layout while clients work and faults are injected. Nodes are added, removed, replaced, moved to other zones and resized,
//! the replication factor goes to five and back, two operators apply at once, and nodes that are permanently lost are skipped. Layout churn runs
//! replace whole replica sets while the messages of gateways and of a node are delayed, so that requests arrive in a later epoch than they were sent
//! in.
//!
//! The operator stays within the guarantees: enough nodes and zones remain for the replication factor, and in runs that check liveness, every zone
//! keeps a node and zone labels match the simulated sites. A node is destroyed only after it has left the layout, except for one that dies and has to
//! be skipped, which counts as a lost copy.

use super::faults::draw::any;
use super::faults::ledger::Ledger;
use super::faults::links;
use super::inspect;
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

/// The timeout of an operator command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a node's messages stay delayed in a layout churn run.
const SYNCED_PHASE_DELAY: Duration = Duration::from_secs(6);

/// A layout change. `Assign` holds the host, its zone and its capacity.
#[derive(Clone, Debug)]
enum Change {
    Assign(HostId, usize, u64),
    Remove(HostId),
    Replace { old: HostId, new: HostId, zone: usize },
    ReplicationFactor(usize),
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
    fn live_nodes(&self, world: &World) -> usize {
        self.roles.keys().filter(|host| !world.is_gone(**host)).count()
    }

    /// Whether enough nodes and zones remain without `host`.
    fn can_remove(&self, world: &World, host: HostId) -> bool {
        let remains = |other: HostId| other != host && !world.is_gone(other);
        let remaining_zones =
            || self.roles.iter().filter(|(other, _)| remains(**other)).map(|(_, role)| &role.zone);
        remaining_zones().count() >= self.copies
            && remaining_zones().collect::<BTreeSet<_>>().len() == self.zones().len()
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
        Change::ReplicationFactor(replication_factor) => {
            let zone_redundancy = ZoneRedundancy::Maximum;
            staged.stage_parameters(Parameters { replication_factor, zone_redundancy, coding: false }, stamp);
        }
    }
}

/// Replaces as many nodes as possible, each with an unassigned node of the same zone, so that whole replica sets move.
fn replace_all(world: &World, assignment: &Assignment) -> Vec<Change> {
    let mut assigned: BTreeMap<HostId, &Role> =
        assignment.roles.iter().map(|(host, role)| (*host, role)).collect();
    let mut changes = Vec::new();
    for new in unassigned(world, assignment) {
        let zone = world.zone(new);
        let old = assigned.iter().find(|(_, role)| role.zone == format!("z{zone}")).map(|(host, _)| *host);
        if let Some(old) = old {
            assigned.remove(&old);
            changes.push(Change::Replace { old, new, zone });
        }
    }
    changes
}

/// Nodes that run, have no role and may get one.
fn unassigned(world: &World, assignment: &Assignment) -> Vec<HostId> {
    world
        .storage_hosts()
        .filter(|host| {
            !assignment.roles.contains_key(host)
                && world.host_status(*host) == HostStatus::Member
                && world.is_up(*host)
        })
        .filter(|host| !world.knobs.members.without_data.contains(host))
        .collect()
}

/// Picks a random change that is valid for the current layout.
fn draw(world: &World, random: &mut StdRng, assignment: &Assignment) -> Option<Change> {
    let unassigned = unassigned(world, assignment);
    let assigned: Vec<HostId> = assignment.roles.keys().copied().collect();
    let removable: Vec<HostId> =
        assigned.iter().copied().filter(|host| assignment.can_remove(world, *host)).collect();
    match random.random_range(0..12) {
        0..3 => any(random, &unassigned).map(|host| Change::Assign(host, world.zone(host), 1 << 40)),
        3..6 => any(random, &removable).map(Change::Remove),
        6..8 => {
            let new = any(random, &unassigned)?;
            let zone = world.zone(new);
            // Replace a node in the new node's zone, so that no zone becomes empty.
            let old: Vec<HostId> = assigned
                .iter()
                .copied()
                .filter(|host| assignment.roles[host].zone == format!("z{zone}"))
                .collect();
            any(random, &old).map(|old| Change::Replace { old, new, zone })
        }
        8 => {
            let host = any(random, &removable).filter(|_| world.knobs.victims.is_none())?;
            Some(Change::Assign(host, random.random_range(0..ZONES), assignment.roles[&host].capacity))
        }
        9 => {
            let host = any(random, &assigned)?;
            Some(Change::Assign(
                host,
                super::world::zone_of(&assignment.roles[&host].zone),
                1 << random.random_range(38..42),
            ))
        }
        _ if assignment.copies == 5 => Some(Change::ReplicationFactor(3)),
        _ => (assignment.live_nodes(world) >= 5).then_some(Change::ReplicationFactor(5)),
    }
}

pub(super) fn any_running_gateway(world: &World, random: &mut StdRng) -> Option<(usize, RunningGateway)> {
    let running_gateways: Vec<(usize, RunningGateway)> = (0..world.knobs.gateways.len())
        .filter_map(|gateway| world.running_gateway(gateway).map(|daemon| (gateway, daemon)))
        .collect();
    any(random, &running_gateways)
}

/// Runs an operator's command as a task of a gateway, so that a crash of the gateway aborts it.
pub(super) async fn command<T: Send + 'static>(
    daemon: &RunningGateway,
    work: impl Future<Output = Result<T, ApplyError>> + Send + 'static,
) -> Result<T, String> {
    let (done, result) = tokio::sync::oneshot::channel();
    daemon.env.spawn("operator", async move {
        // An operator that timed out has dropped the receiver.
        let _ = done.send(work.await);
    });
    match tokio::time::timeout(COMMAND_TIMEOUT, result).await {
        Ok(Ok(result)) => result.map_err(|error| error.to_string()),
        Ok(Err(_)) | Err(_) => Err("no answer".into()),
    }
}

pub(super) async fn current(daemon: &RunningGateway) -> Result<Arc<ActiveLayout>, String> {
    let manager = daemon.layout.clone();
    command(daemon, async move { manager.current().await.map(|(active, _)| active) }).await
}

/// Stages `changes` and applies them as the next layout version.
async fn apply(
    world: &World,
    (gateway, daemon): &(usize, RunningGateway),
    changes: &[Change],
) -> Result<(), String> {
    let (manager, this, staged) = (daemon.layout.clone(), world.clone(), changes.to_vec());
    let version = command(daemon, async move {
        let edit = |all: &mut StagedChanges, stamp| {
            for change in &staged {
                stage(&this, all, stamp, change);
            }
        };
        manager.stage(edit).await.map(|(active, _)| active.newest().version + 1)
    });
    let version = version.await?;
    let manager = daemon.layout.clone();
    world.log.event(FAULT, format!("operator at gateway {gateway} applies version {version}: {changes:?}"));
    let applied = command(daemon, async move {
        let applied = manager.apply(version).await;
        // A random change may be invalid with erasure coding or a witness. Unstage it, or it would block all later changes.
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
    daemon: &RunningGateway,
    version: u64,
    accepts_loss: bool,
) -> Result<Skipped, String> {
    let (manager, monitor) =
        (daemon.layout.clone(), Monitor::new(daemon.membership.clone(), daemon.gateway.clone(), None, None));
    command(daemon, async move { manager.skip_dead(version, accepts_loss, monitor.losses().await).await })
        .await
}

/// Treats stopped nodes as dead: replaces or removes them, and tries to skip them.
pub(super) async fn replace_stopped_nodes(world: &World) {
    let Some(endpoint) = world.running_gateway(0).map(|daemon| (0, daemon)) else { return };
    let replacement = async {
        let assignment = Assignment::of(world, current(&endpoint.1).await?.newest());
        let mut unassigned = unassigned(world, &assignment);
        let replace = |(old, role): (&HostId, &Role)| match unassigned.pop() {
            Some(new) => Change::Replace { old: *old, new, zone: super::world::zone_of(&role.zone) },
            None => Change::Remove(*old),
        };
        let changes: Vec<Change> =
            assignment.roles.iter().filter(|(host, _)| !world.is_up(**host)).map(replace).collect();
        apply(world, &endpoint, &changes).await?;
        tokio::time::sleep(SYNCED_PHASE_DELAY).await;
        skip_dead(&endpoint.1, endpoint.1.membership.cluster().layout().current.version, false)
            .await
            .map(drop)
    };
    log_result(world, replacement.await);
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
        let Some(endpoint) = any_running_gateway(&world, random) else { continue };
        if world.knobs.layout_churn && random.random_bool(0.8) {
            layout_churn(&world, random, &endpoint).await;
            continue;
        }
        let assignment = match current(&endpoint.1).await {
            Ok(active) => Assignment::of(&world, active.newest()),
            Err(reason) => {
                log_result(&world, Err(reason));
                continue;
            }
        };
        if random.random_bool(0.1) && lose_node(&world, &ledger, random, &assignment) {
            continue;
        }
        if random.random_bool(0.2) {
            let changes = replace_all(&world, &assignment);
            if !changes.is_empty() {
                log_result(&world, apply(&world, &endpoint, &changes).await);
                continue;
            }
        }
        let Some(change) = draw(&world, random, &assignment) else { continue };
        match any_running_gateway(&world, random).filter(|_| random.random_bool(0.25)) {
            None => drop(log_result(&world, apply(&world, &endpoint, &[change]).await)),
            Some(other) => {
                // Two concurrent operators: either their staged changes are merged, or one of them gets a conflict.
                let Some(concurrent) = draw(&world, random, &assignment) else { continue };
                if !compatible(&assignment, &[&change, &concurrent]) {
                    continue;
                }
                let (changes, concurrent_changes) = ([change], [concurrent]);
                let both = futures::future::join(
                    apply(&world, &endpoint, &changes),
                    apply(&world, &other, &concurrent_changes),
                );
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
async fn layout_churn(world: &World, random: &mut StdRng, endpoint: &(usize, RunningGateway)) {
    let first_gateway = world.knobs.storage.len();
    links::clear_send_delay(world, first_gateway + endpoint.0);
    let active = match current(&endpoint.1).await {
        Ok(active) if active.phase == Phase::Stable && active.queued.is_empty() => active,
        Ok(_) => return,
        Err(reason) => {
            log_result(world, Err(reason));
            return;
        }
    };
    let changes = replace_all(world, &Assignment::of(world, active.newest()));
    let mut others = world.victims(false, true);
    others.retain(|host| *host != first_gateway + endpoint.0);
    if let Some(delayed) = any(random, &others) {
        let duration = Duration::from_millis(random.random_range(8_000..12_000));
        links::delay_sends(world, random, delayed, 4_000, duration);
    }
    tokio::time::sleep(Duration::from_millis(random.random_range(0..1_000))).await;
    if changes.is_empty() || !log_result(world, apply(world, endpoint, &changes).await) {
        return;
    }
    if wait_until_synced(world, active.newest().version + 1).await
        && let Some(slow) = any(random, &world.victims(true, false))
    {
        links::delay_sends(world, random, slow, 4_000, SYNCED_PHASE_DELAY);
    }
}

/// Waits up to 10 seconds until some node knows that all nodes have synced layout `version`.
async fn wait_until_synced(world: &World, version: u64) -> bool {
    let has_synced = |host| {
        world.node(host).is_some_and(|node| {
            let layout = node.control.cluster.layout();
            layout.current.version >= version && layout.phase != Phase::Introduced
        })
    };
    for _ in 0..2_000 {
        if world.storage_hosts().any(has_synced) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    false
}

/// Whether the changes are safe to apply together or in any order.
fn compatible(assignment: &Assignment, changes: &[&Change]) -> bool {
    // Two changes that each take a node away might leave too few. Adding a node is always safe.
    let removes_node = |change: &&&Change| {
        matches!(change, Change::Remove(_) | Change::Replace { .. } | Change::ReplicationFactor(_))
            || matches!(change, Change::Assign(host, ..) if assignment.roles.contains_key(host))
    };
    changes.iter().filter(removes_node).count() < 2
}

/// Takes a random node out of service permanently: it either dies, or is expelled from the cluster while it runs. [`finish`] later removes it from
/// the layout. Returns false if no node can be spared.
fn lose_node(world: &World, ledger: &Ledger, random: &mut StdRng, assignment: &Assignment) -> bool {
    let candidates: Vec<HostId> = assignment
        .roles
        .keys()
        .copied()
        .filter(|host| {
            world.knobs.may_fail(*host)
                && assignment.can_remove(world, *host)
                && world.host_status(*host) == HostStatus::Member
        })
        .filter(|host| !world.knobs.is_indispensable(*host))
        .collect();
    let Some(host) = any(random, &candidates).filter(|host| ledger.try_reserve_loss(*host)) else {
        return false;
    };
    if world.knobs.members.starts_with_roster() && random.random_bool(0.7) {
        members::start_removal(world, host);
        return true;
    }
    world.log.event(FAULT, format!("{} is gone permanently", world.name(host)));
    world.crash(host, false, 0);
    world.set_host_status(host, HostStatus::Gone);
    true
}

/// Removes and skips lost nodes after the faults have ended, until the layout is stable with nothing queued. On timeout, the error says what
/// the cluster waits for.
pub(super) async fn finish(world: &World, timeout: Duration) -> anyhow::Result<()> {
    let random = &mut rng(world.seed(), "operator's end");
    let end = world.log.now() + timeout;
    loop {
        let is_overdue = world.log.now() + timeout / 2 > end;
        if let Some(endpoint) = any_running_gateway(world, random)
            && step_to_stable(world, &endpoint, is_overdue).await
        {
            return Ok(());
        }
        if world.log.now() >= end {
            let state = inspect::cluster(world, false).await.err().map(|error| error.to_string());
            anyhow::bail!("the layout did not stabilize: {}", state.unwrap_or_default());
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}

/// Whether the layout is stable and has no lost nodes. If not, takes the operator's next step towards that.
async fn step_to_stable(world: &World, endpoint: &(usize, RunningGateway), is_overdue: bool) -> bool {
    let active = match current(&endpoint.1).await {
        Ok(active) => active,
        Err(reason) => return log_result(world, Err(reason)),
    };
    let assignment = Assignment::of(world, active.newest());
    let gone: Vec<HostId> = assignment.roles.keys().copied().filter(|host| world.is_gone(*host)).collect();
    if !gone.is_empty() {
        let mut changes: Vec<Change> = gone.into_iter().map(Change::Remove).collect();
        if assignment.live_nodes(world) < assignment.copies {
            changes.push(Change::ReplicationFactor(3));
        }
        log_result(world, apply(world, endpoint, &changes).await);
        return false;
    }
    if active.phase == Phase::Stable {
        return active.queued.is_empty();
    }
    if world.storage_hosts().any(|host| world.is_gone(host)) {
        // With shares, a change may need a skip, to which the missing block of a failed write looks like data loss. So the operator accepts the
        // loss in the end, and the clients' reads show whether anything acknowledged was lost.
        let accepts_loss = is_overdue && world.knobs.redundancy != Redundancy::Copies;
        match skip_dead(&endpoint.1, active.current.version, accepts_loss).await {
            Ok(skipped) => {
                world.log.event(FAULT, format!("operator skips {} dead nodes", skipped.nodes.len()));
            }
            // Usually no node counts as dead yet, or skipping it would still risk data.
            Err(reason) => drop(log_result(world, Err(reason))),
        }
    }
    false
}
