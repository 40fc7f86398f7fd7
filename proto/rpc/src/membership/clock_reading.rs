//! A peer's wall clock, as its last gossip reply reported it.

use hayloft_common::env::Env;

#[derive(Clone, Copy, Debug)]
pub(super) struct ClockReading {
    /// How far the peer's clock is ahead of the local wall clock.
    pub(super) ahead_ms: i64,
    /// The peer's time when the local monotonic clock was zero. Unlike `ahead_ms`, it stays valid if the local wall clock jumps.
    pub(super) origin_ms: u64,
}

impl ClockReading {
    pub(super) fn new(env: &Env, wall_ms: u64) -> Self {
        Self {
            ahead_ms: wall_ms.cast_signed().saturating_sub(env.wall_millis().cast_signed()),
            origin_ms: wall_ms.saturating_sub(env.now().as_millis() as u64),
        }
    }
}
