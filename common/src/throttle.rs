//! Throttling of background work: a duty cycle, which limits the share of time spent working, and a bandwidth limit.
//!
//! Both only compute how long to pause. The caller reads the clock and sleeps.

use std::time::Duration;

/// A throttle that pauses after each step in proportion to the step's duration, so that work slows down when the disks or peers do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DutyCycle {
    work: u32,
    pause: u32,
    min_pause: Duration,
    max_pause: Duration,
}

impl DutyCycle {
    /// Pauses for `pause` units of time for every `work` units worked. A `work` of zero counts as one.
    pub const fn new(work: u32, pause: u32) -> Self {
        let work = if work == 0 { 1 } else { work };
        Self { work, pause, min_pause: Duration::ZERO, max_pause: Duration::MAX }
    }

    /// Sets the shortest pause.
    #[must_use]
    pub const fn at_least(self, min_pause: Duration) -> Self {
        Self { min_pause, ..self }
    }

    /// Sets the longest pause. It takes precedence over the shortest.
    #[must_use]
    pub const fn at_most(self, max_pause: Duration) -> Self {
        Self { max_pause, ..self }
    }

    /// The pause after a step that took `worked`.
    pub fn pause_after(self, worked: Duration) -> Duration {
        (worked.saturating_mul(self.pause) / self.work).max(self.min_pause).min(self.max_pause)
    }
}

/// A rate limit for transfers whose size is known only afterwards: each transfer delays the next. Unused bandwidth does not accumulate.
#[derive(Clone, Copy, Debug, Default)]
pub struct BandwidthLimiter {
    /// The monotonic time from which the next transfer may start.
    free_at: Duration,
}

impl BandwidthLimiter {
    /// Accounts for a transfer of `bytes` that ended at `now`. A rate of zero counts as one byte per second.
    pub fn record(&mut self, now: Duration, bytes: u64, bytes_per_second: u64) {
        let cost = Duration::try_from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
        self.free_at = self.free_at.max(now).saturating_add(cost.unwrap_or(Duration::MAX));
    }

    /// How long the next transfer must wait.
    pub fn delay(&self, now: Duration) -> Duration {
        self.free_at.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_pause_is_proportional_to_the_work() {
        for (work, pause, expected) in [(1, 0, 0), (1, 1, 100), (1, 4, 400), (4, 1, 25), (0, 2, 200)] {
            assert_eq!(DutyCycle::new(work, pause).pause_after(ms(100)), ms(expected), "{work}:{pause}");
        }
    }

    #[test]
    fn the_pause_stays_within_its_bounds() {
        let cycle = DutyCycle::new(1, 2).at_least(ms(20)).at_most(ms(1000));
        assert_eq!([0, 100, 9000].map(|worked| cycle.pause_after(ms(worked))), [20, 200, 1000].map(ms));
        assert_eq!(DutyCycle::new(1, u32::MAX).pause_after(Duration::MAX), Duration::MAX);
    }

    #[test]
    fn transfers_add_up_and_unused_bandwidth_does_not_accumulate() {
        let mut limiter = BandwidthLimiter::default();
        assert_eq!(limiter.delay(ms(0)), ms(0));
        limiter.record(ms(0), 500, 1000);
        limiter.record(ms(100), 250, 1000);
        assert_eq!([100, 750, 800].map(|now| limiter.delay(ms(now))), [650, 0, 0].map(ms));
        limiter.record(ms(60_000), 500, 1000);
        assert_eq!(limiter.delay(ms(60_000)), ms(500));
    }

    #[test]
    fn extreme_rates_and_sizes_saturate() {
        let mut limiter = BandwidthLimiter::default();
        limiter.record(ms(0), 2, 0);
        assert_eq!(limiter.delay(ms(0)), ms(2000));
        limiter.record(ms(0), u64::MAX, 0);
        assert_eq!(limiter.delay(ms(0)), Duration::MAX);
    }
}
