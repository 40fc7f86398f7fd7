//! Measuring elapsed time with both the monotonic and the wall clock.
//!
//! The monotonic clock stops while a machine is suspended or a virtual machine is paused, and the wall clock can be set
//! back. Either alone could underestimate an age, which is unsafe for work that must not happen late. The age is
//! therefore the larger of the two. A wall clock that jumps forward overestimates it, which only costs a retry.

use hayloft_common::env::Env;
use std::time::Duration;

/// A point in time, recorded on both clocks. It is meaningful only within this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DualInstant {
    monotonic: Duration,
    wall_ms: u64,
    is_expired: bool,
}

impl DualInstant {
    pub fn now(env: &Env) -> Self {
        Self { monotonic: env.now(), wall_ms: env.wall_millis(), is_expired: false }
    }

    /// An instant that is older than any limit, even after the wall clock is set back.
    pub(crate) fn expired(self) -> Self {
        Self { is_expired: true, ..self }
    }

    /// The time elapsed, by whichever clock reports more.
    pub(crate) fn age(&self, env: &Env) -> Duration {
        if self.is_expired {
            return Duration::MAX;
        }
        let wall = Duration::from_millis(env.wall_millis().saturating_sub(self.wall_ms));
        env.now().saturating_sub(self.monotonic).max(wall)
    }

    /// The earlier of two instants, taken separately for each clock.
    pub(crate) fn min(self, other: Self) -> Self {
        Self {
            monotonic: self.monotonic.min(other.monotonic),
            wall_ms: self.wall_ms.min(other.wall_ms),
            is_expired: self.is_expired || other.is_expired,
        }
    }
}
