//! Sums of the request metrics of an HTTP interface, from which the traffic history is sampled.

use super::metric::{ApiMetrics, SECONDS};
use crate::cache::CacheTotals;
use prometheus::core::Collector as _;
use prometheus::proto::Metric;
use serde::{Deserialize, Serialize};

/// Endpoints excluded from the latency histogram. K2V long polls wait by design, and would dominate every percentile.
const LONG_POLLS: [&str; 2] = ["PollItem", "PollRange"];

/// Request counts, either since the daemon started or over an interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestTotals {
    pub requests: u64,
    /// Status 400 to 499.
    pub client_errors: u64,
    /// Status 500 and above.
    pub server_errors: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The cumulative request count of each duration histogram bucket, followed by the total (`+Inf`).
    pub latency: Vec<u64>,
    #[serde(default, skip_serializing_if = "CacheTotals::is_zero")]
    pub cache: CacheTotals,
}

impl RequestTotals {
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(&self, other: &Self, operation: fn(u64, u64) -> u64) -> Self {
        let bucket = |totals: &Self, n: usize| totals.latency.get(n).copied().unwrap_or(0);
        Self {
            requests: operation(self.requests, other.requests),
            client_errors: operation(self.client_errors, other.client_errors),
            server_errors: operation(self.server_errors, other.server_errors),
            received_bytes: operation(self.received_bytes, other.received_bytes),
            sent_bytes: operation(self.sent_bytes, other.sent_bytes),
            latency: (0..=SECONDS.len()).map(|n| operation(bucket(self, n), bucket(other, n))).collect(),
            cache: self.cache.combine(&other.cache, operation),
        }
    }

    /// A latency quantile in seconds, interpolated like Prometheus' `histogram_quantile`; `None` if no request was timed.
    pub fn latency_quantile(&self, quantile: f64) -> Option<f64> {
        let rank = quantile * *self.latency.last().filter(|timed| **timed > 0)? as f64;
        let (mut lower, mut below) = (0.0, 0.0);
        for (upper, count) in SECONDS.into_iter().zip(self.latency.iter().map(|count| *count as f64)) {
            if count >= rank && count > below {
                return Some(lower + (upper - lower) * (rank - below) / (count - below));
            }
            (lower, below) = (upper, count);
        }
        Some(lower)
    }
}

fn label<'a>(metric: &'a Metric, name: &str) -> &'a str {
    metric.get_label().iter().find(|pair| pair.name() == name).map_or("", |pair| pair.value())
}

impl ApiMetrics {
    /// The request totals since the daemon started.
    pub fn totals(&self) -> RequestTotals {
        let sum = |counters: &prometheus::IntCounterVec, name: &str, prefix: &str| -> u64 {
            let families = counters.collect();
            let series = families.iter().flat_map(|family| family.get_metric().iter());
            let matching = series.filter(|metric| label(metric, name).starts_with(prefix));
            matching.map(|metric| metric.get_counter().get_value() as u64).sum()
        };
        let mut latency = vec![0; SECONDS.len() + 1];
        for metric in self.duration.collect().iter().flat_map(|family| family.get_metric().iter()) {
            if LONG_POLLS.contains(&label(metric, "api_endpoint")) {
                continue;
            }
            let histogram = metric.get_histogram();
            let buckets = histogram.get_bucket().iter().map(prometheus::proto::Bucket::cumulative_count);
            for (total, count) in latency.iter_mut().zip(buckets.chain([histogram.get_sample_count()])) {
                *total += count;
            }
        }
        RequestTotals {
            requests: sum(&self.requests, "api_endpoint", ""),
            client_errors: sum(&self.errors, "status_code", "4"),
            server_errors: sum(&self.errors, "status_code", "5"),
            received_bytes: sum(&self.bytes, "direction", "received"),
            sent_bytes: sum(&self.bytes, "direction", "sent"),
            latency,
            cache: CacheTotals::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::metric::Metrics;

    #[test]
    fn totals_separate_errors_and_leave_long_polls_out_of_the_latency() {
        let api = ApiMetrics::new(&Metrics::new("test").unwrap(), "k2v").unwrap();
        assert_eq!(api.totals().latency_quantile(0.5), None);
        api.observe("ReadItem", 200, 500.0);
        let before = api.totals();
        assert_eq!(before.latency_quantile(0.5), Some(120.0), "beyond the last bound");
        for (endpoint, status, seconds) in
            [("ReadItem", 404, 0.06), ("InsertItem", 503, 0.07), ("PollItem", 304, 300.0)]
        {
            api.observe(endpoint, status, seconds);
        }
        api.observe_bytes(7, 9);
        let new = api.totals().minus(&before);
        assert_eq!((new.requests, new.client_errors, new.server_errors), (3, 1, 1));
        assert_eq!((new.received_bytes, new.sent_bytes), (7, 9));
        assert!((new.latency_quantile(0.5).unwrap() - 0.075).abs() < 1e-9);
        assert!(new.latency_quantile(0.99).unwrap() <= 0.1);
        assert_eq!(new.plus(&before), api.totals());
    }
}
