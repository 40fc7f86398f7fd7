//! Metrics of a machine's account of space, and of the forecast of when it will be full.

use prometheus::IntGaugeVec;

#[derive(Clone, Debug)]
pub struct SpaceMetrics {
    pub account: IntGaugeVec,
    pub full_in: IntGaugeVec,
    pub regular_churn: IntGaugeVec,
}

impl SpaceMetrics {
    /// `gauges` registers a metric with its name, help text and labels.
    pub(super) fn new<E>(gauges: impl Fn(&str, &str, &[&str]) -> Result<IntGaugeVec, E>) -> Result<Self, E> {
        Ok(Self {
            account: gauges(
                "hayloft_space_bytes",
                "The machine's space: live, retained, metadata, reclaimable, free, reserved and other",
                &["kind"],
            )?,
            full_in: gauges(
                "hayloft_space_full_in_seconds",
                "Estimated time until the node is full; absent if that is over two weeks",
                &[],
            )?,
            regular_churn: gauges(
                "hayloft_recovery_regular_churn_bytes",
                "The part of the recently retained bytes that was also deleted on the days before",
                &[],
            )?,
        })
    }
}
