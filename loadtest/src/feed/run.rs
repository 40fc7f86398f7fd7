//! `feed`: clients write while daemons are killed and the webhook receiver is down. Afterwards every acknowledged write must have an
//! event, and the replica must equal the bucket.

use super::ledger::{Ledger, Outcome};
use super::receiver::Receiver;
use super::replica::{Replica, verify_deep};
use super::setup::{ClusterArgs, create_bucket, notify};
use super::writers::Writers;
use crate::faults::{Preset, Schedule, play};
use crate::testbed::Testbed;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use hayloft_common::env::Env;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const BUCKET: &str = "events";

/// Options of `feed`.
#[derive(Debug, Args)]
pub struct FeedArgs {
    /// Acknowledged writes
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    writes: u32,
    /// Seconds over which the writes are spread
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Seconds for which the receiver is down, starting 10% into the writes
    #[arg(long, default_value_t = 150)]
    outage_seconds: u32,
    /// Seconds that the webhook, and then the replica, may take to catch up
    #[arg(long, default_value_t = 360)]
    catch_up_seconds: u32,
    /// The MinIO server program to replicate to; by default a second Hayloft is the replica
    #[arg(long, value_name = "PATH")]
    minio: Option<PathBuf>,
    /// Seed of the keys and faults; by default a random one, which is printed
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Runs the test. The last line of output is the verdict.
pub async fn run(env: &Env, args: &FeedArgs) -> Result<()> {
    let seed = args.seed.unwrap_or_else(|| env.random_u64() >> 16);
    println!("feed, seed {seed}");
    let mut bed = args.cluster.start(env, seed).await?;
    let result = with_replica(&mut bed, args).await;
    bed.finish_with(result).await.with_context(|| format!("FAIL: feed (seed {seed})"))?;
    println!("PASS: no event is missing, and the replica is equal (seed {seed})");
    Ok(())
}

async fn with_replica(bed: &mut Testbed, args: &FeedArgs) -> Result<()> {
    let replica = Replica::start(bed, &args.cluster.programs(), args.minio.as_deref()).await?;
    let result = write_and_check(bed, &replica, args).await;
    result.and(replica.stop().await)
}

async fn write_and_check(bed: &mut Testbed, replica: &Replica, args: &FeedArgs) -> Result<()> {
    let env = bed.env.clone();
    let s3 = create_bucket(bed, BUCKET).await?;
    let receiver = Receiver::start(&env).await?;
    notify(bed, BUCKET, &receiver.url, &[]).await?;
    replica.subscribe(bed, BUCKET).await?;

    let start = env.now();
    let progress = |text: String| println!("{:>4} s  {text}", env.now().saturating_sub(start).as_secs());
    let (ledger, is_over) = (Mutex::new(Ledger::default()), AtomicBool::new(false));
    let duration = Duration::from_secs(args.seconds.into());
    let writers =
        Writers { env: &env, s3: &s3, ledger: &ledger, writes: args.writes, duration, seed: bed.seed };
    let writing = async {
        let written = writers.run().await;
        is_over.store(true, Ordering::Relaxed);
        written
    };
    let (down, length) = (duration / 10, Duration::from_secs(args.outage_seconds.into()));
    let outage = play(&env, [(down, true), (down + length, false)], async |is_down| {
        receiver.set_down(is_down);
        progress(format!("the receiver is {}", if is_down { "down" } else { "up" }));
        Ok(())
    });
    let mut schedule = Schedule::new(bed, Preset::feed(duration), writers.seed).await?;
    tokio::try_join!(writing, outage, schedule.run(|| is_over.load(Ordering::Relaxed)))?;
    let kills = schedule.counts();
    let mut ledger = ledger.into_inner();
    let [acknowledged, refused, unknown] =
        [Outcome::Acknowledged, Outcome::Refused, Outcome::Unknown].map(|outcome| ledger.count(outcome));
    progress(format!(
        "writes: {acknowledged} acknowledged, {refused} refused, {unknown} unknown; kills: {kills:?}"
    ));
    ensure!(!kills.is_empty(), "the writes ended before a daemon was killed: raise --seconds");
    bed.healthy().await?;

    let catch_up_time = Duration::from_secs(args.catch_up_seconds.into());
    let deadline = env.now() + catch_up_time;
    loop {
        receiver.take()?.into_iter().for_each(|delivery| ledger.record_event(delivery));
        if is_done(&env, deadline, ledger.check_complete()).await? {
            break;
        }
    }
    progress(format!(
        "every acknowledged write has an event: {} events, {} duplicates",
        ledger.events, ledger.duplicates
    ));

    let (objects, deadline) = (ledger.objects(), env.now() + catch_up_time);
    while !is_done(&env, deadline, replica.check_listing(&objects).await).await? {}
    progress(format!("the replica lists the expected {} objects", objects.len()));
    verify_deep(bed, BUCKET, objects.len()).await?;
    progress("`verify --deep` finds them equal".into());

    receiver.take()?.into_iter().for_each(|delivery| ledger.record_event(delivery));
    ledger.check_no_spurious_events()
}

/// One step of a polling loop. Returns true if `check` passed. Otherwise sleeps and returns false, or returns the check's error after the
/// deadline.
async fn is_done(env: &Env, deadline: Duration, check: Result<()>) -> Result<bool> {
    if check.is_ok() || env.now() > deadline {
        return check.map(|()| true);
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    Ok(false)
}
