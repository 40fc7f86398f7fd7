//! Assigns timestamps ("dates") to one shard's events, aiming above the fence: the timestamp up to which readers have closed the feed. An event that
//! arrives behind the fence is late, which only costs an extra round trip.

use std::time::Duration;

/// How long a gateway postdates its events after one arrived late.
const POSTDATE_PERIOD: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct TimestampAllocator {
    /// The highest date that was issued, or reported as a fence.
    last: u64,
    /// Microseconds added to the wall clock when issuing dates. Applies until the monotonic time `lead_until`.
    lead: u64,
    lead_until: Duration,
}

impl TimestampAllocator {
    /// Issues `count` consecutive dates, and returns the first. Each event has a unique date so that a page can end between any two.
    pub(super) fn issue(&mut self, count: usize, wall_micros: u64, now: Duration) -> u64 {
        let lead = if now < self.lead_until { self.lead } else { 0 };
        let first = wall_micros.saturating_add(lead).max(self.last.saturating_add(1));
        self.last = first.saturating_add(count.saturating_sub(1) as u64);
        first
    }

    pub(super) fn record_fence(&mut self, fence: u64) {
        self.last = self.last.max(fence);
    }

    /// Called after an event arrived late. Postdates the next events to `margin` above the fence, which may itself be far ahead of
    /// this gateway's clock.
    pub(super) fn postdate_by(&mut self, margin: Duration, fence: u64, wall_micros: u64, now: Duration) {
        self.lead = fence.saturating_sub(wall_micros).saturating_add(margin.as_micros() as u64);
        self.lead_until = now + POSTDATE_PERIOD;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_unique_and_above_the_fence_despite_clock_skew() {
        let (mut dates, now) = (TimestampAllocator::default(), Duration::ZERO);
        assert_eq!([dates.issue(3, 100, now), dates.issue(1, 50, now)], [100, 103]);
        dates.record_fence(900);
        assert_eq!(dates.issue(1, 200, now), 901);
    }

    #[test]
    fn late_writer_postdates_events_temporarily() {
        let mut dates = TimestampAllocator::default();
        dates.postdate_by(Duration::from_micros(30), 1000, 400, Duration::ZERO);
        assert_eq!(dates.issue(1, 500, POSTDATE_PERIOD / 2), 1130);
        assert_eq!(dates.issue(1, 5000, POSTDATE_PERIOD), 5000);
    }
}
