//! Benchmarks of any S3 endpoint (small objects, throughput, listing) and K2V endpoint (items, batches, polls).
//!
//! Closed loop: N clients, each sending its next request when the last was answered. Each case warms up, then runs
//! for a fixed time or number of operations. CPU time and memory of the server's processes are read from /proc
//! where their process ids are known.

mod args;
mod cases;
pub(crate) mod k2v;
mod measure;
mod scope;
pub mod writes;

pub use args::BenchArgs;
pub(crate) use cases::Group;
pub(crate) use measure::Meter;
pub use scope::Scope;

use crate::client::S3;
use crate::client::scratch::{Scratch, explain};
use crate::interrupt::interruptible;
use crate::load::SideBySide;
use crate::report::document::WanReport;
use crate::report::{Machine, Report, cases_table, compare, comparison, differences, files};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use hayloft_common::env::Env;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Options of `compare`.
#[derive(Debug, Args)]
pub struct CompareArgs {
    /// Baseline result, as JSON or as a page.
    #[arg(required_unless_present = "a", conflicts_with = "a")]
    first: Option<PathBuf>,
    /// Result to compare: ratios are its values divided by the baseline's.
    #[arg(required_unless_present = "a")]
    second: Option<PathBuf>,
    #[command(flatten)]
    live: SideBySide,
}

/// Runs the benchmark, prints its table, writes its JSON.
pub async fn run(env: &Env, args: &BenchArgs) -> Result<()> {
    args.scope.check()?;
    args.output.check()?;
    let (settings, pids) = args.settings()?;
    let s3 = S3::new(env.clone(), &settings)?;
    if s3.head_bucket().await.is_err() {
        s3.create_bucket().await.map_err(explain).context("the bucket can be neither opened nor created")?;
    }
    let scratch = if args.scope.keep { None } else { Some(Scratch::open(s3.clone()).await?) };
    let s3 = scratch.as_ref().map_or(s3, |scratch| scratch.s3.clone());
    let mut roles: BTreeMap<String, Vec<String>> = BTreeMap::new();
    roles.insert("client".into(), vec!["self".into()]);
    for (role, pid) in pids {
        roles.entry(role).or_default().push(pid.to_string());
    }
    let now = i64::try_from(env.wall_micros()).context("clock out of range")?;
    let machine = Machine::detect();
    let Machine { cores, cpu, memory_mib, kernel } = &machine;
    let label = if args.label.is_empty() { "bench" } else { &args.label };
    println!("{label} {}: {cores} cores ({cpu}), {memory_mib} MiB, {kernel}", settings.endpoints.join(" "));
    let mut report = Report {
        label: args.label.clone(),
        date: jiff::Timestamp::from_microsecond(now)?.to_string(),
        machine,
        endpoints: settings.endpoints.clone(),
        cases: Vec::new(),
    };
    let meter = Meter::new(String::new(), env.clone(), s3, roles);
    let result = interruptible(Box::pin(cases::all(&meter, args, &mut report.cases))).await;
    let cleared = futures::future::OptionFuture::from(scratch.map(Scratch::close)).await.transpose();
    println!("\n{}", cases_table(&report.cases));
    cleared.and(args.output.write(&report))?;
    result?;
    let errors: u64 = report.cases.iter().map(|case| case.errors).sum();
    if errors > 0 {
        bail!("{errors} requests failed: see the table and error_kinds in the JSON");
    }
    Ok(())
}

/// Prints the comparison of two results, or measures two endpoints side by side.
pub async fn run_compare(env: &Env, args: &CompareArgs) -> Result<()> {
    let (Some(first), Some(second)) = (&args.first, &args.second) else {
        return crate::load::compare(env, &args.live).await;
    };
    let reports = [files::read(first)?, files::read(second)?];
    match differences(&reports) {
        table if table.is_empty() => println!("The reports record the same conditions.\n"),
        table => println!("How the runs differ:\n{}\n", table.records()),
    }
    if reports[0].machine != reports[1].machine {
        println!("warning: the two were measured on different machines");
    }
    for report in reports.iter().filter(|report| report.is_incomplete || report.has_errors()) {
        println!(
            "warning: {} has ended early or has failed requests; latencies count only the successful ones",
            crate::report::printable(&report.label)
        );
    }
    let as_bench = |report: &WanReport| {
        let cases = report.benchmarks.values().next().filter(|_| report.benchmarks.len() == 1)?.clone();
        Some(Report { label: report.label.clone(), cases, ..Report::default() })
    };
    match reports.each_ref().map(as_bench) {
        [Some(first), Some(second)] => println!("{}", compare(&first, &second)),
        _ if comparison(&reports).is_empty() => println!("these runs have no measurement in common"),
        _ => println!("{}", comparison(&reports)),
    }
    args.live.output.html.as_deref().map_or(Ok(()), |path| files::save_page(path, &reports))
}
