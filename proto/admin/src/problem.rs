//! JSON of a health problem as data (*extension*). Programs should use its kind, subject and measure, because sentences can change.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Identifies a problem or a warning for as long as it lasts. Both parts are empty before release 0.6.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProblemKey {
    /// Such as `NodeDown` or `DiskNearlyFull`. Later releases add kinds, and rename none.
    pub kind: String,
    /// What it is about, such as `cluster`, `gateway`, `zone:NAME`, `node:ID` or `node:ID/disk:PATH`.
    pub subject: String,
}

/// How large a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Measure {
    pub value: u64,
    pub unit: Unit,
    /// The total or the limit that `value` is compared with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of: Option<u64>,
}

/// The unit of a measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Unit {
    Bytes,
    Seconds,
    #[serde(other)]
    Count,
}

/// A problem of GetClusterHealth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProblemDetail {
    #[serde(flatten)]
    pub key: ProblemKey,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measure: Option<Measure>,
    /// One sentence.
    pub what: String,
    pub advice: String,
    /// The section of the manual.
    pub manual: String,
}
