//! Loses all machines but one, and runs `hayloft recover --last-survivor` on it. Then the lost machines return, and nodes and gateways restart
//! in any order, while a client uses every gateway.
//!
//! A gateway that has heard of the recovery may fail requests, but it must never lose an acknowledged write or show a deleted object. A pool's
//! gateway forgets what it has heard when it restarts. Once all machines run, every gateway must serve the survivor's data.

use super::inventory::LiveVersions;
use super::recovery::{Confirmed, Operator};
use crate::archive::{BucketClient, Version};
use crate::clients::{Failure, SimContext};
use crate::content::read;
use crate::faults::draw::any;
use crate::log::FAULT;
use crate::net::HostId;
use crate::options::Dishonesty;
use crate::world::{HostStatus, PARAMETERS, World};
use anyhow::Context as _;
use hayloft_common::layout::ActiveLayout;
use hayloft_gateway::data::DomainError;
use hayloft_proto::roster::Statement;
use hayloft_storage::layout_store::LayoutStore;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The share of the runs with accidents and a roster that end with a last survivor.
const PROBABILITY: f64 = 0.6;
/// The time for a gateway to serve, once it and the survivor run.
const SERVE_TIMEOUT: Duration = Duration::from_mins(4);
/// The time for a started host to connect, and to exchange rosters.
const RECONNECT_TIME: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(500);
const DELETED: &str = "deleted after the recovery";

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// All lost machines start.
    Return,
    Stop(HostId),
    /// Starts a host, after stopping it if it runs.
    Restart(HostId),
}

pub(super) struct Plan {
    pub(super) survivor: HostId,
    /// The survivor's disks are from before its last two starts, which other members remember.
    pub(super) is_outdated: bool,
    /// Each step, and for how long the client works after it.
    pub(super) steps: Vec<(Step, Duration)>,
}

/// The members that have a role in the first gateway's layout.
fn nodes_with_role(world: &World) -> Vec<HostId> {
    let layout = world.running_gateway(0).map(|daemon| daemon.membership.cluster().layout());
    let has_role = |id| layout.as_ref().is_some_and(|layout| layout.current.roles.contains_key(&id));
    let members = world.storage_hosts().filter(|host| world.host_status(*host) == HostStatus::Member);
    members.filter(|host| has_role(world.id(*host))).collect()
}

fn gateways(world: &World) -> Vec<HostId> {
    world.gateway_hosts().filter(|host| world.host_status(*host) == HostStatus::Member).collect()
}

pub(super) fn draw(world: &World) -> Option<Plan> {
    let (random, nodes, knobs) = (&mut world.rng("last survivor"), nodes_with_role(world), &world.knobs);
    world.running_gateway(0)?.membership.cluster().pool().trust().roster()?;
    // The gateways must still reach the survivor, and it must answer honestly.
    let needed = nodes.iter().copied().find(|host| knobs.is_indispensable(*host));
    let has_bridge = world.host_status(knobs.members.anchor) != HostStatus::Removed;
    let is_honest =
        |host: &HostId| knobs.encryption.dishonesty == Dishonesty::Off || knobs.encryption.forger != *host;
    let candidates: Vec<HostId> = nodes
        .iter()
        .copied()
        .filter(|host| needed.is_none_or(|needed| needed == *host))
        .filter(|host| has_bridge || !knobs.is_behind_nat(*host))
        .filter(is_honest)
        .collect();
    let survivor = any(random, &candidates).filter(|_| nodes.len() > 1 && random.random_bool(PROBABILITY))?;
    let mut steps = Vec::new();
    for _ in 0..random.random_range(3..=6) {
        steps.push(match random.random_range(0..7) {
            0 => Step::Stop(survivor),
            1 => Step::Restart(survivor),
            2 => Step::Restart(any(random, &nodes)?),
            _ => Step::Restart(any(random, &gateways(world))?),
        });
    }
    steps.insert(random.random_range(0..3), Step::Return);
    let duration = |random: &mut StdRng| Duration::from_secs([0, 0, 2, 15][random.random_range(0..4)]);
    let steps = steps.into_iter().map(|step| (step, duration(random))).collect();
    Some(Plan { survivor, is_outdated: random.random_bool(0.25), steps })
}

pub(super) async fn run(ctx: &SimContext, plan: &Plan) -> anyhow::Result<()> {
    let (world, survivor) = (&ctx.world, plan.survivor);
    // Earlier accidents may have left no quorum. The bucket is then created on the survivor.
    let earlier = BucketClient::create(ctx, 0, "before-loss".into()).await.ok();
    if let Some(bucket) = &earlier {
        drop(bucket.put(DELETED, None).await);
    }
    let lost: Vec<HostId> = nodes_with_role(world).into_iter().filter(|host| *host != survivor).collect();
    lose_machines(world, plan, &lost).await;
    if !recover(world, survivor).await? {
        ctx.tally("accident: LastSurvivor refused");
        return Ok(());
    }
    sleep(RECONNECT_TIME).await;
    // The command's trust file has this effect.
    let live_versions = &LiveVersions::default();
    drop(Operator { ctx, live_versions, confirmed: Confirmed::default() }.trust_metadata().await);
    let bucket = retry(world, async || {
        let bucket = match &earlier {
            Some(bucket) => bucket.clone(),
            None => BucketClient::create(ctx, 0, format!("after-loss-{}", ctx.history.generation())).await?,
        };
        bucket.delete(DELETED, None).await?;
        Ok(bucket)
    });
    let bucket = &bucket.await.context("the survivor does not serve")?;
    ctx.tally("accident: LastSurvivor");
    let mut client = Client { ctx, bucket, attempts: 0, acknowledged: Vec::new(), informed: BTreeSet::new() };
    client.work(PAUSE).await?;
    for (step, duration) in &plan.steps {
        world.log.event(FAULT, format!("after the last survivor: {step:?}"));
        match *step {
            Step::Return => lost.iter().for_each(|host| world.start(*host)),
            Step::Stop(host) => world.crash(host, true, 0),
            Step::Restart(host) => {
                world.crash(host, true, 0);
                world.start(host);
                if world.pool_roster(host).is_some() {
                    client.informed.remove(&host);
                }
            }
        }
        client.work(*duration).await?;
    }
    world.start(survivor);
    client.work(RECONNECT_TIME).await?;
    for host in gateways(world) {
        let read_all = retry(world, async || client.read_all(host).await).await;
        read_all.with_context(|| format!("{} does not serve the survivor's data", world.name(host)))?;
    }
    Ok(())
}

async fn lose_machines(world: &World, plan: &Plan, lost: &[HostId]) {
    let mut image = None;
    if plan.is_outdated {
        world.stop(plan.survivor).await;
        image = Some(world.image(plan.survivor));
        for _ in 0..2 {
            world.crash(plan.survivor, true, 0);
            world.start(plan.survivor);
            sleep(RECONNECT_TIME).await;
        }
    }
    for &host in lost {
        world.crash(host, true, 0);
    }
    world.stop(plan.survivor).await;
    if let Some(image) = image {
        world.restore(plan.survivor, &image);
    }
}

/// Signs the choice, forces its layout, and starts the node. Returns false if the node has no role to continue with.
async fn recover(world: &World, host: HostId) -> anyhow::Result<bool> {
    world.log.event(FAULT, format!("{} continues as the last survivor", world.name(host)));
    let (env, id, disk) = (&world.tester, world.id(host), world.roster_disk(host));
    let empty = ActiveLayout::empty(PARAMETERS, world.knobs.partition_bits);
    let store = LayoutStore::open(env.clone(), Arc::new(world.metadata(host).open()?), id, empty)?;
    let (layout, _) = store.stored_layout().await;
    let has_role = layout.current.roles.contains_key(&id);
    if has_role {
        let mut saved = disk.load()?.context("the survivor has no roster")?;
        let choice =
            saved.roster.choices().choose_survivor(id, layout.epoch, env.random_u64(), env.wall_millis());
        saved.roster = saved.roster.signed(&Statement::Choose(choice), &world.root_key())?;
        let epoch = saved.roster.choices().of_survivor(id).context("the choice has no effect")?.epoch;
        store.force_chosen_layout(epoch, world.bug.map_or_default(crate::options::planted)).await?;
        disk.install(&saved);
    }
    world.metadata(host).crash(0);
    world.start(host);
    Ok(has_role)
}

async fn retry<T>(world: &World, mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let end = world.log.now() + SERVE_TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if world.log.now() < end => sleep(4 * PAUSE).await,
            result => return result,
        }
    }
}

struct Client<'a> {
    ctx: &'a SimContext,
    bucket: &'a BucketClient,
    attempts: usize,
    acknowledged: Vec<Version>,
    /// The gateways that have heard of the recovery, and can remember it.
    informed: BTreeSet<HostId>,
}

impl Client<'_> {
    fn through(&self, host: HostId) -> BucketClient {
        self.bucket.through(host - self.ctx.world.gateway_hosts().start)
    }

    async fn work(&mut self, duration: Duration) -> anyhow::Result<()> {
        let world = &self.ctx.world;
        let end = world.log.now() + duration;
        while world.log.now() < end {
            for host in gateways(world) {
                let roster =
                    world.membership(host).and_then(|gateway| gateway.cluster().pool().trust().roster());
                if roster.is_some_and(|roster| roster.choices().in_force().next().is_some()) {
                    self.informed.insert(host);
                }
                if self.informed.contains(&host) {
                    self.request(host).await.with_context(|| format!("through {}", world.name(host)))?;
                }
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Reads and writes once. Only a wrong answer is an error.
    async fn request(&mut self, host: HostId) -> anyhow::Result<()> {
        let client = self.through(host);
        anyhow::ensure!(
            !matches!(exists(&client, DELETED).await, Ok(true)),
            "a deleted object has come back"
        );
        if let Some(Version { key, .. }) = self.acknowledged.first() {
            anyhow::ensure!(
                !matches!(exists(&client, key).await, Ok(false)),
                "the acknowledged [{key}] is missing"
            );
        }
        self.attempts += 1;
        self.acknowledged.extend(client.put(&format!("survived/{}", self.attempts), None).await);
        Ok(())
    }

    async fn read_all(&self, host: HostId) -> anyhow::Result<()> {
        let client = self.through(host);
        anyhow::ensure!(!exists(&client, DELETED).await?, "a deleted object has come back");
        for Version { key, content, .. } in &self.acknowledged {
            let (name, content) = (key.clone(), content.clone());
            let mismatch = client.call(("get", key), |_, gateway, bucket| async move {
                read(gateway.objects.open(&bucket, &name, None).await?, &content, 0..u64::MAX).await
            });
            let mismatch = mismatch.await.unwrap_or_else(|failure| Some(failure.to_string()));
            mismatch
                .map_or(Ok(()), |what| Err(anyhow::anyhow!("the acknowledged [{key}] is missing: {what}")))?;
        }
        Ok(())
    }
}

async fn exists(client: &BucketClient, key: &str) -> Result<bool, Failure> {
    let name = key.to_owned();
    let head = client.call(("head", key), |_, gateway, bucket| async move {
        gateway.objects.head(&bucket, &name, None).await.map(drop)
    });
    match head.await {
        Err(Failure::Domain(DomainError::NoSuchKey { .. })) => Ok(false),
        found => found.map(|()| true),
    }
}
