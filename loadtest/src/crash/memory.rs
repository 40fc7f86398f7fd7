//! A gateway's memory stays bounded during many concurrent large transfers, and idle daemons use little.

use super::args::CrashArgs;
use crate::cluster::{Role, Usage, machine_disk_free, reset_peak, usage_of};
use crate::testbed::{Testbed, no_failures};
use crate::workload::{Keys, observe, run_concurrently};
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum resident memory of an idle process, in MiB.
const IDLE_LIMITS_MIB: [(Role, u64); 2] = [(Role::Gateway, 32), (Role::Storage, 64)];
/// The wait before idle memory is measured.
const IDLE_WAIT: Duration = Duration::from_secs(20);

pub(super) async fn run(setup: &mut Testbed, args: &CrashArgs) -> Result<String> {
    let size = args.transfer_mib << 20;
    let config = &setup.processes.cluster.storage.first().map(|node| node.config.clone());
    if let Some(dir) = config.as_deref().and_then(std::path::Path::parent) {
        let (free, needed) = (machine_disk_free(dir)?, args.transfers * size * 3 + (4 << 30));
        if free < needed {
            bail!(
                "needs {} GiB of disk, {} GiB are free: lower --transfers or --transfer-mib",
                needed >> 30,
                free >> 30
            );
        }
    }
    let (ctx, prefix) = setup.workload_context("memory");
    let ctx = ctx.with_client(setup.s3.pinned(0));
    let keys = Keys::new(&prefix, args.transfers as u32);
    tokio::time::sleep(IDLE_WAIT).await;
    let idle = max_by_role(setup, |usage| usage.rss_kib)?;
    println!("  idle: {}", format_peaks(&idle));
    for (_, pid) in setup.processes.cluster.pids() {
        reset_peak(pid)?;
    }
    let uploads = keys.all().map(|key| {
        let ctx = ctx.clone();
        async move { ctx.write(&key, size, None).await }
    });
    run_concurrently(&setup.env, "upload", uploads).await;
    no_failures(&ctx)?;
    let uploads = max_by_role(setup, |usage| usage.peak_kib)?;
    println!("  {} uploads of {} MiB at once: {}", args.transfers, args.transfer_mib, format_peaks(&uploads));

    for (_, pid) in setup.processes.cluster.pids() {
        reset_peak(pid)?;
    }
    let downloads = keys.all().map(|key| {
        let ctx = ctx.clone();
        async move { observe(&ctx, &key).await }
    });
    run_concurrently(&setup.env, "download", downloads).await;
    no_failures(&ctx)?;
    if let Some(violation) = ctx.violations.lock().first() {
        bail!("{violation}");
    }
    let downloads = max_by_role(setup, |usage| usage.peak_kib)?;
    println!("  {} downloads at once: {}", args.transfers, format_peaks(&downloads));
    for key in keys.all() {
        ctx.delete(&key).await;
    }
    tokio::time::sleep(IDLE_WAIT).await;
    let after = max_by_role(setup, |usage| usage.rss_kib)?;
    println!("  {} s after it: {}", IDLE_WAIT.as_secs(), format_peaks(&after));
    for (role, limit) in IDLE_LIMITS_MIB {
        let used = idle.get(role.name()).copied().unwrap_or(0);
        if used > limit << 10 {
            bail!("an idle {} uses {} MiB, {limit} are allowed", role.name(), used >> 10);
        }
    }
    let worst = uploads.get("gateway").max(downloads.get("gateway")).copied().unwrap_or(0);
    if worst > args.memory_limit_mib << 10 {
        bail!("the gateway used {} MiB, {} are allowed", worst >> 10, args.memory_limit_mib);
    }
    let list = [("idle", idle), ("uploading", uploads), ("downloading", downloads), ("after", after)];
    Ok(list.map(|(phase, peaks)| format!("{phase} {}", format_peaks(&peaks))).join("; "))
}

/// For each role, the highest value of `metric` among its processes, in KiB.
fn max_by_role(setup: &Testbed, metric: impl Fn(Usage) -> u64) -> Result<BTreeMap<&'static str, u64>> {
    let mut peak_by_role = BTreeMap::new();
    for (role, pid) in setup.processes.cluster.pids() {
        let peak = peak_by_role.entry(Role::name(role)).or_insert(0);
        *peak = metric(usage_of(pid)?).max(*peak);
    }
    Ok(peak_by_role)
}

fn format_peaks(peaks: &BTreeMap<&'static str, u64>) -> String {
    let entries = peaks.iter().map(|(role, kib)| format!("{role} {} MiB", kib >> 10));
    entries.collect::<Vec<_>>().join(", ")
}
