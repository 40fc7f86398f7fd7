//! `feed-bench`: the CPU cost of a feed, the delay of a webhook, the rate at which a backlog drains, and the handover of a lock.

use super::receiver::Receiver;
use super::setup::{ClusterArgs, create_bucket, notify};
use crate::client::{Content, If, Payload, S3};
use crate::cluster::usage_of;
use crate::report::{Machine, Table, duration_text};
use crate::testbed::Testbed;
use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::env::Env;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

const CLIENTS: usize = 16;
const OBJECT_SIZE: u64 = 1024;
/// The wait after each batch of PUTs. It lets feed readers process the events, so that their CPU time is included.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const DELIVERY_TIMEOUT: Duration = Duration::from_mins(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Case {
    Cpu,
    Latency,
    Drain,
    Lock,
}

/// Options of `feed-bench`.
#[derive(Debug, Args)]
pub struct FeedBenchArgs {
    /// The cases to run
    #[arg(long, value_delimiter = ',', default_value = "cpu,latency,drain,lock")]
    only: Vec<Case>,
    /// Rounds of `cpu`, each with one turn for each bucket; also the handovers of `lock`
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// PUTs in one turn of `cpu`
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    puts: u32,
    /// PUTs of `latency`, at about 20 per second
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    samples: u32,
    /// Events in the backlog of `drain`
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(2..))]
    backlog: u32,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// A measurement's name and result.
type Row = (String, String);

/// Runs the cases on a new cluster and prints a table.
pub async fn run_bench(env: &Env, args: &FeedBenchArgs) -> Result<()> {
    let bed = args.cluster.start(env, 0).await?;
    let rows = measure(&bed, args).await;
    let stopped = bed.finish(rows.is_ok()).await;
    let mut table = Table::new(["measurement", "result"].map(str::to_owned));
    for (name, result) in rows? {
        table.row(vec![name, result]);
    }
    let Machine { cores, cpu, .. } = Machine::detect();
    println!("3 storage nodes, 2 gateways, the clients and the receiver on {cores} cores of {cpu}\n{table}");
    stopped
}

async fn measure(bed: &Testbed, args: &FeedBenchArgs) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for case in &args.only {
        match case {
            Case::Cpu => rows.extend(cpu(bed, args.rounds, args.puts).await?),
            Case::Latency => rows.push(latency(bed, args.samples).await?),
            Case::Drain => rows.push(drain(bed, args.backlog).await?),
            Case::Lock => rows.push(lock_handover(bed, args.rounds).await?),
        }
    }
    Ok(rows)
}

async fn put(s3: &S3, key: &str) -> Result<()> {
    s3.put(key, Payload::whole(Content::of(key, 0, OBJECT_SIZE)), &[]).await?;
    Ok(())
}

async fn put_many(s3: &S3, round: u32, count: u32) -> Result<()> {
    let puts =
        stream::iter(0..count).map(|number| async move { put(s3, &format!("{round}-{number}")).await });
    puts.buffer_unordered(CLIENTS).try_collect().await
}

/// The CPU time of all daemons so far.
fn cpu_seconds(bed: &Testbed) -> Result<f64> {
    bed.processes.cluster.pids().into_iter().map(|(_, pid)| Ok(usage_of(pid)?.cpu_seconds)).sum()
}

/// `values` must not be empty.
fn quantile(values: &mut [f64], quantile: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    values[((values.len() - 1) as f64 * quantile).round() as usize]
}

fn distribution(seconds: &mut [f64]) -> String {
    let [median, p99, max] =
        [0.5, 0.99, 1.0].map(|q| duration_text(Duration::from_secs_f64(quantile(seconds, q))));
    format!("median {median}, p99 {p99}, max {max}")
}

/// Measures the CPU time per PUT for each feed configuration. The buckets alternate, so that drift in the machine's speed affects them
/// equally. The first round is a warm-up.
async fn cpu(bed: &Testbed, rounds: u32, puts: u32) -> Result<Vec<Row>> {
    const BUCKETS: [(&str, &str); 4] = [
        ("plain", "no feed"),
        ("unread", "a feed that nobody reads"),
        ("filtered", "a feed whose subscriber filters all events out"),
        ("delivered", "a feed, and a webhook call for each"),
    ];
    let receiver = Receiver::start(&bed.env).await?;
    let mut clients = Vec::new();
    for (bucket, _) in BUCKETS {
        clients.push(create_bucket(bed, bucket).await?);
    }
    // Subscribe and unsubscribe to get a feed without readers. It stays enabled for a day after its last subscriber is removed.
    notify(bed, "unread", &receiver.url, &[]).await?;
    bed.operator.run(&["bucket", "notify", "unread", "--off"]).await?;
    notify(bed, "filtered", &receiver.url, &["--suffix", ".none"]).await?;
    notify(bed, "delivered", &receiver.url, &[]).await?;
    let mut micros = BUCKETS.map(|_| Vec::new());
    for round in 0..=rounds {
        for turn in 0..BUCKETS.len() {
            let index = (turn + round as usize) % BUCKETS.len();
            let before = cpu_seconds(bed)?;
            put_many(&clients[index], round, puts).await?;
            if clients[index].bucket() == "delivered" {
                receiver.take_keys(puts as usize, DELIVERY_TIMEOUT).await?;
            }
            tokio::time::sleep(SETTLE_TIME).await;
            if round > 0 {
                micros[index].push((cpu_seconds(bed)? - before) * 1e6 / f64::from(puts));
            }
        }
    }
    let row = |((_, name), turns): (&(&str, &str), &Vec<f64>)| {
        let mut changes: Vec<f64> =
            turns.iter().zip(&micros[0]).map(|(with, plain)| (with / plain - 1.0) * 100.0).collect();
        let [low, median, high] = [0.0, 0.5, 1.0].map(|q| quantile(&mut changes, q));
        let cost = quantile(&mut turns.clone(), 0.5);
        (
            format!("CPU per 1 KiB PUT, {name}"),
            format!("{cost:.0}µs, {median:+.1}% ({low:+.1} to {high:+.1})"),
        )
    };
    Ok(BUCKETS.iter().zip(&micros).map(row).collect())
}

async fn latency(bed: &Testbed, samples: u32) -> Result<Row> {
    let (s3, receiver) = (create_bucket(bed, "latency").await?, Receiver::start(&bed.env).await?);
    notify(bed, "latency", &receiver.url, &[]).await?;
    // Send one unmeasured event first, because its delay includes the start of the delivery worker.
    put(&s3, "first").await?;
    receiver.take_keys(1, DELIVERY_TIMEOUT).await?;
    let mut sent = BTreeMap::new();
    for number in 0..samples {
        tokio::time::sleep(Duration::from_millis(bed.env.random_u64() % 100)).await;
        sent.insert(number.to_string(), bed.env.now());
        put(&s3, &number.to_string()).await?;
    }
    let deliveries = receiver.take_keys(sent.len(), DELIVERY_TIMEOUT).await?;
    let delays = deliveries.iter().map(|delivery| {
        let sent =
            sent.get(&delivery.key).with_context(|| format!("unexpected event of {}", delivery.key))?;
        Ok(delivery.at.saturating_sub(*sent).as_secs_f64())
    });
    Ok((
        "From sending a PUT to its webhook call".into(),
        distribution(&mut delays.collect::<Result<Vec<_>>>()?),
    ))
}

/// Measures how fast a backlog drains after a receiver outage. Timing starts at the first delivery, to exclude the retry backoff.
async fn drain(bed: &Testbed, backlog: u32) -> Result<Row> {
    let (s3, receiver) = (create_bucket(bed, "drain").await?, Receiver::start(&bed.env).await?);
    notify(bed, "drain", &receiver.url, &[]).await?;
    receiver.set_down(true);
    put_many(&s3, 0, backlog).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    receiver.set_down(false);
    let deliveries = receiver.take_keys(backlog as usize, DELIVERY_TIMEOUT).await?;
    let times = || deliveries.iter().map(|delivery| delivery.at);
    let time = times().max().unwrap_or_default().saturating_sub(times().min().unwrap_or_default());
    let rate = f64::from(backlog) / time.as_secs_f64();
    Ok((format!("Draining a backlog of {backlog} events"), format!("{rate:.0} events/s")))
}

/// Measures how soon a waiter acquires a released lock. The lock is released through S3 directly, because starting `hayloft lock release`
/// would take longer than the handover.
async fn lock_handover(bed: &Testbed, rounds: u32) -> Result<Row> {
    const ACQUIRE: [&str; 7] = ["lock", "acquire", "locks/lock", "--lease", "10m", "--wait", "1m"];
    let s3 = create_bucket(bed, "locks").await?;
    bed.operator.run(&ACQUIRE).await?;
    let mut seconds = Vec::new();
    for _ in 0..rounds {
        let waiter = async {
            bed.operator.run(&ACQUIRE).await?;
            anyhow::Ok(bed.env.now())
        };
        let holder = async {
            // Hold the lock for a few seconds, so that a polling waiter has backed off.
            tokio::time::sleep(Duration::from_millis(2000 + bed.env.random_u64() % 1000)).await;
            let (etag, content) = s3.fetch("lock").await?;
            let mut lock: BTreeMap<String, Value> = serde_json::from_slice(&content)?;
            lock.insert("token".into(), Value::Null);
            let released = bed.env.now();
            s3.put_if("lock", serde_json::to_vec(&lock)?.into(), If::Etag(&etag)).await?;
            anyhow::Ok(released)
        };
        let (acquired, released) = tokio::try_join!(waiter, holder)?;
        ensure!(acquired > released, "the waiter acquired a lock that was still held");
        seconds.push(acquired.saturating_sub(released).as_secs_f64());
    }
    Ok(("From releasing a lock to the exit of the waiting `lock acquire`".into(), distribution(&mut seconds)))
}
