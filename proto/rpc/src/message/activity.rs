//! The use of access keys and buckets (`common/docs/design.md`, "Activity"). Nodes before 0.6 do not support these messages.

use super::message;
use hayloft_common::id::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How many days of counts are kept, with the current one.
pub const DAYS: u64 = 30;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// How many keys and buckets a gateway or a node counts.
pub const MAX_PARTIES: usize = 20_000;
/// How many different refusals each keeps.
const MAX_REFUSALS: usize = 10;
/// The longest reason, in bytes.
pub const MAX_REASON: usize = 300;

/// What is counted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Party {
    Key(String),
    Bucket(BucketId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub requests: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

impl Counts {
    #[must_use]
    pub fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: combine(self.requests, other.requests),
            received_bytes: combine(self.received_bytes, other.received_bytes),
            sent_bytes: combine(self.sent_bytes, other.sent_bytes),
        }
    }
}

/// The requests that were refused for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    pub reason: String,
    /// In a bucket's activity: the caller's key.
    pub key: Option<String>,
    pub count: u64,
    pub last_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    pub last_used_ms: Option<u64>,
    /// By the number of the day since the epoch.
    pub days: BTreeMap<u64, Counts>,
    /// The latest first.
    pub refusals: Vec<Refused>,
}

impl Activity {
    pub fn count(&mut self, now_ms: u64, counts: Counts) {
        self.last_used_ms = self.last_used_ms.max(Some(now_ms));
        let today = self.days.entry(now_ms / DAY_MS).or_default();
        *today = today.combine(counts, u64::saturating_add);
    }

    /// `combine` is a sum for further requests, and the maximum for another node's record of the same ones.
    pub fn merge(&mut self, other: Self, combine: fn(u64, u64) -> u64) {
        self.last_used_ms = self.last_used_ms.max(other.last_used_ms);
        for (day, counts) in other.days {
            let known = self.days.entry(day).or_default();
            *known = known.combine(counts, combine);
        }
        for mut refused in other.refusals.into_iter().take(MAX_REFUSALS) {
            refused.reason.truncate(refused.reason.floor_char_boundary(MAX_REASON));
            match self
                .refusals
                .iter_mut()
                .find(|known| (&known.reason, &known.key) == (&refused.reason, &refused.key))
            {
                Some(known) => {
                    (known.count, known.last_ms) =
                        (combine(known.count, refused.count), known.last_ms.max(refused.last_ms));
                }
                None => self.refusals.insert(0, refused),
            }
        }
        self.refusals.sort_by_key(|refused| std::cmp::Reverse(refused.last_ms));
        self.refusals.truncate(MAX_REFUSALS);
    }

    /// Drops what is too old, and the days that a wrong clock has put in the future.
    pub fn expire(&mut self, now_ms: u64) {
        let kept = (now_ms / DAY_MS).saturating_sub(DAYS - 1)..=now_ms / DAY_MS + 1;
        self.days.retain(|day, _| kept.contains(day));
        self.refusals.retain(|refused| kept.contains(&(refused.last_ms / DAY_MS)));
    }

    pub fn last_request_ms(&self) -> Option<u64> {
        self.last_used_ms.max(self.refusals.first().map(|refused| refused.last_ms))
    }
}

/// Adds the requests since a gateway's last report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordActivity {
    pub entries: Vec<(Party, Activity)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadActivity {
    /// `None` asks for the last use of every key.
    pub party: Option<Party>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedActivity {
    /// When the node received its first report.
    pub since_ms: Option<u64>,
    pub entries: Vec<(Party, Activity)>,
}

message!(RecordActivity => (), 247, Small, epoch: false, from: Gateways);
message!(ReadActivity => RecordedActivity, 248, Small, epoch: false, from: Gateways);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_stays_bounded_and_keeps_the_latest() {
        let mut all = Activity::default();
        for day in 0..100 {
            let refused = Refused {
                reason: format!("{day}{}", "é".repeat(999)),
                key: None,
                count: 1,
                last_ms: day * DAY_MS,
            };
            let mut report = Activity { refusals: vec![refused], ..Activity::default() };
            report.count(day * DAY_MS, Counts { requests: 2, ..Counts::default() });
            all.merge(report.clone(), u64::saturating_add);
            all.merge(report.clone(), u64::saturating_add);
            all.merge(report, u64::max);
            all.expire(day * DAY_MS);
        }
        assert_eq!(all.days.values().map(|day| day.requests).sum::<u64>(), 4 * DAYS);
        assert_eq!(
            (all.refusals.len(), all.refusals[0].count, &all.refusals[0].reason[..2]),
            (MAX_REFUSALS, 2, "99")
        );
        assert!(all.refusals.iter().all(|refused| refused.reason.len() <= MAX_REASON));
        all.expire(1000 * DAY_MS);
        assert_eq!(all, Activity { last_used_ms: Some(99 * DAY_MS), ..Activity::default() });
    }
}
