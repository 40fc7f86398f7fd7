//! The record of a bucket's latest lifecycle round, which is also its lease.

use crate::lease::{Lease, LeaseRecord};
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::{LIFECYCLE, LIFECYCLE_LEASE};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The pause before a round with deferred expirations is repeated. It doubles each time, up to `MAX_DOUBLINGS` times.
pub(super) const INITIAL_REPEAT_DELAY: Duration = Duration::from_secs(15);
const MAX_DOUBLINGS: u32 = 8;
pub(super) const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Gateways of release 0.2 read and write it too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RoundRecord {
    /// Days since the Unix epoch.
    pub(super) day: u64,
    /// The hash of the rules that the round applies.
    pub(super) rules: String,
    pub(super) seen_ms: u64,
    pub(super) done: bool,
    /// The number of expirations that the last complete round deferred. Reported in the replication status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) deferred: Option<u64>,
    /// The number of consecutive rounds that deferred expirations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) repeats: Option<u32>,
    /// When the round began, or the first of the unfinished ones before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) began_ms: Option<u64>,
}

impl LeaseRecord for RoundRecord {
    const TTL: Duration = Duration::from_hours(1);
    const RENEW_INTERVAL: Duration = Duration::from_mins(15);

    fn renewed_ms(&self) -> u64 {
        self.seen_ms
    }

    fn set_renewed_ms(&mut self, now_ms: u64) {
        self.seen_ms = now_ms;
    }
}

impl RoundRecord {
    /// The record of a round on `day` that follows the stored one.
    pub(super) fn next(settings: &SettingsRow, day: u64, rules: String, now_ms: u64) -> Self {
        let last = Self::stored(settings).unwrap_or_default();
        let began_ms =
            last.began_ms.filter(|began_ms| !last.done && last.rules == rules && *began_ms < now_ms);
        Self { day, rules, seen_ms: now_ms, done: false, began_ms: began_ms.or(Some(now_ms)), ..last }
    }

    pub(super) fn stored(settings: &SettingsRow) -> Option<Self> {
        Lease::read(settings, LIFECYCLE_LEASE).map(|lease| lease.record)
    }

    /// How long the round took, or has taken so far, if that is more than a day.
    fn overrun(&self, now_ms: u64) -> Option<Duration> {
        let took_ms = if self.done { self.seen_ms } else { now_ms }.saturating_sub(self.began_ms?);
        (took_ms > DAY_MS).then(|| Duration::from_millis(took_ms))
    }

    /// Whether the record reports something that only another round can clear.
    pub(super) fn is_unsettled(&self) -> bool {
        !self.done || self.deferred.is_some() || self.overrun(0).is_some()
    }
}

/// How long the latest round over a bucket has taken, if its rules have fallen behind: rounds are due daily.
pub fn lag(settings: &SettingsRow, now_ms: u64) -> Option<Duration> {
    settings.document(LIFECYCLE)?;
    RoundRecord::stored(settings)?.overrun(now_ms)
}

pub(super) fn repeat_pause(repeats: u32) -> Duration {
    INITIAL_REPEAT_DELAY * 2_u32.pow(repeats.saturating_sub(1).min(MAX_DOUBLINGS))
}

/// Whether the round `next` should start. It does if the rules differ from the last round's, if that round's lease expired before it
/// finished, if it finished on another day, or if its deferred expirations are due for a retry.
pub(super) fn is_due(settings: &SettingsRow, next: &RoundRecord, now_ms: u64) -> bool {
    Lease::<RoundRecord>::read(settings, LIFECYCLE_LEASE).is_none_or(|last| {
        let must_repeat =
            last.record.repeats.is_some_and(|repeats| last.age(now_ms) >= repeat_pause(repeats));
        last.record.rules != next.rules
            || if last.record.done {
                last.record.day != next.day || must_repeat
            } else {
                !last.is_live(now_ms)
            }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_of_a_release_0_2_gateway_is_respected() {
        let is_due_after = |done: bool, (day, rules): (u64, &str), now_ms| {
            let json = format!(r#"{{"day":7,"rules":"a","seen_ms":1000,"done":{done}}}"#);
            let record: RoundRecord = serde_json::from_str(&json).unwrap();
            assert_eq!(serde_json::to_string(&record).unwrap(), json);
            let mut settings = SettingsRow::default();
            settings.documents.entry(10_000).or_default().value = Some(json.into_bytes().into());
            is_due(&settings, &RoundRecord { day, rules: rules.to_owned(), ..record }, now_ms)
        };
        assert!(!is_due_after(false, (7, "a"), 3_600_999), "the round is running");
        assert!(is_due_after(false, (7, "a"), 3_601_000), "the lease has expired");
        assert!(!is_due_after(true, (7, "a"), 3_601_000), "the round is done");
        assert!(is_due_after(true, (8, "a"), 1000), "a new day has begun");
        assert!(is_due_after(false, (7, "b"), 1000), "the rules have changed");
    }

    #[test]
    fn rules_fall_behind_when_attempts_have_not_finished_a_round_in_a_day() {
        let mut settings = SettingsRow::default();
        settings.documents.entry(LIFECYCLE).or_default().value = Some(b"{}".to_vec().into());
        let mut attempt = |now_ms: u64, done| {
            let record =
                RoundRecord { done, ..RoundRecord::next(&settings, now_ms / DAY_MS, "a".into(), now_ms) };
            settings.documents.entry(LIFECYCLE_LEASE).or_default().value =
                Some(serde_json::to_vec(&record).unwrap().into());
            (lag(&settings, now_ms).is_some(), record.is_unsettled())
        };
        assert_eq!(attempt(DAY_MS, false), (false, true));
        assert_eq!(attempt(2 * DAY_MS, false), (false, true));
        assert_eq!(attempt(2 * DAY_MS + 1, false), (true, true));
        assert_eq!(attempt(2 * DAY_MS + 2, true), (true, true), "the round has ended late");
        assert_eq!(attempt(3 * DAY_MS, true), (false, false));
    }
}
