//! Measures the latency of each S3 and K2V operation with sequential calls. The operations extend those of Garage's published latency
//! chart.
//!
//! Stores alternate call by call, so that machine noise affects them equally. A few unmeasured calls first warm up connections and caches. Latency is
//! measured at the client, from the request to the last byte of the response (or its first byte, where the name says so).

use super::meter::{MAX_CALLS, Meter};
use super::op::measure_poll_wakeup;
use super::target::Target;
use crate::client::{Content, Error, K2v, Payload, S3};
use crate::report::{LatencyStats, Operation};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::time::Duration;

/// Unmeasured warm-up calls.
const WARM_UP_CALLS: u64 = 3;
/// An object size that both Hayloft and Garage keep inline in their metadata.
const INLINE_SIZE: u64 = 1 << 10;
/// An object size that is stored in blocks.
const BLOCK_OBJECT_SIZE: u64 = 64 << 10;
/// The object that is read in consecutive ranges.
const RANGED_OBJECT_SIZE: u64 = 4 << 20;
/// Keys in a listing and in a batch deletion.
const BATCH_KEYS: u64 = 100;
/// Objects written at a time before an operation is measured.
const PRELOAD_CONCURRENCY: usize = 16;
/// The pause between preparing and measuring, for background work to finish.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Bytes of an item's value.
const VALUE_SIZE: usize = 256;
/// The histogram's upper bound, in microseconds.
const MAX_LATENCY_US: u64 = 600_000_000;

/// An operation to measure. Numbers are object sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    ListBuckets,
    ListObjects,
    Put(u64),
    Get(u64),
    /// Reads the same object each time.
    GetHot(u64),
    /// Reads consecutive ranges of one object.
    GetRange(u64),
    Head,
    Remove,
    DeleteMany,
    Copy,
    CreateUpload,
    UploadPart,
    CompleteUpload,
    FirstByte(u64),
    ItemPut,
    ItemGet,
    ItemPoll,
}

impl Kind {
    fn is_k2v(self) -> bool {
        matches!(self, Self::ItemPut | Self::ItemGet | Self::ItemPoll)
    }
}

/// The operations: name, kind, percentage of the requested calls, and the design's budget in round trips (without transfer time).
const OPERATIONS: [(&str, Kind, u64, f64); 23] = [
    ("ListBuckets", Kind::ListBuckets, 100, 1.0),
    ("ListObjects", Kind::ListObjects, 100, 1.0),
    ("PutObject", Kind::Put(INLINE_SIZE), 100, 1.0),
    ("GetObject", Kind::Get(INLINE_SIZE), 100, 1.0),
    ("HeadObject", Kind::Head, 100, 1.0),
    ("RemoveObject", Kind::Remove, 100, 1.0),
    ("PutObject 16 KiB", Kind::Put(16 << 10), 30, 1.0),
    ("PutObject 64 KiB", Kind::Put(BLOCK_OBJECT_SIZE), 30, 1.0),
    ("GetObject 64 KiB", Kind::Get(BLOCK_OBJECT_SIZE), 30, 1.0),
    ("PutObject 1 MiB", Kind::Put(1 << 20), 30, 1.0),
    ("GetObject 1 MiB", Kind::Get(1 << 20), 30, 1.0),
    ("GetObject 1 MiB, hot", Kind::GetHot(1 << 20), 30, 1.0),
    ("GetObject 64 KiB range", Kind::GetRange(BLOCK_OBJECT_SIZE), 50, 1.0),
    ("CopyObject", Kind::Copy, 30, 2.0),
    ("DeleteObjects ×100", Kind::DeleteMany, 5, 1.0),
    ("CreateMultipartUpload", Kind::CreateUpload, 30, 1.0),
    ("UploadPart 64 KiB", Kind::UploadPart, 30, 2.0),
    ("CompleteMultipartUpload", Kind::CompleteUpload, 30, 2.0),
    ("K2V InsertItem", Kind::ItemPut, 100, 1.0),
    ("K2V ReadItem", Kind::ItemGet, 100, 1.0),
    ("K2V PollItem, from write", Kind::ItemPoll, 30, 1.0),
    ("first byte, 1 MiB", Kind::FirstByte(1 << 20), 20, 1.0),
    ("first byte, 10 MiB", Kind::FirstByte(10 << 20), 10, 1.0),
];
/// Optional, because large objects take long on slow links.
const LARGE_OBJECT_OPERATION: (&str, Kind, u64, f64) =
    ("first byte, 100 MiB", Kind::FirstByte(100 << 20), 5, 1.0);

/// A store under test.
pub struct Subject {
    pub name: String,
    pub target: Target,
}

/// The options of a latency measurement.
pub struct LatencyOptions<'a> {
    /// The number of calls per operation. Expensive operations run only a percentage of them.
    pub calls: u64,
    /// Whether to include large objects.
    pub large: bool,
    /// Measures only operations whose name contains one of these strings. Empty selects all.
    pub only: &'a [String],
    /// The pause before each call, as in interactive use. Idle connections may have to repeat TCP slow start.
    pub pause: Duration,
}

/// Runs one operation against one store.
pub(super) struct OperationRunner<'a> {
    pub(super) env: &'a Env,
    pub(super) s3: &'a S3,
    pub(super) k2v: Option<&'a K2v>,
    pub(super) kind: Kind,
    pub(super) prefix: &'a str,
}

impl OperationRunner<'_> {
    fn key(&self, index: u64) -> String {
        format!("{}{index:06}", self.prefix)
    }

    async fn put(&self, index: u64, size: u64) -> Result<(), Error> {
        let key = self.key(index);
        self.s3.put(&key, Payload::whole(Content::of(&key, 1, size)), &[]).await.map(|_| ())
    }

    async fn part(&self, index: u64, upload: &str) -> Result<String, Error> {
        let key = self.key(index);
        let payload = Payload::whole(Content::of(&key, 1, BLOCK_OBJECT_SIZE));
        self.s3.upload_part(&key, upload, 1, payload).await
    }

    fn batch_keys(&self, index: u64) -> impl Iterator<Item = String> + use<> {
        let key = self.key(index);
        (0..BATCH_KEYS).map(move |number| format!("{key}-{number}"))
    }

    fn k2v(&self) -> Result<&K2v, Error> {
        self.k2v.ok_or_else(|| Error::Request("no K2V endpoint".into()))
    }

    /// Partition key and sort key of an item.
    fn item(&self, index: u64) -> (String, String) {
        (self.prefix.replace('/', "-"), format!("{index:06}"))
    }

    /// Creates the data that `count` calls need, without measuring.
    pub(super) async fn prepare(&self, count: u64) -> Result<(), Error> {
        let puts: Vec<(String, u64)> = match self.kind {
            Kind::ListObjects => (0..BATCH_KEYS).map(|index| (self.key(index), 16)).collect(),
            Kind::FirstByte(size) | Kind::GetHot(size) => vec![(self.key(0), size)],
            Kind::GetRange(_) => vec![(self.key(0), RANGED_OBJECT_SIZE)],
            Kind::Get(size) => (0..count).map(|index| (self.key(index), size)).collect(),
            Kind::Head | Kind::Remove | Kind::Copy => {
                (0..count).map(|index| (self.key(index), INLINE_SIZE)).collect()
            }
            Kind::DeleteMany => {
                (0..count).flat_map(|index| self.batch_keys(index)).map(|key| (key, 16)).collect()
            }
            _ => Vec::new(),
        };
        if matches!(self.kind, Kind::ItemGet | Kind::ItemPoll) {
            for index in 0..count {
                let (partition, sort) = self.item(index);
                self.k2v()?.insert(&partition, &sort, None, vec![7; VALUE_SIZE]).await?;
            }
        }
        // Large objects go one by one, so that none times out on a slow link.
        let concurrency =
            if puts.iter().any(|(_, size)| *size > BLOCK_OBJECT_SIZE) { 1 } else { PRELOAD_CONCURRENCY };
        for batch in puts.chunks(concurrency) {
            let puts = batch.iter().map(|(key, size)| async move {
                self.s3.put(key, Payload::whole(Content::of(key, 1, *size)), &[]).await
            });
            futures::future::try_join_all(puts).await?;
        }
        Ok(())
    }

    /// Does one call; returns how long it took.
    pub(super) async fn call(&self, index: u64) -> Result<Duration, Error> {
        let (s3, key, (partition, sort)) = (self.s3, self.key(index), self.item(index));
        // Per-call setup is not measured.
        let mut upload = String::new();
        let mut parts = Vec::new();
        let batch_keys: Vec<String> =
            if self.kind == Kind::DeleteMany { self.batch_keys(index).collect() } else { Vec::new() };
        match self.kind {
            Kind::UploadPart => upload = s3.create_upload(&key, &[]).await?,
            Kind::CompleteUpload => {
                upload = s3.create_upload(&key, &[]).await?;
                parts.push((1, self.part(index, &upload).await?));
            }
            _ => {}
        }
        let start = self.env.now();
        match self.kind {
            Kind::ListBuckets => s3.list_buckets().await.map(|_| ())?,
            Kind::ListObjects => {
                let listed = s3.list_page(self.prefix, None, None, 1000).await?.contents.len() as u64;
                if listed != BATCH_KEYS {
                    return Err(Error::WrongContent(format!("{listed} of {BATCH_KEYS} keys listed")));
                }
            }
            Kind::Put(size) => self.put(index, size).await?,
            Kind::Get(size) => {
                let content = Content::of(&key, 1, size);
                s3.get(&key, |_| Ok(Some(content))).await.map(|_| ())?;
            }
            Kind::GetHot(size) => {
                let key = self.key(0);
                s3.get(&key, |_| Ok(Some(Content::of(&key, 1, size)))).await.map(|_| ())?;
            }
            Kind::GetRange(len) => {
                let (key, from) = (self.key(0), index * len % RANGED_OBJECT_SIZE);
                let content = Content::of(&key, 1, RANGED_OBJECT_SIZE);
                s3.get_range(&key, from..from + len, Some(content)).await.map(|_| ())?;
            }
            Kind::Head => s3.head(&key).await.map(|_| ())?,
            Kind::Remove => s3.delete(&key).await?,
            Kind::DeleteMany => s3.delete_objects(&batch_keys).await?,
            Kind::Copy => s3.copy(&key, &format!("{key}-copy")).await?,
            Kind::CreateUpload => upload = s3.create_upload(&key, &[]).await?,
            Kind::UploadPart => self.part(index, &upload).await.map(|_| ())?,
            Kind::CompleteUpload => s3.complete_upload(&key, &upload, &parts).await?,
            Kind::FirstByte(_) => return Ok(s3.get_timed(&self.key(0)).await?.0),
            Kind::ItemPut => self.k2v()?.insert(&partition, &sort, None, vec![7; VALUE_SIZE]).await?,
            Kind::ItemGet => self.k2v()?.read(&partition, &sort).await.map(|_| ())?,
            Kind::ItemPoll => return measure_poll_wakeup(self.env, self.k2v()?, &partition, &sort).await,
        }
        let took = self.env.now().saturating_sub(start);
        if matches!(self.kind, Kind::CreateUpload | Kind::UploadPart) {
            s3.abort_upload(&key, &upload).await?;
        }
        Ok(took)
    }
}

/// Measures the latency of each selected operation on each store.
pub async fn measure(
    env: &Env,
    subjects: &[Subject],
    options: &LatencyOptions<'_>,
) -> Result<Vec<Operation>> {
    let mut operations = Vec::new();
    measure_into(env, subjects, options, None, &mut operations).await?;
    Ok(operations)
}

/// As [`measure`], but the results so far survive a failure. With a `meter`, further calls count the bytes between sites.
pub(crate) async fn measure_into(
    env: &Env,
    subjects: &[Subject],
    options: &LatencyOptions<'_>,
    meter: Option<&Meter>,
    operations: &mut Vec<Operation>,
) -> Result<()> {
    let LatencyOptions { calls, large, only, pause } = *options;
    for (name, kind, percent, budget) in OPERATIONS.iter().chain(large.then_some(&LARGE_OBJECT_OPERATION)) {
        if !only.is_empty() && !only.iter().any(|text| name.contains(text.as_str())) {
            continue;
        }
        // Not every store has K2V.
        let subjects: Vec<_> =
            subjects.iter().filter(|subject| !kind.is_k2v() || subject.target.k2v.is_some()).collect();
        if subjects.is_empty() {
            continue;
        }
        let prefixes: Vec<_> =
            subjects.iter().map(|subject| subject.target.s3.new_prefix("latency")).collect();
        let runners: Vec<_> = subjects
            .iter()
            .zip(&prefixes)
            .map(|(subject, prefix)| {
                let Target { s3, k2v, .. } = &subject.target;
                OperationRunner { env, s3, k2v: k2v.as_ref(), kind: *kind, prefix }
            })
            .collect();
        let count = (calls * percent / 100).max(1);
        let warm_up_calls = WARM_UP_CALLS.min(count);
        let metered_calls = meter.map_or(0, |_| count.div_ceil(2).min(MAX_CALLS));
        for (runner, subject) in runners.iter().zip(&subjects) {
            runner
                .prepare(warm_up_calls + count + metered_calls)
                .await
                .with_context(|| format!("{}: preparing {name}", subject.name))?;
        }
        tokio::time::sleep(SETTLE_TIME).await;
        let mut tallies = subjects.iter().map(|_| Tally::new()).collect::<Result<Vec<_>>>()?;
        for index in 0..warm_up_calls + count {
            for (runner, tally) in runners.iter().zip(&mut tallies) {
                tokio::time::sleep(pause).await;
                let result = runner.call(index).await;
                if index >= warm_up_calls {
                    tally.record(result);
                }
            }
        }
        // One store at a time, because the meter counts the packets of all.
        for (runner, tally) in runners.iter().zip(&mut tallies) {
            let Some(meter) = meter else { break };
            let calls = async {
                for index in 0..metered_calls {
                    runner.call(warm_up_calls + count + index).await?;
                }
                Ok(metered_calls)
            };
            match meter.per_call(calls).await {
                Ok(bytes) => tally.bytes_between_sites = Some(bytes),
                Err(error) => tally.record(Err(error)),
            }
        }
        let stats =
            subjects.iter().zip(tallies).map(|(subject, tally)| (subject.name.clone(), tally.stats()));
        let operation = Operation {
            name: (*name).to_owned(),
            budget: *budget,
            stores: stats.collect::<BTreeMap<_, _>>(),
        };
        println!("{}", operation.line());
        operations.push(operation);
    }
    Ok(())
}

/// Latencies of one store and operation.
struct Tally {
    histogram: Histogram<u64>,
    sum: Duration,
    errors: BTreeMap<String, u64>,
    bytes_between_sites: Option<f64>,
}

impl Tally {
    fn new() -> Result<Self> {
        let histogram = Histogram::new_with_bounds(1, MAX_LATENCY_US, 3).context("histogram bounds")?;
        Ok(Self { histogram, sum: Duration::ZERO, errors: BTreeMap::new(), bytes_between_sites: None })
    }

    fn record(&mut self, result: Result<Duration, Error>) {
        match result {
            Ok(took) => {
                self.histogram.saturating_record((took.as_micros() as u64).max(1));
                self.sum += took;
            }
            Err(error) => *self.errors.entry(error.kind()).or_default() += 1,
        }
    }

    fn stats(self) -> LatencyStats {
        let mut stats = LatencyStats::of(&self.histogram);
        stats.mean_ms = self.sum.as_secs_f64() * 1000.0 / self.histogram.len().max(1) as f64;
        stats.errors = self.errors.values().sum();
        (stats.error_kinds, stats.bytes_between_sites) = (self.errors, self.bytes_between_sites);
        stats
    }
}
