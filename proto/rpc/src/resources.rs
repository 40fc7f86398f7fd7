//! JSON of a machine's disks and traffic, as a storage node reports them to its host, and the admin API to the operator.

use crate::message::membership::LimitedRate;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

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

/// The use and the history of a data disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskDetail {
    /// The ID in its marker file; `null` if the node has never seen a disk there.
    pub id: Option<String>,
    /// Its blocks, and the recovery points that no other disk of the node has. This is what a retirement has left to move.
    pub used_bytes: u64,
    /// Failed reads and writes and corrupt blocks since the node began to use it, also those that were repaired.
    pub errors: u64,
    pub last_error: Option<String>,
    /// When a scrub last finished reading it, in milliseconds since the Unix epoch.
    pub last_scrub_ms: Option<u64>,
    /// Whether it cannot be read now. It may still have its data.
    pub is_offline: bool,
    /// False for a disk that holds data, but is missing from `data_dir`.
    pub is_listed: bool,
    pub is_retiring: bool,
    /// The estimated time until its data has moved to the other disks.
    pub secs_left: Option<u64>,
    /// Why its data cannot move now.
    pub obstacle: Option<String>,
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
