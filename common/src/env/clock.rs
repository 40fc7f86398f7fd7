//! The clock abstraction. Real time is read here and nowhere else.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Where a node gets its time from.
pub trait Clock: Send + Sync + 'static {
    /// Microseconds since the Unix epoch, by this node's clock.
    fn wall_micros(&self) -> u64;
    /// A lower bound on the current time that is safe to use for age-based deletion. `None` until the time has been confirmed.
    fn confirmed_wall_micros(&self) -> Option<u64> {
        Some(self.wall_micros())
    }
    /// Whether the wall time may be days off, because its sources disagree.
    fn is_disputed(&self) -> bool {
        false
    }
    /// Monotonic time since a fixed point in this process.
    fn monotonic(&self) -> Duration;
}

/// The operating system's clocks, the wall clock shifted by a fixed offset (0 in production).
pub struct RealClock {
    start: Instant,
    offset_ms: i64,
}

impl RealClock {
    #[expect(clippy::disallowed_methods, reason = "the one place that reads the real clock")]
    pub fn new(offset_ms: i64) -> Self {
        Self { start: Instant::now(), offset_ms }
    }
}

impl Clock for RealClock {
    #[expect(clippy::disallowed_methods, reason = "the one place that reads the real clock")]
    fn wall_micros(&self) -> u64 {
        // A clock before 1970 reads as 0: the hybrid clock still moves forward from there.
        let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        u64::try_from(micros)
            .unwrap_or(u64::MAX / 2)
            .saturating_add_signed(self.offset_ms.saturating_mul(1000))
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}
