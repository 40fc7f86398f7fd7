//! Tests the change feed under load and faults, and checks the invariants N1 to N4 (`common/docs/change-feed.md`).
//!
//! The consumers are direct readers, a webhook, replication, and clients that wait for an object to change. Old events are trimmed meanwhile. Once
//! the cluster has converged, each consumer's events are compared with the journal of the clients' writes.

mod check;
mod fence;
mod other_store;
mod readers;
mod receiver;
mod shared;
mod stored;
mod targets;
#[cfg(test)]
mod tests;
mod trimming;
mod waiters;

pub(super) use other_store::OtherStore;
pub(super) use targets::replicate;

use super::clients::{BUCKET, Failure, SimContext};
use super::knobs::{FeedKnobs, Trimming};
use anyhow::Context as _;
use check::Current;
use hayloft_gateway::data::{DomainError, Shard};
use hayloft_loadtest_core::check::Violation;
use readers::Reader;
use shared::{Shared, Task};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use targets::Targets;
use waiters::Waiter;

/// The time allowed for consumers to subscribe on a healthy cluster.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_mins(1);
/// The time allowed for consumers to catch up on a converged cluster. Targets fail for less than a minute, so no backoff is longer than this.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(3);
/// The maximum number of violations reported per kind.
const MAX_REPORTED: usize = 10;

/// All consumers of a run. They stop when it is dropped.
pub(super) struct Consumers {
    shared: Arc<Shared>,
    readers: Vec<Arc<Reader>>,
    targets: Arc<Targets>,
    waiters: Vec<Arc<Waiter>>,
    _tasks: Vec<Task>,
}

impl Consumers {
    /// Starts the consumers selected for this run, before any fault is injected. `None` in a run without a feed.
    pub(super) async fn start(ctx: &SimContext) -> anyhow::Result<Option<Self>> {
        let Some(knobs) = ctx.world.knobs.feed else { return Ok(None) };
        Self::start_with(ctx, knobs).await.map(Some)
    }

    pub(super) async fn start_with(ctx: &SimContext, knobs: FeedKnobs) -> anyhow::Result<Self> {
        let world = &ctx.world;
        let daemon = world.running_gateway(0).context("the first gateway is down")?;
        let shared = Arc::new(Shared::new(ctx.clone(), knobs, daemon.gateway.control.resolve(BUCKET).await?));
        world.on_gateway_start(move |daemon| daemon.gateway.feed.set_fence_delay(knobs.fence_delay));
        let (targets, mut tasks) = Targets::start(&shared).await?;
        let mut readers = Vec::new();
        for shard in Shard::all(&shared.bucket.row) {
            readers.extend((0..knobs.readers).map(|number| Reader::new(shared.clone(), shard, number)));
        }
        let waiters = Waiter::all(&shared);
        tasks.extend(readers.iter().map(|reader| shared.spawn("feed reader", reader.clone().run())));
        tasks.extend(waiters.iter().map(|waiter| shared.spawn("object waiter", waiter.clone().run())));
        if knobs.trimming != Trimming::Never {
            tasks.push(shared.spawn("feed trimmer", trimming::run(shared.clone())));
            tasks.push(shared.spawn("feed sampler", stored::sample(shared.clone())));
        }
        let consumers = Self { shared, readers, targets, waiters, _tasks: tasks };
        if !knobs.starts_late {
            consumers.subscribed().await?;
        }
        Ok(consumers)
    }

    /// The number of different events that direct readers have received.
    #[cfg(test)]
    pub(super) fn received_events(&self) -> usize {
        self.shared.events().len()
    }

    /// The store that gateways replicate to, if they deliver to any target.
    pub(super) fn store(&self) -> Option<Arc<OtherStore>> {
        self.shared.knobs.has_targets().then(|| self.targets.store.clone())
    }

    /// Starts a fault phase, in which consumers crash and delivery targets fail. It ends at `until`.
    pub(super) fn start_round(&self, until: Duration) {
        self.shared.start_round(until);
    }

    async fn subscribed(&self) -> anyhow::Result<()> {
        let deadline = self.shared.now() + SUBSCRIBE_TIMEOUT;
        while !self.targets.is_subscribed() || !self.readers.iter().all(|reader| reader.is_subscribed()) {
            anyhow::ensure!(self.shared.now() < deadline, "the feed cannot be opened on a healthy cluster");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Runs all checks, on a cluster that has converged. The final writes of the round began at `final_start`.
    pub(super) async fn check(&self, final_start: Duration) {
        let ctx = &self.shared.ctx;
        match self.violations(final_start).await {
            Ok(found) => {
                for violation in found.iter().flat_map(|of_one_kind| of_one_kind.iter().take(MAX_REPORTED)) {
                    self.shared.record_violation(violation.clone());
                }
            }
            Err(error) => ctx.world.fail_run(format!("{error:#}")),
        }
    }

    async fn violations(&self, final_start: Duration) -> anyhow::Result<Vec<Vec<Violation>>> {
        self.subscribed().await?;
        let objects = self.objects().await?;
        let undelivered = self.catch_up(&objects).await;
        let unnoticed = Waiter::check(&self.waiters, final_start).await;
        trimming::check(&self.shared).await?;
        let events = self.shared.events();
        Ok(self.shared.ctx.journal.read(|writes| {
            let last = objects
                .iter()
                .filter_map(|(key, state)| check::wrong_last_event(writes, &events, key, state));
            let (incorrect, misordered) =
                (check::wrong_events(writes, &events), check::misordered(writes, &events));
            vec![undelivered, unnoticed, incorrect, misordered, last.collect()]
        }))
    }

    /// Waits until every consumer has all its expected events. Returns what is still missing at the deadline.
    async fn catch_up(&self, objects: &BTreeMap<String, Current>) -> Vec<Violation> {
        let (deadline, mut pause) = (self.shared.now() + CATCH_UP_TIMEOUT, Duration::from_secs(1));
        loop {
            tokio::time::sleep(pause).await;
            let mut undelivered: Vec<Violation> =
                self.readers.iter().flat_map(|reader| reader.missing()).collect();
            undelivered.extend(self.targets.missing(objects).await);
            if undelivered.is_empty() || self.shared.now() >= deadline {
                return undelivered;
            }
            pause = (2 * pause).min(Duration::from_mins(1));
        }
    }

    /// The current object of every key that was written.
    async fn objects(&self) -> anyhow::Result<BTreeMap<String, Current>> {
        let ctx = &self.shared.ctx;
        let mut objects = BTreeMap::new();
        for key in ctx.journal.keys() {
            let (bucket, name) = (self.shared.bucket.clone(), key.clone());
            let head =
                ctx.call(0, |daemon| async move { daemon.gateway.objects.head(&bucket, &name, None).await });
            let current = match head.await {
                Ok(head) => Some((head.version.size, head.version.etag)),
                Err(Failure::Domain(DomainError::NoSuchKey { .. })) => None,
                Err(failure) => anyhow::bail!("cannot read [{key}] on a quiescent cluster: {failure}"),
            };
            objects.insert(key, current);
        }
        Ok(objects)
    }
}
