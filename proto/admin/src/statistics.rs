//! JSON that describes single nodes and the cluster's totals.

use super::{Disk, DiskSpace, NodeRole};
use hayloft_common::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response of GetNodeInfo, for each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeInfo {
    pub node_id: NodeId,
    pub is_up: bool,
    /// The node holds data of an earlier layout that is being moved away.
    pub draining: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<NodeRole>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_partition: Option<DiskSpace>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_partition: Option<DiskSpace>,
    /// *Extension*: the node's data disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Disk>,
    /// The node's Hayloft version, under the field name that existing clients read.
    pub garage_version: String,
    pub garage_features: Vec<String>,
    pub rust_version: String,
    pub db_engine: String,
    pub connection_parameters: ConnectionParameters,
}

/// Settings for S3 clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionParameters {
    pub region: String,
    /// The gateway has no `root_domain`, so buckets must be named in the path.
    pub s3_use_path_style: bool,
}

/// Response of GetNodeStatistics, for each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeUsage {
    /// The state of each disk, as text.
    pub freeform: String,
    /// Always empty. Table sizes are in the metrics.
    pub table_stats: Vec<serde_json::Value>,
    pub block_manager_stats: BlockStatistics,
}

/// A node's pending work on blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BlockStatistics {
    /// Always 0. The number of blocks is in the metrics.
    pub rc_entries: u64,
    /// Blocks that the node still has to fetch.
    pub resync_queue_len: u64,
    /// Blocks that it failed to fetch.
    pub resync_errors: usize,
}

/// Response of GetClusterStatistics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatistics {
    /// The same figures as text.
    pub freeform: String,
    pub bucket_count: usize,
    pub total_object_count: u64,
    pub total_object_bytes: u64,
    /// Equal to `capacity.freeBytes` of GetClusterHealth.
    pub data_avail: u64,
    pub metadata_avail: u64,
    /// A node did not answer, so the free space is an estimate.
    pub incomplete_avail_info: bool,
}

/// Response of ConnectClusterNodes, for each address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionResult {
    pub success: bool,
    pub error: Option<String>,
}
