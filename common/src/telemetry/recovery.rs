//! Metrics of a storage node's metadata mirror (the copy of its metadata on each data disk) and its recovery points (retained earlier
//! states of that mirror).

use prometheus::IntGauge;

#[derive(Clone, Debug)]
pub struct RecoveryMetrics {
    pub enabled: IntGauge,
    pub points: IntGauge,
    pub oldest_age: IntGauge,
    pub newest_age: IntGauge,
    pub retained_bytes: IntGauge,
    pub recently_retained_bytes: IntGauge,
    pub mirror_bytes: IntGauge,
    pub mirror_lag: IntGauge,
    pub mirror_failing_disks: IntGauge,
}

impl RecoveryMetrics {
    /// `gauge` registers a metric with its name and help text.
    pub(super) fn new<E>(gauge: impl Fn(&str, &str) -> Result<IntGauge, E>) -> Result<Self, E> {
        Ok(Self {
            enabled: gauge("hayloft_recovery_points_enabled", "1 if this node takes recovery points")?,
            points: gauge("hayloft_recovery_points", "Recovery points on this node")?,
            oldest_age: gauge(
                "hayloft_recovery_oldest_point_age_seconds",
                "Age of the oldest recovery point; 0 without one",
            )?,
            newest_age: gauge(
                "hayloft_recovery_newest_point_age_seconds",
                "Age of the newest recovery point; 0 without one",
            )?,
            retained_bytes: gauge(
                "hayloft_recovery_retained_bytes",
                "Bytes of blocks that only recovery points need",
            )?,
            recently_retained_bytes: gauge(
                "hayloft_recovery_recently_retained_bytes",
                "Retained bytes that were deleted in the current or the previous daily interval; 0 on a witness or a removed node",
            )?,
            mirror_bytes: gauge(
                "hayloft_recovery_mirror_bytes",
                "Size of the metadata mirror and the points' metadata on all data disks",
            )?,
            mirror_lag: gauge(
                "hayloft_recovery_mirror_lag_seconds",
                "Age of the oldest metadata change that no data disk has yet",
            )?,
            mirror_failing_disks: gauge(
                "hayloft_recovery_mirror_failing_disks",
                "Data disks on which the last update of the metadata mirror failed",
            )?,
        })
    }
}
