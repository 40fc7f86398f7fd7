//! Work for a cluster under test: a background load, writing many objects, reading them all.

use crate::workload::{Keys, Mix, Observed, Site, mixed, observe, run_concurrently};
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
    site: Site,
    result_receiver: oneshot::Receiver<T>,
}

impl Load {
    /// Starts `clients` clients of the mixed workload on `keys`. They record their operations in the history of `site`.
    pub fn start(site: &Site, keys: &Keys, mix: Mix, clients: u64, seed: u64) -> Self {
        let keys = keys.clone();
        Self::spawn(site, |site| async move { mixed(&site, &keys, mix, clients, seed).await })
    }
}

impl Load<u64> {
    /// Starts `clients` clients that read `keys` at random. The result is the number of reads.
    pub fn readers(site: &Site, keys: &Keys, clients: u64, seed: u64) -> Self {
        let keys = keys.clone();
        Self::spawn(site, |site| async move {
            let readers =
                (0..clients).map(|client| read_at_random(site.clone(), keys.clone(), seed ^ client));
            run_concurrently(&site.env, "reader", readers).await.into_iter().flatten().sum()
        })
    }
}

impl<T: Send + 'static> Load<T> {
    fn spawn<F: Future<Output = T> + Send + 'static>(site: &Site, work: impl FnOnce(Site) -> F) -> Self {
        let site = site.with_client(site.s3.clone());
        let (send, result_receiver) = oneshot::channel();
        let work = work(site.clone());
        site.env.spawn("load", async move {
            // The receiver is gone only if the test has failed already.
            let _ = send.send(work.await);
        });
        Self { site, result_receiver }
    }

    /// Stops the clients, and waits for their in-flight operations.
    pub async fn stop(self) -> Result<T> {
        self.site.stop();
        self.result_receiver.await.context("a client of the workload panicked")
    }
}

async fn read_at_random(site: Site, keys: Keys, seed: u64) -> u64 {
    let (mut random, mut reads) = (SmallRng::seed_from_u64(seed), 0);
    while !site.stopped() {
        observe(&site, &keys.name(random.random_range(0..keys.count()))).await;
        reads += 1;
    }
    reads
}

/// Runs `work` on the name and number of each key, many at a time; fails if a task panicked.
async fn for_each_key<F: Future<Output = ()> + Send + 'static>(
    site: &Site,
    keys: &Keys,
    work: impl Fn(Site, String, u32) -> F + Copy + Send + 'static,
) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let workers = (0..BULK_CONCURRENCY.min(keys.count())).map(|_| {
        let (site, keys, next) = (site.clone(), keys.clone(), next.clone());
        async move {
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                if index >= u64::from(keys.count()) {
                    return;
                }
                work(site.clone(), keys.name(index as u32), index as u32).await;
            }
        }
    });
    let results = run_concurrently(&site.env, "bulk", workers.collect::<Vec<_>>()).await;
    ensure!(results.iter().all(Option::is_some), "a task panicked");
    Ok(())
}

/// Writes the keys for whose numbers `size` returns a size.
pub async fn write_keys(
    site: &Site,
    keys: &Keys,
    size: impl Fn(u32) -> Option<u64> + Copy + Send + Sync + 'static,
) -> Result<()> {
    for_each_key(site, keys, move |site, name, index| async move {
        if let Some(size) = size(index) {
            site.write(&name, size, None).await;
        }
    })
    .await?;
    no_failures(site)
}

/// Writes every key once, of the size that `size` gives for its number; returns the bytes and the time.
pub async fn fill(
    site: &Site,
    keys: &Keys,
    size: impl Fn(u32) -> u64 + Copy + Send + Sync + 'static,
) -> Result<(u64, Duration)> {
    let start = site.env.now();
    write_keys(site, keys, move |index| Some(size(index))).await?;
    Ok(((0..keys.count()).map(size).sum(), site.env.now().saturating_sub(start)))
}

/// Writes `mib` MiB, half as objects of 1 MiB and half as objects of 64 KiB. Returns the keys, the bytes and the time.
pub async fn fill_mib(site: &Site, prefix: &str, mib: u64) -> Result<(Keys, u64, Duration)> {
    let large = (mib / 2) as u32;
    let keys = Keys::new(prefix, large + (mib * 8) as u32);
    let (bytes, took) = fill(site, &keys, move |i| if i < large { 1 << 20 } else { 64 << 10 }).await?;
    Ok((keys, bytes, took))
}

/// Fails if any request has failed so far. Tests use this after faults that clients must not notice.
pub fn no_failures(site: &Site) -> Result<()> {
    let failures = site.failures.lock().clone();
    if failures.is_empty() { Ok(()) } else { bail!("requests failed: {failures:?}") }
}

/// Deletes the keys whose numbers `is_selected` picks.
pub async fn delete_keys(site: &Site, keys: &Keys, is_selected: fn(u32) -> bool) -> Result<()> {
    for_each_key(site, keys, move |site, name, index| async move {
        if is_selected(index) {
            site.delete(&name).await;
        }
    })
    .await?;
    no_failures(site)
}

/// Reads every key once; a read that fails is a violation.
pub async fn read_keys(site: &Site, keys: &Keys) -> Result<()> {
    for_each_key(site, keys, |site, name, _| async move {
        if observe(&site, &name).await == Observed::Failed {
            let failures = site.failures.lock().clone();
            site.wrong_content(
                &name,
                format!("cannot be read after the workload has stopped; failures so far: {failures:?}"),
            );
        }
    })
    .await
}
