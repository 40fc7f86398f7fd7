//! Computes when to renew a certificate, and when to retry a failed order. Does no I/O.

use hayloft_common::env::BackOff;
use std::time::Duration;

/// A certificate with a shorter lifetime is renewed earlier, to leave time for an outage of the CA.
const SHORT_LIFETIME_SECS: u64 = 10 * 86_400;
const FAST: BackOff = BackOff { first: Duration::from_secs(5), longest: Duration::from_mins(15) };
/// Let's Encrypt allows five failed validations of a name per hour.
const SLOW: BackOff = BackOff { first: Duration::from_mins(5), longest: Duration::from_hours(4) };
/// Caps the CA's `Retry-After`, so that a wrong value cannot suspend renewal until the certificate expires.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(48);

/// When to renew a certificate; all in seconds since the epoch.
///
/// The lifetime is measured from `obtained`, not from `notBefore`, which CAs backdate. Otherwise a new certificate could be due for renewal
/// immediately, if it is short-lived or the local clock is ahead.
pub(super) fn renew_at(obtained: u64, expires: u64) -> u64 {
    let lifetime = expires.saturating_sub(obtained);
    expires - if lifetime < SHORT_LIFETIME_SECS { lifetime / 2 } else { lifetime / 3 }
}

/// How soon a failure is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryPolicy {
    /// The failure was local, or the CA was unavailable before it took an order.
    Fast,
    /// The attempt may have counted towards a rate limit.
    Slow,
}

/// The failures since the last success.
#[derive(Default)]
pub(super) struct Retries {
    fast: u32,
    slow: u32,
}

impl Retries {
    /// Counts a failure and returns the wait before the next attempt.
    pub(super) fn next_wait(
        &mut self,
        policy: RetryPolicy,
        retry_after: Option<Duration>,
        random: u64,
    ) -> Duration {
        let (back_off, failures) = match policy {
            RetryPolicy::Fast => (FAST, &mut self.fast),
            RetryPolicy::Slow => (SLOW, &mut self.slow),
        };
        *failures = failures.saturating_add(1);
        back_off.jittered(*failures, random).max(retry_after.unwrap_or_default().min(MAX_RETRY_AFTER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn renewal_is_in_proportion_to_the_lifetime() {
        let start = 20_000 * DAY;
        for (lifetime, after) in
            [(90 * DAY, 60 * DAY), (45 * DAY, 30 * DAY), (6 * DAY, 3 * DAY), (60, 30), (1, 1)]
        {
            assert_eq!(renew_at(start, start + lifetime), start + after);
        }
        assert_eq!(renew_at(u64::MAX, start), start);
    }

    #[test]
    fn no_hour_has_more_than_five_orders() {
        // A jitter value of 255 gives the shortest waits. Outages between orders do not reset the failure count.
        let (mut retries, mut elapsed) = (Retries::default(), Duration::ZERO);
        for _ in 0..5 {
            elapsed += retries.next_wait(RetryPolicy::Slow, None, 255);
            retries.next_wait(RetryPolicy::Fast, None, 255);
        }
        assert!(elapsed > Duration::from_hours(1));
    }

    #[test]
    fn a_long_outage_does_not_delay_the_retry_of_an_order() {
        let mut retries = Retries::default();
        let longest = (0..1000).map(|_| retries.next_wait(RetryPolicy::Fast, None, 0)).max();
        assert_eq!(longest, Some(FAST.longest));
        assert_eq!(retries.next_wait(RetryPolicy::Slow, None, 0), SLOW.first);
    }

    #[test]
    fn retry_after_only_lengthens_the_wait_and_has_a_limit() {
        let wait = |requested| Retries::default().next_wait(RetryPolicy::Slow, Some(requested), 0);
        assert_eq!(wait(Duration::ZERO), SLOW.first);
        assert_eq!(wait(Duration::from_hours(30)), Duration::from_hours(30));
        assert_eq!(wait(Duration::MAX), MAX_RETRY_AFTER);
    }
}
