//! Estimates when a witness's spool (its buffer for blocks written during an outage) will be full, from the witness's reports.

use std::time::Duration;

/// The minimum observation period for an estimate. A shorter one would mostly measure a single burst of uploads.
const MIN_OBSERVATION: Duration = Duration::from_mins(1);

/// How a spool has grown since it was last empty or shrank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpoolTrend {
    /// The first sample of this period of growth, as `(time, bytes used)`.
    first: (Duration, u64),
    last: (Duration, u64),
}

impl SpoolTrend {
    pub(super) fn observe(before: Option<Self>, now: Duration, used: u64) -> Self {
        let growing = before.filter(|trend| used > 0 && used >= trend.last.1);
        Self { first: growing.map_or((now, used), |trend| trend.first), last: (now, used) }
    }

    pub(super) fn secs_until(self, limit: u64) -> Option<u64> {
        let (observed, growth_bytes) = (self.last.0.saturating_sub(self.first.0), self.last.1 - self.first.1);
        let left = u128::from(limit.saturating_sub(self.last.1));
        let secs = (left * u128::from(observed.as_secs())).checked_div(u128::from(growth_bytes))?;
        u64::try_from(secs).ok().filter(|_| observed >= MIN_OBSERVATION)
    }
}
