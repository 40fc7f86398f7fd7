//! Simulates accidents: operator errors and machine failures that exceed the cluster's fault tolerance (`common/docs/data-safety.md`).
//!
//! Accidents run last, while a client keeps writing. These invariants must hold after each, unless the operator confirmed a reported loss:
//!
//! - Data that was recoverable from the disks stays recoverable, unless the accident itself physically destroyed it.
//! - If the status says "healthy", every version is listed and can be read. Only a purged version may be listed but unreadable.
//! - A deleted object stays deleted.
//! - If at most one node has lost data and the layout is unchanged, the cluster heals once all nodes run.
//!
//! In a run with a replication target, the off-site replica must keep all its objects, whatever the operator has confirmed. A run with a
//! roster may end with the loss of all machines but one ([`survivor`]).

mod catalog;
mod draw;
mod inventory;
mod recovery;
mod replica;
mod survivor;
#[cfg(test)]
mod tests;
mod writer;

use super::archive::{Archive, BucketClient, YEAR};
use super::clients::{Failure, SimContext};
use super::commands::Command;
use super::feed::OtherStore;
use super::log::FAULT;
use super::net::HostId;
use super::operator;
use super::world::{HostStatus, Image, World};
use catalog::Catalog;
use draw::Accident;
use futures::future::OptionFuture;
use hayloft_common::layout::ActiveLayout;
use hayloft_gateway::data::DomainError;
use hayloft_loadtest_core::history::Outcome;
use hayloft_proto::admin::{HealthStatus, RepairType, ScrubCommand};
use inventory::Inventory;
use recovery::{Confirmed, Operator, force_new_cluster};
use replica::Replica;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use writer::Writer;

/// The time for the cluster to react to an accident, beyond the delays after which nodes drop partitions and blocks.
const REACTION_TIME: Duration = Duration::from_secs(20);
/// The time allowed for a restarted host to reconnect.
const RECONNECT_TIME: Duration = Duration::from_secs(20);
/// The interval between the reads of a client that keeps asking for a deleted object.
const READ_INTERVAL: Duration = Duration::from_millis(50);
const YEARS_AHEAD: i64 = 3 * YEAR.as_micros() as i64;
const DELETED: &str = "deleted";
const REPLACED: &str = "replaced";

/// Draws accidents for a quiescent cluster, and checks them.
pub(super) async fn check(ctx: &SimContext, store: Option<Arc<OtherStore>>) {
    let world = &ctx.world;
    if world.violations().is_empty()
        && let Err(error) = run(ctx, store, &draw::draw(world)).await
    {
        world.fail_run(format!("{error:#}"));
    }
    if world.violations().is_empty()
        && let Some(plan) = survivor::draw(world)
        && let Err(error) = Box::pin(survivor::run(ctx, &plan)).await
    {
        world.fail_run(format!("after a last survivor: {error:#}"));
    }
}

/// Fails at the first violation.
async fn run(ctx: &SimContext, store: Option<Arc<OtherStore>>, accidents: &[Accident]) -> anyhow::Result<()> {
    let world = &ctx.world;
    // Reset all clocks first: an accident may skew one, and the cluster tolerates only a minority of wrong clocks.
    world.hosts().for_each(|host| restart_with_clock(world, host, 0));
    sleep(2 * RECONNECT_TIME).await;
    // Scrub first, because neither the health status nor a command's safety check can account for undetected corruption.
    if world.storage_hosts().any(|host| world.may_have_corrupt_blocks(host)) {
        Command::Repair(RepairType::Scrub(ScrubCommand::Start)).run(ctx, 0).await?;
        sleep(REACTION_TIME).await;
    }
    let archive = Archive::create(ctx, "vault", YEAR).await?;
    let unversioned = BucketClient::create(ctx, 0, "plain".into()).await?;
    let replica = store.map(|store| Replica::start(ctx, store, [&unversioned, &archive.client]));
    let mut replica = OptionFuture::from(replica).await.transpose()?;
    let images = images_before_deletion(world, &unversioned, accidents).await?;
    let catalog = catalog::read(ctx, |_| false)
        .await
        .map_err(|problem| anyhow::anyhow!("before any accident, {problem}"))?;
    sleep(REACTION_TIME).await;
    let layout = current_layout(world);
    let live_versions = inventory::live_versions(world).await?;
    let operator = Operator { ctx, live_versions: &live_versions, confirmed: Confirmed::default() };
    let mut writer = Writer::new(unversioned.clone());
    let mut scenario = Scenario { ctx, operator, archive, unversioned, images, catalog };
    replica.as_mut().map(Replica::check).transpose()?;
    for accident in accidents {
        // Skip the rollback of a cluster that has shrunk to one copy: no other replica can detect or repair it.
        if matches!(accident, Accident::RollBack(_)) && copies(world) == Some(1) {
            continue;
        }
        world.log.event(FAULT, format!("accident: {accident:?}"));
        ctx.tally(&format!("accident: {}", accident.name()));
        Box::pin(scenario.step(*accident, &mut writer))
            .await
            .map_err(|error| error.context(format!("{accident:?}")))?;
        replica.as_mut().map(Replica::check).transpose()?;
    }
    if let Some(layout) =
        layout.filter(|layout| current_layout(world).is_some_and(|now| now.epoch == layout.epoch))
        && draw::are_tolerated(accidents)
        && scenario.operator.confirmed == Confirmed::default()
    {
        let members: Vec<HostId> =
            world.storage_hosts().filter(|host| layout.has_role(world.id(*host))).collect();
        if members.iter().all(|host| world.is_up(*host) && world.host_status(*host) == HostStatus::Member) {
            super::health::wait_for_nodes(ctx, &members, REACTION_TIME).await?;
            ctx.tally("accident: healed");
        }
    }
    if let Some(mut replica) = replica {
        // The result is ignored, because the accidents may have left no quorum.
        drop(replica.compare().await);
        sleep(2 * REACTION_TIME).await;
        replica.check()?;
    }
    Ok(())
}

/// Takes disk images of the nodes that will be rolled back. Then deletes an object, and waits until its tombstone can have been collected.
async fn images_before_deletion(
    world: &World,
    unversioned: &BucketClient,
    accidents: &[Accident],
) -> anyhow::Result<BTreeMap<HostId, Image>> {
    let hosts: Vec<HostId> =
        world.storage_hosts().filter(|host| accidents.contains(&Accident::RollBack(*host))).collect();
    if hosts.is_empty() {
        return Ok(BTreeMap::new());
    }
    unversioned.put(DELETED, None).await?;
    unversioned.put(REPLACED, None).await?;
    sleep(REACTION_TIME).await;
    let images = hosts.into_iter().map(|host| (host, world.image(host))).collect();
    unversioned.delete(DELETED, None).await?;
    unversioned.put(REPLACED, None).await?;
    unversioned.put("written", None).await?;
    let workers = &world.knobs.workers;
    sleep(workers.tombstone_delay.min(workers.tombstone_settle) + workers.tombstone_settle + REACTION_TIME)
        .await;
    Ok(images)
}

fn current_layout(world: &World) -> Option<Arc<ActiveLayout>> {
    world.running_gateway(0).map(|daemon| daemon.membership.cluster().layout())
}

fn copies(world: &World) -> Option<usize> {
    current_layout(world).map(|layout| layout.current.parameters.replication_factor)
}

fn restart_with_clock(world: &World, host: HostId, offset: i64) {
    let was_up = world.is_up(host);
    world.crash(host, true, 0);
    world.set_clock(host, offset);
    if was_up {
        world.start(host);
    }
}

/// Whether an entry of the catalog can stem from a write with an unknown outcome, which may show at any later time.
fn may_be_unanswered(ctx: &SimContext, name: &str) -> bool {
    [&ctx.journal, &ctx.other_journal].iter().any(|journal| {
        journal.read(|writes| {
            let mut of_key = writes.iter().filter(|write| name.starts_with(&format!("[{}] ", write.key)));
            of_key.clone().all(|write| write.version.as_ref().is_none_or(|version| !name.contains(version)))
                && of_key.any(|write| write.outcome == Outcome::Unknown)
                && !name.contains("] null ")
        })
    })
}

struct Scenario<'a> {
    ctx: &'a SimContext,
    operator: Operator<'a>,
    archive: Archive,
    /// An unversioned bucket.
    unversioned: BucketClient,
    images: BTreeMap<HostId, Image>,
    /// The versions that were readable before the first accident.
    catalog: Catalog,
}

impl Scenario<'_> {
    async fn step(&mut self, accident: Accident, writer: &mut Writer) -> anyhow::Result<()> {
        let (world, live_versions) = (&self.ctx.world, self.operator.live_versions);
        let before = self.damage(accident)?;
        if matches!(accident, Accident::RollBack(_)) && self.images.len() > 1 {
            writer.forget();
        }
        writer.during(Box::pin(self.react(accident))).await?;
        writer.during(sleep(REACTION_TIME / 2)).await;
        sleep(REACTION_TIME / 2 + world.knobs.workers.drop_delay + world.knobs.workers.block_grace).await;
        if accident == Accident::StartAll && world.storage_hosts().any(|host| world.is_refilling(host)) {
            sleep(world.knobs.workers.tombstone_settle).await;
        }
        let confirmed = &self.operator.confirmed;
        let before = before
            .without(|host| confirmed.nodes.contains(&host))
            .without_partitions(&confirmed.partitions, world.knobs.partition_bits);
        let after = Inventory::take(world, live_versions)?;
        let lost = &before.recoverable(live_versions) - &after.recoverable(live_versions);
        if let Some((key, version)) = lost.iter().find(|(_, version)| !self.operator.has_purged(*version)) {
            let [before, after] =
                [before, after].map(|inventory| inventory.describe(*version, &live_versions[version]));
            anyhow::bail!(
                "version {version} of [{key}] could be recovered before, but not afterwards: the nodes had {before}, and have {after}"
            );
        }
        self.check_deleted().await?;
        self.check_health(writer).await
    }

    /// Applies the physical damage of an accident. Returns the data that survives it.
    fn damage(&self, accident: Accident) -> anyhow::Result<Inventory> {
        let world = &self.ctx.world;
        match accident {
            Accident::Stop(host) => world.crash(host, true, 0),
            Accident::StopOthers(host) => {
                world
                    .storage_hosts()
                    .filter(|other| *other != host)
                    .for_each(|other| world.crash(other, true, 0));
            }
            Accident::LoseDisks(host) => {
                world.crash(host, true, 0);
                (0..world.disks(host).len()).for_each(|disk| world.new_disk(host, disk));
            }
            Accident::RollBack(host) => {
                world.crash(host, true, 0);
                world.restore(host, &self.images[&host]);
            }
            _ => {}
        }
        let mut surviving = Inventory::take(world, self.operator.live_versions)?;
        if let Accident::LoseMetadata(host) = accident {
            world.crash(host, true, 0);
            world.wipe_metadata_and_mirror(host);
            surviving.lose_metadata(host);
        } else if let Accident::LoseDatabase(host) = accident {
            world.crash(host, true, 0);
            world.metadata(host).wipe();
            // The node's rows count as lost, because its metadata mirror may be corrupt or lack rows that were just refilled from other replicas.
            surviving.lose_metadata(host);
        }
        Ok(surviving)
    }

    /// Runs the restarts and operator commands that follow the damage of an accident. A refused command is logged and is not an error.
    async fn react(&mut self, accident: Accident) -> anyhow::Result<()> {
        let (world, operator) = (&self.ctx.world, &mut self.operator);
        match accident {
            Accident::Stop(_) | Accident::StopOthers(_) => {}
            Accident::StartAll => world.hosts().for_each(|host| world.start(host)),
            Accident::LoseDisks(host) | Accident::LoseMetadata(host) | Accident::LoseDatabase(host) => {
                world.start(host);
            }
            Accident::RollBack(host) => {
                world.start(host);
                let until = world.log.now() + RECONNECT_TIME / 2;
                while world.log.now() < until {
                    self.check_deleted().await?;
                    sleep(READ_INTERVAL).await;
                }
            }
            Accident::Clone(host) => {
                world.run_clone(host, 3 * RECONNECT_TIME).await?;
                restart_with_clock(world, host, 0);
            }
            Accident::WrongClock(host) => self.run_with_wrong_clock(host).await,
            Accident::ReplaceStoppedNodes { accepts_loss } => {
                operator::replace_stopped_nodes(world).await;
                if accepts_loss {
                    drop(operator.skip_accepting_loss().await);
                }
            }
            Accident::Remove { host, forces } => drop(operator.remove(host, forces).await),
            Accident::TrustMetadata => drop(operator.trust_metadata().await),
            Accident::Command(command) => drop(operator.run(command).await),
            Accident::FollowAdvice => drop(operator.follow_advice().await),
            Accident::ForceNewCluster(host) => {
                operator.confirmed.is_forced = true;
                let erased = force_new_cluster(world, host).await?.erased;
                operator.confirmed.partitions.extend(erased.into_iter().map(|partition| (host, partition)));
            }
        }
        Ok(())
    }

    async fn run_with_wrong_clock(&self, host: HostId) {
        let world = &self.ctx.world;
        // Skip a cluster that has shrunk to one node: it has no second clock with which to detect the wrong one.
        if world.membership(host).is_some_and(|node| node.cluster().layout().newest().roles.len() == 1) {
            return;
        }
        let set_clocks = |offset| {
            restart_with_clock(world, host, offset);
            restart_with_clock(world, world.gateway_hosts().start, offset);
        };
        set_clocks(YEARS_AHEAD);
        sleep(RECONNECT_TIME).await;
        // The result is ignored, because earlier accidents may have left no quorum.
        drop(self.archive.apply_rules().await);
        set_clocks(0);
    }

    /// Whether the operator has given up rows. A purge gives up only the versions that need its blocks.
    fn has_lost_rows(&self) -> bool {
        let Confirmed { nodes, partitions, is_forced, blocks: _ } = &self.operator.confirmed;
        *is_forced || !nodes.is_empty() || !partitions.is_empty()
    }

    /// With two copies, one node serves reads alone. Only a peer can tell it of its rollback (`common/docs/data-safety.md`).
    fn has_only_rolled_back_copy(&self) -> bool {
        let world = &self.ctx.world;
        let running: Vec<HostId> = world.storage_hosts().filter(|host| world.is_up(*host)).collect();
        copies(world) == Some(2) && matches!(running[..], [host] if self.images.contains_key(&host))
    }

    async fn check_deleted(&self) -> anyhow::Result<()> {
        let bucket = self.unversioned.bucket.clone();
        let head = self
            .ctx
            .call(0, |daemon| async move { daemon.gateway.objects.head(&bucket, DELETED, None).await });
        if self.has_lost_rows() || self.has_only_rolled_back_copy() {
            return Ok(());
        }
        match head.await {
            Ok(_) => anyhow::bail!("a deleted object has come back"),
            Err(Failure::Domain(error))
                if !error.is_retryable() && !matches!(error, DomainError::NoSuchKey { .. }) =>
            {
                anyhow::bail!("the read of a deleted object fails: {error}")
            }
            Err(_) => Ok(()),
        }
    }

    /// Describes how an entry of the catalog has changed, unless a confirmed loss explains it. No loss changes the bytes of a version.
    fn change(&self, name: &str, now: &Catalog) -> Option<String> {
        let (before, after) = (self.catalog.get(name), now.get(name));
        let is_explained = match (before, after) {
            (Some((old, old_hash)), Some((new, new_hash))) => {
                old_hash == new_hash || old != new && self.has_lost_rows()
            }
            (Some((old, _)), None) => self.has_lost_rows() || self.operator.has_purged(*old),
            (None, _) => self.has_lost_rows() || may_be_unanswered(self.ctx, name),
        };
        (!is_explained).then(|| format!("{name} was {before:?}, and is {after:?}"))
    }

    async fn check_health(&self, writer: &Writer) -> anyhow::Result<()> {
        if self.operator.health().await?.status != HealthStatus::Healthy {
            return Ok(());
        }
        self.ctx.tally("accident: healthy afterwards");
        let violation = match catalog::read(self.ctx, |version| self.operator.has_purged(version)).await {
            Err(problem) => Some(problem),
            Ok(mut now) => {
                // The writer's objects are not among the versions of which a purge is tracked.
                let is_writer_excused = self.operator.confirmed != Confirmed::default();
                let missing = writer.take_from(&mut now).err().filter(|_| !is_writer_excused);
                missing.or_else(|| {
                    now.keys().chain(self.catalog.keys()).find_map(|name| self.change(name, &now))
                })
            }
        };
        violation.map_or(Ok(()), |problem| Err(anyhow::anyhow!("the status says \"healthy\", but {problem}")))
    }
}
