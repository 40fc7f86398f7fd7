//! The blocks in flight to or from one peer, and that peer's measured throughput.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The weight of earlier samples in the moving average.
const DECAY: f64 = 0.75;
/// An idle peer's speed estimate and a peer's overdue mark expire after this long, so that a slow one is tried again.
const ESTIMATE_TTL: Duration = Duration::from_mins(1);
/// The minimum sample size for a throughput estimate. Smaller samples are dominated by latency.
const MIN_MEASURED_BYTES: f64 = 256.0 * 1024.0;
/// An overdue peer has recovered if it moves a measurable block in this time, and has no other one queued.
const RECOVERED_BLOCK_TIME: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct Backlog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    queued: usize,
    /// When a block last arrived, or the queue became non-empty.
    since: Option<Instant>,
    arrived_at: Option<Instant>,
    overdue_at: Option<Instant>,
    /// Decaying sums of the bytes that arrived, and of the time that they took.
    bytes: f64,
    seconds: f64,
}

impl State {
    fn time_for(&self, bytes: usize) -> Option<Duration> {
        let is_current = self.queued > 0 || self.since?.elapsed() < ESTIMATE_TTL;
        (is_current && self.bytes >= MIN_MEASURED_BYTES)
            .then(|| Duration::from_secs_f64(self.seconds * bytes as f64 / self.bytes))
    }
}

/// A block that counts as queued until it is dropped.
pub(crate) struct Queued {
    backlog: Arc<Backlog>,
    bytes: usize,
    added_at: Instant,
}

impl Backlog {
    pub(crate) fn add(self: &Arc<Self>, bytes: usize) -> Queued {
        let mut state = self.0.lock();
        if state.queued == 0 {
            if state.since.is_some_and(|since| since.elapsed() >= ESTIMATE_TTL) {
                *state = State { overdue_at: state.overdue_at, ..State::default() };
            }
            state.since = Some(Instant::now());
        }
        state.queued += bytes;
        Queued { backlog: self.clone(), bytes, added_at: Instant::now() }
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.0.lock().queued
    }

    /// How long the peer would need for `bytes` at its recent throughput. `None` if that is unknown.
    pub(crate) fn time_for(&self, bytes: usize) -> Option<Duration> {
        self.0.lock().time_for(bytes)
    }

    /// As [`Backlog::time_for`], if a block has arrived since `start`.
    pub(crate) fn time_for_if_active_since(&self, start: Instant, bytes: usize) -> Option<Duration> {
        let state = self.0.lock();
        state.time_for(bytes).filter(|_| state.arrived_at > Some(start))
    }

    /// Estimates the queued bytes that may have delayed a block sent at `began`. If nothing has arrived since, returns only the block's size.
    pub(crate) fn bytes_queued_ahead(&self, began: Instant, bytes: usize) -> usize {
        let state = self.0.lock();
        if state.arrived_at > Some(began) { state.queued.max(bytes) } else { bytes }
    }

    /// Records that the peer was too slow, so a request had to fall back to another node.
    pub(crate) fn mark_overdue(&self) {
        self.0.lock().overdue_at = Some(Instant::now());
    }

    /// When the peer was last overdue, if that was recent.
    pub(crate) fn overdue_at(&self) -> Option<Instant> {
        self.0.lock().overdue_at.filter(|at| at.elapsed() < ESTIMATE_TTL)
    }

    /// The estimated time until `bytes` more have arrived. A stalled peer is expected to take at least as long as it has stalled.
    pub(crate) fn estimated_wait(&self, bytes: usize) -> Duration {
        let state = self.0.lock();
        let stalled = state.since.filter(|_| state.queued > 0).map(|since| since.elapsed());
        state.time_for(state.queued + bytes).max(stalled).unwrap_or_default()
    }
}

impl Queued {
    pub(crate) fn arrived(self, bytes: usize) {
        let (mut state, now) = (self.backlog.0.lock(), Instant::now());
        let took = state.since.replace(now).map_or_default(|since| now.duration_since(since));
        state.arrived_at = Some(now);
        state.bytes = state.bytes * DECAY + bytes as f64;
        state.seconds = state.seconds * DECAY + took.as_secs_f64();
        let was_fast = bytes as f64 >= MIN_MEASURED_BYTES && now - self.added_at < RECOVERED_BLOCK_TIME;
        if was_fast && state.queued == self.bytes {
            state.overdue_at = None;
        }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.backlog.0.lock().queued -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn wait_estimate_reflects_queue_length_throughput_and_stalls() {
        let (backlog, block, second) = (Arc::<Backlog>::default(), 1 << 20, Duration::from_secs(1));
        let [first, next, last] = [(); 3].map(|()| backlog.add(block));
        assert_eq!((backlog.time_for(block), backlog.estimated_wait(block)), (None, Duration::ZERO));
        sleep(second).await;
        first.arrived(block);
        assert_eq!(backlog.estimated_wait(block), 3 * second);
        sleep(9 * second).await;
        assert_eq!(backlog.estimated_wait(block), 9 * second);
        drop((next, last));
        assert_eq!(backlog.estimated_wait(block), second);
        sleep(ESTIMATE_TTL).await;
        assert_eq!(backlog.time_for(block), None);
    }
}
