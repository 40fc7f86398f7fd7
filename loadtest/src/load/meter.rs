//! Counts the bytes that operations send between sites, beyond those of the idle cluster.

use super::op::Op;
use super::target::Target;
use super::work::{Client, WorkloadGenerator};
use crate::client::Error;
use hayloft_common::env::Env;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most calls of one operation whose bytes are counted.
pub(super) const MAX_CALLS: u64 = 10;
/// An operation of a workload gets no further call after this time.
const MAX_CALL_TIME: Duration = Duration::from_secs(2);
/// The requests among which a workload's kinds of operation are looked for.
const DRAWS: usize = 2_000;
/// Links are quiet while they carry at most this much more than twice their idle traffic.
const QUIET_MARGIN: f64 = 8_000.0;
const MAX_SETTLE_TIME: Duration = Duration::from_mins(1);

/// A counter of the bytes between sites.
#[derive(Clone)]
pub(crate) struct Meter {
    pub(crate) env: Env,
    /// The bytes so far.
    pub(crate) sent: Arc<dyn Fn() -> u64 + Send + Sync>,
    pub(crate) idle_bytes_per_second: f64,
    /// Longer than the pauses within a transfer.
    pub(crate) quiet_period: Duration,
}

impl Meter {
    /// The bytes so far, less the idle traffic. Only differences have a meaning, and they can be slightly negative.
    pub(crate) fn read(&self) -> f64 {
        (self.sent)() as f64 - self.idle_bytes_per_second * self.env.now().as_secs_f64()
    }

    /// Waits for the copies that follow an acknowledged write, but not for a cluster that stays busy.
    pub(crate) async fn settle(&self) {
        let deadline = self.env.now() + MAX_SETTLE_TIME;
        let allowed = QUIET_MARGIN + self.idle_bytes_per_second * self.quiet_period.as_secs_f64();
        while self.env.now() < deadline {
            let before = self.read();
            tokio::time::sleep(self.quiet_period).await;
            if self.read() - before <= allowed {
                return;
            }
        }
    }

    /// The bytes for each of the calls that `work` makes and counts.
    pub(super) async fn per_call(
        &self,
        work: impl Future<Output = Result<u64, Error>>,
    ) -> Result<f64, Error> {
        self.settle().await;
        let before = self.read();
        let calls = work.await?;
        self.settle().await;
        Ok((self.read() - before).max(0.0) / calls.max(1) as f64)
    }

    /// The bytes per call of each operation of a workload. The calls are sent one at a time, because packets do not say which they belong to.
    pub(crate) async fn of_workload(
        &self,
        target: &Target,
        work: &WorkloadGenerator,
    ) -> BTreeMap<&'static str, f64> {
        let (mut client, target) = (Client::new(SmallRng::seed_from_u64(0), 0), target.preferring(0));
        let mut by_name: BTreeMap<&'static str, Vec<Op>> = BTreeMap::new();
        // Taking a lock would change the load that follows.
        for op in (0..DRAWS).map(|_| work.next(&mut client)).filter(|op| !matches!(op, Op::Lock { .. })) {
            by_name.entry(op.name()).or_default().push(op);
        }
        let mut bytes = BTreeMap::new();
        for (name, ops) in by_name {
            let calls = async {
                let (deadline, mut calls) = (self.env.now() + MAX_CALL_TIME, 0);
                for op in ops.iter().take(3 * MAX_CALLS as usize).take_while(|_| self.env.now() < deadline) {
                    op.run(&target).await?;
                    calls += 1;
                }
                Ok(calls)
            };
            match self.per_call(calls).await {
                Ok(per_call) => _ = bytes.insert(name, per_call),
                // The load itself reports whether the store serves it.
                Err(error) => hayloft_common::errln!("warning: the bytes of {name} are not counted: {error}"),
            }
        }
        bytes
    }
}
