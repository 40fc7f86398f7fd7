//! The use of access keys and buckets. *Extension*.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response of GetActivity. Its figures are approximate: other gateways report every 10 seconds, and a crash loses the latest requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ActivityReport {
    /// When the records begin; `null` before the cluster's first request.
    pub since: Option<String>,
    /// Only those with recorded requests.
    pub entries: Vec<ActivityEntry>,
}

/// The use of one key or bucket. A list of all keys has only `lastUsed`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ActivityEntry {
    pub id: String,
    /// For a key, its last authenticated request. For a bucket, the last one that was not refused.
    pub last_used: Option<String>,
    /// In the last 30 days, like the bytes.
    pub requests: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The latest ten reasons of the last 30 days.
    pub refusals: Vec<RefusedRequests>,
}

/// The requests that were refused for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RefusedRequests {
    pub reason: String,
    /// For a bucket: the caller's key, or `null` for requests without one.
    pub access_key_id: Option<String>,
    pub count: u64,
    pub last: String,
}
