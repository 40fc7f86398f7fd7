//! Disk loss: a data directory deleted under a running node, and a dead disk removed from the configuration.

use super::context::Context;
use crate::cluster::{Daemon, block_usage, machine_disk_free};
use crate::faults::{Fault, heal};
use crate::testbed::{Load, Testbed, data_dirs, fill_mib, no_failures, retry, verify, verify_from_node};
use anyhow::{Context as _, Result, ensure};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The node that loses a disk.
const VICTIM: Daemon = Daemon::storage(0);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The bytes written to measure the disk's speed.
const PROBE_BYTES: u64 = 256 << 20;

/// Deletes a data directory. With `remove_from_config`, the node is restarted without it; otherwise it keeps running.
pub(super) async fn run(cx: &mut Context<'_>, bed: &mut Testbed, remove_from_config: bool) -> Result<()> {
    let (ctx, prefix) = bed.workload_context("disk");
    let mib = cx.args.mib(2048);
    let dirs = data_dirs(&bed.processes.member(VICTIM)?.config)?;
    let needed = (mib << 20) * 4 + PROBE_BYTES;
    ensure!(machine_disk_free(&dirs[0])? > needed, "needs {} MiB of free disk", needed >> 20);
    cx.measurements.add("sequential write of the disk", disk_speed(&dirs[0], &cx.env.clone())?, "MB/s");
    let (keys, bytes, took) = fill_mib(&ctx, &prefix, mib).await.context("filling")?;
    cx.measurements.mib("data", bytes);
    cx.measurements.add("written at", bytes as f64 / 1e6 / took.as_secs_f64(), "MB/s");
    bed.converged(false, cx.args.limit()).await.context("before the disk loss")?;

    let usage = |dirs: &[PathBuf]| dirs.iter().map(|dir| block_usage(dir)).sum::<u64>();
    let (before, lost_bytes) = (usage(&dirs), block_usage(&dirs[1]));
    ensure!(lost_bytes > bytes / 10, "the second disk holds only {lost_bytes} bytes: nothing to lose");
    let links = bed.links()?;
    let reader = Load::readers(&ctx, &keys, cx.args.clients, cx.seed);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let name = bed.name(VICTIM)?;
    let sent = links.bytes_of_node(&name);
    println!("  deleting {} ({} MiB)", dirs[1].display(), lost_bytes >> 20);
    let start = bed.env.now();
    if remove_from_config {
        Fault::Kill(VICTIM).inject(bed).await?;
    }
    Fault::LoseDisk(VICTIM).inject(bed).await?;
    if remove_from_config {
        keep_only_dir(&bed.processes.member(VICTIM)?.config.clone(), &dirs[0])?;
        heal(bed).await?;
    }
    let refilled = retry(cx.env, cx.args.limit(), POLL_INTERVAL, async |_| {
        let (now, waited) = (usage(&dirs), cx.env.now().saturating_sub(start));
        // Allow 1% of slack, because disk space is allocated in larger units than blocks.
        let is_full = now as f64 >= before as f64 * 0.99;
        ensure!(is_full, "after {waited:?} the node holds {} of {} MiB again", now >> 20, before >> 20);
        Ok(waited)
    })
    .await?;
    let convergence_time = bed.converged(false, cx.args.limit()).await?;
    let moved = links.bytes_of_node(&name) - sent;
    let reads = reader.stop().await?;
    no_failures(&ctx).context("while the disk was gone")?;
    cx.measurements.mib("lost with the disk", lost_bytes);
    cx.measurements.seconds("full redundancy after", refilled);
    cx.measurements.add("restored at", lost_bytes as f64 / 1e6 / refilled.as_secs_f64(), "MB/s");
    cx.measurements.mib("fetched from other nodes", moved);
    cx.measurements.seconds("found whole by verify after another", convergence_time);
    cx.measurements.add("reads meanwhile, none failed", reads as f64, "");
    verify(bed, &ctx, &keys, false).await.context("after the repair")?;
    let verified =
        verify_from_node(bed, VICTIM, &ctx, &keys, false).await.context("from the repaired node alone")?;
    println!("  {} reads verified from the repaired node alone", verified.reads);
    no_failures(&ctx)
}

/// Leaves only the directory `kept` in a node's configuration.
fn keep_only_dir(config: &Path, kept: &Path) -> Result<()> {
    let text = std::fs::read_to_string(config)?;
    let kept = toml::Value::String(kept.display().to_string());
    let lines: Vec<String> = text
        .lines()
        .map(|line| if line.starts_with("data_dir") { format!("data_dir = {kept}") } else { line.into() })
        .collect();
    std::fs::write(config, lines.join("\n") + "\n").with_context(|| config.display().to_string())
}

/// The speed of synced sequential writes next to `dir`, in MB/s.
fn disk_speed(dir: &Path, env: &hayloft_common::env::Env) -> Result<f64> {
    let path = dir.with_extension("probe");
    let piece = vec![0x5a; 4 << 20];
    let start = env.now();
    let mut file = std::fs::OpenOptions::new().create(true).write(true).truncate(true).open(&path)?;
    for _ in 0..PROBE_BYTES / piece.len() as u64 {
        file.write_all(&piece)?;
    }
    file.sync_all()?;
    let took = env.now().saturating_sub(start);
    std::fs::remove_file(&path)?;
    Ok(PROBE_BYTES as f64 / 1e6 / took.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_taken_out_of_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("config.toml");
        std::fs::write(&config, "a = 1\ndata_dir = [{ path = \"/x\", capacity = 1 }]\n[t]\nb = 2\n").unwrap();
        keep_only_dir(&config, Path::new("/x")).unwrap();
        assert_eq!(std::fs::read_to_string(&config).unwrap(), "a = 1\ndata_dir = \"/x\"\n[t]\nb = 2\n");
        assert_eq!(data_dirs(&config).unwrap(), [PathBuf::from("/x")]);
    }
}
