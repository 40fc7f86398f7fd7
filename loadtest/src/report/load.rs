//! The JSON format of a workload's latencies and rates.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Latencies of one operation, for each store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Operation {
    pub name: String,
    /// The latency target in network round trips, excluding transfer time.
    pub budget: f64,
    pub stores: BTreeMap<String, LatencyStats>,
}

/// Latencies in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LatencyStats {
    pub calls: u64,
    pub errors: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub error_kinds: BTreeMap<String, u64>,
    pub min_ms: f64,
    pub mean_ms: f64,
    pub p50_ms: f64,
    pub p90_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
    /// The latency at each percentile from 0 to 100.
    pub curve_ms: Vec<f64>,
    /// The time to the first byte of downloads under load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_byte_p50_ms: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_byte_p99_ms: Option<f64>,
    /// Per call, with packet headers and without the idle traffic. Known only on an emulated network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_between_sites: Option<f64>,
}

impl LatencyStats {
    /// Reads a histogram of microseconds.
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let at = |quantile: f64| histogram.value_at_quantile(quantile) as f64 / 1000.0;
        Self {
            calls: histogram.len(),
            min_ms: if histogram.is_empty() { 0.0 } else { histogram.min() as f64 / 1000.0 },
            mean_ms: histogram.mean() / 1000.0,
            p50_ms: at(0.5),
            p90_ms: at(0.9),
            p99_ms: at(0.99),
            max_ms: histogram.max() as f64 / 1000.0,
            curve_ms: (0..=100).map(|percent| at(f64::from(percent) / 100.0)).collect(),
            ..Self::default()
        }
    }
}

/// A load on one store: rates and latencies over time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Run {
    pub store: String,
    pub workload: String,
    /// The load mode, such as `closed, 16 clients` or `open, 100/s`.
    pub pace: String,
    /// The sizes and requests of a mixed load.
    #[serde(default)]
    pub shape: String,
    pub seconds: f64,
    pub operations: BTreeMap<String, LatencyStats>,
    pub ops_per_second: f64,
    pub mb_per_second: f64,
    /// Requests that failed, were tried once more, and succeeded.
    pub retried: u64,
    /// Requests that failed at the second attempt as well.
    pub failed: u64,
    #[serde(default)]
    pub error_kinds: BTreeMap<String, u64>,
    pub series: Vec<Second>,
    #[serde(default)]
    pub marks: Vec<RunEvent>,
    #[serde(default)]
    pub verdicts: Vec<String>,
}

impl Run {
    pub(crate) fn set_bytes_between_sites(&mut self, per_call: &BTreeMap<&str, f64>) {
        for (name, stats) in &mut self.operations {
            stats.bytes_between_sites = per_call.get(name.as_str()).copied();
        }
    }
}

/// A search for the highest request rate at which none fails and the 99th percentile is within a bound.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RateSearch {
    pub store: String,
    pub bound_ms: f64,
    /// Requests per second. `None` if no rate has passed.
    pub highest_rate: Option<f64>,
    pub steps: Vec<RateStep>,
}

/// One rate that a search has tried.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RateStep {
    pub rate: f64,
    pub p99_ms: f64,
    pub failed: u64,
    pub passed: bool,
}

/// One second of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Second {
    pub ops: u64,
    pub bytes: u64,
    pub retried: u64,
    pub failed: u64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

/// An event during a run, such as an injected fault.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunEvent {
    pub at_s: f64,
    pub text: String,
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

pub(crate) fn ms(value: f64) -> String {
    format!("{value:.1}")
}

impl Operation {
    /// A progress line.
    pub fn line(&self) -> String {
        let stores = self.stores.iter().map(|(store, stats)| {
            let [min, mean, p99, max] = [stats.min_ms, stats.mean_ms, stats.p99_ms, stats.max_ms].map(ms);
            let mut text = format!("{store}: min {min} mean {mean} p99 {p99} max {max} ms");
            if stats.errors > 0 {
                // Writing to a string cannot fail.
                let _ = write!(text, " ({} errors {:?})", stats.errors, stats.error_kinds);
            }
            text
        });
        format!("{:<24} {}", self.name, stores.collect::<Vec<_>>().join(" | "))
    }
}
