//! JSON of a machine's disks and traffic, as a storage node reports them to its host, and the admin API to the operator.

use crate::message::membership::LimitedRate;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::message::membership::DiskDetail;

/// A disk of a storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Disk {
    pub path: String,
    pub available: u64,
    pub total: u64,
    /// The disk's problem, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Absent if the node runs release 0.5 or earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<DiskDetail>,
}

/// Traffic in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TransferRate {
    /// The average of about the last 10 seconds.
    pub bytes_per_sec: u64,
    /// The limit that applies at this time of day; `null` is no limit.
    pub limit_bytes_per_sec: Option<u64>,
}

impl From<LimitedRate> for TransferRate {
    fn from(LimitedRate { rate, limit }: LimitedRate) -> Self {
        Self { bytes_per_sec: rate, limit_bytes_per_sec: limit }
    }
}
