//! Benchmarks two S3 endpoints in one run. Measurements alternate between them, so that machine noise affects both equally.

use super::latency::{LatencyOptions, Subject, measure};
use super::target::Target;
use super::work::{Kind, Scale, WorkloadGenerator};
use super::{LoadMode, Plan, engine, series};
use crate::client::{S3, Settings};
use crate::report::{Operation, Run, Table, ratio};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use hayloft_common::env::Env;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// The two endpoints and what is asked of them.
#[derive(Debug, Args)]
pub struct SideBySide {
    /// S3 endpoint A, such as http://127.0.0.1:3900, to be compared with B in one run.
    #[arg(long, requires_all = ["b", "a_key"])]
    pub a: Option<String>,
    /// S3 endpoint B: ratios are its results divided by A's.
    #[arg(long, requires_all = ["a", "b_key"])]
    b: Option<String>,
    /// Key of A, as ID:SECRET.
    #[arg(long, env = "HAYLOFT_COMPARE_A_KEY", hide_env_values = true)]
    a_key: Option<String>,
    /// Key of B, as ID:SECRET.
    #[arg(long, env = "HAYLOFT_COMPARE_B_KEY", hide_env_values = true)]
    b_key: Option<String>,
    /// Region of A.
    #[arg(long, default_value = "us-east-1")]
    a_region: String,
    /// Region of B.
    #[arg(long, default_value = "us-east-1")]
    b_region: String,
    /// Bucket, which must exist on both endpoints.
    #[arg(long, default_value = "bench")]
    bucket: String,
    /// Calls of each operation.
    #[arg(long, default_value_t = 100)]
    calls: u64,
    /// Only operations whose name contains one of these texts.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Rounds of the mixed load; each runs on both endpoints in turn.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds of each turn.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Clients of the mixed load.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Write the result here, as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Serialize)]
struct Outcome {
    a: String,
    b: String,
    operations: Vec<Operation>,
    runs: Vec<Run>,
}

impl SideBySide {
    fn settings(&self, url: Option<&String>, key: Option<&String>, region: &str) -> Result<Settings> {
        let (id, secret) =
            key.and_then(|key| key.split_once(':')).context("a key is written as ID:SECRET")?;
        Ok(Settings {
            endpoints: vec![url.context("both --a and --b are needed")?.clone()],
            access_key: id.to_owned(),
            secret_key: secret.to_owned(),
            region: region.to_owned(),
            bucket: self.bucket.clone(),
            sign_payload: false,
            ca_file: None,
            timeout: Duration::from_mins(1),
        })
    }
}

/// Measures both and prints the comparison.
pub async fn run(env: &Env, args: &SideBySide) -> Result<()> {
    if args.seconds <= 0.0 || args.clients == 0 {
        bail!("--seconds and --clients must be above 0");
    }
    let a = args.settings(args.a.as_ref(), args.a_key.as_ref(), &args.a_region)?;
    let b = args.settings(args.b.as_ref(), args.b_key.as_ref(), &args.b_region)?;
    let subjects = [("A", &a), ("B", &b)]
        .into_iter()
        .map(|(name, settings)| {
            let target = Target { env: env.clone(), s3: S3::new(env.clone(), settings)?, k2v: None };
            Ok(Subject { name: name.to_owned(), target })
        })
        .collect::<Result<Vec<_>>>()?;
    let options = LatencyOptions { calls: args.calls, large: false, only: &args.only, pause: Duration::ZERO };
    let operations = measure(env, &subjects, &options).await?;
    println!("\n{}", calls_table(&operations));
    let mut runs = Vec::new();
    let scale = Scale { objects: 500, keys: 1000, volumes: 1 };
    let plan = Plan {
        load_mode: LoadMode::Closed(args.clients),
        warm_up: Duration::from_secs_f64((args.seconds / 5.0).min(2.0)),
        measured: Duration::from_secs_f64(args.seconds),
        seed: 1,
    };
    let base = format!("compare-{:x}/", env.random_u64());
    let work = WorkloadGenerator::new(Kind::Mixed, scale, &base);
    if args.rounds > 0 {
        for subject in &subjects {
            engine::fill(&subject.target, &work).await?;
        }
    }
    for round in 0..args.rounds {
        for subject in &subjects {
            let plan = Plan { seed: round as u64, ..plan };
            let (samples, errors) = engine::run(&subject.target, &work, plan).await?;
            let mut run = series::summary(&samples, plan.measured)?;
            (run.store, run.workload) = (subject.name.clone(), format!("mixed {}", round + 1));
            (run.pace, run.error_kinds) = (plan.load_mode.to_string(), errors);
            let Run { store, ops_per_second, failed, .. } = &run;
            println!("{store} round {}: {ops_per_second:.1} requests/s, {failed} failed", round + 1);
            runs.push(run);
        }
    }
    if args.rounds > 0 {
        println!("\n{}", rounds_table(&runs));
    }
    if let Some(path) = &args.json {
        let outcome = Outcome { a: a.endpoints.concat(), b: b.endpoints.concat(), operations, runs };
        std::fs::write(path, serde_json::to_vec_pretty(&outcome)?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn calls_table(operations: &[Operation]) -> Table {
    let headers = ["ms", "mean A", "mean B", "B/A", "p99 A", "p99 B", "B/A", "errors A", "errors B"];
    let mut table = Table::new(headers.map(str::to_owned));
    for operation in operations {
        let (Some(a), Some(b)) = (operation.stores.get("A"), operation.stores.get("B")) else { continue };
        let mut row = vec![operation.name.clone()];
        for (a, b) in [(a.mean_ms, b.mean_ms), (a.p99_ms, b.p99_ms)] {
            row.extend([format!("{a:.2}"), format!("{b:.2}"), ratio(a, b)]);
        }
        row.extend([a.errors.to_string(), b.errors.to_string()]);
        table.row(row);
    }
    table
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

fn rounds_table(runs: &[Run]) -> Table {
    let mut table = Table::new(["mixed load, median of rounds", "A", "B", "B/A"].map(str::to_owned));
    let mut row = |name: &str, value: &dyn Fn(&Run) -> f64| {
        let median_of =
            |store: &str| median(runs.iter().filter(|run| run.store == store).map(value).collect());
        let (a, b) = (median_of("A"), median_of("B"));
        table.row(vec![name.to_owned(), format!("{a:.2}"), format!("{b:.2}"), ratio(a, b)]);
    };
    row("requests/s", &|run| run.ops_per_second);
    row("MB/s", &|run| run.mb_per_second);
    for operation in ["get", "put", "list"] {
        row(&format!("{operation} p99, ms"), &|run| {
            run.operations.get(operation).map_or(0.0, |stats| stats.p99_ms)
        });
    }
    row("failed requests", &|run| run.failed as f64);
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::LatencyStats;
    use std::collections::BTreeMap;

    #[test]
    fn ratios_are_b_to_a() {
        let stats = |mean_ms| LatencyStats { calls: 1, mean_ms, ..LatencyStats::default() };
        let stores = BTreeMap::from([("A".to_owned(), stats(10.0)), ("B".to_owned(), stats(5.0))]);
        let table = calls_table(&[Operation { name: "x".into(), budget: 1.0, stores }]).to_string();
        assert!(table.contains("×0.50"), "{table}");
        let run = |store: &str, ops_per_second| Run { store: store.into(), ops_per_second, ..Run::default() };
        let runs = [run("A", 1.0), run("A", 100.0), run("A", 10.0), run("B", 20.0)];
        assert!(rounds_table(&runs).to_string().contains("×2.00"), "the median of A is 10");
    }
}
