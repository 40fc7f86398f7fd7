//! Conditional writes on a cluster of real processes: many clients race for one object through all gateways.
//!
//! Three parts. *Create*: in each round every client creates the same object (`If-None-Match: *`) with its own name in it; one
//! wins. *Counter*: clients count up a number by compare-and-swap (`If-Match`); at its end it is the number of
//! acknowledged increments. Both go on while zones are cut off, gateways killed and storage nodes restarted. *Hot key*: with
//! nothing wrong, how many increments of one object go through, and how evenly over the clients.
//!
//! An answer that is lost leaves an outcome unknown. It is resolved as users are told to (`deploy/docs/locks.md`): what was read
//! counts once a conditional write on top of it was acknowledged.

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
const REQUEST: Duration = Duration::from_secs(15);
/// Runs it, and says in the last line whether everything held.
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
    let result = all(&mut bed, args, seed).await;
    let result = bed.finish_with(result).await;
    verdict::of_test("race", seed, result, "one winner in each round, every increment counted")
}

async fn all(bed: &mut Testbed, args: &RaceArgs, seed: u64) -> Result<()> {
    let (site, prefix) = bed.site("race");
    let (answers, first) = Default::default();
    let shared = Shared { env: site.env, s3: site.s3.with_timeout(REQUEST), answers, first };
    let over = AtomicBool::new(args.no_faults);
    let mut faults = Schedule::new(bed, Preset::race(), seed).await?;
    let work = async {
        let created = create::run(&shared, &prefix, args).await;
        let counted = counter::run(&shared, &prefix, args).await;
        over.store(true, Ordering::Relaxed);
        (created, counted)
    };
    let ((created, counted), disturbed) = tokio::join!(work, faults.run(|| over.load(Ordering::Relaxed)));
    let injected = faults.counts();
    let healed = heal(bed).await;
    println!("faults: {}", list(&injected));
    println!("answers: {}", list(&*shared.answers.lock()));
    if let Err(error) = &disturbed {
        println!("the faults broke off: {error:#}");
    }
    let (created, counted) = (created?, counted?);
    disturbed?;
    healed?;
    bed.healthy().await?;
    create::verify(&shared, &prefix, &created).await?;
    shared.answers.lock().clear();
    let hot = counter::hot(&shared, &prefix, args).await?;
    println!("answers on the hot key: {}", list(&*shared.answers.lock()));
    for (kind, text) in &*shared.first.lock() {
        println!("first {kind}: {text}");
    }
    report(&created, &counted, &hot);
    hot.judge()
}

fn list<N: std::fmt::Display, C: std::fmt::Display>(counts: &BTreeMap<N, C>) -> String {
    counts.iter().map(|(name, count)| format!("{name}: {count}")).collect::<Vec<_>>().join(", ")
}

fn report(created: &create::Created, counted: &counter::Counted, hot: &counter::Hot) {
    let mut table = Table::new(["what", "figure"].map(str::to_owned));
    let mut row = |what: &str, figure: String| table.row(vec![what.to_owned(), figure]);
    row("rounds with exactly one winner", created.winners.len().to_string());
    row("  whose winner was told", created.told.to_string());
    row("  whose winner's answer was lost", (created.winners.len() - created.told).to_string());
    row("increments acknowledged", counted.acknowledged.to_string());
    row("  the counter says", counted.counter.to_string());
    row("  found out after a lost answer", counted.resolved.to_string());
    row("hot key: clients", hot.each.len().to_string());
    row("  increments/s", format!("{:.1}", hot.per_second()));
    row("  tries for each", format!("{:.2}", hot.tries_each()));
    let (min, median, max) = hot.spread();
    row("  increments of a client: min, median, max", format!("{min}, {median}, {max}"));
    row("  longest time without one", duration_text(hot.longest_gap));
    println!("{table}");
}
