//! Conditional writes on a cluster of real processes: many clients race for one object through all gateways.
//!
//! There are three phases. *Create*: in each round, all clients create the same object (`If-None-Match: *`) with their own name in it, and one must
//! win. *Counter*: clients increment a number by compare-and-swap (`If-Match`), which must end at the number of acknowledged increments. Both run
//! while zones are cut off, gateways killed and storage nodes restarted. *Hot key*: the throughput and fairness of increments, without faults.
//!
//! An unknown outcome is resolved as `deploy/docs/locks.md` advises: a read is trusted once a write conditional on it is acknowledged.

mod counter;
mod create;
mod shared;

pub use shared::RaceArgs;

use crate::faults::{Preset, Schedule, heal, verdict};
use crate::report::{Table, duration_text};
use crate::testbed::{Shape, Testbed, TestbedArgs};
use anyhow::Result;
use hayloft_common::env::Env;
use shared::Shared;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Runs the test. The last line of output is the verdict.
pub async fn run(env: &Env, args: &RaceArgs) -> Result<()> {
    let seed = args.testbed.pick_seed(env);
    println!("race, seed {seed}");
    let shape = Shape {
        storage: Some(3),
        zones: Some(3),
        gateways: 3,
        replication: Some(3),
        links: true,
        ..Shape::default()
    };
    let TestbedArgs { programs, dir, .. } = &args.testbed;
    let mut bed = Testbed::start(env, programs, dir.as_deref(), &shape, seed, Duration::from_mins(3)).await?;
    let result = run_phases(&mut bed, args, seed).await;
    let result = bed.finish_with(result).await;
    verdict::of_test("race", seed, result, "one winner in each round, every increment counted")
}

async fn run_phases(bed: &mut Testbed, args: &RaceArgs, seed: u64) -> Result<()> {
    let (ctx, prefix) = bed.workload_context("race");
    let (responses, first_errors) = Default::default();
    let shared = Shared { env: ctx.env, s3: ctx.s3.with_timeout(REQUEST_TIMEOUT), responses, first_errors };
    let is_over = AtomicBool::new(args.no_faults);
    let mut faults = Schedule::new(bed, Preset::race(), seed).await?;
    let work = async {
        let created = create::run(&shared, &prefix, args).await;
        let counted = counter::run(&shared, &prefix, args).await;
        is_over.store(true, Ordering::Relaxed);
        (created, counted)
    };
    let ((created, counted), fault_result) =
        tokio::join!(work, faults.run(|| is_over.load(Ordering::Relaxed)));
    let injected = faults.counts();
    let healed = heal(bed).await;
    println!("faults: {}", format_counts(&injected));
    println!("answers: {}", format_counts(&*shared.responses.lock()));
    if let Err(error) = &fault_result {
        println!("fault injection failed: {error:#}");
    }
    let (created, counted) = (created?, counted?);
    fault_result?;
    healed?;
    bed.healthy().await?;
    create::verify(&shared, &prefix, &created).await?;
    shared.responses.lock().clear();
    let hot = counter::hot(&shared, &prefix, args).await?;
    println!("answers on the hot key: {}", format_counts(&*shared.responses.lock()));
    for (kind, text) in &*shared.first_errors.lock() {
        println!("first {kind}: {text}");
    }
    report(&created, &counted, &hot);
    hot.check_progress()
}

fn format_counts<N: std::fmt::Display, C: std::fmt::Display>(counts: &BTreeMap<N, C>) -> String {
    counts.iter().map(|(name, count)| format!("{name}: {count}")).collect::<Vec<_>>().join(", ")
}

fn report(created: &create::Created, counted: &counter::CounterResult, hot: &counter::HotKeyResult) {
    let mut table = Table::new(["measurement", "result"].map(str::to_owned));
    let mut row = |label: &str, value: String| table.row(vec![label.to_owned(), value]);
    row("rounds with exactly one winner", created.winners.len().to_string());
    row("  whose winner was acknowledged", created.acked.to_string());
    row("  whose winner's answer was lost", (created.winners.len() - created.acked).to_string());
    row("increments acknowledged", counted.acknowledged.to_string());
    row("  final counter value", counted.counter.to_string());
    row("  resolved after a lost response", counted.resolved.to_string());
    row("hot key: clients", hot.per_client.len().to_string());
    row("  increments/s", format!("{:.1}", hot.per_second()));
    row("  attempts per increment", format!("{:.2}", hot.mean_attempts()));
    let (min, median, max) = hot.spread();
    row("  increments of a client: min, median, max", format!("{min}, {median}, {max}"));
    row("  longest time without one", duration_text(hot.longest_gap));
    println!("{table}");
}
