//! Clients that wait for an object to change, as a GET with `x-hayloft-wait` does.

use super::check;
use super::shared::{RETRY_PAUSE, Shared};
use crate::journal::Write;
use crate::liveness;
use crate::world::RunningGateway;
use hayloft_gateway::data::DomainError;
use hayloft_loadtest_core::check::Violation;
use parking_lot::Mutex;
use rand::RngExt as _;
use std::sync::Arc;
use std::time::Duration;

/// A key that is written only at the end of each round. It tests that a waiter still wakes after waiting through all the faults.
const PROBE: &str = "probe/small";
/// The time within which a waiter must notice a write on a converged cluster. [`DEGRADED_WAKE_TIMEOUT`] applies while faults leave a healthy quorum.
/// Both are below 30 s, after which a watch wakes even without a change.
const QUIESCENT_WAKE_TIMEOUT: Duration = Duration::from_secs(5);
const DEGRADED_WAKE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Waiter {
    shared: Arc<Shared>,
    gateway: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The watched key. `None` until the waiter has chosen one of the keys that clients write.
    key: Option<String>,
    /// The times at which the waiter's reads of the object completed.
    read_times: Vec<Duration>,
    /// Writes that began before this have been checked, or are older than the waiter.
    checked: Duration,
}

impl Waiter {
    pub(super) fn all(shared: &Arc<Shared>) -> Vec<Arc<Self>> {
        let waiter = |(number, key): (usize, Option<&str>)| {
            let gateway = number % shared.ctx.world.knobs.gateways.len();
            let state = Mutex::new(State { key: key.map(str::to_owned), ..State::default() });
            Arc::new(Self { shared: shared.clone(), gateway, state })
        };
        [None, Some(PROBE)].into_iter().enumerate().map(waiter).collect()
    }

    pub(super) async fn run(self: Arc<Self>) {
        let key = self.choose_key().await;
        loop {
            let (this, key) = (self.clone(), key.clone());
            self.shared
                .on_gateway(self.gateway, |daemon| async move { this.wait(&daemon, &key).await })
                .await;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn choose_key(&self) -> String {
        let mut random = self.shared.ctx.world.rng("object waiter");
        loop {
            if let Some(key) = self.state.lock().key.clone() {
                return key;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut state = self.state.lock();
            state.checked = self.shared.now();
            state.key = self.shared.ctx.journal.read(|writes| {
                writes.get(random.random_range(0..writes.len().max(1))).map(|write| write.key.clone())
            });
        }
    }

    async fn wait(&self, daemon: &RunningGateway, key: &str) {
        let (objects, bucket) = (&daemon.gateway.objects, &self.shared.bucket);
        let mut watch = objects.watch(bucket, key);
        loop {
            if let Ok(_) | Err(DomainError::NoSuchKey { .. }) = objects.head(bucket, key, None).await {
                self.state.lock().read_times.push(self.shared.now());
                self.shared.log("w", format!("[{key}] a waiter has read it"));
                watch.changed().await;
                self.shared.ctx.tally("feed: waiter woke");
            } else {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Reports the writes of this round that a waiter noticed too late or never. `final_start` is when the round's final writes began.
    pub(super) async fn check(waiters: &[Arc<Self>], final_start: Duration) -> Vec<Violation> {
        tokio::time::sleep(QUIESCENT_WAKE_TIMEOUT).await;
        waiters.iter().flat_map(|waiter| waiter.unnoticed(final_start)).collect()
    }

    fn unnoticed(&self, final_start: Duration) -> Vec<Violation> {
        let (ctx, state) = (&self.shared.ctx, &mut *self.state.lock());
        let checked = std::mem::replace(&mut state.checked, self.shared.now());
        let has_quorum = liveness::must_be_served(&ctx.world, self.gateway);
        let deadline = |write: &Write| match write.start {
            start if start < checked => None,
            start if start < final_start && has_quorum => Some(write.end + DEGRADED_WAKE_TIMEOUT),
            _ => Some(write.end.max(final_start) + QUIESCENT_WAKE_TIMEOUT),
        };
        let Some(key) = &state.key else { return Vec::new() };
        ctx.journal.read(|writes| check::unnoticed(writes, key, &state.read_times, deadline))
    }
}
