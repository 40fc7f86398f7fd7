//! Metrics of the subscribers of change feeds: `hayloft_feed_…`.
//!
//! The label is the target (the webhook or remote store). There is no bucket label, because clients can create buckets and would control
//! the number of series.

use prometheus::IntGaugeVec;

/// The delivery lag of one target, aggregated over all buckets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetLag {
    pub backlog: u64,
    pub oldest_secs: u64,
    pub failing: u64,
    pub lost: u64,
}

#[derive(Clone, Debug)]
pub struct FeedMetrics {
    backlog: IntGaugeVec,
    oldest: IntGaugeVec,
    failing: IntGaugeVec,
    lost: IntGaugeVec,
}

impl FeedMetrics {
    /// `register` takes a family's name, help text and labels.
    pub(super) fn new<E>(
        register: impl Fn(&str, &str, &[&str]) -> Result<IntGaugeVec, E>,
    ) -> Result<Self, E> {
        let gauges = |name: &str, help: &str| register(name, help, &["target"]);
        Ok(Self {
            backlog: gauges(
                "hayloft_feed_backlog_events",
                "Events that wait for delivery to the target; a lower bound if there are many",
            )?,
            oldest: gauges(
                "hayloft_feed_oldest_event_seconds",
                "Age of the oldest event that waits for the target",
            )?,
            failing: gauges(
                "hayloft_feed_failing_buckets",
                "Buckets whose deliveries to the target are failing",
            )?,
            lost: gauges(
                "hayloft_feed_lost_buckets",
                "Buckets that dropped events before the target received them",
            )?,
        })
    }

    /// Replaces all series, so that those of a removed target disappear.
    pub fn set<'a>(&self, targets: impl IntoIterator<Item = (&'a str, TargetLag)>) {
        let families = [&self.backlog, &self.oldest, &self.failing, &self.lost];
        for family in families {
            family.reset();
        }
        for (target, lag) in targets {
            for (family, value) in
                families.into_iter().zip([lag.backlog, lag.oldest_secs, lag.failing, lag.lost])
            {
                family.with_label_values(&[target]).set(i64::try_from(value).unwrap_or(i64::MAX));
            }
        }
    }
}
