//! The `wan` command: builds an emulated network, runs the selected workload on it, and tears the network down.

use super::args::{WanArgs, Workload};
use super::emulator::Emulator;
use super::isolation::isolate;
use super::route_check::await_routes;
use super::session::Session;
use super::store::Store;
use super::topology::Topology;
use super::{accuracy, loads, netns, priority, probe, proxy, script, transfers};
use crate::faults;
use crate::load::{Kind, Meter, Subject, measure_into, measure_traffic};
use crate::report::document::WanReport;
use crate::report::{files, printable};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use hayloft_common::env::Env;
use std::path::PathBuf;
use std::time::Duration;

/// Options of `wan-sink`.
#[derive(Debug, Args)]
pub struct WanSinkArgs {
    /// Where to listen.
    address: String,
}

/// Root's network stays visible, so that other programs can use it. Where isolation fails, [`run`] falls back to proxies.
pub fn isolate_unless_root(args: &WanArgs) {
    if !args.proxy
        && !rustix::process::geteuid().is_root()
        && let Err(error) = isolate()
    {
        eprintln!("warning: {error:#}");
    }
}

/// Runs the command `wan`.
pub async fn run(env: &Env, args: &WanArgs) -> Result<()> {
    ensure!(args.seconds > 0.0, "--seconds must be above 0");
    ensure!(
        args.workload == Workload::Mixed || !args.shape.changes_requests(),
        "--sizes, --mix and --range-size need `--workload mixed`"
    );
    let is_load = !matches!(
        args.workload,
        Workload::Accuracy | Workload::Latency | Workload::Bytes | Workload::Transfers
    );
    ensure!(
        args.shape.latency_bound.is_none() || is_load && args.events.is_empty(),
        "--latency-bound needs a load without events, such as `--workload mixed`"
    );
    args.output.check()?;
    let mut topology = Topology::load(&args.topology)?;
    args.sysctl.iter().try_for_each(|setting| topology.set(setting))?;
    let events = script::parse(&topology, &args.events)?;
    if let Some(mbit) = args.uplink {
        topology.hosts.iter_mut().for_each(|host| host.up_mbit = Some(f64::from(mbit)));
        topology.about = format!("{}; uplinks set to {mbit} Mbit/s", topology.about);
    }
    println!("topology {}: {}", printable(&topology.name), printable(&topology.about));
    if args.proxy || netns::unsupported_reason().is_some() {
        let reason =
            netns::unsupported_reason().map_or_else(|| "as asked".into(), |reason| format!("since {reason}"));
        println!("TCP PROXY MODE, {reason}: streams are delayed, not packets");
        ensure!(
            args.workload == Workload::Latency && args.exec.is_none(),
            "only `--workload latency` can be run without packets"
        );
        return proxy::run_latency(env, args, &topology).await;
    }
    if args.realtime {
        priority::prioritize_process()?;
    }
    let emulator = Emulator::start(env, &topology, args.seed)?;
    if let Some(host) = &args.exec {
        return execute(env, &emulator, host, &args.command, events).await;
    }
    match args.workload {
        Workload::Accuracy => accuracy::run(env, &emulator, args.seconds).await.map(|_| ()),
        Workload::Latency => run_latency(env, args, emulator).await,
        Workload::Bytes => run_bytes(env, args, emulator).await,
        Workload::Transfers => run_transfers(env, args, emulator).await,
        Workload::Mixed => run_load(env, args, emulator, Kind::Mixed, &events).await,
        Workload::Backup => run_load(env, args, emulator, Kind::Backup, &events).await,
        Workload::Website => run_load(env, args, emulator, Kind::Website, &events).await,
        Workload::Listing => run_load(env, args, emulator, Kind::Listing, &events).await,
        Workload::Large => run_load(env, args, emulator, Kind::Large, &events).await,
        Workload::Volumes => run_load(env, args, emulator, Kind::Volumes, &events).await,
        Workload::K2v => run_load(env, args, emulator, Kind::K2v, &events).await,
        Workload::Mail => run_load(env, args, emulator, Kind::Mail, &events).await,
    }
}

/// Starts the stores, and measures their idle traffic.
async fn start(env: &Env, args: &WanArgs, emulator: Emulator, workload: &str) -> Result<(Session, Meter)> {
    let mut session = Session::start(env, &args.stores(), emulator, workload).await?;
    if !args.without_hayloft && !session.emulator.topology().routes.is_empty() {
        await_routes(env, &session).await?;
    }
    let meter = session.measure_idle(env).await;
    Ok((session, meter))
}

/// The stores to benchmark, each with a client.
fn subjects(env: &Env, session: &Session) -> Result<Vec<Subject>> {
    let subject = |store: &Store| {
        Ok(Subject { name: store.name.clone(), target: store.target(env, 1, Duration::from_mins(2))? })
    };
    session.stores.iter().map(subject).collect()
}

/// Runs the `bytes` workload, which measures the cross-site traffic of each operation.
async fn run_bytes(env: &Env, args: &WanArgs, emulator: Emulator) -> Result<()> {
    let (session, _) = start(env, args, emulator, "bytes").await?;
    let subjects = subjects(env, &session)?;
    let traffic = measure_traffic(env, &subjects, args.calls, || session.emulator.cross_zone_bytes()).await;
    let report = session.stop(traffic.is_ok()).await?;
    let report = WanReport { weights: traffic?, ..report };
    println!("\n{}", report.traffic_table());
    args.output.write(&report)
}

/// Runs the `transfers` workload: uploads, a restore and a node's resync on rate-limited links.
async fn run_transfers(env: &Env, args: &WanArgs, emulator: Emulator) -> Result<()> {
    ensure!(args.events.is_empty(), "the workload transfers stops and starts nodes itself: remove --event");
    let plan = transfers::Plan::new(emulator.topology())?;
    let (mut session, _) = start(env, args, emulator, "transfers").await?;
    let outcome = transfers::run(env, &mut session, &plan, args.mib << 20).await;
    println!("\n{}", session.report.transfers_table());
    let report = session.stop(matches!(outcome, Ok(true))).await?;
    args.output.write(&report)?;
    ensure!(outcome?, "requests failed: see the lines with FAIL");
    Ok(())
}

/// Runs the `latency` workload, which measures each S3 operation on every store.
async fn run_latency(env: &Env, args: &WanArgs, emulator: Emulator) -> Result<()> {
    let (mut session, meter) = start(env, args, emulator, "latency").await?;
    let subjects = subjects(env, &session)?;
    let outcome =
        measure_into(env, &subjects, &args.latency_options(), Some(&meter), &mut session.report.operations)
            .await;
    let report = session.stop(outcome.is_ok()).await?;
    outcome?;
    println!(
        "\nR, one round trip to the replica that completes a quorum: {:.1} ms (mean)",
        report.round_trip_ms
    );
    println!("{}", report.latency_table());
    args.output.write(&report)
}

/// Runs a load against every store while injecting the scripted events.
async fn run_load(
    env: &Env,
    args: &WanArgs,
    emulator: Emulator,
    kind: Kind,
    events: &[script::Event],
) -> Result<()> {
    if let Some(last) = events.last() {
        ensure!(last.at.as_secs_f64() < args.seconds, "an event comes after the end: raise --seconds");
    }
    let (mut session, meter) = start(env, args, emulator, &format!("{kind:?}").to_lowercase()).await?;
    let outcome = loads::run(&meter, args, &mut session, kind, events).await;
    println!("\n{}", session.report.runs_table());
    let report = session.stop(matches!(outcome, Ok(true))).await?;
    args.output.write(&report)?;
    ensure!(outcome?, "the store failed the checks: see the lines with FAIL");
    Ok(())
}

/// Runs the user's command on a host, with the events of the script.
async fn execute(
    env: &Env,
    emulator: &Emulator,
    host: &str,
    command: &[String],
    events: Vec<script::Event>,
) -> Result<()> {
    let topology = emulator.topology();
    let host = topology.hosts.iter().position(|candidate| candidate.name == host);
    let host = host.with_context(|| format!("--exec: there is no such host in {}", topology.name))?;
    let [program, arguments @ ..] = command else { bail!("give the command after `--`") };
    let command = crate::peer::command(&emulator.command_prefix(host), std::path::Path::new(program));
    let mut command = tokio::process::Command::from(command);
    command.args(arguments).stdin(std::process::Stdio::inherit()).kill_on_drop(true);
    let mut child = command.spawn().with_context(|| format!("cannot start {program}"))?;
    let script = faults::play(env, events.iter().map(|event| (event.at, event)), async |event| {
        println!("{:?}: {}", event.at, event.text);
        emulator.apply(&event.action);
        Ok(())
    });
    // Biased, so that the command's exit takes priority over a script error.
    let status = tokio::select! {
        biased;
        status = child.wait() => status?,
        Err(error) = script => return Err(error),
    };
    ensure!(status.success(), "the command ended with {status}");
    Ok(())
}

/// Runs the command `wan-sink`, which other runs of this program start on hosts.
pub async fn run_sink(env: &Env, args: &WanSinkArgs) -> Result<()> {
    probe::sink(env, &args.address).await
}

/// Options of `report`.
#[derive(Debug, Args)]
pub struct WanPageArgs {
    /// The JSON of any run.
    json: PathBuf,
    /// Where to write the page.
    html: PathBuf,
}

/// Runs the command `report`, which renders a saved JSON result as HTML.
pub fn run_page(args: &WanPageArgs) -> Result<()> {
    files::save_page(&args.html, &[files::read(&args.json)?])
}
