//! Work for a cluster under test: a background load, writing many objects, reading them all.

use crate::workload::{Keys, Mix, Observed, WorkloadContext, mixed, observe, run_concurrently};
use anyhow::{Context as _, Result, bail, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// The number of concurrent requests when objects are written or read in bulk.
const BULK_CONCURRENCY: u32 = 48;

/// Clients that run in the background, and end with a result of type `T`.
pub struct Load<T = ()> {
    ctx: WorkloadContext,
    result_receiver: oneshot::Receiver<T>,
}

impl Load {
    /// Starts `clients` clients of the mixed workload on `keys`. They record their operations in the history of `ctx`.
    pub fn start(ctx: &WorkloadContext, keys: &Keys, mix: Mix, clients: u64, seed: u64) -> Self {
        let keys = keys.clone();
        Self::spawn(ctx, |ctx| async move { mixed(&ctx, &keys, mix, clients, seed).await })
    }
}

impl Load<u64> {
    /// Starts `clients` clients that read `keys` at random. The result is the number of reads.
    pub fn readers(ctx: &WorkloadContext, keys: &Keys, clients: u64, seed: u64) -> Self {
        let keys = keys.clone();
        Self::spawn(ctx, |ctx| async move {
            let readers = (0..clients).map(|client| read_at_random(ctx.clone(), keys.clone(), seed ^ client));
            run_concurrently(&ctx.env, "reader", readers).await.into_iter().flatten().sum()
        })
    }
}

impl<T: Send + 'static> Load<T> {
    /// Runs `work` with a context that has its own stop signal.
    pub fn spawn<F: Future<Output = T> + Send + 'static>(
        ctx: &WorkloadContext,
        work: impl FnOnce(WorkloadContext) -> F,
    ) -> Self {
        let ctx = ctx.with_client(ctx.s3.clone());
        let (send, result_receiver) = oneshot::channel();
        let work = work(ctx.clone());
        ctx.env.spawn("load", async move {
            // The receiver is gone only if the test has failed already.
            let _ = send.send(work.await);
        });
        Self { ctx, result_receiver }
    }

    /// Stops the clients, and waits for their in-flight operations.
    pub async fn stop(self) -> Result<T> {
        self.ctx.stop();
        self.result_receiver.await.context("a client of the workload panicked")
    }
}

async fn read_at_random(ctx: WorkloadContext, keys: Keys, seed: u64) -> u64 {
    let (mut random, mut reads) = (SmallRng::seed_from_u64(seed), 0);
    while !ctx.stopped() {
        observe(&ctx, &keys.name(random.random_range(0..keys.count()))).await;
        reads += 1;
    }
    reads
}

/// Runs `work` on the name and number of each key, many at a time; fails if a task panicked.
async fn for_each_key<F: Future<Output = ()> + Send + 'static>(
    ctx: &WorkloadContext,
    keys: &Keys,
    work: impl Fn(WorkloadContext, String, u32) -> F + Copy + Send + 'static,
) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let workers = (0..BULK_CONCURRENCY.min(keys.count())).map(|_| {
        let (ctx, keys, next) = (ctx.clone(), keys.clone(), next.clone());
        async move {
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                if index >= u64::from(keys.count()) {
                    return;
                }
                work(ctx.clone(), keys.name(index as u32), index as u32).await;
            }
        }
    });
    let results = run_concurrently(&ctx.env, "bulk", workers.collect::<Vec<_>>()).await;
    ensure!(results.iter().all(Option::is_some), "a task panicked");
    Ok(())
}

/// Writes each key with the size `size(index)`, skipping the key if that is `None`.
pub async fn write_keys(
    ctx: &WorkloadContext,
    keys: &Keys,
    size: impl Fn(u32) -> Option<u64> + Copy + Send + Sync + 'static,
) -> Result<()> {
    for_each_key(ctx, keys, move |ctx, name, index| async move {
        if let Some(size) = size(index) {
            ctx.write(&name, size, None).await;
        }
    })
    .await?;
    no_failures(ctx)
}

/// Writes every key once, with the size `size(index)`. Returns the total bytes and the elapsed time.
pub async fn fill(
    ctx: &WorkloadContext,
    keys: &Keys,
    size: impl Fn(u32) -> u64 + Copy + Send + Sync + 'static,
) -> Result<(u64, Duration)> {
    let start = ctx.env.now();
    write_keys(ctx, keys, move |index| Some(size(index))).await?;
    Ok(((0..keys.count()).map(size).sum(), ctx.env.now().saturating_sub(start)))
}

/// Writes `mib` MiB, half as objects of 1 MiB and half as objects of 64 KiB. Returns the keys, the bytes and the time.
pub async fn fill_mib(ctx: &WorkloadContext, prefix: &str, mib: u64) -> Result<(Keys, u64, Duration)> {
    let large = (mib / 2) as u32;
    let keys = Keys::new(prefix, large + (mib * 8) as u32);
    let (bytes, took) = fill(ctx, &keys, move |i| if i < large { 1 << 20 } else { 64 << 10 }).await?;
    Ok((keys, bytes, took))
}

/// Fails if any request has failed so far. Tests use this after faults that clients must not notice.
pub fn no_failures(ctx: &WorkloadContext) -> Result<()> {
    let failures = ctx.failures.lock().clone();
    if failures.is_empty() { Ok(()) } else { bail!("requests failed: {failures:?}") }
}

/// Deletes the keys whose index satisfies `is_selected`.
pub async fn delete_keys(ctx: &WorkloadContext, keys: &Keys, is_selected: fn(u32) -> bool) -> Result<()> {
    for_each_key(ctx, keys, move |ctx, name, index| async move {
        if is_selected(index) {
            ctx.delete(&name).await;
        }
    })
    .await?;
    no_failures(ctx)
}

/// Reads every key once; a read that fails is a violation.
pub async fn read_keys(ctx: &WorkloadContext, keys: &Keys) -> Result<()> {
    for_each_key(ctx, keys, |ctx, name, _| async move {
        if observe(&ctx, &name).await == Observed::Failed {
            let failures = ctx.failures.lock().clone();
            ctx.wrong_content(
                &name,
                format!("cannot be read after the workload has stopped; failures so far: {failures:?}"),
            );
        }
    })
    .await
}
