//! The `soak` command: a constant load on constant data, under which nothing should keep growing.

mod features;

use super::script;
use super::session::Session;
use super::store::Store;
use super::topology::Topology;
use crate::cluster::{disk_usage, usage_of};
use crate::interrupt::interruptible;
use crate::load::survey::{OBJECTS, Timeline, mixed_load};
use crate::report::chart::short;
use crate::report::document::{Basis, WanReport};
use crate::report::files::{Console, Output};
use crate::report::load::median;
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use features::Features;
use hayloft_common::config::size::parse_duration;
use hayloft_common::env::Env;
use std::path::PathBuf;
use std::time::Duration;

const QUESTION: &str = "Does anything grow?";
const ROUND: Duration = Duration::from_secs(20);
const ROUNDS_PER_CUT: u64 = 15;
const CUT: Duration = Duration::from_secs(8);
/// Every request is kept in memory for the report.
const MAX_REQUESTS: u64 = 20_000_000;
/// Tombstones and points need about half of this to reach their steady state.
const MIN_TIME_FOR_TRENDS: Duration = Duration::from_mins(20);
/// A smaller rise between the last two quarters of a run is noise.
const GROWTH_FACTOR: f64 = 1.1;
const WORKERS: &str = r#"
[workers]
block_grace = "20s"
takeover_delay = "20s"
tombstone_delay = "1m"
anti_entropy_interval = "1m"
promise_keep = "2m"
recovery_point_interval = "1m"
recovery_point_retention = "2m"
"#;

/// Options of `soak`.
#[derive(Debug, Args)]
pub struct SoakArgs {
    /// How long to run.
    #[arg(long, default_value = "1h", value_parser = parse_duration)]
    time: Duration,
    /// Requests per second.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Keep data and logs in this directory [default: a temporary one, which is removed if the run passes].
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Runs the command `soak`.
pub async fn soak(env: &Env, args: &SoakArgs) -> Result<()> {
    ensure!(args.time >= ROUND, "--time must be at least {ROUND:?}");
    ensure!(
        args.time.as_secs() <= MAX_REQUESTS / u64::from(args.rate),
        "that would be over {MAX_REQUESTS} requests: lower --time or --rate"
    );
    let (mut topology, files) =
        (Topology::load("homes-fibre")?, args.output.or_default("hayloft-soak.html")?);
    topology.coding = true;
    let needed = (1 << 30) + u64::from(args.rate) * 10_000_000;
    let mut session =
        Session::of_hayloft(env, &topology, ("soak", Console::Stdout), args.dir.as_deref(), WORKERS, needed)
            .await?;
    session.report.method.push(features::DESCRIPTION.to_owned());
    let mut timeline = interruptible(Box::pin(async {
        let (meter, target) = (session.measure_idle(env).await, session.stores[0].target(env, 1, ROUND)?);
        let work = mixed_load(OBJECTS, &target.s3.new_prefix("mixed"));
        Timeline::prepare("hayloft", target, work, args.rate, Some(&meter)).await
    }))
    .await?;
    let outcome = interruptible(Box::pin(run(env, &mut session, &mut timeline, args.time))).await;
    conclude(&mut session.report, &timeline);
    timeline.finish(&mut session.report)?;
    let report = session.stop(outcome.is_ok()).await?;
    files.write(&report).and(outcome)
}

async fn run(env: &Env, session: &mut Session, timeline: &mut Timeline, time: Duration) -> Result<()> {
    let Session { emulator, stores, report, .. } = session;
    let mut features = Features::enable(env, &stores[0], emulator.topology()).await?;
    let cut = script::parse(emulator.topology(), &["0s cut home3", "1s heal home3"].map(str::to_owned))?;
    let (deadline, mut failure) = (env.now() + time, Ok(()));
    sample(&stores[0], Duration::ZERO, report)?;
    for round in (0..).take_while(|_| env.now() < deadline) {
        let is_cut = round % ROUNDS_PER_CUT == ROUNDS_PER_CUT - 1;
        if is_cut {
            timeline.mark(Duration::ZERO, "cut".to_owned());
        } else if round == 1 {
            timeline.mark(Duration::ZERO, "rotation".to_owned());
            features.rotate_keys().await?;
        }
        let beside = async {
            if !is_cut {
                return features.round(round).await;
            }
            emulator.apply(&cut[0].action);
            tokio::time::sleep(CUT).await;
            emulator.apply(&cut[1].action);
            stores[0].operator()?.wait_until_healthy().await
        };
        let (samples, beside) = futures::future::join(timeline.run(ROUND), Box::pin(beside)).await;
        let failed = samples?.iter().filter(|sample| sample.failed).count();
        println!("{} of {} s: {failed} requests failed", timeline.length.as_secs(), time.as_secs());
        // One failure must not cost the rest of a long run.
        if let Err(error) = beside.with_context(|| format!("round {round} has failed")) {
            eprintln!("{error:#}");
            timeline.mark(Duration::ZERO, "failure".to_owned());
            failure = failure.and(Err(error));
        }
        sample(&stores[0], timeline.length, report)?;
    }
    failure.and(features.check().await)?;
    ensure!(
        timeline.samples.iter().all(|sample| !sample.failed),
        "requests have failed: see the report's errors"
    );
    Ok(())
}

fn sample(store: &Store, at: Duration, report: &mut WanReport) -> Result<()> {
    for daemon in &store.daemons {
        let pid = daemon.pid().context("a daemon was not started")?;
        let (memory_kib, descriptors) =
            (usage_of(pid)?.rss_kib, std::fs::read_dir(format!("/proc/{pid}/fd"))?.count());
        ensure!(memory_kib > 0, "{} has ended: see its log", daemon.name);
        let mut values =
            vec![("memory in MiB", memory_kib as f64 / 1024.0), ("descriptors", descriptors as f64)];
        if let Some(node) =
            store.operator()?.nodes.get(&daemon.host).filter(|_| daemon.name.starts_with("storage "))
        {
            let disks = [
                ("data disk in MB", node.data.clone()),
                ("metadata disk in MB", node.data.with_file_name("meta")),
            ];
            values.extend(disks.map(|(name, dir)| (name, disk_usage(&dir) as f64 / 1e6)));
        }
        for (name, value) in values {
            report
                .resources
                .entry(daemon.name.clone())
                .or_default()
                .entry(name.to_owned())
                .or_default()
                .push((at.as_secs_f64(), value));
        }
    }
    Ok(())
}

/// The medians of the last three quarters, if they keep rising. The first quarter is the warm-up.
fn growth(values: &[f64]) -> Option<[f64; 3]> {
    let [second, third, last] = [1, 2, 3]
        .map(|quarter| median(values[values.len() * quarter / 4..values.len() * (quarter + 1) / 4].to_vec()));
    (third > second && last > third * GROWTH_FACTOR).then_some([second, third, last])
}

fn conclude(report: &mut WanReport, timeline: &Timeline) {
    if timeline.length < MIN_TIME_FOR_TRENDS {
        return report.answer(
            QUESTION,
            Basis::Measured,
            "The run is too short to tell: trends need 20 minutes.".to_owned(),
        );
    }
    let mut all: Vec<(String, Vec<f64>)> = vec![(
        "Latency in ms".to_owned(),
        timeline.samples.iter().map(|sample| sample.took.as_secs_f64() * 1e3).collect(),
    )];
    for (process, quantities) in &report.resources {
        all.extend(quantities.iter().map(|(name, samples)| {
            (format!("{process}, {name}"), samples.iter().map(|(_, value)| *value).collect())
        }));
    }
    let rising: Vec<_> = all
        .iter()
        .filter_map(|(name, values)| Some(format!("{name}: {}.", growth(values)?.map(short).join(", then "))))
        .collect();
    let summary = format!(
        "{} of {} quantities keep rising, by their medians in the last three quarters of the run.",
        rising.len(),
        all.len()
    );
    for text in [summary].into_iter().chain(rising) {
        report.answer(QUESTION, Basis::Measured, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leak_grows_but_a_cache_and_a_sawtooth_do_not() {
        let grows =
            |value: fn(u32) -> u32| growth(&(0..200).map(value).map(f64::from).collect::<Vec<_>>()).is_some();
        assert_eq!([grows(|at| 100 + at), grows(|at| at.min(90)), grows(|at| at % 10)], [true, false, false]);
    }
}
