//! Benchmarks two S3 endpoints in one run. Measurements alternate between them, so that machine noise affects both equally.

use super::latency::{LatencyOptions, Subject, measure_into};
use super::target::Target;
use super::work::{Kind, Scale, WorkloadGenerator};
use super::{LoadMode, Plan, engine, series};
use crate::client::scratch::Scratch;
use crate::client::{S3, Settings};
use crate::interrupt::interruptible;
use crate::report::document::WanReport;
use crate::report::files::Output;
use crate::report::{Run, comparison};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use hayloft_common::env::Env;
use serde::Serialize;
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
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Serialize)]
struct Outcome {
    a: String,
    b: String,
    #[serde(flatten)]
    report: WanReport,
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
    args.output.check()?;
    let first = Scratch::open(S3::new(env.clone(), &a)?).await.context("A")?;
    let second = Scratch::open(S3::new(env.clone(), &b)?).await.context("B")?;
    let subjects = [("A", &first), ("B", &second)].map(|(name, scratch)| Subject {
        name: name.to_owned(),
        target: Target { env: env.clone(), s3: scratch.s3.clone(), k2v: None },
    });
    let (a, b) = (a.endpoints.concat(), b.endpoints.concat());
    let mut report = WanReport::begin(env, "compare", &format!("{a} (A) and {b} (B)"));
    let measured = interruptible(Box::pin(alternate(env, args, &subjects, &mut report))).await;
    let (first, second) = futures::future::join(first.close(), second.close()).await;
    report.end(measured.is_ok());
    println!(
        "\n{}\n{}\n{}",
        report.latency_table(),
        report.runs_table(),
        comparison(std::slice::from_ref(&report))
    );
    args.output.write(&Outcome { a, b, report }).and(first).and(second).and(measured)
}

async fn alternate(
    env: &Env,
    args: &SideBySide,
    subjects: &[Subject; 2],
    report: &mut WanReport,
) -> Result<()> {
    let options = LatencyOptions { calls: args.calls, large: false, only: &args.only, pause: Duration::ZERO };
    measure_into(env, subjects, &options, None, &mut report.operations).await?;
    let scale = Scale { objects: 500, keys: 1000, volumes: 1 };
    let plan = Plan {
        load_mode: LoadMode::Closed(args.clients),
        warm_up: Duration::from_secs_f64((args.seconds / 5.0).min(2.0)),
        measured: Duration::from_secs_f64(args.seconds),
        seed: 1,
    };
    let loads = subjects.each_ref().map(|subject| {
        (subject, WorkloadGenerator::new(Kind::Mixed, scale, &subject.target.s3.new_prefix("mixed")))
    });
    for (subject, work) in loads.iter().filter(|_| args.rounds > 0) {
        engine::fill(&subject.target, work).await?;
    }
    for round in 0..args.rounds {
        for (subject, work) in &loads {
            let plan = Plan { seed: round as u64, ..plan };
            let (samples, errors) = engine::run(&subject.target, work, plan).await?;
            let mut run = series::summary(&samples, plan.measured)?;
            (run.store, run.workload) = (subject.name.clone(), format!("mixed {}", round + 1));
            (run.pace, run.error_kinds) = (plan.load_mode.to_string(), errors);
            let Run { store, ops_per_second, failed, .. } = &run;
            println!("{store} round {}: {ops_per_second:.1} requests/s, {failed} failed", round + 1);
            report.runs.push(run);
        }
    }
    Ok(())
}
