//! `hayloft-loadtest`: benchmarks, crash tests and simulations.

use anyhow::Result;
use clap::{Parser, Subcommand};
use hayloft_common::env::Env;
use hayloft_loadtest::interrupt::interruptible;
#[cfg(feature = "sim")]
use hayloft_loadtest::sim;
use hayloft_loadtest::{bench, beside, chaos, coding, crash, feed, measure, race, scenario, wan};
use std::process::ExitCode;

/// Rehearses a Hayloft cluster on an emulated network, and measures any S3 endpoint. The commands after `bench` are for developers.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a cluster on an emulated network, and report its latency, the outage of each site and its refill, or what your own program does on it, in hayloft-report.html.
    Rehearse(Box<wan::RehearseArgs>),
    /// Measure a live S3 endpoint with a light load, clean up, and write hayloft-measurement.html.
    Measure(Box<measure::MeasureArgs>),
    /// Compare two results on one page, or two endpoints in one run.
    Compare(Box<bench::CompareArgs>),
    /// Make the page for a result in JSON.
    #[command(alias = "wan-page")]
    Report(wan::WanPageArgs),
    /// Use many features for a long time, and report memory, descriptors, disk use and latency in hayloft-soak.html.
    Soak(Box<wan::SoakArgs>),
    /// Run a chosen workload and faults on an emulated network, also beside other stores.
    Wan(Box<wan::WanArgs>),
    /// Saturate an S3 endpoint with small objects, gigabytes of large ones, and listings.
    Bench(Box<bench::BenchArgs>),
    /// Measure write amplification: bytes written to disk per byte stored, for small and large objects.
    Writes(bench::writes::WritesArgs),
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

fn run(command: Command) -> Result<()> {
    let env = Env::real();
    // Create the runtime only where needed, because simulations use their own.
    let runtime = tokio::runtime::Runtime::new;
    match &command {
        Command::Rehearse(_) | Command::Soak(_) => wan::isolate()?,
        Command::Wan(args) => wan::isolate_unless_root(args),
        _ => {}
    }
    match command {
        Command::Rehearse(args) => runtime()?.block_on(wan::rehearse(&env, &args)),
        Command::Measure(args) => runtime()?.block_on(measure::run(&env, &args)),
        Command::Soak(args) => runtime()?.block_on(wan::soak(&env, &args)),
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
        Command::Report(args) => wan::run_page(&args),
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
            // It may quote a server or a file.
            hayloft_common::errln!("error: {error:#}");
            error
                .downcast_ref()
                .map_or(ExitCode::FAILURE, |failed: &wan::ProgramFailed| failed.exit_code().into())
        }
    }
}
