//! Runs the simulation for one seed: sets up the cluster, runs clients under faults, lets the cluster recover, and verifies all data.

use super::api::ApiClient;
use super::archive::{Archive, YEAR};
use super::clients::{BUCKET, SimContext};
use super::contend::CasHistory;
use super::control;
use super::faults::disk_changes;
use super::faults::ledger::Ledger;
use super::faults::mix::Kind;
use super::feed::Consumers;
use super::knobs::{Knobs, ShareKnobs};
use super::lies::Lying;
use super::liveness::AVAILABILITY_TIMEOUT;
use super::log::{FAULT, Log};
use super::options::{Dishonesty, Needs, Options, Redundancy};
use super::report::Report;
use super::world::{HostStatus, RunningGateway, World};
use super::{
    abandon, accidents, commands, contend, encryption, faults, health, k2v, keep, members, operator, points,
    probe, row_monitor, settle, shares, slow_clients, space, transfers, trials, workload,
};
use futures::future::OptionFuture;
use hayloft_common::crypt;
use hayloft_common::schema::StorageClass;
use hayloft_common::schema::setting::{self, Setting as _, Versioning, VersioningStatus};
use hayloft_gateway::data::{DomainError, NewBucket};
use hayloft_loadtest_core::check;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The time from the last new fault until all faults have ended.
pub(super) const FAULTS_END: Duration = Duration::from_secs(20);
/// Time to reconnect after everything is healed: the longest back-off and the first calls.
pub(super) const SETTLE: Duration = Duration::from_secs(15);
/// The number of clients that poll K2V ranges for changes.
pub(super) const FOLLOWERS: usize = 3;

/// Runs one seed. Must not be called on a tokio runtime.
pub fn simulate(options: &Options) -> Report {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    match runtime {
        Ok(runtime) => runtime.block_on(run_seed(options)),
        Err(error) => Report {
            log: String::new(),
            violations: Vec::new(),
            faults: vec![format!("cannot create the runtime: {error}")],
            counts: BTreeMap::new(),
            took: Duration::ZERO,
        },
    }
}

pub(super) async fn run_seed(options: &Options) -> Report {
    let log = Log::new(Instant::now(), options.echo);
    let knobs = Knobs::draw(options);
    log.event("t", format!("seed {}: {knobs:?}", options.seed));
    let world = World::new(options, knobs, log);
    let ctx = SimContext::new(world.clone());
    let cas_history = CasHistory::default();
    match &world.knobs.shares {
        Some(knobs) => Box::pin(run_shares_scenario(&ctx, knobs)).await,
        None => run_default_scenario(&ctx, &cas_history, options).await,
    }
    report(&ctx, &cas_history)
}

/// Checks the clients' histories, and ends the run.
pub(super) fn report(ctx: &SimContext, cas_history: &CasHistory) -> Report {
    let (world, log) = (&ctx.world, &ctx.world.log);
    let (writes, bytes, digest) = world.network.digest();
    log.event("t", format!("network: {writes} writes, {bytes} bytes, {digest}"));
    let monotonic = world.knobs.monotonic;
    let mut violations = ctx.violations.lock().clone();
    for (name, key) in &ctx.history.snapshot() {
        violations.extend(check::reads(name, key));
        if monotonic {
            violations.extend(check::monotonic(name, key));
        }
    }
    violations.extend(cas_history.violations(world));
    world.end();
    let counts = ctx.counts.lock().clone();
    Report { log: log.text(), violations, faults: world.violations(), counts, took: log.now() }
}

async fn run_default_scenario(ctx: &SimContext, cas_history: &CasHistory, options: &Options) {
    crypt::ledger::start();
    if ctx.world.knobs.encryption.dishonesty == Dishonesty::Off {
        row_monitor::start(&ctx.world);
    }
    let points = options.has_points().then(|| points::Monitor::start(ctx));
    let ready = async {
        set_up(&ctx.world).await?;
        encryption::set_up(ctx).await?;
        let archive = if options.archive {
            // Cluster time is stable once the gateway has sampled every clock.
            tokio::time::sleep(SETTLE).await;
            // The retention exceeds any clock skew, because a majority of the clocks may be wrong in these runs.
            Some(Archive::create(ctx, "archive", 50 * YEAR).await?)
        } else {
            None
        };
        let api = OptionFuture::from(options.api.then(|| ApiClient::create(ctx))).await.transpose()?;
        anyhow::Ok((Consumers::start(ctx).await?, archive, api))
    };
    let ready = Box::pin(ready).await;
    let replica = ready.as_ref().ok().and_then(|(feed, ..)| feed.as_ref()?.store());
    match ready {
        Ok((feed, archive, api)) => Box::pin(rounds(ctx, cas_history, options, feed, archive, api)).await,
        Err(error) => ctx.world.fail_run(format!("set-up failed: {error:#}")),
    }
    members::restart_gateways_beside_liars(&ctx.world, SETTLE).await;
    ctx.counts.lock().extend(ctx.world.lies.finish());
    OptionFuture::from(points.as_ref().map(points::Monitor::check_quiescent)).await;
    members::check_roles(ctx).await;
    encryption::check_run(ctx, crypt::ledger::finish());
    Box::pin(trials::check(ctx, !options.accidents && !options.fills())).await;
    if options.fills() && ctx.world.violations().is_empty() {
        Box::pin(space::check(ctx, points.is_none())).await;
    }
    if options.accidents {
        Box::pin(accidents::check(ctx, replica)).await;
    } else {
        health::check(ctx).await;
    }
    if let Some(points) = points {
        points.finish();
    }
}

async fn run_shares_scenario(ctx: &SimContext, knobs: &ShareKnobs) {
    let monitor = shares::Monitor::start(ctx);
    match set_up(&ctx.world).await {
        Ok(()) => shares::run(&monitor, knobs).await,
        Err(error) => ctx.world.fail_run(format!("set-up failed: {error:#}")),
    }
}

/// Starts all hosts, applies the first layout, creates the bucket, and waits until every gateway can resolve it.
pub(super) async fn set_up(world: &World) -> anyhow::Result<()> {
    world.knobs.check_encryption()?;
    for host in world.hosts() {
        world.start(host);
    }
    world.apply_layout().await?;
    let mut attempts = 0;
    let is_member =
        |gateway: &usize| world.host_status(world.knobs.storage.len() + gateway) == HostStatus::Member;
    for gateway in (0..world.knobs.gateways.len()).filter(is_member) {
        loop {
            let daemon =
                world.running_gateway(gateway).ok_or_else(|| anyhow::anyhow!("a gateway is down"))?;
            let new = NewBucket { global_alias: Some(BUCKET.into()), ..NewBucket::default() };
            let done = match gateway {
                0 => make_bucket(world, &daemon, new).await,
                _ => daemon.gateway.control.resolve(BUCKET).await.map(drop),
            };
            match done {
                Ok(()) => break,
                Err(error) if attempts < 40 => world.log.event("t", format!("no bucket yet: {error}")),
                Err(error) => return Err(error.into()),
            }
            attempts += 1;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
    Ok(())
}

pub(super) async fn make_bucket(
    world: &World,
    daemon: &RunningGateway,
    new: NewBucket,
) -> Result<(), DomainError> {
    if daemon.gateway.control.resolve(BUCKET).await.is_err() {
        daemon.gateway.control.create_bucket(new).await?;
    }
    if world.knobs.monotonic {
        let bucket = daemon.gateway.control.resolve(BUCKET).await?;
        daemon.gateway.control.set_monotonic_reads(bucket.id(), true).await?;
    }
    if world.knobs.redundancy == Redundancy::Coding {
        let bucket = daemon.gateway.control.resolve(BUCKET).await?;
        daemon.gateway.control.set_default_class(bucket.id(), StorageClass::Coded, false).await?;
    }
    if world.knobs.versions {
        let bucket = daemon.gateway.control.resolve(BUCKET).await?;
        let versioning = Versioning { status: VersioningStatus::Enabled, mfa_delete: None };
        let document = setting::encode(&versioning).map_err(|e| DomainError::Internal(e.to_string()))?;
        daemon.gateway.control.set_setting(bucket.id(), Versioning::NUMBER, Some(document)).await?;
        // A quarter of the seeds skip this call, to model a bucket that had objects before versioning was enabled.
        if !world.seed().is_multiple_of(4) {
            daemon.gateway.objects.on_versioning_enabled(&bucket).await?;
        }
    }
    Ok(())
}

/// Runs the rounds. In each, clients work under faults, the cluster recovers, and everything is read back.
async fn rounds(
    ctx: &SimContext,
    cas_history: &CasHistory,
    options: &Options,
    feed: Option<Consumers>,
    mut archive: Option<Archive>,
    mut api: Option<ApiClient>,
) {
    let (world, k2v) = (&ctx.world, options.k2v || options.bug_needs(Needs::K2v));
    let records = keep::VersionLog::default();
    let items = k2v::Items::new(world.clone(), ctx.counts.clone());
    let items = if k2v { items.resolved().await } else { None };
    if k2v && items.is_none() {
        return world.fail_run("cannot resolve the bucket".into());
    }
    let mut followers: Vec<k2v::Follower> =
        items.iter().flat_map(|items| (0..FOLLOWERS).map(|n| k2v::Follower::new(items, n))).collect();
    // With three copies and a write quorum of two, only one node may lose data at a time. With fewer, a read may rely on any one node.
    let ledger = Ledger::new(usize::from(world.knobs.copies == 3));
    world.tester.spawn("network digest", log_digests(world.clone()));
    let mut restorer = points::Restorer::new(ctx, options.has_points()).await;
    OptionFuture::from(restorer.as_mut().map(|restorer| Box::pin(restorer.prepare()))).await;
    let has_slow_clients = slow_clients::are_drawn(options, world.knobs.thin.is_some());
    members::start(ctx);
    for round in 1..=world.knobs.rounds {
        let until = world.log.now() + Duration::from_secs(world.knobs.seconds);
        start_faults_and_operators(ctx, options, &ledger, until);
        members::start_byzantine_faults(ctx, Lying::WithFaults, until);
        encryption::start_round(ctx, until);
        if let Some(feed) = &feed {
            feed.start_round(until);
        }
        let following = futures::future::join_all(followers.into_iter().map(|f| f.run(until)));
        world.tester.spawn("restarts", contend::restarts(world.clone(), until));
        let clients = (0..world.knobs.clients).map(|client| workload::run(ctx.clone(), client, until));
        let cas_clients = (0..world.knobs.cas_clients)
            .map(|client| contend::run(ctx.clone(), cas_history.clone(), client, until));
        let version_clients = (0..world.knobs.version_clients)
            .map(|client| keep::run(ctx.clone(), records.clone(), client, until));
        let k2v_clients =
            (0..world.knobs.clients).filter_map(|n| Some(k2v::client(items.clone()?, n, until)));
        let (.., followed) = tokio::join!(biased;
            hayloft_loadtest_core::tasks::run_concurrently(&world.tester, "client", clients),
            hayloft_loadtest_core::tasks::run_concurrently(&world.tester, "CAS client", cas_clients),
            hayloft_loadtest_core::tasks::run_concurrently(&world.tester, "version client", version_clients),
            hayloft_loadtest_core::tasks::run_concurrently(&world.tester, "K2V client", k2v_clients),
            transfers::run(ctx),
            OptionFuture::from(has_slow_clients.then(|| Box::pin(slow_clients::read_until(ctx, until)))),
            OptionFuture::from(archive.as_mut().map(|archive| archive.run(until))),
            OptionFuture::from(api.as_mut().map(|api| Box::pin(api.run(until)))),
            OptionFuture::from(restorer.as_mut().map(|restorer| Box::pin(restorer.run(until)))),
            following,
        );
        followers = followed;
        tokio::time::sleep((until + FAULTS_END).saturating_sub(world.log.now())).await;
        faults::heal(world);
        if world.knobs.mix.has(Kind::DiskChange) {
            disk_changes::finish(world).await;
        }
        members::finish(world).await;
        if !encryption::finish_round(ctx).await {
            return;
        }
        tokio::time::sleep(SETTLE).await;
        members::check_quiescent(ctx).await;
        check_availability(ctx).await;
        OptionFuture::from(restorer.as_mut().map(|restorer| Box::pin(restorer.finish()))).await;
        settle::settle(world, &ledger).await;
        members::check_nodes_are_listed(world);
        encryption::before_reads(ctx, round == world.knobs.rounds).await;
        let quiescent_since = world.log.now();
        check_quiescent(ctx).await;
        OptionFuture::from(has_slow_clients.then(|| Box::pin(slow_clients::check(ctx)))).await;
        if let Some(feed) = &feed {
            feed.check(quiescent_since).await;
        }
        cas_history.read_all(ctx).await;
        records.check_quiescent(ctx).await;
        OptionFuture::from(api.as_ref().map(ApiClient::check_quiescent)).await;
        OptionFuture::from(restorer.as_ref().map(points::Restorer::check)).await;
        if let Some(archive) = &archive {
            archive.check().await;
        }
        if let Some(items) = &items {
            k2v::check_quiescent(items).await;
            for follower in &mut followers {
                follower.catch_up().await;
            }
            for (key, what) in items.violations() {
                world.fail_run(format!("[{key}] {what}"));
            }
        }
        encryption::after_reads(ctx).await;
        if !world.violations().is_empty() {
            return;
        }
        world.next_round();
    }
}

fn start_faults_and_operators(ctx: &SimContext, options: &Options, ledger: &Ledger, until: Duration) {
    let world = &ctx.world;
    world.tester.spawn("faults", faults::inject(world.clone(), ledger.clone(), until));
    if world.knobs.mix.has(Kind::DiskChange) {
        world.tester.spawn("disk changes", disk_changes::operate(world.clone(), until + FAULTS_END));
    }
    world.tester.spawn("operator", operator::run(world.clone(), ledger.clone(), until));
    if world.knobs.layout_every.is_some() {
        world.spawn_round_task("abandoned changes", abandon::run(ctx.clone(), until));
    }
    // A dishonest node may hide a row from any quorum that it is in.
    if world.knobs.encryption.dishonesty == crate::options::Dishonesty::Off {
        world.spawn_round_task("control tables", control::run(ctx.clone(), until));
        if options.bug.is_none() {
            world.spawn_round_task("trusts", crate::trusts::run(ctx.clone(), until));
        }
    }
    if options.commands {
        world.spawn_round_task("commands", commands::run(ctx.clone(), until));
    }
    if options.has_points() {
        world.spawn_round_task("recovery points", points::operate(ctx.clone(), until));
    }
}

/// Logs the network's digest every second, to show where two runs diverge.
pub(super) async fn log_digests(world: World) {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (writes, _, digest) = world.network.digest();
        world.log.event("net", format!("{writes} writes, {digest}"));
    }
}

/// Every gateway must accept a write and read every key, within a bounded time.
pub(super) async fn check_availability(ctx: &SimContext) {
    let world = &ctx.world;
    for gateway in 0..world.knobs.gateways.len() {
        let start = world.log.now();
        while !ctx.put("t", gateway, "probe", 100, 0).await {
            if world.log.now() > start + AVAILABILITY_TIMEOUT {
                return world
                    .fail_run(format!("gateway {gateway} accepts no write after all faults were healed"));
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for key in ctx.keys() {
            while let Err(failure) = ctx.get("t", gateway, &key, None).await {
                if world.log.now() > start + AVAILABILITY_TIMEOUT {
                    world.fail_run(format!(
                        "gateway {gateway} cannot read [{key}] after all faults were healed: {failure}"
                    ));
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Checks a quiescent cluster: each request must succeed at its first attempt, and reads and listings must be correct.
pub(super) async fn check_quiescent(ctx: &SimContext) {
    let world = &ctx.world;
    world.log.event(FAULT, "the cluster is quiescent");
    for gateway in 0..world.knobs.gateways.len() {
        for failed in probe::failed_writes(ctx, gateway).await {
            world.fail_run(format!("gateway {gateway}: {failed} failed on a quiescent cluster"));
        }
        for key in ctx.history.snapshot().keys() {
            if let Err(failure) = ctx.get("t", gateway, key, None).await {
                world.fail_run(format!(
                    "gateway {gateway} cannot read [{key}] on a quiescent cluster: {failure}"
                ));
            }
        }
        for page in [1, 1000] {
            if let Err(failure) = ctx.list("t", gateway, page).await {
                world.fail_run(format!("gateway {gateway} cannot list on a quiescent cluster: {failure}"));
            }
        }
        if let Err(failure) = ctx.list_with_delimiter("t", gateway).await {
            world.fail_run(format!(
                "gateway {gateway} cannot list with delimiter on a quiescent cluster: {failure}"
            ));
        }
    }
}
