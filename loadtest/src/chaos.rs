//! Random faults on a cluster of real processes, during a mixed load and layout changes, verified by the same checkers
//! as the simulation.
//!
//! Requests may fail. The test fails on a stale or wrong read, a wrong listing, a lost write, a resurrected object, a
//! contended object whose history is not linearizable, or a cluster that does not recover by itself. After data is destroyed, no more is destroyed until the cluster has recovered.
//!
//! The test runs in rounds. Clients stop at the end of each, and the history so far is checked and discarded.

use crate::faults::{Preset, Schedule, verdict};
use crate::testbed::{Load, Shape, Testbed, TestbedArgs, check_history, check_listing, read_keys, verify};
use crate::workload::{Contenders, Keys, Mix, Record, WorkloadContext, check_order};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use hayloft_common::env::Env;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The number of consecutive rounds that share a key set, so that later rounds read, overwrite and delete earlier rounds' objects.
const ROUNDS_PER_SET: u64 = 3;
/// The test waits for a full recovery after this many rounds, even if no data was destroyed.
const RECOVER_EVERY: u64 = 4;
/// How long a gateway may cache the settings of a bucket (`control_max_age`).
const SETTINGS_MAX_AGE: Duration = Duration::from_secs(30);
/// Node settings that speed up background work. The delays that protect against late messages stay long.
const SETTINGS: &str = "[workers]
anti_entropy_interval = \"15s\"
drop_delay = \"1s\"
takeover_delay = \"10s\"
block_grace = \"20s\"
tombstone_delay = \"20s\"
tombstone_settle = \"1m\"
uncommitted_age = \"40m\"
down_after = \"15s\"
";

/// Options of `chaos`.
#[derive(Debug, Args)]
pub struct ChaosArgs {
    /// Minutes of fault injection, such as 30 or 0.5, excluding the final recovery.
    #[arg(long, default_value_t = 10.0, value_parser = parse_minutes)]
    minutes: f64,
    /// Seconds of load and faults in a round.
    #[arg(long, default_value_t = 45)]
    round_seconds: u64,
    #[command(flatten)]
    testbed: TestbedArgs,
    /// Concurrent clients.
    #[arg(long, default_value_t = 12)]
    clients: u64,
    /// Keys that the clients share.
    #[arg(long, default_value_t = 300)]
    keys: u32,
    /// Only these faults, by name (as the report lists them); by default all.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Faults to exclude.
    #[arg(long, value_delimiter = ',')]
    without: Vec<String>,
    /// Minutes that the cluster may take to recover fully.
    #[arg(long, default_value_t = 30)]
    limit_minutes: u64,
    /// Enable monotonic reads on the bucket, and check them.
    #[arg(long)]
    monotonic: bool,
    /// Write the requests on the contended objects to this file, as JSON lines.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

fn parse_minutes(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(minutes) if minutes.is_finite() && (0.0..100_000.0).contains(&minutes) => Ok(minutes),
        _ => Err("give a number of minutes, such as 30 or 0.5".into()),
    }
}

/// The totals for the final report, and the key sets used so far.
#[derive(Default)]
struct Tally {
    rounds: u64,
    writes: usize,
    reads: usize,
    sets: Vec<Keys>,
    history: Option<BufWriter<File>>,
}

impl Tally {
    fn save(&mut self, records: &[Record]) -> Result<()> {
        let Some(file) = &mut self.history else { return Ok(()) };
        for record in records {
            writeln!(file, "{}", serde_json::to_string(record)?)?;
        }
        Ok(file.flush()?)
    }
}

/// Runs the test. The last line of output is the verdict.
pub async fn run(env: &Env, args: &ChaosArgs) -> Result<()> {
    let seed = args.testbed.pick_seed(env);
    println!("chaos for {} minutes, seed {seed}", args.minutes);
    let preset = Preset::chaos(&args.only, &args.without)?;
    let create =
        |path: &PathBuf| File::create(path).with_context(|| format!("cannot create {}", path.display()));
    let history = args.history.as_ref().map(create).transpose()?.map(BufWriter::new);
    let shape = Shape {
        storage: Some(4),
        spares: 2,
        zones: Some(3),
        gateways: 3,
        replication: Some(3),
        disks: Some(2),
        links: true,
        storage_toml: SETTINGS.into(),
        ..Shape::default()
    };
    let TestbedArgs { programs, dir, .. } = &args.testbed;
    let mut bed = Testbed::start(env, programs, dir.as_deref(), &shape, seed, Duration::from_mins(3)).await?;
    move_last_gateway_away(&mut bed).await?;
    let (mut ctx, prefix) = bed.workload_context("chaos");
    ctx.read_retries = 3;
    let mut schedule = Schedule::new(&mut bed, preset, seed).await?;
    let mut tally = Tally { history, ..Tally::default() };
    let result = all_rounds(&mut schedule, args, &ctx, &prefix, seed, &mut tally).await;
    report(&schedule, &ctx, &tally);
    verdict::of_test("chaos", seed, bed.finish_with(result).await, "nothing lost, stale or wrong")
}

/// Gives one gateway a zone without storage nodes, so that it reads through its cache.
async fn move_last_gateway_away(bed: &mut Testbed) -> Result<()> {
    let storage = bed.processes.storage();
    let gateway =
        bed.processes.all().into_iter().rfind(|daemon| !storage.contains(daemon)).context("no gateway")?;
    let member = bed.processes.member(gateway)?.clone();
    let config = std::fs::read_to_string(&member.config)?;
    std::fs::write(
        &member.config,
        config.replace(&format!("zone = \"{}\"", member.zone), "zone = \"apps\""),
    )?;
    bed.processes.stop(gateway).await?;
    bed.ensure_started(&[gateway]).await?;
    bed.healthy().await.map(drop)
}

async fn all_rounds(
    schedule: &mut Schedule<'_>,
    args: &ChaosArgs,
    ctx: &WorkloadContext,
    prefix: &str,
    seed: u64,
    tally: &mut Tally,
) -> Result<()> {
    let env = schedule.bed.env.clone();
    if args.monotonic {
        schedule.bed.operator.run(&["bucket", "set-monotonic-reads", ctx.s3.bucket(), "on"]).await?;
        tokio::time::sleep(SETTINGS_MAX_AGE).await;
    }
    let start = env.now();
    let mut random = SmallRng::seed_from_u64(seed);
    while env.now().saturating_sub(start) < Duration::from_secs_f64(args.minutes * 60.0) {
        let round = tally.rounds;
        if round.is_multiple_of(ROUNDS_PER_SET) {
            let set = format!("{prefix}{:03}/", round / ROUNDS_PER_SET);
            tally.sets.push(Keys::new(&set, args.keys));
        }
        let keys = tally.sets.last().context("no keys")?.clone();
        let mix = Mix {
            copy: random.random_range(0..10),
            checked_list: random.random_range(0..3),
            delete: random.random_range(5..25),
            max_size: [64 << 10, 1 << 20, 3 << 20][random.random_range(0..3)],
            ..Mix::default()
        };
        let load = Load::start(ctx, &keys, mix, args.clients, random.random());
        let contenders = Contenders { round, seed: random.random(), has_plain_writes: args.monotonic };
        let contenders = Load::spawn(ctx, |ctx| contenders.run(ctx));
        let (earlier, end) = (schedule.injected.len(), env.now() + Duration::from_secs(args.round_seconds));
        let faults = schedule.run(|| env.now() >= end).await;
        let records = tokio::try_join!(load.stop(), contenders.stop())?.1?;
        tally.save(&records).context("cannot write the history")?;
        faults.and_then(|()| check_order(&records)).with_context(|| format!("round {round}"))?;
        let checked = check_history(ctx, args.monotonic).with_context(|| format!("round {round}"))?;
        tally.rounds += 1;
        tally.writes += checked.writes;
        tally.reads += checked.reads;
        println!(
            "round {round}: {} requests so far, {} reads verified; {}",
            ctx.done.load(Ordering::Relaxed),
            checked.reads,
            schedule.injected[earlier..].join(" ")
        );
        if schedule.is_degraded || tally.rounds.is_multiple_of(RECOVER_EVERY) {
            schedule.recover(Duration::from_mins(args.limit_minutes)).await?;
            read_keys(ctx, &keys).await?;
            check_history(ctx, args.monotonic).with_context(|| format!("after recovery in round {round}"))?;
        }
    }
    println!("faults are over; waiting until the cluster has recovered");
    schedule.recover(Duration::from_mins(args.limit_minutes)).await?;
    for keys in &tally.sets {
        let verified = verify(schedule.bed, ctx, keys, args.monotonic).await.context("at the end")?;
        tally.reads += verified.reads;
    }
    let violations = check_listing(ctx, prefix).await?;
    match violations.first() {
        None => Ok(()),
        Some(first) => bail!("the listing is wrong in {} places, the first: {first}", violations.len()),
    }
}

fn report(schedule: &Schedule<'_>, ctx: &WorkloadContext, tally: &Tally) {
    println!(
        "{} rounds, {} requests served, {} writes and {} reads checked",
        tally.rounds,
        ctx.done.load(Ordering::Relaxed),
        tally.writes,
        tally.reads
    );
    println!("faults injected:");
    for (name, count) in schedule.counts() {
        println!("  {name}: {count}");
    }
    println!("requests that failed:");
    for (kind, failure) in ctx.failures.lock().iter() {
        println!("  {kind}: {failure:?}");
    }
}
