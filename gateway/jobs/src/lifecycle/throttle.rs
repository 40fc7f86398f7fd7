//! Throttling of lifecycle rounds and of the encryption pass. While the gateway is serving clients, a round works for a fifth of the time and with less
//! concurrency. While the gateway is idle, it works for four fifths.

use hayloft_common::env::Env;
use hayloft_common::throttle::DutyCycle;
use std::sync::Arc;
use std::time::Duration;

/// The number of concurrent deletions: while clients are active, and while the gateway is idle.
const CONCURRENCY: (usize, usize) = (4, 16);
const MIN_PAUSE: Duration = Duration::from_millis(20);
const WHILE_ACTIVE: DutyCycle = DutyCycle::new(1, 4).at_least(MIN_PAUSE);
const WHILE_IDLE: DutyCycle = DutyCycle::new(4, 1).at_least(MIN_PAUSE);
/// The minimum window over which requests are counted. Up to one request per second counts as idle, because monitoring causes that many.
const LOAD_WINDOW: Duration = Duration::from_secs(1);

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
            resumed_at: now,
        }
    }

    pub(crate) fn concurrency(&self) -> usize {
        if self.is_idle { CONCURRENCY.1 } else { CONCURRENCY.0 }
    }

    /// Sleeps in proportion to the time spent working since the last sleep.
    pub(crate) async fn pause(&mut self) {
        let (now, (since, before)) = (self.env.now(), self.window_start);
        let elapsed = now.saturating_sub(since);
        if elapsed >= LOAD_WINDOW {
            let request_count = (self.request_count)();
            self.is_idle = request_count.saturating_sub(before) <= elapsed.as_secs();
            self.window_start = (now, request_count);
        }
        let cycle = if self.is_idle { WHILE_IDLE } else { WHILE_ACTIVE };
        tokio::time::sleep(cycle.pause_after(now.saturating_sub(self.resumed_at))).await;
        self.resumed_at = self.env.now();
    }
}
