//! A crash test in rounds. Each round writes under load, kills all daemons at once, restarts them, and verifies all data.

use super::args::CrashArgs;
use crate::faults::{Fault, heal_until_serving};
use crate::history::Outcome;
use crate::report::duration_text;
use crate::testbed::{Load, Testbed, ensure_only_connection_errors, verify};
use crate::workload::{Keys, Mix};
use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(super) async fn run(setup: &mut Testbed, args: &CrashArgs) -> Result<String> {
    let (ctx, prefix) = setup.workload_context("rounds");
    let keys = Keys::new(&prefix, args.keys);
    let mut random = SmallRng::seed_from_u64(setup.seed);
    let bar = ProgressBar::new(u64::from(args.rounds));
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} round {pos}/{len} {msg} {elapsed}") {
        bar.set_style(style);
    }
    let (mut unknown_total, mut reads_total, mut writes_total) = (0, 0, 0);
    for round in 1..=args.rounds {
        let (begun, done_before) = (ctx.env.now(), ctx.done.load(Ordering::Relaxed));
        let load = Duration::from_millis(random.random_range(500..4_000));
        let seed = setup.seed.wrapping_add(u64::from(round) << 32);
        bar.set_message("writing");
        let clients = Load::start(&ctx, &keys, Mix::default(), args.clients, seed);
        tokio::time::sleep(load).await;
        let killed = Fault::KillAll.inject(setup).await;
        killed.and(clients.stop().await)?;
        // Gateways are killed first, so no error response can be due to dead storage nodes.
        ensure_only_connection_errors(&ctx).with_context(|| format!("round {round}"))?;
        // All daemons are dead, so a write with an unknown outcome can no longer take effect later.
        ctx.history.close_unknown(ctx.env.now());
        let snapshot = ctx.history.snapshot();
        let writes = snapshot.values().flat_map(|key| &key.writes);
        let unknown =
            writes.filter(|write| write.start >= begun && write.outcome == Outcome::Unknown).count();

        bar.set_message("restarting");
        let recovery = heal_until_serving(setup).await.with_context(|| format!("round {round}"))?;
        bar.set_message("verifying");
        let verified =
            verify(setup, &ctx, &keys, args.monotonic).await.with_context(|| format!("round {round}"))?;
        unknown_total += unknown;
        reads_total += verified.reads;
        writes_total += verified.writes;
        bar.inc(1);
        let line = format!(
            "round {round:>3}: {} requests in {}, killed; {unknown} writes unknown; healthy after {}; {} reads verified",
            ctx.done.load(Ordering::Relaxed) - done_before,
            duration_text(load),
            duration_text(recovery),
            verified.reads,
        );
        // Use `println!`, so that the line also appears when there is no terminal and the bar is hidden.
        bar.suspend(|| println!("{line}"));
    }
    bar.finish_and_clear();
    Ok(format!(
        "{} rounds, {writes_total} writes ({unknown_total} unknown at a kill), {reads_total} reads, no violation",
        args.rounds
    ))
}
