//! Write amplification: bytes that the storage nodes write for each byte that a client stores.
//!
//! One client uploads incompressible objects. Each measurement starts and ends when the nodes have stopped writing, so it includes
//! what they do afterwards, such as preallocation.

use crate::client::{Content, Payload, S3};
use crate::cluster::Cluster;
use crate::report::{Table, bytes_text};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use hayloft_common::env::Env;
use std::path::PathBuf;
use std::time::Duration;

/// Object size and count.
const CASES: [(u64, u64); 3] = [(1 << 10, 400), (100 << 10, 300), (8 << 20, 10)];
/// The object size and count of the warm-up. It keeps a one-time cost out of the results: a node's preallocation grows over its first 64
/// writes.
const WARM_UP: (u64, u64) = (100 << 10, 80);
/// Writing counts as finished after this long without a write. It exceeds both a node's idle detection delay and ext4's commit interval.
const QUIET_PERIOD: Duration = Duration::from_secs(6);
const MAX_QUIET_PERIODS: u32 = 30;
/// The unit of `/sys/class/block/*/stat`.
const SECTOR: u64 = 512;

/// Options of `writes`.
#[derive(Debug, Args)]
pub struct WritesArgs {
    /// Cluster file of `hayloft dev --json`. Every replica counts, so use `--storage 1` to measure one node.
    #[arg(long)]
    cluster: PathBuf,
    /// Count at this block device (such as sdb1), which only the cluster may use. The default counts the pages that the storage
    /// processes dirty, which leaves out the file system's journal.
    #[arg(long, value_name = "NAME")]
    device: Option<String>,
}

/// Runs the cases and prints their table.
pub async fn run(env: &Env, args: &WritesArgs) -> Result<()> {
    let cluster = Cluster::read(&args.cluster)?;
    let s3 = S3::new(env.clone(), &cluster.settings(Duration::from_mins(1)))?;
    let written = || match &args.device {
        Some(name) => counter(&format!("/sys/class/block/{name}/stat"), device_bytes),
        None => {
            cluster.storage.iter().map(|node| counter(&format!("/proc/{}/io", node.pid), process_bytes)).sum()
        }
    };
    let mut table =
        Table::new(["object size", "objects", "bytes stored", "bytes written", "ratio"].map(str::to_owned));
    upload(env, &s3, WARM_UP).await?;
    let mut before = wait_until_stable(&written).await?;
    for (size, count) in CASES {
        upload(env, &s3, (size, count)).await?;
        let after = wait_until_stable(&written).await?;
        let (stored, bytes) = (size * count, after.saturating_sub(before));
        let ratio = format!("{:.2}", bytes as f64 / stored as f64);
        table.row(vec![bytes_text(size), count.to_string(), stored.to_string(), bytes.to_string(), ratio]);
        before = after;
    }
    println!("{table}");
    Ok(())
}

async fn upload(env: &Env, s3: &S3, (size, count): (u64, u64)) -> Result<()> {
    // Content is generated from the key, so unique keys prevent block deduplication.
    let run = env.random_u64();
    for index in 0..count {
        let key = format!("writes-{run:x}/{index:08}");
        s3.put(&key, Payload::whole(Content::of(&key, 1, size)), &[]).await?;
    }
    Ok(())
}

/// The counter, once it has stopped rising.
async fn wait_until_stable(written: &impl Fn() -> Result<u64>) -> Result<u64> {
    for _ in 0..MAX_QUIET_PERIODS {
        let before = written()?;
        tokio::time::sleep(QUIET_PERIOD).await;
        if written()? == before {
            return Ok(before);
        }
    }
    bail!("writing does not stop: does something else use the cluster or the device?")
}

fn counter(path: &str, parse: fn(&str) -> Option<u64>) -> Result<u64> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    parse(&text).with_context(|| format!("unexpected contents of {path}"))
}

fn device_bytes(stat: &str) -> Option<u64> {
    stat.split_whitespace().nth(6)?.parse::<u64>().ok()?.checked_mul(SECTOR)
}

fn process_bytes(io: &str) -> Option<u64> {
    io.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse().ok()
}
