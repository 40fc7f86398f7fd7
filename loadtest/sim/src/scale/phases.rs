//! The phases of a `scale` run, in order.

use super::cost::{self, IdleCost};
use crate::clients::SimContext;
use crate::faults::ledger::Ledger;
use crate::log::FAULT;
use crate::run::{check_availability, check_quiescent, set_up};
use crate::world::{HostStatus, World, role};
use crate::{health, operator, settle, workload};
use anyhow::{Context as _, Result, bail, ensure};
use hayloft_common::layout::StagedChanges;
use hayloft_loadtest_core::usage::usage_of;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

/// The duration of one batch of client requests. Batches repeat until the phase ends.
const LOAD_PERIOD: Duration = Duration::from_secs(5);
/// The pause before the idle measurement, in which background deletion and replication can finish.
const COOL_DOWN: Duration = Duration::from_secs(10);
/// Long enough for the other nodes to count the zone as down.
const OUTAGE: Duration = Duration::from_secs(20);
/// The time allowed for the nodes of the zone to be connected again.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// Attempts to apply the replacement, one per second. They fail until the gateway has discovered all new nodes.
const APPLY_ATTEMPTS: usize = 60;
const LAYOUT_TIMEOUT: Duration = Duration::from_mins(5);

/// Runs all phases, and stops after the first in which something went wrong.
pub(super) async fn run(ctx: &SimContext, idle: Duration) -> Result<IdleCost> {
    let world = &ctx.world;
    for spare in world.knobs.roles..world.knobs.storage.len() {
        world.set_host_status(spare, HostStatus::Spare);
    }
    set_up(world).await.context("the cold start failed")?;
    finish_phase(world, "cold start")?;

    for key in ctx.keys() {
        let len = 2 * world.knobs.domain.block_size as u64;
        ensure!(ctx.put("t", 0, &key, len, 0).await, "the first write of [{key}] failed");
    }
    load(ctx).await;
    finish_phase(world, "clients")?;

    sleep(COOL_DOWN).await;
    let cost = cost::measure(world, idle).await?;
    println!("{}", cost.row());
    finish_phase(world, "idle")?;

    under_load(ctx, Box::pin(lose_zone(world))).await;
    finish_phase(world, "zone lost and back")?;

    under_load(ctx, Box::pin(replace_nodes(world))).await?;
    finish_phase(world, "a tenth replaced")?;

    check_availability(ctx).await;
    settle::settle(world, &Ledger::new(1)).await;
    finish_phase(world, "convergence")?;

    check_quiescent(ctx).await;
    health::check(ctx).await;
    finish_phase(world, "reads and status")?;
    Ok(cost)
}

/// Prints the progress, and fails if a check has found a violation.
fn finish_phase(world: &World, name: &str) -> Result<()> {
    world.log.event(FAULT, format!("end of phase: {name}"));
    let (usage, (_, sent, _)) = (usage_of("self")?, world.network.digest());
    println!(
        "{name}: ended at {} virtual s; so far {:.0} s of CPU, {} MiB of memory, {} MiB sent",
        world.log.now().as_secs(),
        usage.cpu_seconds,
        usage.peak_kib >> 10,
        sent >> 20
    );
    ensure!(world.violations().is_empty(), "a check failed in the phase \"{name}\": see above");
    Ok(())
}

async fn load(ctx: &SimContext) {
    let world = &ctx.world;
    let until = world.log.now() + LOAD_PERIOD;
    let clients = (0..world.knobs.clients).map(|client| workload::run(ctx.clone(), client, until));
    hayloft_loadtest_core::tasks::run_concurrently(&world.tester, "client", clients).await;
    // Advance the random streams, or the next call would send the same requests again.
    world.next_round();
}

/// Keeps the clients working until `event` is over.
async fn under_load<T>(ctx: &SimContext, event: impl Future<Output = T>) -> T {
    let is_over = Cell::new(false);
    let event = async {
        // Delay the event, so that requests are in flight when it begins.
        sleep(Duration::from_secs(1)).await;
        let result = event.await;
        is_over.set(true);
        result
    };
    let clients = async {
        while !is_over.get() {
            load(ctx).await;
        }
    };
    futures::future::join(event, clients).await.0
}

/// Cuts the power of one zone. Its nodes stop without resetting their connections, and restart with only their synced data.
async fn lose_zone(world: &World) {
    let zone = world.victims(true, false);
    world.log.event(FAULT, format!("a zone of {} nodes loses power", zone.len()));
    for host in &zone {
        world.crash(*host, false, world.seed().wrapping_add(*host as u64));
    }
    sleep(OUTAGE).await;
    for host in zone {
        world.start(host);
    }
    sleep(RECONNECT_TIME).await;
}

/// Starts the spares, gives them the roles of the last nodes in one change, and waits until the layout is stable.
async fn replace_nodes(world: &World) -> Result<()> {
    let spares = world.knobs.roles..world.knobs.storage.len();
    let mut changes = Vec::new();
    for spare in spares.clone() {
        world.set_host_status(spare, HostStatus::Member);
        world.start(spare);
        changes.push((world.id(spare - spares.len()), None));
        changes.push((world.id(spare), Some(role(world.zone(spare), 1 << 40))));
    }
    let daemon = world.running_gateway(0).context("the first gateway is down")?;
    let manager = daemon.layout.clone();
    let staged = operator::command(&daemon, async move {
        let edit = |all: &mut StagedChanges, stamp| {
            for (node, new_role) in changes {
                all.stage_role(node, new_role, stamp);
            }
        };
        manager.stage(edit).await.map(|(active, _)| active.newest().version + 1)
    });
    let version = staged.await.map_err(anyhow::Error::msg).context("the replacement cannot be staged")?;
    let mut reason = String::new();
    for _ in 0..APPLY_ATTEMPTS {
        sleep(Duration::from_secs(1)).await;
        let manager = daemon.layout.clone();
        if let Err(error) = operator::command(&daemon, async move { manager.apply(version).await }).await {
            reason = error;
        }
        // An attempt that failed may still have taken effect.
        if daemon.membership.cluster().layout().newest().version >= version {
            return operator::finish(world, LAYOUT_TIMEOUT).await;
        }
    }
    bail!("the replacement cannot be applied: {reason}")
}
