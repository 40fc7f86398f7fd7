//! Tests erasure coding and witness nodes (`sim --shares`). A node's share of a block is a full copy, a fragment or nothing. Blocks are written as
//! full copies, which nodes later trim down to their shares.
//!
//! In the last round of every run, a zone is destroyed permanently. All acknowledged data must then be readable, the zone is replaced, and the
//! cluster must converge. Some runs first have a round with a loss on one node. Throughout the run, `monitor` checks that every acknowledged block
//! would survive the loss of a zone.

mod client;
mod holdings;
mod losses;
mod monitor;
mod operator;
mod races;

pub(super) use holdings::{indexed_share, stored, stored_share};
pub(super) use monitor::Monitor;

use super::faults::{self, ledger::Ledger};
use super::knobs::{Loss, ShareKnobs};
use super::settle;
use super::world::World;
use client::Client;
use hayloft_storage::workers::repair::{scrub, verify};
use monitor::Event;
use std::time::Duration;

/// The wait before healing. It covers faults that crash their host after a short delay.
const FAULTS_END: Duration = Duration::from_millis(600);
/// Once the faults are healed, all objects must be readable within this time.
const READ_TIMEOUT: Duration = Duration::from_mins(1);
const REFILL_TIMEOUT: Duration = Duration::from_mins(10);
const VERIFY_TIMEOUT: Duration = Duration::from_mins(2);

/// Runs the rounds on a cluster that is set up.
pub(super) async fn run(monitor: &Monitor, knobs: &ShareKnobs) {
    let world = monitor.world();
    monitor.learn_keys();
    Client::new(monitor, "t").fill().await;
    // Wait for the first trim, so that some fragments exist. Faults can prevent trimming later.
    monitor.next(races::TRIM_TIMEOUT, |event| matches!(event, Event::Trim { .. })).await;
    for loss in knobs.loss.into_iter().map(Some).chain([None]) {
        Box::pin(run_fault_phase(monitor, knobs, loss)).await;
        if world.violations().is_empty() {
            recover(monitor, knobs, loss).await;
        }
        if !world.violations().is_empty() {
            return;
        }
        world.next_round();
    }
    if let count @ 1.. = world.forbidden() {
        world.fail_run(format!("{count} requests of honest members were forbidden; -vv shows them"));
    }
}

/// Runs clients, faults and layout changes concurrently, and injects `loss`. If `loss` is `None`, destroys a zone instead.
async fn run_fault_phase(monitor: &Monitor, knobs: &ShareKnobs, loss: Option<Loss>) {
    let world = monitor.world();
    let length = Duration::from_secs(world.knobs.seconds);
    let (began, until) = (world.log.now(), world.log.now() + length);
    // The random faults must not destroy data, because the planned loss is the only one that the cluster has to tolerate.
    world.tester.spawn("faults", faults::inject(world.clone(), Ledger::new(0), until));
    world.tester.spawn("abandoned changes", crate::abandon::run(monitor.ctx.clone(), until));
    let clients = (0..world.knobs.clients).map(|n| Client::new(monitor, &format!("c{n}")).run(until));
    let changes_and_loss = async {
        operator::run(world, knobs, length / 2).await;
        tokio::time::sleep((began + length / 2).saturating_sub(world.log.now())).await;
        match loss {
            Some(loss) => losses::inject_node_loss(monitor, knobs, loss).await,
            None => losses::destroy_zone(monitor, knobs).await,
        }
    };
    let large_upload = async {
        if knobs.has_large_upload && loss.is_none() {
            Client::new(monitor, "large").upload_large().await;
        }
    };
    tokio::join!(biased;
        hayloft_loadtest_core::tasks::run_concurrently(&world.tester, "client", clients),
        races::miss_references(Client::new(monitor, "race"), until),
        races::crash_during_trims(monitor, knobs.trim_crashes, until),
        changes_and_loss,
        large_upload,
    );
    tokio::time::sleep(until.saturating_sub(world.log.now()) + FAULTS_END).await;
    faults::heal(world);
}

/// Reads everything while the loss is not repaired yet, then waits for the repair and checks the result.
async fn recover(monitor: &Monitor, knobs: &ShareKnobs, loss: Option<Loss>) {
    let (world, reader) = (monitor.world(), Client::new(monitor, "t"));
    let start = world.log.now();
    reader.read_all(0, READ_TIMEOUT).await;
    if let Err(reason) = operator::finish(monitor.world(), knobs).await {
        return world.fail_run(format!("the layout did not stabilize: {reason}"));
    }
    if loss == Some(Loss::BitRot) {
        start_scrub(monitor).await;
    }
    await_refill(world).await;
    settle::converge(world, &monitor.ledger, start).await;
    if !world.violations().is_empty() {
        return;
    }
    monitor.check_all();
    // Allow retries here too, because a gateway may still be reconnecting to a node that has restarted.
    reader.read_all(1, READ_TIMEOUT).await;
    verify_nodes(world).await;
}

/// Waits until all nodes serve their partitions. Comparing rows is not enough: a node with restored metadata may have every row, but serves only
/// after it has copied its partitions again.
async fn await_refill(world: &World) {
    let end = world.log.now() + REFILL_TIMEOUT;
    for host in world.storage_hosts() {
        while world.is_refilling(host) {
            if world.log.now() > end {
                return world.fail_run(format!("{} does not refill its partitions", world.name(host)));
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Starts a scrub on the damaged nodes, because nothing else finds corruption in blocks that are never read.
async fn start_scrub(monitor: &Monitor) {
    let world = monitor.world();
    for host in world.storage_hosts().filter(|host| monitor.ledger.has_lost(*host)) {
        let started = match world.background(host) {
            Some(background) => scrub::start(&background).await.map_err(|error| error.to_string()),
            None => Err("it does not run".into()),
        };
        if let Err(reason) = started {
            world.fail_run(format!("{} cannot start a scrub: {reason}", world.name(host)));
        }
    }
}

/// Runs each node's built-in verification, which must find no problem.
async fn verify_nodes(world: &World) {
    let nodes: Vec<_> =
        world.storage_hosts().filter_map(|host| Some((host, world.background(host)?))).collect();
    for (_, background) in &nodes {
        verify::start(background);
    }
    let end = world.log.now() + VERIFY_TIMEOUT;
    for (host, background) in nodes {
        while background.verification.findings().running && world.log.now() < end {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        let findings = background.verification.findings();
        if findings.running {
            world.fail_run(format!("verify does not finish on {}", world.name(host)));
        } else if !findings.wrong.is_empty() {
            world.fail_run(format!("verify on {} reports {:?}", world.name(host), findings.samples));
        }
    }
}
