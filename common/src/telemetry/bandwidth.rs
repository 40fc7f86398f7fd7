//! Metrics of the traffic between zones: `hayloft_bandwidth_…`. `hayloft bandwidth` reads them too.

use super::metric::{MetricError, Metrics};
use prometheus::{IntGauge, IntGaugeVec};

pub const RATE: &str = "hayloft_bandwidth_bytes_per_second";
pub const LIMIT: &str = "hayloft_bandwidth_limit_bytes_per_second";
pub const FILE_VALID: &str = "hayloft_bandwidth_file_valid";

#[derive(Clone, Debug)]
pub struct BandwidthMetrics {
    rate: IntGaugeVec,
    limit: IntGaugeVec,
    pub file_valid: IntGauge,
}

impl BandwidthMetrics {
    pub fn new(m: &Metrics) -> Result<Self, MetricError> {
        let direction = &["direction"];
        Ok(Self {
            rate: m.int_gauges(
                RATE,
                "Traffic to (`upload`) and from (`download`) other zones in the last 10 s. A node's includes that of a gateway on its machine",
                direction,
            )?,
            limit: m.int_gauges(LIMIT, "The limit in force for traffic with other zones; absent if there is none", direction)?,
            file_valid: m.int_gauge(FILE_VALID, "0 if the bandwidth file cannot be read, so that its limits are not applied")?,
        })
    }

    /// Sets the rate and the limit of one direction, `upload` or `download`.
    pub fn set(&self, direction: &str, rate: u64, limit: Option<u64>) {
        let gauge = |value| i64::try_from(value).unwrap_or(i64::MAX);
        self.rate.with_label_values(&[direction]).set(gauge(rate));
        match limit {
            Some(limit) => self.limit.with_label_values(&[direction]).set(gauge(limit)),
            // The removal fails only if the series is already absent.
            None => drop(self.limit.remove_label_values(&[direction])),
        }
    }
}
