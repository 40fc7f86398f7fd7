//! The progress of a disk that is being emptied.

use std::time::Duration;

/// What operators see of a drain.
#[derive(Clone, Debug)]
pub(crate) struct DrainStatus {
    /// When the present pass began (monotonic clock), and the bytes that were left then.
    pub(crate) began: (Duration, u64),
    /// Why the last pass failed.
    pub(crate) obstacle: Option<String>,
}

impl DrainStatus {
    /// The time for the remaining bytes, at the rate of the present pass.
    pub(crate) fn time_left(&self, now: Duration, bytes_left: u64) -> Option<Duration> {
        let moved =
            self.began.1.checked_sub(bytes_left).filter(|moved| *moved > 0 && self.obstacle.is_none())?;
        Duration::try_from_secs_f64(
            now.saturating_sub(self.began.0).as_secs_f64() * bytes_left as f64 / moved as f64,
        )
        .ok()
    }
}
