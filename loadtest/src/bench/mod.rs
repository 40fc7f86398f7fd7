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
use crate::load::SideBySide;
use crate::report::{Machine, Report, Table, compare, save};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use hayloft_common::env::Env;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Options of `compare`.
#[derive(Debug, Args)]
pub struct CompareArgs {
    /// Baseline result.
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
    let (settings, pids) = args.settings()?;
    let s3 = S3::new(env.clone(), &settings)?;
    if s3.head_bucket().await.is_err() {
        s3.create_bucket().await.context("the bucket does not exist and cannot be created")?;
    }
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
    let result = cases::all(&meter, args, &mut report.cases).await;
    if !report.cases.is_empty() {
        let mut table = Table::new(crate::report::CASE_HEADERS.map(str::to_owned));
        for case in &report.cases {
            table.row(case.row());
        }
        println!("\n{table}");
    }
    save(args.json.as_deref(), &serde_json::to_string_pretty(&report)?)?;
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
    let read = |path: &Path| -> Result<Report> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("{} is not a result", path.display()))
    };
    let (first, second) = (read(first)?, read(second)?);
    if first.machine != second.machine {
        println!("warning: the two were measured on different machines");
    }
    println!("{}", compare(&first, &second));
    Ok(())
}
