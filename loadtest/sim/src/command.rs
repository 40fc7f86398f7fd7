//! The commands `hayloft-loadtest sim`, which runs the simulator for a range of seeds, and `meta`, which checks that runs are deterministic.

use super::options::{Bug, Dishonesty, Encryption, Members, Options, Redundancy, Workload};
use super::report::Report;
use super::run::simulate;
use super::{coverage, meta};
use anyhow::{Context as _, bail};
use clap::Args;
use hayloft_common::env::Env;
use hayloft_common::outln;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// A seed that takes this long in real time is reported, because a busy loop stops simulated time.
const SLOW_SEED: Duration = Duration::from_mins(5);
const SLOWEST_LISTED: usize = 5;

/// Name prefixes of the counters that count simulator events instead of client requests. These counters show whether a feature was exercised.
const EVENT_PREFIXES: [&str; 9] = [
    "trial: ",
    "space: ",
    "lie: ",
    "shares: ",
    "points: ",
    "restore: ",
    "accident: ",
    "operator: ",
    "archive: ",
];

fn is_event(name: &str) -> bool {
    EVENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Which seeds to run, and how.
#[derive(Args, Debug)]
pub struct SimArgs {
    /// The only seed to run.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Seeds to run, the last one excluded.
    #[arg(long, value_name = "A..B", value_parser = parse_range, default_value = "0..20")]
    seeds: (u64, u64),
    /// Storage nodes (3 to 6); drawn from the seed if not given.
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=6))]
    nodes: Option<u8>,
    /// Virtual time during which clients run and faults are injected; drawn from the seed if not given.
    #[arg(long)]
    seconds: Option<u64>,
    /// Seeds to run at the same time; by default as many as there are cores.
    #[arg(long)]
    jobs: Option<usize>,
    /// Print a line for each seed.
    #[arg(long)]
    each: bool,
    /// Write the event log of the (last) run to a file.
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Print the event log and nothing else.
    #[arg(long, hide = true)]
    print_log: bool,
    /// Plant a bug, to verify that the checks detect it.
    #[arg(long, hide = true)]
    bug: Option<Bug>,
    /// What clients do; drawn from the seed if not given.
    #[arg(long)]
    workload: Option<Workload>,
    /// Let clients use K2V, too; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    k2v: Option<bool>,
    /// Let a client send S3 and K2V requests through the API layer; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    api: Option<bool>,
    /// How the first layout stores blocks; drawn from the seed if not given.
    #[arg(long)]
    redundancy: Option<Redundancy>,
    /// The replication factor, without erasure coding, a witness or accidents; drawn from the seed if not given.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=3))]
    copies: Option<u8>,
    /// Fill the disks or the hosts' limits, and free them again; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    fill: Option<bool>,
    /// End with operator mistakes and machine failures; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    accidents: Option<bool>,
    /// Use retention, snapshots and lifecycle rules, and delete buckets; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    archive: Option<bool>,
    /// Run repairs, purges and skips at random moments; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    commands: Option<bool>,
    /// Keep recovery points, and extract objects from them; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    points: Option<bool>,
    /// Use erasure coding or a witness, destroy a zone, and check throughout that acknowledged data survives that.
    #[arg(long, conflicts_with_all = ["nodes", "workload", "k2v", "api", "redundancy", "copies", "fill", "accidents", "archive", "commands", "points", "feed", "members", "nat", "thin", "dishonest", "recovery"])]
    shares: bool,
    /// Let a few nodes use the mechanisms of a large cluster: sparse gossip, connections on demand and index shards.
    #[arg(long, conflicts_with = "shares")]
    large: bool,
    /// Give the bucket a change feed, with consumers; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    feed: Option<bool>,
    /// How hosts authenticate each other as members; drawn from the seed if not given.
    #[arg(long)]
    members: Option<Members>,
    /// Whether some zones are behind NAT; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL")]
    nat: Option<bool>,
    /// Whether the zones have uplinks of 2 to 40 Mbit/s, and blocks the default size; drawn from the seed if not given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    thin: Option<bool>,
    /// Whether the cluster is encrypted, and whether its keys change; drawn from the seed if not given.
    #[arg(long)]
    encryption: Option<Encryption>,
    /// What one storage node of an encrypted cluster forges; drawn from the seed if not given.
    #[arg(long)]
    dishonest: Option<Dishonesty>,
    /// End an encrypted run by replacing all gateways with the recovery key; otherwise the seed decides.
    #[arg(long)]
    recovery: bool,
    /// Continue after a seed fails.
    #[arg(long)]
    keep_going: bool,
    /// Print events as they occur; if given twice, also the nodes' log lines.
    #[arg(short, long, action = clap::ArgAction::Count)]
    verbose: u8,
}

/// Which seeds to run twice.
#[derive(Args, Debug)]
pub struct MetaArgs {
    /// Seeds to run, the last one excluded.
    #[arg(long, value_name = "A..B", value_parser = parse_range, default_value = "0..5")]
    seeds: (u64, u64),
    /// Virtual time of each run.
    #[arg(long)]
    seconds: Option<u64>,
}

pub(super) fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let (from, to) = text.split_once("..").ok_or("write a range as A..B")?;
    let number = |text: &str| text.parse::<u64>().map_err(|e| format!("{text:?}: {e}"));
    let (from, to) = (number(from)?, number(to)?);
    if from < to { Ok((from, to)) } else { Err(format!("{from}..{to} is empty")) }
}

impl SimArgs {
    fn options(&self, seed: u64) -> Options {
        let (nodes, echo) = (self.nodes.map(usize::from), self.verbose > 0);
        let drawn = match self.bug {
            _ if self.shares || self.large => Options::default(),
            Some(bug) => Options::exposing(bug, seed),
            None => Options::drawn(seed),
        };
        Options {
            seed,
            nodes,
            seconds: self.seconds.or(drawn.seconds),
            bug: self.bug,
            workload: self.workload.or(drawn.workload),
            api: self.api.unwrap_or(drawn.api),
            k2v: self.k2v.unwrap_or(drawn.k2v),
            redundancy: self.redundancy.unwrap_or(drawn.redundancy),
            accidents: self.accidents.unwrap_or(drawn.accidents),
            archive: self.archive.unwrap_or(drawn.archive),
            commands: self.commands.unwrap_or(drawn.commands),
            points: self.points.unwrap_or(drawn.points),
            copies: self.copies.map(usize::from).or(drawn.copies),
            fill: self.fill.unwrap_or(drawn.fill),
            shares: self.shares,
            large: self.large,
            feed: self.feed,
            members: self.members.or(drawn.members),
            nat: self.nat,
            thin: self.thin,
            encryption: self.encryption,
            dishonest: self.dishonest,
            recovery: self.recovery,
            echo,
        }
    }

    fn replay(&self, seed: u64) -> String {
        format!("hayloft-loadtest sim {}", self.options(seed).arguments())
    }
}

/// Runs the seeds; an error if one of them fails. Must not be called on a tokio runtime.
pub fn run(args: &SimArgs) -> anyhow::Result<()> {
    if args.verbose > 1 {
        let subscriber = tracing_subscriber::fmt().without_time().with_ansi(false);
        subscriber.with_max_level(tracing::Level::DEBUG).with_writer(std::io::stderr).init();
    }
    let (from, to) = args.seed.map_or(args.seeds, |seed| (seed, seed + 1));
    if args.print_log {
        (from..to).for_each(|seed| print!("{}", simulate(&args.options(seed)).log));
        return Ok(());
    }
    let clock = Env::real();
    let start = clock.now();
    let shared = SharedState {
        args,
        to,
        next: AtomicU64::new(from),
        stop: AtomicBool::new(false),
        done: Mutex::default(),
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = args.jobs.unwrap_or(cores).clamp(1, (to - from) as usize);
    let progress = progress(to - from, args);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| shared.work(&clock, &progress));
        }
    });
    progress.finish_and_clear();
    let done = shared.done.into_inner();
    if to - from > 1 {
        let real = clock.now().saturating_sub(start).as_secs_f64();
        outln!(
            "{} seeds, {} requests ({} done), {:.1} virtual hours in {real:.1} s on {jobs} threads: {:.1} seeds/s",
            done.seeds,
            done.requests,
            done.succeeded,
            done.took.as_secs_f64() / 3600.0,
            done.seeds as f64 / real
        );
        outln!("slowest: {}", describe_slowest(&done.durations));
        if !args.shares {
            outln!("{}", coverage::describe((from..from + done.seeds).map(|seed| args.options(seed))));
        }
    }
    for (name, count) in done.counts.iter().filter(|(name, _)| args.verbose > 0 || is_event(name)) {
        outln!("  {count:>8} {name}");
    }
    let failed = done.failed;
    if failed.is_empty() {
        return Ok(());
    }
    let first = failed.iter().next().copied().unwrap_or_default();
    bail!("{} seeds failed: {failed:?}\nreplay the first with: {}", failed.len(), args.replay(first))
}

fn describe_slowest(durations: &BTreeSet<(Duration, u64)>) -> String {
    let slowest = durations.iter().rev().take(SLOWEST_LISTED);
    slowest
        .map(|(real, seed)| format!("seed {seed} ({:.1} s)", real.as_secs_f64()))
        .collect::<Vec<_>>()
        .join(", ")
}

/// The progress bar. It is hidden without a terminal, or if other output is printed.
fn progress(seeds: u64, args: &SimArgs) -> ProgressBar {
    if args.verbose > 0 || args.each || seeds == 1 {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(seeds);
    if let Ok(style) = ProgressStyle::with_template("{pos}/{len} seeds, {per_sec}, {eta} left {msg}") {
        bar.set_style(style);
    }
    bar
}

/// The state shared by the threads that run seeds.
struct SharedState<'a> {
    args: &'a SimArgs,
    to: u64,
    next: AtomicU64,
    stop: AtomicBool,
    done: Mutex<Totals>,
}

/// Totals over the seeds that have finished.
#[derive(Default)]
struct Totals {
    seeds: u64,
    requests: u64,
    succeeded: u64,
    took: Duration,
    /// The real time of each seed.
    durations: BTreeSet<(Duration, u64)>,
    failed: BTreeSet<u64>,
    counts: BTreeMap<String, u64>,
}

impl SharedState<'_> {
    /// Runs seeds until there are no more.
    fn work(&self, clock: &Env, progress: &ProgressBar) {
        while !self.stop.load(Ordering::Relaxed) {
            let seed = self.next.fetch_add(1, Ordering::Relaxed);
            if seed >= self.to {
                return;
            }
            let began = clock.now();
            let report = self.run_with_watchdog(seed, progress);
            self.record_result(seed, &report, clock.now().saturating_sub(began), progress);
        }
    }

    /// Runs a seed, and prints warnings while it seems stuck.
    fn run_with_watchdog(&self, seed: u64, progress: &ProgressBar) -> Report {
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(SLOW_SEED) == Err(RecvTimeoutError::Timeout) {
                    progress.suspend(|| {
                        eprintln!(
                            "seed {seed} is still running; watch it with: {} -v",
                            self.args.replay(seed)
                        );
                    });
                }
            });
            simulate(&self.args.options(seed))
        })
    }

    fn record_result(&self, seed: u64, report: &Report, real: Duration, progress: &ProgressBar) {
        let mut done = self.done.lock();
        let total: u64 = report.counts.iter().filter(|(name, _)| !is_event(name)).map(|(_, n)| n).sum();
        let succeeded: u64 =
            report.counts.iter().filter(|(name, _)| name.ends_with(": ok")).map(|(_, n)| n).sum();
        done.seeds += 1;
        done.requests += total;
        done.succeeded += succeeded;
        done.took += report.took;
        done.durations.insert((real, seed));
        for (name, count) in &report.counts {
            *done.counts.entry(name.clone()).or_default() += count;
        }
        let verdict = if report.passed() { "ok" } else { "FAILED" };
        let took = report.took.as_secs();
        let line = format!(
            "seed {seed}: {verdict}, {total} requests, {succeeded} done, {took} s in {real:.0?}, log {}",
            &report.hash()[..16]
        );
        if self.args.each || self.args.seed.is_some() || !report.passed() {
            progress.suspend(|| outln!("{line}"));
        }
        if let Some(path) = &self.args.log
            && let Err(error) = std::fs::write(path, &report.log)
        {
            progress.suspend(|| eprintln!("cannot write {}: {error}", path.display()));
        }
        if !report.passed() {
            progress.suspend(|| outln!("{}replay with: {}\n", report.explain(3), self.args.replay(seed)));
            done.failed.insert(seed);
            progress.set_message(format!("{} failed", done.failed.len()));
            self.stop.fetch_or(!self.args.keep_going, Ordering::Relaxed);
        }
        progress.inc(1);
    }
}

/// Runs seeds twice, in this process and in two others, and compares the logs.
pub fn run_meta(args: &MetaArgs) -> anyhow::Result<()> {
    let program = std::env::current_exe().context("cannot find the path of this executable")?;
    for seed in args.seeds.0..args.seeds.1 {
        let drawn = Options::drawn(seed);
        let options = Options { seconds: args.seconds.or(drawn.seconds), ..drawn };
        let local_hash = meta::in_one_process(&options)?;
        let child_hash = meta::in_two_processes(&program, &options)?;
        if local_hash != child_hash {
            bail!("seed {seed}: this process and two others differ: {local_hash} and {child_hash}");
        }
        outln!("seed {seed}: four runs, one log {local_hash}");
    }
    Ok(())
}
