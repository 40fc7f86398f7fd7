//! Detects jumps of the wall clock, which limit how far the age of a queued timestamp can be trusted.
//!
//! Queue entries carry wall-clock timestamps, and that clock can jump forward by years, for example after a power cut on a board
//! without a battery. A jump must not cut a safety delay short. An age therefore counts only for as long as the wall clock has kept
//! pace with the monotonic clock, and at most since the process started.

use hayloft_common::env::Env;
use parking_lot::Mutex;
use std::time::Duration;

/// The drift allowed between two readings: this much, plus 1 % of the time between them.
const TOLERANCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct ClockMonitor(Mutex<Option<Reading>>);

#[derive(Clone, Copy)]
struct Reading {
    now: Duration,
    wall_ms: u64,
    steady_since: Duration,
}

impl ClockMonitor {
    /// Reads both clocks, and returns for how long no jump has been seen.
    pub fn time_since_jump(&self, env: &Env) -> Duration {
        self.sample(env.now(), env.wall_millis())
    }

    /// The age of a wall-clock timestamp, as far as it can be trusted.
    pub fn age(&self, env: &Env, timestamp_ms: u64) -> Duration {
        let steady = self.time_since_jump(env);
        Duration::from_millis(env.wall_millis().saturating_sub(timestamp_ms)).min(steady)
    }

    fn sample(&self, now: Duration, wall_ms: u64) -> Duration {
        let mut last_reading = self.0.lock();
        let before = last_reading.unwrap_or(Reading { now, wall_ms, steady_since: now });
        let elapsed = now.saturating_sub(before.now);
        let wall_elapsed_ms = i128::from(wall_ms) - i128::from(before.wall_ms);
        let drift_ms = (wall_elapsed_ms - elapsed.as_millis() as i128).unsigned_abs();
        let steady = drift_ms <= (TOLERANCE + elapsed / 100).as_millis();
        let steady_since = if steady { before.steady_since } else { now };
        *last_reading = Some(Reading { now, wall_ms, steady_since });
        now.saturating_sub(steady_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_jumps_reset_the_timer_but_drift_does_not() {
        let monitor = ClockMonitor::default();
        let sample_at =
            |seconds: u64, wall_ms: u64| monitor.sample(Duration::from_secs(seconds), wall_ms).as_secs();
        assert_eq!(sample_at(100, 5_000_000), 0);
        assert_eq!(sample_at(160, 5_060_300), 60, "small drift");
        assert_eq!(sample_at(220, 5_120_000), 120);
        assert_eq!(sample_at(280, 9_999_999_999), 0, "forward jump");
        assert_eq!(sample_at(340, 10_000_059_999), 60);
        assert_eq!(sample_at(400, 5_000_000), 0, "backward jump");
        assert_eq!(sample_at(4000, 5_000_000 + 3_600_000), 3600);
    }
}
