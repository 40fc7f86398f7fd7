//! Faults that strike right after acknowledged writes, on a quiescent cluster. Faults at random times seldom hit that moment, and leave other
//! replicas that hide the loss.
//!
//! Every run has a power cut. Some also roll back one directory of a node, reinstall a node, tear a write, or let one miss writes and check when the status counts it again.

mod gossip;
mod partitions;

use super::archive::BucketClient;
use super::clients::{Failure, SimContext};
use super::content::{ContentSpec, read};
use super::faults::draw::any;
use super::health::wait_for_nodes;
use super::inspect;
use super::liveness::AVAILABILITY_TIMEOUT;
use super::log::FAULT;
use super::net::HostId;
use super::operator;
use super::world::World;
use anyhow::{Context as _, bail, ensure};
use hayloft_common::hash::Hash;
use hayloft_common::layout::{ActiveLayout, Phase, Share, StagedChanges};
use hayloft_common::schema::{StorageClass, placement_hash_of_block};
use hayloft_gateway::data::DomainError;
use rand::RngExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const WRITES: usize = 4;
/// Longer than the lag that the manual allows a node that counts as a copy.
const OUTAGE: Duration = Duration::from_secs(70);
/// The time for restarted nodes to reconnect, and to give up waiting for their peers.
const RECONNECT_TIME: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    OlderDatabase,
    /// The node crashes, so its mirror lacks the last writes.
    LostSystemDisk,
    OlderDataDisk,
}

struct Trial<'a> {
    ctx: &'a SimContext,
    world: &'a World,
    layout: Arc<ActiveLayout>,
    members: Vec<HostId>,
    client: BucketClient,
    acknowledged: BTreeMap<String, ContentSpec>,
}

/// Leaves the cluster healed. Without `may_damage`, only the power is cut.
pub(super) async fn check(ctx: &SimContext, may_damage: bool) {
    if ctx.world.violations().is_empty()
        && let Err(error) = run(ctx, may_damage).await
    {
        ctx.world.fail_run(format!("{error:#}"));
    }
}

async fn run(ctx: &SimContext, may_damage: bool) -> anyhow::Result<()> {
    let (world, random) = (&ctx.world, &mut ctx.world.rng("trials"));
    let mut trial = Trial::new(ctx).await?;
    trial.power_cut().await.context("after a power cut")?;
    // Behind NAT, the failed neighbours may be the only bridges.
    if let Some(source) = trial.members.first().copied()
        && world.membership(source).is_some_and(|node| node.is_sparse())
        && world.knobs.nat.hosts.is_empty()
    {
        trial.failed_neighbours(source).await.context("with failed neighbours")?;
    }
    // Undetected corruption is already one lost copy.
    let is_intact = !world.storage_hosts().any(|host| world.may_have_corrupt_blocks(host));
    let Some(host) = any(random, &trial.members).filter(|_| may_damage && is_intact) else { return Ok(()) };
    let damage = match (random.random_range(0..10), world.knobs.copies) {
        (0..2, _) => Damage::OlderDatabase,
        (2, 2..) => Damage::LostSystemDisk,
        (3, 2..) => Damage::OlderDataDisk,
        (4..6, 3) => return trial.outage(host).await.context("after an outage"),
        (6, 3) if !world.knobs.is_indispensable(host) => {
            return trial.adoption(host).await.context("after an adoption");
        }
        (7.., 3) => {
            let result = match random.random_range(0..5) {
                0 => trial.torn_write(host).await,
                1 => trial.torn_delete(host).await,
                2 => trial.torn_upload(host).await,
                _ => trial.slow_swap(host, random.random_range(0..2)).await,
            };
            return result.context("after partitions");
        }
        _ => return Ok(()),
    };
    trial.damage(host, damage).await.with_context(|| format!("after {damage:?} on {}", world.name(host)))
}

impl<'a> Trial<'a> {
    async fn new(ctx: &'a SimContext) -> anyhow::Result<Self> {
        let world = &ctx.world;
        let layout = world.running_gateway(0).context("a gateway is down")?.membership.cluster().layout();
        let members = world.storage_hosts().filter(|host| layout.has_role(world.id(*host))).collect();
        let client = BucketClient::create(ctx, 0, "trials".into()).await?;
        Ok(Self { ctx, world, layout, members, client, acknowledged: BTreeMap::new() })
    }

    fn begin(&self, name: &str) {
        self.world.log.event(FAULT, format!("trial: {name}"));
        self.ctx.tally(&format!("trial: {name}"));
    }

    /// A write may fail, because the stopped nodes can include a quorum or the only bridge.
    async fn write(&mut self, prefix: &str) {
        for key in (0..WRITES).map(|n| format!("{prefix}{n}")) {
            let Ok(version) = self.client.put(&key, None).await else { return };
            self.acknowledged.insert(key, version.content);
        }
    }

    /// Returns the first failure that a client would retry. A wrong answer is an error.
    async fn read(&self) -> anyhow::Result<Option<Failure>> {
        let reads = self.acknowledged.clone().into_iter().map(|(key, content)| {
            let bucket = self.client.bucket.clone();
            self.ctx.call(0, |daemon| async move {
                let object = daemon.gateway.objects.open_at(&bucket, &key, None, None).await?;
                read(object, &content, 0..u64::MAX).await
            })
        });
        let mut failure = None;
        for (key, result) in self.acknowledged.keys().zip(futures::future::join_all(reads).await) {
            match result {
                Ok(Some(difference)) => bail!("the acknowledged [{key}] has changed: {difference}"),
                Err(Failure::Domain(DomainError::NoSuchKey { .. })) => {
                    bail!("the acknowledged [{key}] is missing")
                }
                other => failure = failure.or(other.err()),
            }
        }
        Ok(failure)
    }

    async fn heal(&self) -> anyhow::Result<()> {
        self.members.iter().for_each(|host| self.world.start(*host));
        sleep(RECONNECT_TIME).await;
        wait_for_nodes(self.ctx, &self.members, RECONNECT_TIME / 2).await?;
        let deadline = self.world.log.now() + AVAILABILITY_TIMEOUT;
        while let Some(failure) = self.read().await? {
            ensure!(self.world.log.now() < deadline, "an acknowledged object cannot be read: {failure}");
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    /// No unsynced metadata survives.
    fn crash(&self, hosts: &[HostId]) {
        for host in hosts {
            self.world.crash(*host, true, 0);
        }
    }

    async fn power_cut(&mut self) -> anyhow::Result<()> {
        self.begin("power cut");
        self.write("powered").await;
        self.crash(&self.members);
        self.heal().await
    }

    /// With three copies, the damaged node is then the only running one that has acknowledged the last writes.
    async fn damage(&mut self, host: HostId, damage: Damage) -> anyhow::Result<()> {
        self.begin(&format!("{damage:?}"));
        let (world, image) = (self.world, self.world.image(host));
        let in_zone = |step: usize| -> Vec<HostId> {
            let is_selected = |other: &HostId| {
                world.knobs.copies == 3 && world.zone(*other) == (world.zone(host) + step) % 3
            };
            self.members.iter().copied().filter(is_selected).collect()
        };
        let (lagging, current) = (in_zone(1), in_zone(2));
        self.crash(&lagging);
        let blocks = self.write_blocks("damaged").await?;
        self.crash(&current);
        if damage != Damage::LostSystemDisk {
            world.stop(host).await;
        }
        self.crash(&[host]);
        match damage {
            Damage::OlderDatabase => world.restore_database(host, &image),
            Damage::LostSystemDisk => world.recover_node(host)?,
            Damage::OlderDataDisk => world.restore_data_disk(host, &image, 0),
        }
        lagging.iter().chain([&host]).for_each(|host| world.start(*host));
        sleep(RECONNECT_TIME).await;
        self.read().await?;
        self.heal().await?;
        self.check_blocks(host, &blocks)
    }

    /// A new node takes over the data disks. It must keep their blocks while it has no role, and must not bring back a deleted object.
    async fn adoption(&mut self, host: HostId) -> anyhow::Result<()> {
        self.begin("adoption");
        let (world, old) = (self.world, self.world.id(host));
        let blocks = self.write_blocks("adopted").await?;
        sleep(RECONNECT_TIME).await;
        let indexed = || {
            let node = world.node(host).context("the node is down")?;
            anyhow::Ok(
                &inspect::index(&*node.rows.engine.snapshot())?.into_keys().collect::<BTreeSet<_>>()
                    & &blocks,
            )
        };
        let before = indexed()?;
        world.stop(host).await;
        world.adopt_disks(host)?;
        world.start(host);
        sleep(RECONNECT_TIME + world.knobs.workers.block_grace + world.knobs.workers.drop_delay).await;
        ensure!(indexed()?.is_superset(&before), "the new node has released blocks before it had a role");
        let (deleted, _) = self.acknowledged.pop_last().context("no write has succeeded")?;
        self.client.delete(&deleted, None).await?;

        let daemon = world.running_gateway(0).context("a gateway is down")?;
        let (role, version) = (self.layout.current.roles.get(&old), self.layout.current.version + 1);
        let replace = |staged: &mut StagedChanges, stamp| {
            staged.stage_role(old, None, stamp);
            staged.stage_role(world.id(host), role.cloned(), stamp);
        };
        daemon.layout.stage(StagedChanges::clear).await?;
        daemon.layout.stage(replace).await?;
        daemon.layout.apply(version).await?;
        let deadline = world.log.now() + world.knobs.convergence_timeout();
        while daemon.membership.cluster().layout().phase != Phase::Stable {
            sleep(RECONNECT_TIME).await;
            let skipped = operator::skip_dead(&daemon, version, false).await.map(drop);
            ensure!(world.log.now() < deadline, "the replacement never ends: {skipped:?}");
        }
        self.layout = daemon.membership.cluster().layout();
        self.heal().await?;
        let head = daemon.gateway.objects.head(&self.client.bucket, &deleted, None).await;
        ensure!(
            matches!(head, Err(DomainError::NoSuchKey { .. })),
            "the deleted [{deleted}] is read as {head:?}"
        );
        self.check_blocks(host, &blocks)
    }

    async fn outage(&mut self, host: HostId) -> anyhow::Result<()> {
        self.begin("outage");
        self.crash(&[host]);
        let blocks = self.write_blocks("missed").await?;
        sleep(OUTAGE).await;
        // Slow links to its peers make the catch-up long enough for the status to be read meanwhile.
        for peer in self.members.iter().filter(|peer| **peer != host) {
            self.world.network.set_extra_delay(host, *peer, Duration::from_millis(300));
        }
        self.world.start(host);
        wait_for_nodes(self.ctx, &[host], Duration::from_millis(500)).await?;
        self.check_blocks(host, &blocks)?;
        self.world.network.heal_all();
        self.heal().await
    }

    /// Writes objects, and returns the blocks that have appeared on any node. Returns none if a write failed, because its blocks are not needed.
    async fn write_blocks(&mut self, prefix: &str) -> anyhow::Result<BTreeSet<Hash>> {
        let (before, count) = (self.indexed_blocks()?, self.acknowledged.len());
        self.write(prefix).await;
        Ok(if self.acknowledged.len() == count + WRITES {
            &self.indexed_blocks()? - &before
        } else {
            BTreeSet::new()
        })
    }

    fn indexed_blocks(&self) -> anyhow::Result<BTreeSet<Hash>> {
        let mut blocks = BTreeSet::new();
        for node in self.members.iter().filter_map(|host| self.world.node(*host)) {
            blocks.extend(inspect::index(&*node.rows.engine.snapshot())?.into_keys());
        }
        Ok(blocks)
    }

    /// Reads the node's disks, once the status counts it as a copy.
    fn check_blocks(&self, host: HostId, blocks: &BTreeSet<Hash>) -> anyhow::Result<()> {
        let (world, layout, id) = (self.world, &self.layout, self.world.id(host));
        let view = world.node(host).context("the node is down")?.rows.engine.snapshot();
        for block in blocks {
            let partition = layout.partition_of(&placement_hash_of_block(block));
            ensure!(
                !layout.holds(id, partition)
                    || layout.target_share(id, partition, StorageClass::Coded) == Share::Nothing
                    || super::shares::stored_share(world, host, &*view, block)? != Share::Nothing,
                "the status counts {} as a copy, but it lacks block {block}",
                world.name(host)
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::knobs::Knobs;
    use crate::quiet::QuietCluster;

    /// Its peers are behind NAT. While it tries to punch through, they reach it, and so report no failed link.
    #[test]
    fn a_returning_node_is_no_copy_before_it_reaches_its_peers() {
        let change = |knobs: &mut Knobs| {
            (knobs.victims, knobs.nat.hosts, knobs.nat.keeps_ports) = (None, vec![0, 2], true);
        };
        QuietCluster::with(change).run(|ctx| async move {
            Trial::new(&ctx).await.unwrap().outage(1).await.unwrap();
        });
    }

    /// It reaches half of its peers at once, and both other replicas of some partitions only later.
    #[test]
    fn a_returning_node_is_no_copy_before_it_compares_each_partition() {
        let change = |knobs: &mut Knobs| {
            knobs.add_node(0, 0);
            knobs.add_node(1, 0);
            (knobs.victims, knobs.roles, knobs.rpc.max_bridged) = (None, 5, 0);
        };
        let results = [1, 4].map(|host| {
            QuietCluster::with(change).run(|ctx| async move {
                let mut trial = Trial::new(&ctx).await.unwrap();
                let links = [(host, 0), (0, host), (host, 2), (2, host)];
                ctx.world.network.cut(&links);
                let heal = async {
                    sleep(OUTAGE + RECONNECT_TIME).await;
                    ctx.world.network.heal(&links);
                };
                tokio::join!(biased; trial.outage(host), heal).0.map_err(|error| error.to_string())
            })
        });
        assert_eq!(results, [Ok(()), Ok(())]);
    }
}
