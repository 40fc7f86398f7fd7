//! The options of event delivery. In production only `region` is configured; the simulator also overrides the other fields.

use hayloft_common::planted::PlantedBugs;
use hayloft_common::schema::setting::Retention;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct Options {
    /// The `awsRegion` of event records.
    pub region: String,
    /// How often the cached settings are checked, to find the changes made through other gateways.
    pub poll_interval: Duration,
    pub trim_interval: Duration,
    /// Replaces the retention of every bucket. For tests.
    pub retention: Option<Retention>,
    /// Deliberate bugs, which the simulator enables to test its own checks.
    pub planted: PlantedBugs,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            region: "us-east-1".into(),
            poll_interval: Duration::from_secs(5),
            trim_interval: Duration::from_mins(10),
            retention: None,
            planted: PlantedBugs::default(),
        }
    }
}
