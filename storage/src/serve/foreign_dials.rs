//! Notices that members of another cluster keep dialling this node, as they do after its machine was reinstalled without the recovery key.
//!
//! Anyone can dial, so nothing about a caller is kept: only the times and the number of the attempts.

use parking_lot::Mutex;
use std::time::Duration;

/// A member redials at least every 10 s, after trying its other routes. A longer pause ends a series.
const MAX_PAUSE: Duration = Duration::from_secs(45);
/// A shorter series is a mistyped address, or a probe.
const MIN_DURATION: Duration = Duration::from_secs(10);
const MIN_ATTEMPTS: u32 = 3;

/// Times are on the monotonic clock.
#[derive(Clone, Copy)]
struct Series {
    first: Duration,
    last: Duration,
    attempts: u32,
}

#[derive(Default)]
pub(super) struct ForeignDials(Mutex<Option<Series>>);

impl Series {
    fn is_running(&self, now: Duration) -> bool {
        now.saturating_sub(self.last) <= MAX_PAUSE
    }
}

impl ForeignDials {
    pub(super) fn record(&self, now: Duration) {
        let mut series = self.0.lock();
        let running = series.filter(|series| series.is_running(now));
        let (first, attempts) = running.map_or((now, 0), |series| (series.first, series.attempts));
        *series = Some(Series { first, last: now, attempts: attempts.saturating_add(1) });
    }

    pub(super) fn is_persistent(&self, now: Duration) -> bool {
        self.0.lock().is_some_and(|series| {
            series.is_running(now)
                && series.attempts >= MIN_ATTEMPTS
                && series.last.saturating_sub(series.first) >= MIN_DURATION
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_dials_count_and_only_while_they_go_on() {
        for (times, now, expected) in [
            (&[0, 10, 20][..], 21, true),
            (&[0, 10, 20], 70, false),
            (&[0, 1, 2, 3, 4, 5], 20, false),
            (&[0, 20], 21, false),
            (&[0, 10, 20, 100, 110], 111, false),
        ] {
            let dials = ForeignDials::default();
            for secs in times {
                dials.record(Duration::from_secs(*secs));
            }
            assert_eq!(dials.is_persistent(Duration::from_secs(now)), expected, "{times:?} at {now}");
        }
    }
}
