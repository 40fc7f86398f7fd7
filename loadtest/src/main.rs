//! `hayloft-loadtest`: benchmarks, crash tests and simulations.

use anyhow::{Result, bail};
use clap::{Parser, Subcommand};
use hayloft_common::env::Env;
#[cfg(feature = "sim")]
use hayloft_loadtest::sim;
use hayloft_loadtest::{bench, beside, chaos, coding, crash, feed, race, scenario, wan};
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// Benchmarks any S3 endpoint, and crashes Hayloft clusters to see that nothing is lost.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure an S3 endpoint: small objects, throughput, listing.
    Bench(Box<bench::BenchArgs>),
    /// Measure write amplification: bytes written to disk per byte stored, for small and large objects.
    Writes(bench::writes::WritesArgs),
    /// Compare two results of `bench --json`, or two endpoints in one run.
    Compare(Box<bench::CompareArgs>),
    /// Start Hayloft and other stores on this machine, and measure them in turns.
    Beside(Box<beside::BesideArgs>),
    /// Crash a development cluster under load and verify what it holds afterwards.
    Crash(Box<crash::CrashArgs>),
    /// Inject random faults into a cluster of real processes, and verify its data.
    Chaos(Box<chaos::ChaosArgs>),
    /// Race conditional writes to one object while injecting faults: check for a single winner and no lost increments,
    /// and measure fairness on a hot key.
    Race(Box<race::RaceArgs>),
    /// Write while daemons are killed and a webhook receiver is down, then check that no event is missing and that the replica is equal.
    Feed(Box<feed::FeedArgs>),
    /// Measure the change feed: CPU per write, webhook latency, backlog drain rate and lock handover.
    FeedBench(Box<feed::FeedBenchArgs>),
    /// Measure the erasure-coded storage class: request rates, disk space, and download and repair on home links.
    CodingBench(Box<coding::CodingBenchArgs>),
    /// Run and measure named failures and layout changes on clusters of real processes.
    Scenario(Box<scenario::ScenarioArgs>),
    /// Run workloads and faults on an emulated wide-area network of real processes (needs root).
    Wan(Box<wan::WanArgs>),
    /// Make a web page of a result of `wan --json`.
    WanPage(wan::WanPageArgs),
    /// Receive the traffic that `wan` sends to measure throughput.
    #[command(hide = true)]
    WanSink(wan::WanSinkArgs),
    /// Simulate whole clusters with faults drawn from seeds, and check that nothing is lost.
    #[cfg(feature = "sim")]
    Sim(sim::SimArgs),
    /// Simulate a cluster of hundreds of nodes through a lost zone and replacements, and measure what an idle node costs.
    #[cfg(feature = "sim")]
    Scale(sim::ScaleArgs),
    /// Check that the simulator gives the same log for the same seed.
    #[cfg(feature = "sim")]
    Meta(sim::MetaArgs),
    /// Measure the simulator: print the share of random seeds that find each planted bug.
    #[cfg(feature = "sim")]
    Bugs(sim::BugsArgs),
}

/// Runs a test that starts processes. SIGINT and SIGTERM abort the test, which stops them.
async fn interruptible(test: impl Future<Output = Result<()>>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    // Signals take priority over the test's result.
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => bail!("interrupted by SIGINT"),
        _ = terminate.recv() => bail!("interrupted by SIGTERM"),
        result = test => result,
    }
}

fn run(command: Command) -> Result<()> {
    let env = Env::real();
    // Create the runtime only where needed, because simulations use their own.
    let runtime = tokio::runtime::Runtime::new;
    match command {
        Command::Bench(args) => runtime()?.block_on(bench::run(&env, &args)),
        Command::Writes(args) => runtime()?.block_on(bench::writes::run(&env, &args)),
        Command::Compare(args) => runtime()?.block_on(bench::run_compare(&env, &args)),
        Command::Beside(args) => runtime()?.block_on(interruptible(beside::run(&env, &args))),
        Command::Crash(args) => runtime()?.block_on(interruptible(crash::run(&env, &args))),
        Command::Chaos(args) => runtime()?.block_on(interruptible(chaos::run(&env, &args))),
        Command::Race(args) => runtime()?.block_on(interruptible(race::run(&env, &args))),
        Command::Feed(args) => runtime()?.block_on(interruptible(feed::run(&env, &args))),
        Command::FeedBench(args) => runtime()?.block_on(interruptible(feed::run_bench(&env, &args))),
        Command::CodingBench(args) => runtime()?.block_on(interruptible(coding::run(&env, &args))),
        Command::Scenario(args) => runtime()?.block_on(interruptible(scenario::run(&env, &args))),
        Command::Wan(args) => runtime()?.block_on(interruptible(wan::run(&env, &args))),
        Command::WanPage(args) => wan::run_page(&args),
        Command::WanSink(args) => runtime()?.block_on(wan::run_sink(&env, &args)),
        #[cfg(feature = "sim")]
        Command::Sim(args) => sim::run(&args),
        #[cfg(feature = "sim")]
        Command::Scale(args) => sim::run_scale(&args),
        #[cfg(feature = "sim")]
        Command::Meta(args) => sim::run_meta(&args),
        #[cfg(feature = "sim")]
        Command::Bugs(args) => sim::run_bugs(&args),
    }
}

fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
