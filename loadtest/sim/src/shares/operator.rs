//! The simulated operator of `--shares` runs. It makes layout changes that move fragments or toggle erasure coding and the witness role, and replaces
//! the destroyed zone.

use crate::faults::draw::{any, later};
use crate::knobs::{CAPACITIES, ShareKnobs, WITNESS_ZONE};
use crate::log::FAULT;
use crate::net::HostId;
use crate::operator::{any_running_gateway, command, current, log_result, skip_dead};
use crate::world::{HostStatus, RunningGateway, World, role};
use hayloft_common::fragment::FRAGMENTS;
use hayloft_common::layout::{ActiveLayout, Layout, Parameters, Role, Share, StagedChanges};
use hayloft_gateway::admin::layout_changes::ApplyError;
use hayloft_proto::membership::layout_consensus::Agreement;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time allowed for a node that was switched on to become known to the gateways.
const DISCOVERY_DELAY: Duration = Duration::from_secs(2);
/// The time allowed for the layout to stabilize once the faults are healed.
const LAYOUT_TIMEOUT: Duration = Duration::from_mins(10);

/// All roles and parameters of a layout. Staging all of them overrides what a failed command has left staged.
#[derive(Clone, Debug)]
struct DesiredLayout {
    roles: BTreeMap<HostId, Role>,
    parameters: Parameters,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    ToggleCoding,
    /// The node of [`WITNESS_ZONE`] becomes a witness, or a full node again.
    ToggleWitness,
    Resize,
    AddSpare,
    ReplaceWithSpare,
    /// Every fragment moves to another node. The layout computation avoids that where it can, but nodes must survive it.
    RotateFragments,
}

impl DesiredLayout {
    fn of(world: &World, layout: &Layout) -> Self {
        let role = |host| layout.roles.get(&world.id(host)).map(|role| (host, role.clone()));
        Self { roles: world.storage_hosts().filter_map(role).collect(), parameters: layout.parameters }
    }

    fn in_zone(&self, world: &World, zone: usize) -> Vec<HostId> {
        self.roles.keys().copied().filter(|host| world.zone(*host) == zone).collect()
    }

    /// The changes that give a valid layout.
    fn possible(&self, world: &World, knobs: &ShareKnobs) -> Vec<Change> {
        let (has_witness, coding) = (self.roles.values().any(|role| role.witness), self.parameters.coding);
        let has_spare = !self.roles.contains_key(&knobs.spare);
        let may_add = has_spare && !(has_witness && world.zone(knobs.spare) == WITNESS_ZONE);
        let changes = [
            (Change::ToggleCoding, !has_witness),
            (Change::ToggleWitness, self.in_zone(world, WITNESS_ZONE).len() == 1),
            (Change::Resize, coding),
            (Change::Resize, coding),
            (Change::RotateFragments, coding),
            (Change::RotateFragments, coding),
            (Change::AddSpare, may_add && (coding || has_witness)),
            (Change::ReplaceWithSpare, has_spare && (coding || has_witness)),
        ];
        changes.into_iter().filter_map(|(change, is_possible)| is_possible.then_some(change)).collect()
    }

    fn resize(&mut self, random: &mut StdRng) {
        let hosts: Vec<HostId> = self.roles.keys().copied().collect();
        if let Some(role) = any(random, &hosts).and_then(|host| self.roles.get_mut(&host)) {
            let others: Vec<u64> =
                CAPACITIES.into_iter().filter(|capacity| *capacity != role.capacity).collect();
            role.capacity = others[random.random_range(0..others.len())];
        }
    }

    fn toggle_witness(&mut self, world: &World, knobs: &ShareKnobs, random: &mut StdRng) {
        for (_, role) in self.roles.iter_mut().filter(|(host, _)| world.zone(**host) == WITNESS_ZONE) {
            role.witness = !role.witness;
            role.capacity = if role.witness { knobs.spool } else { CAPACITIES[2] };
            self.parameters.coding = !role.witness && random.random_bool(0.8);
        }
    }

    /// Moves the role of `old` to `new`, or gives `new` a fresh role if there is no `old`. Starts `new` if it is a spare.
    async fn assign(&mut self, world: &World, new: HostId, old: Option<HostId>) {
        let taken = old.and_then(|old| self.roles.remove(&old));
        self.roles.insert(new, taken.unwrap_or_else(|| role(world.zone(new), CAPACITIES[1])));
        if world.host_status(new) == HostStatus::Spare {
            world.set_host_status(new, HostStatus::Member);
            world.start(new);
            tokio::time::sleep(DISCOVERY_DELAY).await;
        }
    }

    async fn apply(self, world: &World, daemon: &RunningGateway) -> Result<(), String> {
        let roles: Vec<_> =
            world.storage_hosts().map(|host| (world.id(host), self.roles.get(&host).cloned())).collect();
        let (manager, parameters) = (daemon.layout.clone(), self.parameters);
        let applied = command(daemon, async move {
            let edit = |staged: &mut StagedChanges, stamp| {
                for (node, role) in roles {
                    staged.stage_role(node, role, stamp);
                }
                staged.stage_parameters(parameters, stamp);
            };
            let (active, _) = manager.stage(edit).await?;
            manager.apply(active.newest().version + 1).await
        });
        let version = applied.await?.layout.version;
        world.log.event(FAULT, format!("version {version} is applied: {self:?}"));
        Ok(())
    }
}

/// Commits a layout directly through consensus, for changes that no admin command offers.
async fn commit_epoch(
    daemon: &RunningGateway,
    next: impl Fn(&ActiveLayout) -> Result<ActiveLayout, ApplyError> + Send + Sync + 'static,
) -> Result<(), String> {
    let agreement = Agreement::new(daemon.membership.clone());
    command(daemon, async move { agreement.change(next).await.map(drop) }).await
}

fn rotated(layout: &Layout, applied_by: u64) -> Layout {
    let mut next = Layout { version: layout.version + 1, applied_by, ..layout.clone() };
    for share in next.shares.iter_mut().flatten() {
        if let Share::Fragment(index) = share {
            *index = (*index + 1) % FRAGMENTS;
        }
    }
    next
}

async fn try_change(world: &World, knobs: &ShareKnobs, random: &mut StdRng) -> Result<(), String> {
    let (_, daemon) = any_running_gateway(world, random).ok_or("no gateway is up")?;
    let mut desired = DesiredLayout::of(world, current(&daemon).await?.newest());
    let possible = desired.possible(world, knobs);
    let change =
        *possible.get(random.random_range(0..possible.len().max(1))).ok_or("no change is possible")?;
    world.log.event(FAULT, format!("the operator changes the layout: {change:?}"));
    match change {
        Change::ToggleCoding => desired.parameters.coding = !desired.parameters.coding,
        Change::ToggleWitness => desired.toggle_witness(world, knobs, random),
        Change::Resize => desired.resize(random),
        Change::AddSpare => desired.assign(world, knobs.spare, None).await,
        Change::ReplaceWithSpare => {
            let old = any(random, &desired.in_zone(world, world.zone(knobs.spare)));
            desired.assign(world, knobs.spare, old).await;
        }
        Change::RotateFragments => {
            let applied_by = random.next_u64();
            return commit_epoch(&daemon, move |active| {
                Ok(active.apply(rotated(active.newest(), applied_by))?)
            })
            .await;
        }
    }
    desired.apply(world, &daemon).await
}

/// Applies a random change. Returns false if faults prevented it.
pub(super) async fn change(world: &World, knobs: &ShareKnobs, random: &mut StdRng) -> bool {
    log_result(world, try_change(world, knobs, random).await)
}

/// Makes the run's layout changes, spread over roughly `period`. After some of them, crashes a node for long enough to be declared down.
pub(super) async fn run(world: &World, knobs: &ShareKnobs, period: Duration) {
    let random = &mut world.rng("operator");
    for _ in 0..knobs.changes {
        tokio::time::sleep((period / knobs.changes).mul_f64(random.random_range(0.0..0.7))).await;
        if !change(world, knobs, random).await || random.random_bool(0.6) {
            continue;
        }
        let running: Vec<HostId> = world.storage_hosts().filter(|host| world.is_up(*host)).collect();
        let newcomer = Some(knobs.spare).filter(|spare| running.contains(spare) && random.random_bool(0.5));
        let Some(host) = newcomer.or_else(|| any(random, &running)) else { continue };
        let duration =
            world.knobs.workers.down_after + Duration::from_millis(random.random_range(2_000..6_000));
        world.log.event(FAULT, format!("{} crashes during the change, for {duration:?}", world.name(host)));
        world.crash(host, true, random.next_u64());
        later(world, duration, move |world| world.start(host));
    }
}

/// Lets the current layout change finish without `host`. Avoids `skip-dead-nodes`, which would also skip nodes that are down because of other faults,
/// and so cause a second data loss.
pub(super) async fn skip(world: &World, random: &mut StdRng, host: HostId) {
    let Some((_, daemon)) = any_running_gateway(world, random) else { return };
    let nodes = BTreeSet::from([world.id(host)]);
    if log_result(world, commit_epoch(&daemon, move |active| Ok(active.skip(&nodes)?)).await) {
        world.log.event(FAULT, format!("the operator skips {}", world.name(host)));
    }
}

/// Replaces the destroyed zone, if there is one, and waits until the layout is stable. On timeout, returns the last reason why it was not stable.
pub(super) async fn finish(world: &World, knobs: &ShareKnobs) -> Result<(), String> {
    let start = world.log.now();
    loop {
        match step_to_stable(world, knobs).await {
            Err(_) if world.log.now() < start + LAYOUT_TIMEOUT => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

async fn step_to_stable(world: &World, knobs: &ShareKnobs) -> Result<(), String> {
    let daemon = world.running_gateway(0).ok_or("the first gateway is down")?;
    let active = current(&daemon).await?;
    let mut desired = DesiredLayout::of(world, active.newest());
    let gone: Vec<HostId> = desired.roles.keys().copied().filter(|host| world.is_gone(*host)).collect();
    if !gone.is_empty() {
        desired.assign(world, knobs.replacement, gone.first().copied()).await;
        desired.roles.retain(|host, _| !gone.contains(host));
        desired.apply(world, &daemon).await?;
        return Err("the destroyed zone is being replaced".into());
    }
    if !active.is_changing() {
        return Ok(());
    }
    let needs_skip = |host: HostId| {
        let id = world.id(host);
        world.is_gone(host) && active.current.roles.contains_key(&id) && !active.skipped.contains(&id)
    };
    // Skip destroyed nodes in an earlier layout change that still includes them, because the replacement is queued behind it. The replacement itself
    // must finish without a skip.
    if world.storage_hosts().any(needs_skip) {
        let skipped = skip_dead(&daemon, active.current.version, false).await?;
        world.log.event(FAULT, format!("the operator skips {} dead nodes", skipped.nodes.len()));
    }
    Err(format!(
        "version {} is {:?}, and {} are queued",
        active.current.version,
        active.phase,
        active.queued.len()
    ))
}
