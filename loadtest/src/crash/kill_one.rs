//! Kills and restarts the storage nodes one at a time under load. No request may fail.
//!
//! Killing the next node also proves that the restarted one works: with three replicas and a quorum of two, requests then depend on it.

use super::args::CrashArgs;
use crate::faults::{Fault, heal};
use crate::testbed::{Load, Testbed, no_failures, verify};
use crate::workload::{Keys, Mix, WorkloadContext};
use anyhow::{Context as _, Result, bail};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The number of concurrent clients.
const CLIENTS: u64 = 64;

pub(super) async fn run(setup: &mut Testbed, args: &CrashArgs) -> Result<String> {
    let (ctx, prefix) = setup.workload_context("kill-one");
    let keys = Keys::new(&prefix, args.keys);
    let nodes = setup.processes.cluster.storage.len();
    if nodes < 3 {
        bail!("needs at least three storage nodes, there are {nodes}");
    }
    let load = Duration::from_secs(args.load_seconds);
    let mix = Mix { max_size: 1 << 20, multipart: 0, ..Mix::default() };
    let clients = Load::start(&ctx, &keys, mix, CLIENTS, setup.seed);
    let killed = kill_each(setup, &ctx, load).await;
    killed.and(clients.stop().await)?;
    no_failures(&ctx)?;
    let verified = verify(setup, &ctx, &keys, args.monotonic).await?;
    Ok(format!(
        "{nodes} nodes killed and restarted one by one, {} requests, none failed, {} reads verified",
        ctx.done.load(Ordering::Relaxed),
        verified.reads
    ))
}

async fn kill_each(setup: &mut Testbed, ctx: &WorkloadContext, load: Duration) -> Result<()> {
    for daemon in setup.processes.storage() {
        let name = setup.name(daemon)?;
        tokio::time::sleep(load).await;
        println!("  killing {name} after {} requests", ctx.done.load(Ordering::Relaxed));
        Fault::Kill(daemon).inject(setup).await?;
        tokio::time::sleep(load).await;
        no_failures(ctx).with_context(|| format!("while {name} was down"))?;
        heal(setup).await?;
        println!("  {name} is back after {} requests", ctx.done.load(Ordering::Relaxed));
    }
    tokio::time::sleep(load).await;
    no_failures(ctx).context("after all nodes were back")
}
