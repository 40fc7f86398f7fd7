//! The measurements that `measure`, `rehearse` and `soak` share, so that their reports can be compared. They are light enough for a store that is in use.

use super::engine::{self, LoadMode, Plan};
use super::latency::{LatencyOptions, Subject, measure_into};
use super::meter::Meter;
use super::op::Op;
use super::search::search_rate;
use super::series::{Sample, summary};
use super::shape::Shape;
use super::target::Target;
use super::work::{Kind, Scale, WorkloadGenerator};
use crate::report::chart::short;
use crate::report::document::{APPLICATION_QUESTION, Basis, TRAFFIC_QUESTION, Transfer, WanReport};
use crate::report::{Run, RunEvent};
use anyhow::{Context as _, Result};
use clap::Args;
use futures::future::try_join_all;
use hayloft_common::config::size::human_size;
use std::collections::BTreeMap;
use std::time::Duration;

const OPERATIONS: [&str; 8] = [
    "ListObjects",
    "PutObject",
    "GetObject",
    "HeadObject",
    "RemoveObject",
    "CopyObject",
    "UploadPart",
    "first byte, 1 MiB",
];
/// The objects of the mixed load, unless the user chooses.
pub(crate) const OBJECTS: u32 = 100;
const STREAMS: usize = 4;
/// A stream's objects grow from the first size to the second, so that the last one ends soon on a slow link.
const STREAM_SIZES: (u64, u64) = (256 << 10, 8 << 20);
const MAX_STREAM_OBJECTS: usize = 12;
const UPLOAD_TIME: Duration = Duration::from_secs(4);

/// The size of a survey.
#[derive(Debug, Args)]
pub(crate) struct Survey {
    /// Calls of each small operation.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    calls: u64,
    /// Requests per second of the mixed load.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) rate: u32,
    /// Objects of the mixed load. A few of them get most requests.
    #[arg(long, default_value_t = OBJECTS, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    objects: u32,
    #[command(flatten)]
    shape: Shape,
    /// Name of this run in reports.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) label: String,
}

impl Survey {
    /// The mixed load, with keys below `prefix`.
    pub(crate) fn workload(&self, prefix: &str) -> WorkloadGenerator {
        mixed_load(self.objects, prefix).with_shape(&self.shape)
    }

    /// Searches for the highest rate, if the user has given a bound.
    pub(crate) async fn search(&self, timeline: &Timeline, report: &mut WanReport) -> Result<()> {
        let Some(bound) = self.shape.latency_bound else { return Ok(()) };
        let Subject { name, target } = &timeline.subject;
        search_rate((name, target), &timeline.work, (self.rate.into(), bound), report).await
    }

    /// Measures single calls, and then the throughput.
    pub(crate) async fn run(
        &self,
        subject: &Subject,
        meter: Option<&Meter>,
        report: &mut WanReport,
    ) -> Result<()> {
        let only = OPERATIONS.map(str::to_owned);
        let options = LatencyOptions { calls: self.calls, large: false, only: &only, pause: Duration::ZERO };
        measure_into(
            &subject.target.env,
            std::slice::from_ref(subject),
            &options,
            meter,
            &mut report.operations,
        )
        .await?;
        for (size, suffix) in [("1 KiB", ""), ("1 MiB", " 1 MiB")] {
            let median = |name: &str| {
                let operation =
                    report.operations.iter().find(|operation| operation.name == format!("{name}{suffix}"))?;
                operation.stores.values().find(|stats| stats.calls > 0).map(|stats| short(stats.p50_ms))
            };
            if let Some((put, get)) = median("PutObject").zip(median("GetObject")) {
                report.answer(
                    APPLICATION_QUESTION,
                    Basis::Measured,
                    format!("Writing {size} takes {put} ms, and reading it {get} ms (medians)."),
                );
            }
        }
        describe_traffic(report);
        println!("measuring the throughput");
        let transfers = throughput(subject).await.context("cannot measure the throughput")?;
        let [up, down] = transfers.each_ref().map(Transfer::mb_per_second);
        report.answer(
            APPLICATION_QUESTION,
            Basis::Measured,
            format!(
                "{STREAMS} parallel transfers upload {} MB/s, and download {} MB/s.",
                short(up),
                short(down)
            ),
        );
        report.answer(
            APPLICATION_QUESTION,
            Basis::Extrapolated,
            format!("Uploading 100 GB takes {}.", transfer_time(100.0, up)),
        );
        report
            .method
            .push("The download reads what was just uploaded, so it may come from a cache.".to_owned());
        report.transfers.extend(transfers);
        Ok(())
    }
}

fn describe_traffic(report: &mut WanReport) {
    let bytes = |name: &str| {
        let operation = report.operations.iter().find(|operation| operation.name == name)?;
        Some(human_size(operation.stores.values().next()?.bytes_between_sites? as u64))
    };
    let names = ["PutObject 1 MiB", "GetObject 1 MiB", "GetObject 1 MiB, hot", "GetObject 64 KiB range"];
    if let [Some(put), Some(get), Some(hot), Some(range)] = names.map(bytes) {
        let text = format!(
            "Writing 1 MiB sends {put} between sites, reading it {get}, and reading it again {hot}. A range of 64 KiB sends {range}."
        );
        report.answer(TRAFFIC_QUESTION, Basis::Measured, text);
    }
}

pub(crate) fn mixed_load(objects: u32, prefix: &str) -> WorkloadGenerator {
    WorkloadGenerator::new(Kind::Mixed, Scale { objects, keys: 0, volumes: 0 }, prefix)
}

pub(crate) fn transfer_time(gb: f64, mb_per_second: f64) -> String {
    match gb * 1e3 / mb_per_second {
        ..120.0 => "under 2 minutes".to_owned(),
        seconds @ ..7_200.0 => format!("about {:.0} minutes", seconds / 60.0),
        seconds @ ..172_800.0 => format!("about {:.0} hours", seconds / 3_600.0),
        seconds => format!("about {:.0} days", seconds / 86_400.0),
    }
}

async fn throughput(Subject { name, target }: &Subject) -> Result<[Transfer; 2]> {
    let (env, began) = (&target.env, target.env.now());
    let upload = async |_| {
        let (mut objects, mut size) = (Vec::new(), STREAM_SIZES.0);
        while objects.len() < MAX_STREAM_OBJECTS && env.now() < began + UPLOAD_TIME {
            let key = target.s3.new_prefix("stream") + "object";
            Op::Put { key: key.clone(), size }.run(target).await?;
            objects.push((key, size));
            size = STREAM_SIZES.1.min(2 * size);
        }
        anyhow::Ok(objects)
    };
    let (streams, uploaded) = (try_join_all((0..STREAMS).map(upload)).await?, env.now());
    let download = async |objects: &Vec<(String, u64)>| {
        for (key, _) in objects {
            target.s3.get(key, |_| Ok(None)).await?;
        }
        anyhow::Ok(())
    };
    try_join_all(streams.iter().map(download)).await?;
    Ok([("upload", began, uploaded), ("download", uploaded, env.now())].map(|(direction, from, to)| {
        Transfer {
            store: name.clone(),
            name: direction.to_owned(),
            payload: streams.iter().flatten().map(|(_, size)| size).sum(),
            seconds: to.saturating_sub(from).as_secs_f64(),
            requests: streams.iter().flatten().count() as u64,
            ..Transfer::default()
        }
    }))
}

/// A mixed load at a fixed rate. It runs in periods, which the report shows end to end.
pub(crate) struct Timeline {
    subject: Subject,
    work: WorkloadGenerator,
    mode: LoadMode,
    pub(crate) length: Duration,
    pub(crate) samples: Vec<Sample>,
    errors: BTreeMap<String, u64>,
    marks: Vec<RunEvent>,
    bytes_between_sites: BTreeMap<&'static str, f64>,
}

impl Timeline {
    pub(crate) async fn prepare(
        name: &str,
        target: Target,
        work: WorkloadGenerator,
        rate: u32,
        meter: Option<&Meter>,
    ) -> Result<Self> {
        engine::fill(&Target { s3: target.s3.with_timeout(Duration::from_mins(2)), ..target.clone() }, &work)
            .await?;
        let bytes_between_sites = match meter {
            Some(meter) => meter.of_workload(&target, &work).await,
            None => BTreeMap::new(),
        };
        let (length, samples, errors, marks) = Default::default();
        Ok(Self {
            subject: Subject { name: name.to_owned(), target },
            work,
            mode: LoadMode::Open(rate.into()),
            length,
            samples,
            errors,
            marks,
            bytes_between_sites,
        })
    }

    /// Marks an event of the next period.
    pub(crate) fn mark(&mut self, after: Duration, text: String) {
        self.marks.push(RunEvent { at_s: (self.length + after).as_secs_f64(), text });
    }

    /// Runs one period. The times of its samples count from its start.
    pub(crate) async fn run(&mut self, measured: Duration) -> Result<Vec<Sample>> {
        let plan =
            Plan { load_mode: self.mode, warm_up: Duration::ZERO, measured, seed: self.length.as_secs() };
        let (samples, errors) = engine::run(&self.subject.target, &self.work, plan).await?;
        self.samples.extend(samples.iter().map(|sample| Sample { at: self.length + sample.at, ..*sample }));
        self.length += measured;
        for (kind, count) in errors {
            *self.errors.entry(kind).or_default() += count;
        }
        Ok(samples)
    }

    pub(crate) fn finish(mut self, report: &mut WanReport) -> Result<()> {
        if !self.length.is_zero() {
            self.marks.retain(|mark| mark.at_s < self.length.as_secs_f64());
            let (store, workload, pace) = (
                self.subject.name,
                if self.marks.is_empty() { "mixed" } else { "mixed+outages" }.to_owned(),
                self.mode.to_string(),
            );
            let mut run = Run {
                shape: self.work.describe_shape(),
                store,
                workload,
                pace,
                error_kinds: self.errors,
                marks: self.marks,
                ..summary(&self.samples, self.length)?
            };
            run.set_bytes_between_sites(&self.bytes_between_sites);
            report.runs.push(run);
        }
        Ok(())
    }
}
