//! Fills the cluster that the faults have left, and frees it again. It checks that:
//!
//! - no node exceeds its disks' reserve or its host's limit by more than the stated margin;
//! - compaction stops beside a file system's snapshot, and a quota that the free space does not show stops no deletion;
//! - every refusal is for lack of space, no refused write is ever read, and nothing acknowledged is lost;
//! - a deleted object can be restored;
//! - deleting and releasing recovery points make the cluster writable, unless locks hold the space, which the status then says.

mod client;
mod nodes;
mod restore;
mod snapshots;

use super::clients::SimContext;
use super::knobs::pick;
use super::net::HostId;
use anyhow::{Context as _, bail, ensure};
use client::{Client, Kind, LARGE, Protection};
use futures::future::OptionFuture;
use hayloft_gateway::admin::health::Monitor;
use hayloft_storage::recovery::Mirror;
use nodes::Nodes;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{Rng as _, RngExt as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const KINDS: [Kind; 4] = [Kind::Large, Kind::Small, Kind::Part, Kind::Item];
/// The cluster counts as full after this many refusals.
const REFUSALS: usize = 4;
const MAX_WRITES: usize = 2_000;
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// With `takes_points`, the check may take recovery points and release them. Otherwise the run's own expire within minutes.
pub(super) async fn check(ctx: &SimContext, takes_points: bool) {
    if let Err(error) = run(ctx, takes_points).await {
        ctx.world.fail_run(format!("full disks: {error:#}"));
    }
}

async fn run(ctx: &SimContext, takes_points: bool) -> anyhow::Result<()> {
    let random = &mut ctx.world.rng("space");
    let protection = pick(
        random,
        &[Protection::None, Protection::None, Protection::Versions, Protection::Versions, Protection::Locks],
    );
    let client = Client::create(ctx, protection).await?;
    restore::prepare(ctx).await?;
    let mut nodes = Nodes::share_disks(&ctx.world).await;
    if random.random_bool(0.3) {
        snapshots::check(ctx).await?;
    }
    nodes.shrink(random).await;
    if nodes.hosts().any(|host| nodes.has_quota(host)) {
        ctx.tally("space: hidden quota");
    }
    tokio::select! { biased;
        error = nodes.watch() => return Err(error),
        result = fill_and_free(ctx, &nodes, client, takes_points, random) => result?,
    }
    nodes.enlarge();
    // The checks that follow expect every node to have caught up.
    sleep(3 * POLL_INTERVAL).await;
    Ok(())
}

async fn fill_and_free(
    ctx: &SimContext,
    nodes: &Nodes,
    mut client: Client,
    takes_points: bool,
    random: &mut StdRng,
) -> anyhow::Result<()> {
    let world = &ctx.world;
    fill(&mut client, random).await?;
    // Below a hidden quota, the reserve file is all that is left, and it is for deletions.
    if !nodes.hosts().any(|host| nodes.has_quota(host)) {
        restore::check(ctx).await?;
    }
    for host in nodes.hosts().filter(|_| takes_points) {
        with_mirror(ctx, nodes, host, |mirror| async move { Ok(mirror.enable().await.map(drop)?) }).await?;
    }
    if world.running_gateway(0).is_some_and(|daemon| daemon.gateway.control.has_coding()) {
        client.convert().await?;
        sleep(2 * world.knobs.workers.block_grace + 6 * POLL_INTERVAL).await;
        ctx.tally("space: converted while full");
    }
    nodes.check_blocks(4 * LARGE)?;
    if let Some(host) = nodes.hosts().choose(random).filter(|_| random.random_bool(0.3)) {
        nodes.restart(host, random.next_u64());
        sleep(2 * POLL_INTERVAL).await;
    }
    client.check_refused().await?;
    client.check_and_delete().await?;
    for host in nodes.hosts().filter(|_| takes_points) {
        let release =
            |mirror: Arc<Mirror>| async move { Ok(mirror.release(&mirror.point_ids()).await.map(drop)?) };
        with_mirror(ctx, nodes, host, release).await?;
    }
    if client.locked_bytes() > 0 {
        return check_locks_are_named(ctx, client.locked_bytes()).await;
    }
    let deadline = world.log.now() + world.knobs.convergence_timeout();
    for kind in KINDS {
        while !client.write(kind).await? {
            if world.log.now() >= deadline {
                // Tombstones and promises can outlive the run. With a point every few seconds, their mirrors can outgrow a megabyte.
                let is_expected = !takes_points && nodes.are_full_of_metadata();
                ensure!(is_expected, "deleting and releasing made no space for {kind:?}: {nodes}");
                ctx.tally("space: full of metadata");
                return Ok(());
            }
            client.delete_doubtful_items().await?;
            sleep(3 * POLL_INTERVAL).await;
        }
    }
    // Repair has had space and time to spread anything that one node stored.
    sleep(3 * POLL_INTERVAL).await;
    client.check_refused().await?;
    ctx.tally("space: writable again");
    Ok(())
}

/// Runs an operator's command. A node whose engine was the first to meet its quota restarts, so the command is repeated there.
async fn with_mirror<F: Future<Output = anyhow::Result<()>>>(
    ctx: &SimContext,
    nodes: &Nodes,
    host: HostId,
    command: impl Fn(Arc<Mirror>) -> F,
) -> anyhow::Result<()> {
    let mut repeats = if nodes.has_quota(host) { 6 } else { 0 };
    loop {
        let mirror = ctx.world.background(host).map(|background| background.recovery.clone());
        match OptionFuture::from(mirror.map(&command)).await {
            None | Some(Err(_)) if repeats > 0 => repeats -= 1,
            result => return result.unwrap_or(Ok(())),
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn fill(client: &mut Client, random: &mut StdRng) -> anyhow::Result<()> {
    let kinds = pick::<&[Kind]>(
        random,
        &[&KINDS, &KINDS, &[Kind::Large], &[Kind::Large, Kind::Part], &[Kind::Small, Kind::Item]],
    );
    let mut refusals = 0;
    for _ in 0..MAX_WRITES {
        refusals += usize::from(!client.write(pick(random, kinds)).await?);
        if refusals == REFUSALS {
            return Ok(());
        }
    }
    bail!("the cluster never became full")
}

async fn check_locks_are_named(ctx: &SimContext, locked: u64) -> anyhow::Result<()> {
    let health = ctx.call(0, |daemon| async move {
        let monitor = Monitor::new(daemon.membership, daemon.gateway, None, None);
        // The first request only starts the count.
        monitor.count().await?;
        sleep(2 * POLL_INTERVAL).await;
        monitor.count().await?;
        Ok(monitor.current_health().await)
    });
    let health = health.await.context("a full cluster has no status")?;
    let counted = health.stored.and_then(|stored| stored.locked_bytes);
    // A write with an unknown outcome may have reached a node.
    ensure!(
        counted.is_some_and(|counted| (locked..=locked + REFUSALS as u64 * LARGE).contains(&counted)),
        "{locked} bytes are locked, but the status counts {counted:?}"
    );
    let is_full = health.problems.iter().any(|problem| problem.contains(" is full"));
    ensure!(
        !is_full || health.advice.concat().contains("is locked"),
        "the status does not name the locks: {:?}",
        health.advice
    );
    ctx.tally("space: held by locks");
    Ok(())
}
