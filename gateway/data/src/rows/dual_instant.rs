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
}

impl DualInstant {
    pub fn now(env: &Env) -> Self {
        Self { monotonic: env.now(), wall_ms: env.wall_millis() }
    }

    /// The instant by `Env::now`.
    pub(crate) fn monotonic(&self) -> Duration {
        self.monotonic
    }

    /// The time elapsed, by whichever clock reports more.
    pub(crate) fn age(&self, env: &Env) -> Duration {
        let wall = Duration::from_millis(env.wall_millis().saturating_sub(self.wall_ms));
        env.now().saturating_sub(self.monotonic).max(wall)
    }

    /// The earlier of two instants, taken separately for each clock.
    pub(crate) fn min(self, other: Self) -> Self {
        Self { monotonic: self.monotonic.min(other.monotonic), wall_ms: self.wall_ms.min(other.wall_ms) }
    }
}
