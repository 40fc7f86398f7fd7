//! Writes and deletes objects. After garbage collection, disk usage must be back at that of an empty cluster, with no leaks.

use super::context::Context;
use crate::cluster::{disk_usage, file_lengths};
use crate::testbed::{Testbed, data_dirs, delete_keys, fill, metadata_dir};
use crate::workload::Keys;
use anyhow::{Context as _, Result, bail, ensure};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The allowed excess, in percent of the empty cluster's usage.
const TOLERANCE: u64 = 5;

/// The bytes of metadata and of blocks on all nodes. Metadata counts by file length, because the engine preallocates its journal and fills it
/// slowly, even in an empty cluster. Also prints the actual disk usage of the metadata.
fn usage(bed: &Testbed) -> Result<(u64, u64)> {
    let (mut sum, mut written) = ((0, 0), 0);
    for node in &bed.processes.cluster.storage {
        let metadata = metadata_dir(&node.config)?;
        sum.0 += file_lengths(&metadata);
        written += disk_usage(&metadata);
        sum.1 += data_dirs(&node.config)?.iter().map(|dir| disk_usage(dir)).sum::<u64>();
    }
    println!("  metadata written: {} KiB of {} KiB", written >> 10, sum.0 >> 10);
    Ok(sum)
}

pub(super) async fn run(cx: &mut Context<'_>, bed: &Testbed) -> Result<()> {
    let (ctx, prefix) = bed.workload_context("collect");
    let keys = Keys::new(&prefix, cx.args.objects());
    bed.converged(true, cx.args.limit()).await.context("while empty")?;
    let empty = usage(bed)?;
    cx.measurements.mib("empty: metadata", empty.0);
    cx.measurements.mib("empty: blocks", empty.1);
    // Some objects are inline, most have one block, and some have several.
    let size = |index: u32| match index % 10 {
        0..4 => 1 << 10,
        4..9 => 20 << 10,
        _ => 150 << 10,
    };
    let (bytes, took) = fill(&ctx, &keys, size).await.context("filling")?;
    cx.measurements.mib("written", bytes);
    cx.measurements.add("written at", f64::from(keys.count()) / took.as_secs_f64(), "objects/s");
    let full = usage(bed)?;
    cx.measurements.mib("full: metadata", full.0);
    cx.measurements.mib("full: blocks", full.1);
    ensure!(full.0 + full.1 > 2 * bytes, "the disks do not hold what was written");
    let start = bed.env.now();
    delete_keys(&ctx, &keys, |_| true).await?;
    cx.measurements.seconds("deleted in", bed.env.now().saturating_sub(start));
    bed.converged(true, cx.args.limit()).await.context("collecting")?;
    cx.measurements.seconds("nothing left to collect after", bed.env.now().saturating_sub(start));
    let before = usage(bed)?;
    cx.measurements.mib("collected: metadata", before.0);
    cx.measurements.mib("collected: blocks", before.1);
    // Only compaction frees the space of deleted rows and small blocks, and it normally waits for enough garbage.
    bed.operator.run(&["repair", "compact"]).await?;
    loop {
        let now = usage(bed)?;
        let (left, allowed) = (now.0 + now.1, (empty.0 + empty.1) * (100 + TOLERANCE) / 100);
        let waited = bed.env.now().saturating_sub(start);
        if left <= allowed {
            cx.measurements.seconds("space back after", waited);
            cx.measurements.mib("left: metadata", now.0);
            cx.measurements.mib("left: blocks", now.1);
            break;
        }
        if waited > cx.args.limit() {
            bail!(
                "after {waited:?} {} KiB of metadata and {} KiB of blocks are left; the empty cluster had {} and {}",
                now.0 >> 10,
                now.1 >> 10,
                empty.0 >> 10,
                empty.1 >> 10
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let listed = ctx.s3.list_all(&prefix).await?;
    ensure!(listed.is_empty(), "{} deleted objects are listed", listed.len());
    Ok(())
}
