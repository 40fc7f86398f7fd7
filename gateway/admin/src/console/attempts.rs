//! Limits failed sign-ins per address.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of failed sign-ins per address within [`WINDOW`].
const MAX_FAILURES: u32 = 10;
const WINDOW: Duration = Duration::from_mins(1);
/// The most addresses that are tracked. At this limit, all are cleared.
const MAX_ADDRESSES: usize = 10_000;

/// For each address, the number of failures and the start of its window.
#[derive(Default)]
pub(super) struct Attempts(Mutex<BTreeMap<String, (u32, Duration)>>);

impl Attempts {
    pub(super) fn is_allowed(&self, address: &str, now: Duration) -> bool {
        self.0
            .lock()
            .get(address)
            .is_none_or(|(count, since)| *count < MAX_FAILURES || now.saturating_sub(*since) >= WINDOW)
    }

    pub(super) fn record_failure(&self, address: &str, now: Duration) {
        let mut failures = self.0.lock();
        if failures.len() >= MAX_ADDRESSES {
            failures.clear();
        }
        let (count, since) = failures.entry(address.to_owned()).or_insert((0, now));
        if now.saturating_sub(*since) >= WINDOW {
            (*count, *since) = (0, now);
        }
        *count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_block_an_address_for_a_minute() {
        let (attempts, at) = (Attempts::default(), Duration::from_secs);
        for second in 0..10 {
            assert!(attempts.is_allowed("a", at(second)));
            attempts.record_failure("a", at(second));
        }
        assert!(!attempts.is_allowed("a", at(10)) && attempts.is_allowed("b", at(10)));
        assert!(attempts.is_allowed("a", at(60)));
        attempts.record_failure("a", at(61));
        assert!(attempts.is_allowed("a", at(62)));
    }
}
