//! A series of layout changes, each under a mixed load from three gateways while daemons are killed. No read may fail or be stale, and no object may
//! be lost. Reports each change's duration, and the traffic between storage nodes compared with the minimum.

use super::context::Context;
use crate::faults::{Preset, Schedule, assign};
use crate::testbed::{Load, RETRY_TIMEOUT, Testbed, check_history, fill_mib, number, verify};
use crate::workload::{Keys, Mix, WorkloadContext};
use anyhow::{Context as _, Result, bail};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long clients keep running after a change is complete.
const LOAD_AFTER_CHANGE: Duration = Duration::from_secs(5);

/// A change: what it is called, and the commands that stage it.
struct Step {
    name: &'static str,
    commands: Vec<String>,
}

/// The changes, with `id` giving the ids of the nodes (numbered from 1; those from 4 on are spares).
fn steps(id: impl Fn(usize) -> Result<String>) -> Result<Vec<Step>> {
    let factor = |factor: u8| format!("layout config --replication-factor {factor}");
    Ok(vec![
        Step { name: "grow 3 to 5", commands: vec![assign(&id(4)?, "zone4"), assign(&id(5)?, "zone5")] },
        Step { name: "remove a node", commands: vec![format!("layout remove {}", id(1)?)] },
        Step { name: "move to another zone", commands: vec![assign(&id(5)?, "zone4")] },
        Step { name: "replace a node", commands: vec![format!("node replace {} {}", id(3)?, id(6)?)] },
        Step { name: "RF 3 to 5", commands: vec![assign(&id(1)?, "zone6"), factor(5)] },
        Step { name: "RF 5 to 3", commands: vec![factor(3)] },
    ])
}

pub(super) async fn run(cx: &mut Context<'_>, bed: &mut Testbed) -> Result<()> {
    let (mut ctx, prefix) = bed.workload_context("layout");
    // This scenario kills gateways, so clients retry a failed read on the next gateway.
    ctx.read_retries = 4;
    let (preloaded, bytes, _) = fill_mib(&ctx, &format!("{prefix}resting/"), cx.args.mib(256)).await?;
    cx.measurements.mib("data at rest", bytes);
    let keys = Keys::new(&format!("{prefix}busy/"), 300);
    let daemons = bed.processes.storage();
    let ids: Vec<String> = daemons.iter().map(|daemon| bed.node_id(*daemon)).collect::<Result<_>>()?;
    let id = |number: usize| ids.get(number - 1).cloned().context("the cluster has too few nodes");
    for (index, step) in steps(id)?.into_iter().enumerate() {
        change(cx, bed, &ctx, &keys, &step, index as u64, bytes)
            .await
            .with_context(|| step.name.to_owned())?;
        check_history(&ctx, false).with_context(|| step.name.to_owned())?;
        check_no_failed_reads(&ctx).with_context(|| step.name.to_owned())?;
    }
    let convergence_time = bed.converged(false, cx.args.limit()).await?;
    cx.measurements.seconds("whole after the last change", convergence_time);
    verify(bed, &ctx, &keys, false).await?;
    verify(bed, &ctx, &preloaded, false).await?;
    print_failed_writes(&ctx);
    Ok(())
}

/// Applies one change under load while daemons are killed, and reports its measurements.
async fn change(
    cx: &mut Context<'_>,
    bed: &mut Testbed,
    ctx: &WorkloadContext,
    keys: &Keys,
    step: &Step,
    index: u64,
    preloaded: u64,
) -> Result<()> {
    println!("  {}", step.name);
    let links = bed.links()?;
    let mix = Mix { max_size: 512 << 10, multipart: 1, checked_list: 1, ..Mix::default() };
    let seed = cx.seed.wrapping_add(index << 32);
    let (done_before, sent_before) = (ctx.done.load(Ordering::Relaxed), links.bytes_between_nodes());
    let load = Load::start(ctx, keys, mix, cx.args.clients, seed);
    let operator = bed.operator.clone();
    let (env, limit) = (bed.env.clone(), cx.args.limit());
    let is_finished = AtomicBool::new(false);
    let changing = async {
        let start = env.now();
        let result = async {
            let applied = operator.change_layout(&step.commands, RETRY_TIMEOUT).await?;
            operator.layout_settled(applied.version, limit).await?;
            Ok::<_, anyhow::Error>((applied, env.now().saturating_sub(start)))
        };
        let result = result.await;
        let sent = links.bytes_between_nodes() - sent_before;
        tokio::time::sleep(LOAD_AFTER_CHANGE).await;
        is_finished.store(true, Ordering::Relaxed);
        result.map(|(applied, took)| (applied, took, sent))
    };
    let mut schedule = Schedule::new(bed, Preset::layout_scenario(), seed).await?;
    let killing = schedule.run(|| is_finished.load(Ordering::Relaxed));
    let (changed, killed) = futures::future::join(changing, killing).await;
    load.stop().await?;
    let (applied, took, sent) = changed?;
    killed?;
    let kills = schedule.injected.len();
    bed.healthy().await?;

    let name = step.name;
    let layout = bed.operator.json(&["layout", "show"]).await?;
    let roles = layout.get("roles").and_then(serde_json::Value::as_array).into_iter().flatten();
    let copies: u64 = roles.filter_map(|role| role.get("storedPartitions")?.as_u64()).sum();
    let partitions = copies / number(&layout, "/parameters/replicationFactor")?.max(1);
    let active_bytes: u64 = ctx.history.live_bytes(keys.prefix());
    // Estimate the minimum transfer: each moved partition replica holds `1 / partitions` of the data.
    let min_moved = (preloaded + active_bytes) * applied.moved_partitions / partitions.max(1);
    cx.measurements.seconds(format!("{name}: time"), took);
    cx.measurements.mib(format!("{name}: had to move"), min_moved);
    cx.measurements.mib(format!("{name}: moved"), sent);
    let requests = ctx.done.load(Ordering::Relaxed) - done_before;
    cx.measurements.add(format!("{name}: requests"), requests as f64, "");
    cx.measurements.add(format!("{name}: kills"), kills as f64, "");
    Ok(())
}

/// Reads and listings must all have been answered, by some gateway.
fn check_no_failed_reads(ctx: &WorkloadContext) -> Result<()> {
    let failures = ctx.failures.lock().clone();
    let reads: Vec<_> = failures
        .iter()
        .filter(|(kind, _)| ["get: ", "head: ", "list: "].iter().any(|start| kind.starts_with(start)))
        .collect();
    if reads.is_empty() { Ok(()) } else { bail!("reads failed: {reads:?}") }
}

/// Prints the remaining failures, which are writes through a killed gateway.
fn print_failed_writes(ctx: &WorkloadContext) {
    for (kind, failure) in ctx.failures.lock().iter() {
        println!("  {kind}: {failure:?}");
    }
}
