//! A counter that clients increment by compare-and-swap.
//!
//! The object records each client's increments, so a client can resolve a lost response by reading it and confirming the read with a conditional
//! write. Every state that is read must be internally consistent.

use super::shared::{Outcome, RETRY_TIMEOUT, RaceArgs, Shared};
use crate::client::If;
use crate::workload::run_concurrently;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The hot-key test reports a livelock if no increment succeeds for this long.
const LIVELOCK_THRESHOLD: Duration = Duration::from_secs(10);

/// The content of the object.
#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    counter: u64,
    /// The number of increments of each client.
    by: BTreeMap<u32, u64>,
    /// A nonce that makes each write's content unique.
    write: u64,
}

impl State {
    fn parse(bytes: &[u8]) -> Result<Self> {
        let state: Self = serde_json::from_slice(bytes).context("the counter is not valid JSON")?;
        let sum: u64 = state.by.values().sum();
        ensure!(
            sum == state.counter,
            "the counter is {}, but the per-client counts sum to {sum}",
            state.counter
        );
        Ok(state)
    }

    fn increments_of(&self, client: u32) -> u64 {
        self.by.get(&client).copied().unwrap_or(0)
    }

    fn bytes(&self) -> Result<Bytes> {
        Ok(serde_json::to_vec(self)?.into())
    }
}

/// The result of the counter test.
pub(super) struct CounterResult {
    pub(super) acknowledged: u64,
    pub(super) counter: u64,
    /// Increments that took effect although their response was lost.
    pub(super) resolved: u64,
}

/// What was measured on the hot key.
pub(super) struct HotKeyResult {
    /// Increments of each client.
    pub(super) per_client: Vec<u64>,
    attempts: u64,
    took: Duration,
    pub(super) longest_gap: Duration,
}

impl HotKeyResult {
    fn total(&self) -> u64 {
        self.per_client.iter().sum()
    }

    pub(super) fn per_second(&self) -> f64 {
        self.total() as f64 / self.took.as_secs_f64()
    }

    pub(super) fn mean_attempts(&self) -> f64 {
        self.attempts as f64 / self.total().max(1) as f64
    }

    /// Smallest, median and largest number of increments of a client.
    pub(super) fn spread(&self) -> (u64, u64, u64) {
        let mut sorted = self.per_client.clone();
        sorted.sort_unstable();
        let at = |n: usize| sorted.get(n).copied().unwrap_or(0);
        (at(0), at(sorted.len() / 2), at(sorted.len().saturating_sub(1)))
    }

    /// Fails on a livelock.
    pub(super) fn check_progress(&self) -> Result<()> {
        ensure!(
            self.total() > 0 && self.longest_gap < LIVELOCK_THRESHOLD,
            "livelock: no increment for {:?}",
            self.longest_gap
        );
        Ok(())
    }
}

/// A client and its statistics.
struct Client {
    shared: Shared,
    key: String,
    number: u32,
    attempts: u64,
    resolved: u64,
}

impl Client {
    /// Performs this client's increment number `sequence`. Returns false if `stop` was set before it took effect.
    async fn increment(&mut self, sequence: u64, stop: &AtomicBool) -> Result<bool> {
        let start = self.shared.env.now();
        // `is_in_doubt`: an attempt had an unknown outcome. `gateway_offset` selects another gateway after each failure.
        let (mut is_in_doubt, mut gateway_offset) = (false, 0);
        loop {
            if stop.load(Ordering::Relaxed) && !is_in_doubt {
                return Ok(false);
            }
            ensure!(
                self.shared.env.now().saturating_sub(start) < RETRY_TIMEOUT,
                "client {} could not increment within {RETRY_TIMEOUT:?}",
                self.number
            );
            let s3 = self.shared.client(self.number, gateway_offset);
            let Ok((etag, body)) = s3.fetch(&self.key).await else {
                gateway_offset += 1;
                self.shared.pause(Duration::from_millis(300)).await;
                continue;
            };
            let mut state = State::parse(&body)?;
            let is_done = state.increments_of(self.number) >= sequence;
            ensure!(
                !is_done || is_in_doubt,
                "client {}: found an increment that it never attempted",
                self.number
            );
            if !is_done {
                state.counter += 1;
                state.by.insert(self.number, sequence);
            }
            state.write = self.shared.env.random_u64();
            self.attempts += 1;
            match self.shared.record(s3.put_if(&self.key, state.bytes()?, If::Etag(&etag)).await) {
                Outcome::Written => {
                    self.resolved += u64::from(is_done);
                    return Ok(true);
                }
                Outcome::Refused => {}
                outcome @ (Outcome::Retryable | Outcome::Unknown) => {
                    is_in_doubt |= matches!(outcome, Outcome::Unknown);
                    gateway_offset += 1;
                    self.shared.pause(Duration::from_millis(300)).await;
                }
            }
        }
    }
}

/// Clients increment while faults are injected. The counter must equal the number of increments.
pub(super) async fn run(shared: &Shared, prefix: &str, args: &RaceArgs) -> Result<CounterResult> {
    let key = format!("{prefix}counter");
    shared.clone().create(key.clone(), 0, State::default().bytes()?).await?;
    let increments = args.increments;
    let work = (0..args.counters).map(|number| {
        let (shared, key) = (shared.clone(), key.clone());
        async move {
            let mut client = Client { shared, key, number, attempts: 0, resolved: 0 };
            for sequence in 1..=increments {
                client.increment(sequence, &AtomicBool::new(false)).await?;
            }
            Ok::<_, anyhow::Error>(client.resolved)
        }
    });
    let mut resolved = 0;
    for client in run_concurrently(&shared.env, "counter", work.collect::<Vec<_>>()).await {
        resolved += client.context("a client panicked")??;
    }
    let state = State::parse(&shared.read(&key, 0).await?)?;
    let acknowledged = u64::from(args.counters) * increments;
    ensure!(
        state.counter == acknowledged,
        "{acknowledged} increments were acknowledged, but the counter is {}",
        state.counter
    );
    Ok(CounterResult { acknowledged, counter: state.counter, resolved })
}

/// When the last increment went through, and the longest time without one.
#[derive(Default)]
struct Gaps {
    last: Duration,
    longest: Duration,
}

impl Gaps {
    fn record(&mut self, now: Duration) {
        self.longest = self.longest.max(now.saturating_sub(self.last));
        self.last = self.last.max(now);
    }
}

/// Many clients increment one counter as fast as they can.
pub(super) async fn hot(shared: &Shared, prefix: &str, args: &RaceArgs) -> Result<HotKeyResult> {
    let key = format!("{prefix}hot");
    shared.clone().create(key.clone(), 0, State::default().bytes()?).await?;
    let start = shared.env.now();
    let gaps = Arc::new(Mutex::new(Gaps { last: start, longest: Duration::ZERO }));
    let stop = Arc::new(AtomicBool::new(false));
    let work = (0..args.hot_clients).map(|number| {
        let (shared, key, gaps, stop) = (shared.clone(), key.clone(), gaps.clone(), stop.clone());
        async move {
            let mut client = Client { shared, key, number, attempts: 0, resolved: 0 };
            let mut done = 0;
            while client.increment(done + 1, &stop).await? {
                done += 1;
                gaps.lock().record(client.shared.env.now());
            }
            Ok::<_, anyhow::Error>((done, client.attempts))
        }
    });
    let time = Duration::from_secs(args.hot_seconds);
    let timer = async {
        tokio::time::sleep(time).await;
        stop.store(true, Ordering::Relaxed);
        gaps.lock().record(shared.env.now());
        shared.env.now().saturating_sub(start)
    };
    let work = run_concurrently(&shared.env, "hot client", work.collect::<Vec<_>>());
    let (clients, took) = tokio::join!(work, timer);
    let mut hot =
        HotKeyResult { per_client: Vec::new(), attempts: 0, took, longest_gap: gaps.lock().longest };
    for client in clients {
        let (done, attempts) = client.context("a client panicked")??;
        hot.per_client.push(done);
        hot.attempts += attempts;
    }
    let state = State::parse(&shared.read(&key, 0).await?)?;
    ensure!(
        state.counter == hot.total(),
        "{} increments of the hot key were acknowledged, but the counter is {}",
        hot.total(),
        state.counter
    );
    Ok(hot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_that_does_not_add_up_is_noticed() {
        let good = State { counter: 3, by: BTreeMap::from([(1, 1), (2, 2)]), write: 7 };
        let read = State::parse(&good.bytes().unwrap()).unwrap();
        assert_eq!((read.increments_of(2), read.increments_of(3)), (2, 0));
        let bad = State { counter: 4, ..good };
        assert!(State::parse(&bad.bytes().unwrap()).is_err());
        assert!(State::parse(b"client 3").is_err());
    }

    #[test]
    fn a_long_gap_counts_as_livelock() {
        let mut gaps = Gaps { last: Duration::from_secs(5), longest: Duration::ZERO };
        for second in [6, 9, 10] {
            gaps.record(Duration::from_secs(second));
        }
        assert_eq!(gaps.longest, Duration::from_secs(3));
        let hot = |per_client: &[u64], longest_gap| HotKeyResult {
            per_client: per_client.to_vec(),
            attempts: 12,
            took: Duration::from_secs(2),
            longest_gap,
        };
        let fine = hot(&[3, 1, 2], gaps.longest);
        assert_eq!((fine.spread(), fine.per_second(), fine.mean_attempts()), ((1, 2, 3), 3.0, 2.0));
        assert!(fine.check_progress().is_ok());
        assert!(
            hot(&[1], LIVELOCK_THRESHOLD).check_progress().is_err()
                && hot(&[0, 0], Duration::ZERO).check_progress().is_err()
        );
    }
}
