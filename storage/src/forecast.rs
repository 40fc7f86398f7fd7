//! A node's recent growth and deletions, and the forecast of when it will be full.
//!
//! A *day* here is one `recovery_point_interval`. Only what repeats is extrapolated, so that one import or one clean-up causes no warning.

use crate::meta::{Batch, MetaError, Space, View};
use hayloft_common::codec::{self, Format};
use hayloft_proto_rpc::message::recovery::RecoveryStatus;
use hayloft_proto_rpc::message::space::SpaceForecast;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key of the history in [`Space::Node`].
const KEY: &[u8] = b"space history";
const WEEK: u64 = 7;
const HISTORY_DAYS: u64 = 3 * WEEK;
const FORECAST_DAYS: u64 = 2 * WEEK;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sizes {
    pub(crate) blocks: u64,
    pub(crate) database: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The last sizes of each day with changes, by the time at which that day ends.
    sizes: BTreeMap<u64, Sizes>,
    /// The bytes that became retained between each daily point and the next, by the time of the first. They outlast the points.
    deleted: BTreeMap<u64, u64>,
}

impl Format for History {
    const NAME: &'static str = "history of used space";
}

impl History {
    pub(crate) fn load(view: &dyn View) -> Result<Self, MetaError> {
        let Some(bytes) = view.get(Space::Node, KEY)? else { return Ok(Self::default()) };
        Ok(codec::decode(&bytes).unwrap_or_else(|error| {
            tracing::warn!(%error, "the forecast of free space starts over");
            Self::default()
        }))
    }

    pub(crate) fn to_batch(&self) -> Batch {
        Batch::of_put(Space::Node, KEY, codec::encode(self))
    }

    pub(crate) fn record(&mut self, now_ms: u64, sizes: Option<Sizes>, status: &RecoveryStatus) {
        let (today, day_ms) = start_of_day(now_ms, status);
        let oldest = today.saturating_sub(HISTORY_DAYS * day_ms);
        // The last older entry still gives the sizes at `oldest`. Entries in the future come from a wrong clock.
        let first = self.sizes.range(..=oldest).next_back().map_or(0, |(end, _)| *end);
        self.sizes.retain(|end, _| (first..=today + day_ms).contains(end));
        if let Some(sizes) = sizes {
            if self.sizes.is_empty() {
                self.sizes.insert(today, sizes);
            }
            self.sizes.insert(today + day_ms, sizes);
        }
        self.deleted.extend(recently_deleted(status));
        self.deleted.retain(|taken_ms, _| (oldest..=now_ms).contains(taken_ms));
    }

    /// The daily growth of `size` that has recurred for the last days, or for the last three weeks.
    pub(crate) fn growth(&self, now_ms: u64, status: &RecoveryStatus, size: impl Fn(&Sizes) -> u64) -> u64 {
        let (today, day_ms) = start_of_day(now_ms, status);
        let days_ago =
            |days: u64| Some(size(self.sizes.range(..=today.checked_sub(days * day_ms)?).next_back()?.1));
        let last_three = |days: u64| {
            [0, 1, 2].map(|n| {
                days_ago(n * days)
                    .zip(days_ago((n + 1) * days))
                    .map_or(0, |(new, old)| new.saturating_sub(old) / days)
            })
        };
        let (daily, weekly) = (last_three(1), last_three(WEEK));
        // One import can span two days, so it is a trend only if yesterday was one of them.
        median(daily).min(daily[0].saturating_mul(2)).max(weekly.into_iter().min().unwrap_or(0))
    }

    /// The part of the recent deletions that is no more than on the days before them.
    pub(crate) fn regular_churn(&self, now_ms: u64, status: &RecoveryStatus) -> u64 {
        let recent = recently_deleted(status);
        let Some(first) = recent.keys().next() else { return 0 };
        let usual = usual_deletion(self.deleted.range(..first), now_ms, status);
        recent.values().map(|bytes| usual.min(*bytes)).sum()
    }

    /// When `free` bytes will be used up by a daily `growth`, and by what the points retain until they expire.
    pub(crate) fn forecast(
        mut self,
        now_ms: u64,
        status: &RecoveryStatus,
        growth: u64,
        free: u64,
    ) -> Option<SpaceForecast> {
        self.deleted.extend(recently_deleted(status));
        let churn = if status.is_enabled { usual_deletion(self.deleted.iter(), now_ms, status) } else { 0 };
        let day_ms = status.interval_ms.max(1);
        let is_full_after = |days: &u64| {
            // A point that is not aging yet will be within a day.
            let expired = status.lasting_points().filter(|point| {
                point.aged_ms.map_or(0, |aged| aged + day_ms) + (days - 1) * day_ms >= status.retention_ms
            });
            let added = growth * days + churn * (*days).min(status.retention_ms.div_ceil(day_ms) + 1);
            added > free.saturating_add(expired.map(|point| point.retained_bytes).sum())
        };
        let days = (1..=FORECAST_DAYS).find(is_full_after)?;
        Some(SpaceForecast {
            full_in_secs: days * day_ms / 1000,
            interval_secs: day_ms / 1000,
            growth_bytes: growth,
            churn_bytes: churn,
        })
    }
}

/// The start of the current day, and its length.
fn start_of_day(now_ms: u64, status: &RecoveryStatus) -> (u64, u64) {
    let day_ms = status.interval_ms.max(1);
    (now_ms - now_ms % day_ms, day_ms)
}

/// The entries of [`History::deleted`] that can still change.
fn recently_deleted(status: &RecoveryStatus) -> BTreeMap<u64, u64> {
    let mut days = BTreeMap::new();
    for point in status.recent_points() {
        let day = days.keys().next_back().filter(|_| !point.is_daily).map_or(point.taken_ms, |day| *day);
        *days.entry(day).or_default() += point.retained_bytes;
    }
    days
}

/// The median of the last three days with a point, in the past week.
fn usual_deletion<'a>(
    deleted: impl DoubleEndedIterator<Item = (&'a u64, &'a u64)>,
    now_ms: u64,
    status: &RecoveryStatus,
) -> u64 {
    let mut last =
        deleted.rev().filter(|(taken_ms, _)| now_ms.abs_diff(**taken_ms) <= WEEK * status.interval_ms);
    median(std::array::from_fn(|_| last.next().map_or(0, |(_, bytes)| *bytes)))
}

fn median(mut values: [u64; 3]) -> u64 {
    values.sort_unstable();
    values[1]
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_proto_rpc::message::recovery::RecoveryPoint;

    const DAY: u64 = 86_400_000;

    /// A node that takes a point each day, and then adds and deletes data.
    struct Node {
        history: History,
        status: RecoveryStatus,
        now_ms: u64,
        live: u64,
    }

    impl Node {
        fn new(retention_days: u64) -> Self {
            let status = RecoveryStatus {
                is_enabled: true,
                interval_ms: DAY,
                retention_ms: retention_days * DAY,
                ..RecoveryStatus::default()
            };
            Self { history: History::default(), status, now_ms: 1000 * DAY + 5, live: 1000 }
        }

        fn day(&mut self, added: u64, deleted: u64) {
            (self.now_ms, self.live) = (self.now_ms + DAY, self.live + added - deleted);
            self.status.points.retain_mut(|point| {
                point.aged_ms = Some(point.aged_ms.map_or(0, |aged| aged + DAY));
                point.aged_ms < Some(self.status.retention_ms)
            });
            self.status.points.push(RecoveryPoint {
                is_hourly: false,
                id: 0,
                taken_ms: self.now_ms,
                is_daily: true,
                aged_ms: None,
                retained_bytes: deleted,
            });
            self.history.record(self.now_ms, Some(Sizes { blocks: self.live, database: 0 }), &self.status);
        }

        fn used(&self) -> u64 {
            self.live + self.status.points.iter().map(|point| point.retained_bytes).sum::<u64>()
        }

        fn days_left(&self, size: u64) -> Option<u64> {
            let growth = self.history.growth(self.now_ms, &self.status, |sizes| sizes.blocks);
            let forecast =
                self.history.clone().forecast(self.now_ms, &self.status, growth, size - self.used());
            forecast.map(|forecast| forecast.full_in_secs * 1000 / DAY)
        }

        fn unusual_deletion(&self) -> u64 {
            self.status.summary(self.now_ms).recently_retained_bytes
                - self.history.regular_churn(self.now_ms, &self.status)
        }
    }

    #[test]
    fn the_forecast_names_the_day_on_which_a_steady_workload_fills_the_node() {
        for (added, deleted, retention) in
            [(50, 0, 7), (100, 100, 7), (70, 70, 7), (60, 30, 7), (100, 100, 2), (0, 50, 7)]
        {
            let mut node = Node::new(retention);
            (0..4).for_each(|_| node.day(added, deleted));
            let expected = node.days_left(1600);
            let actual = (1..=FORECAST_DAYS).find(|_| {
                node.day(added, deleted);
                node.used() > 1600
            });
            assert_eq!(expected, actual, "{added} {deleted} {retention}");
        }
    }

    #[test]
    fn the_encoding_is_stable() {
        crate::golden::check::<History>();
    }

    #[test]
    fn weekly_growth_is_a_trend_and_one_import_is_not() {
        let (mut weekly, mut once) = (Node::new(7), Node::new(7));
        for day in 0..30 {
            weekly.day(if day % 7 == 3 { 700 } else { 0 }, 0);
            once.day(if day == 3 { 700 } else { 0 }, 0);
            assert_eq!(once.days_left(1701), None);
        }
        assert_eq!(weekly.days_left(weekly.used() + 950), Some(10));
        assert!(weekly.history.sizes.len() < 25 && weekly.history.deleted.len() < 25);
    }

    #[test]
    fn only_churn_that_has_just_recurred_is_regular() {
        for retention in [1, 7] {
            let mut node = Node::new(retention);
            (0..4).for_each(|_| node.day(300, 300));
            assert_eq!(node.unusual_deletion(), 0);
            node.day(1000, 1000);
            assert_eq!(node.unusual_deletion(), 700);
            (0..3).for_each(|_| node.day(0, 0));
            node.day(0, 300);
            assert_eq!(node.unusual_deletion(), 300);
        }
    }
}
