//! Running a workload against one store.

use super::op::{Done, Op, is_retryable};
use super::series::Sample;
use super::target::Target;
use super::work::{Client, WorkloadGenerator};
use crate::client::Error;
use crate::workload::run_concurrently;
use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Concurrent requests while the initial objects are written.
const PRELOAD_CONCURRENCY: u64 = 32;
/// The maximum bytes in flight while preloading, so that requests do not time out on slow links.
const MAX_PRELOAD_BYTES: u64 = 8 << 20;
/// The maximum concurrent requests in an open loop. Further ones queue, which counts towards their latency.
const OPEN_LOOP_WORKERS: usize = 512;

/// When requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LoadMode {
    /// This many clients, each with one request in flight.
    Closed(usize),
    /// This many requests per second.
    Open(f64),
}

impl fmt::Display for LoadMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed(clients) => write!(f, "closed, {clients} clients"),
            Self::Open(rate) => write!(f, "open, {rate}/s"),
        }
    }
}

/// How a load is run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub load_mode: LoadMode,
    /// Requests in this initial period are not measured.
    pub warm_up: Duration,
    pub measured: Duration,
    pub seed: u64,
}

/// The state shared by all workers.
struct Shared {
    target: Target,
    work: WorkloadGenerator,
    plan: Plan,
    begun: Duration,
    next: AtomicU64,
}

/// Preloads the workload's data.
pub async fn fill(target: &Target, work: &WorkloadGenerator) -> Result<()> {
    let preload_ops = Arc::new(work.preload_ops());
    let next = Arc::new(AtomicU64::new(0));
    let largest = work.objects().iter().map(|(_, size)| *size).max().unwrap_or(0);
    let workers = (MAX_PRELOAD_BYTES / largest.max(1)).clamp(1, PRELOAD_CONCURRENCY);
    let workers = (0..workers).map(|_| {
        let (target, preload_ops, next) = (target.clone(), Arc::clone(&preload_ops), Arc::clone(&next));
        async move {
            while let Some(put) = preload_ops.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                match put.run(&target).await {
                    Err(error) if is_retryable(&error) => put.run(&target).await?,
                    result => result?,
                };
            }
            Ok::<_, Error>(())
        }
    });
    for done in run_concurrently(&target.env, "fill", workers.collect::<Vec<_>>()).await {
        done.context("a client panicked")?.context("preloading the workload's data")?;
    }
    Ok(())
}

/// Runs `work`. Returns a sample for every request that was due in the measured period, and the errors of those that finally failed. Requests go to
/// the first endpoint of `target`, and retries to the others.
pub async fn run(
    target: &Target,
    work: &WorkloadGenerator,
    plan: Plan,
) -> Result<(Vec<Sample>, BTreeMap<String, u64>)> {
    if let LoadMode::Open(rate) = plan.load_mode {
        ensure!(rate > 0.0 && rate <= 1e6, "a rate of {rate} requests per second is out of range");
    }
    let workers = match plan.load_mode {
        LoadMode::Closed(clients) => clients,
        LoadMode::Open(_) => OPEN_LOOP_WORKERS,
    };
    let shared = Arc::new(Shared {
        target: target.clone(),
        work: work.clone(),
        plan,
        begun: target.env.now(),
        next: AtomicU64::new(0),
    });
    let results = run_concurrently(
        &target.env,
        "load",
        (0..workers).map(|worker| client(Arc::clone(&shared), worker as u64)),
    )
    .await;
    let (mut samples, mut errors) = (Vec::new(), BTreeMap::new());
    for worker in results {
        let (worker_samples, failures) = worker.context("a client of the load panicked")?;
        samples.extend(worker_samples);
        for (kind, count) in failures {
            *errors.entry(kind).or_default() += count;
        }
    }
    samples.sort_by_key(|sample| sample.at);
    Ok((samples, errors))
}

/// Runs one client until the plan ends, and returns its samples and error counts. In an open loop, all clients share one request schedule.
async fn client(shared: Arc<Shared>, worker: u64) -> (Vec<Sample>, BTreeMap<String, u64>) {
    let Shared { target, work, plan, begun, next } = &*shared;
    let env = &target.env;
    let mut client = Client::new(SmallRng::seed_from_u64(plan.seed ^ (worker << 32)), worker);
    let end = plan.warm_up + plan.measured;
    let (mut samples, mut errors) = (Vec::new(), BTreeMap::new());
    loop {
        let now = env.now().saturating_sub(*begun);
        let due = match plan.load_mode {
            LoadMode::Closed(_) => now,
            LoadMode::Open(rate) => {
                let number = next.fetch_add(1, Ordering::Relaxed);
                Duration::from_secs_f64(number as f64 / rate)
            }
        };
        if due >= end {
            return (samples, errors);
        }
        tokio::time::sleep(due.saturating_sub(now)).await;
        let op = work.next(&mut client);
        let (result, retried) = run_with_retry(target, &op).await;
        let took = env.now().saturating_sub(*begun).saturating_sub(due);
        if due >= plan.warm_up {
            if let Err(error) = &result {
                *errors.entry(format!("{}: {}", op.name(), error.kind())).or_default() += 1;
            }
            samples.push(Sample {
                operation: result.as_ref().ok().and_then(|done| done.label).unwrap_or_else(|| op.name()),
                at: due.saturating_sub(plan.warm_up),
                took,
                first_byte: result
                    .as_ref()
                    .ok()
                    .and_then(|done| Some(done.first_byte_at?.saturating_sub(*begun + due))),
                bytes: result.as_ref().map_or(0, |done| done.bytes),
                retried,
                failed: result.is_err(),
            });
        }
    }
}

/// Sends a request, and retries it once at the next endpoint after a transient error. Also returns whether it was retried.
async fn run_with_retry(target: &Target, op: &Op) -> (Result<Done, Error>, bool) {
    match op.run(&target.preferring(0)).await {
        Err(error) if is_retryable(&error) => (op.run(&target.preferring(1)).await, true),
        result => (result, false),
    }
}
