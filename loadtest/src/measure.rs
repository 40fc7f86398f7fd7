//! The `measure` command: a light survey of any live S3 endpoint.

use crate::client::scratch::{Scratch, explain};
use crate::client::{S3, Settings};
use crate::interrupt::interruptible;
use crate::load::survey::{Survey, Timeline};
use crate::load::{Subject, Target};
use crate::report::document::WanReport;
use crate::report::files::Output;
use crate::report::printable;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use hayloft_common::config::size::parse_duration;
use hayloft_common::env::Env;
use std::path::PathBuf;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Options of `measure`.
#[derive(Debug, Args)]
pub struct MeasureArgs {
    /// S3 endpoint, such as http://127.0.0.1:3900.
    #[arg(long, env = "AWS_ENDPOINT_URL", hide_env_values = true)]
    endpoint: String,
    /// Access key.
    #[arg(long, env = "AWS_ACCESS_KEY_ID")]
    access_key: String,
    /// Secret key; other users can see it in the process list, so prefer the variable.
    #[arg(long, env = "AWS_SECRET_ACCESS_KEY", hide_env_values = true)]
    secret_key: String,
    /// Region to sign for.
    #[arg(long, env = "AWS_REGION", default_value = "us-east-1")]
    region: String,
    /// An existing bucket, of which only a new prefix is used [default: a temporary bucket].
    #[arg(long)]
    bucket: Option<String>,
    /// Certificates to trust besides the system's (PEM).
    #[arg(long, env = "AWS_CA_BUNDLE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// The round trip between the store's sites, as the unit R [default: the round trip to the endpoint].
    #[arg(long, value_name = "MS")]
    round_trip: Option<f64>,
    /// Seconds of mixed load.
    #[arg(long, default_value_t = 15)]
    seconds: u32,
    /// Stop after this time, clean up, and report what was measured.
    #[arg(long, default_value = "5m", value_name = "TIME", value_parser = parse_duration)]
    time_limit: Duration,
    #[command(flatten)]
    survey: Survey,
    #[command(flatten)]
    output: Output,
}

/// Runs the command `measure`.
pub async fn run(env: &Env, args: &MeasureArgs) -> Result<()> {
    ensure!(
        args.round_trip.is_none_or(|ms| (0.001..1e6).contains(&ms)),
        "--round-trip must be a positive number of milliseconds"
    );
    let output = args.output.or_default("hayloft-measurement.html")?;
    let settings = Settings {
        endpoints: vec![args.endpoint.trim().to_owned()],
        access_key: args.access_key.trim().to_owned(),
        secret_key: args.secret_key.trim().to_owned(),
        region: args.region.trim().to_owned(),
        bucket: args.bucket.clone().unwrap_or_else(|| format!("hayloft-loadtest-{:x}", env.random_u64())),
        sign_payload: false,
        ca_file: args.ca_file.clone(),
        timeout: REQUEST_TIMEOUT,
    };
    let is_name = settings.bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
        && settings.bucket.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    ensure!(is_name, "--bucket takes only a bucket's name, without s3:// or a path");
    let s3 = S3::new(env.clone(), &settings)?;
    if args.bucket.is_none() {
        s3.create_bucket().await.map_err(explain).context("cannot create a temporary bucket")?;
    }
    let mut report = WanReport {
        label: args.survey.label.clone(),
        ..WanReport::begin(env, "measure", args.endpoint.trim())
    };
    let measured = run_in_bucket(env, args, s3.clone(), &mut report).await;
    // All is removed before anything is printed, which fails once the terminal has closed.
    let removed = if args.bucket.is_none() { s3.delete_bucket().await } else { Ok(()) };
    if measured.is_ok() || !report.operations.is_empty() {
        output.write(&report)?;
    }
    if let Err(error) = &removed {
        eprintln!(
            "the bucket {} is left, so delete it yourself: {}",
            settings.bucket,
            printable(&error.to_string())
        );
    }
    measured.and(removed.context("the cleanup has failed"))?;
    println!("all test data is removed");
    ensure!(!report.has_errors(), "requests have failed: see the report's errors");
    Ok(())
}

async fn run_in_bucket(env: &Env, args: &MeasureArgs, s3: S3, report: &mut WanReport) -> Result<()> {
    let (round_trip_ms, origin) = match args.round_trip {
        Some(ms) => (ms, "R is the round trip between the store's sites, as given with --round-trip."),
        None => (
            s3.round_trip().await.map_err(explain)?.as_secs_f64() * 1e3,
            "R is the time of a TCP handshake with the endpoint. For the round trip between its sites, pass --round-trip.",
        ),
    };
    (report.round_trip_ms, report.method) = (round_trip_ms, vec![origin.to_owned()]);
    let scratch = Scratch::open(s3).await?;
    println!("using {}", scratch.place());
    let subject = Subject {
        name: "endpoint".to_owned(),
        target: Target { env: env.clone(), s3: scratch.s3.clone(), k2v: None },
    };
    let measure = Box::pin(async {
        args.survey.run(&subject, None, report).await?;
        println!("mixed load for {} s", args.seconds);
        let work = args.survey.workload(&subject.target.s3.new_prefix("mixed"));
        let mut timeline =
            Timeline::prepare(&subject.name, subject.target.clone(), work, args.survey.rate, None).await?;
        timeline.run(Duration::from_secs(args.seconds.into())).await?;
        let searched = args.survey.search(&timeline, report).await;
        timeline.finish(report).and(searched)
    });
    let measured = interruptible(async {
        tokio::time::timeout(args.time_limit, measure)
            .await
            .ok()
            .context("the run has reached its --time-limit: raise that, or lower --calls")?
    })
    .await;
    report.end(measured.is_ok());
    scratch.close().await.and(measured)
}
