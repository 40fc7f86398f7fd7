//! Throttles background jobs while the gateway is serving clients.
//!
//! Work that moves data, such as a transition or the encryption pass, runs for a fifth of the time and with less concurrency while clients are
//! active, and for four fifths otherwise. Removals mostly wait for the network, so their pauses follow their number instead of their duration.

use hayloft_common::env::Env;
use hayloft_common::throttle::DutyCycle;
use std::sync::Arc;
use std::time::Duration;

/// The number of objects that are rewritten at once: while clients are active, and while the gateway is idle.
const CONCURRENCY: (usize, usize) = (4, 16);
const MIN_PAUSE: Duration = Duration::from_millis(20);
const WHILE_ACTIVE: DutyCycle = DutyCycle::new(1, 4).at_least(MIN_PAUSE);
const WHILE_IDLE: DutyCycle = DutyCycle::new(4, 1).at_least(MIN_PAUSE);
/// The minimum window over which requests are counted. Up to one request per second counts as idle, because monitoring causes that many.
const LOAD_WINDOW: Duration = Duration::from_secs(1);

/// The pause after a removal, for each request per second that clients send, and at most. Busy clients leave 1,000 removals a second.
const PAUSE_PER_REQUEST: Duration = Duration::from_micros(10);
const MAX_REMOVAL_PAUSE: Duration = Duration::from_millis(1);
/// The removals between two pauses: from `BUSY_RATE` requests per second, and below that. A request may wait behind one batch.
const BATCH_SIZES: (usize, usize) = (128, 500);
const BUSY_RATE: u32 = 20;

/// Returns the number of requests that this gateway has served so far.
pub type RequestCount = Arc<dyn Fn() -> u64 + Send + Sync>;

/// A duty-cycle throttle that adapts to client load.
pub(crate) struct Throttle {
    env: Env,
    request_count: RequestCount,
    /// The start of the current window, and the request count at that time.
    window_start: (Duration, u64),
    /// Whether the gateway was idle in the last window.
    is_idle: bool,
    /// The requests per second in the last window.
    rate: u32,
    /// When the last sleep ended.
    resumed_at: Duration,
}

impl Throttle {
    pub(crate) fn new(env: &Env, request_count: &RequestCount) -> Self {
        let now = env.now();
        Self {
            env: env.clone(),
            request_count: request_count.clone(),
            window_start: (now, request_count()),
            is_idle: false,
            rate: 0,
            resumed_at: now,
        }
    }

    pub(crate) fn concurrency(&self) -> usize {
        if self.is_idle { CONCURRENCY.1 } else { CONCURRENCY.0 }
    }

    pub(crate) fn batch_size(&self) -> usize {
        if self.rate >= BUSY_RATE { BATCH_SIZES.0 } else { BATCH_SIZES.1 }
    }

    fn measure_load(&mut self) {
        let (now, (since, before)) = (self.env.now(), self.window_start);
        let elapsed = now.saturating_sub(since);
        if elapsed >= LOAD_WINDOW {
            let request_count = (self.request_count)();
            let requests = request_count.saturating_sub(before);
            self.is_idle = requests <= elapsed.as_secs();
            self.rate = u32::try_from(requests / elapsed.as_secs()).unwrap_or(u32::MAX);
            self.window_start = (now, request_count);
        }
    }

    /// Sleeps in proportion to the number of removals, and to the load.
    pub(crate) async fn pause_after_removals(&mut self, removals: usize) {
        self.measure_load();
        tokio::time::sleep(
            PAUSE_PER_REQUEST.saturating_mul(self.rate).min(MAX_REMOVAL_PAUSE) * removals as u32,
        )
        .await;
        self.resumed_at = self.env.now();
    }

    /// Sleeps in proportion to the time spent working since the last sleep.
    pub(crate) async fn pause(&mut self) {
        self.measure_load();
        let now = self.env.now();
        let cycle = if self.is_idle { WHILE_IDLE } else { WHILE_ACTIVE };
        tokio::time::sleep(cycle.pause_after(now.saturating_sub(self.resumed_at))).await;
        self.resumed_at = self.env.now();
    }
}
