//! Exponential backoff with jitter, for retries.

use std::time::Duration;

/// A delay that doubles with each consecutive failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackOff {
    /// The delay after the first failure.
    pub first: Duration,
    pub longest: Duration,
}

impl BackOff {
    /// The delay after `failures` consecutive failures, counted from 1.
    pub fn wait(self, failures: u32) -> Duration {
        self.first.saturating_mul(1 << failures.saturating_sub(1).min(20)).min(self.longest)
    }

    /// The delay, randomly shortened by up to a quarter, so that simultaneous retries spread out.
    pub fn jittered(self, failures: u32, random: u64) -> Duration {
        self.wait(failures).mul_f64(1.0 - (random % 256) as f64 / 1024.0)
    }

    /// A random duration below the delay (full jitter), for writers that conflicted.
    pub fn random(self, failures: u32, random: u64) -> Duration {
        let max_micros = u64::try_from(self.wait(failures).as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(random % max_micros.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_cap_and_jitter_stays_in_bounds() {
        let back_off = BackOff { first: Duration::from_millis(100), longest: Duration::from_secs(10) };
        assert_eq!([0, 1, 2, 3, 99].map(|n| back_off.wait(n).as_millis()), [100, 100, 200, 400, 10_000]);
        for failures in 1..100 {
            for random in [0, 255, u64::MAX] {
                let wait = back_off.jittered(failures, random);
                assert!(wait >= back_off.first * 3 / 4 && wait <= back_off.longest);
                assert!(back_off.random(failures, random) < back_off.longest);
            }
        }
        assert!(back_off.jittered(3, 0) > back_off.jittered(2, 0));
    }
}
