//! The status of the cluster: its storage nodes and their roles.

use super::{BridgedRoute, Disk, NextStep, ZoneBandwidth};
use hayloft_common::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response of GetClusterStatus.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The version of the applied layout; 0 before the first.
    pub layout_version: u64,
    /// Every node that is known or has a role, in order of id.
    pub nodes: Vec<Node>,
    /// *Extension*: the open connections that are not dialled directly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<BridgedRoute>,
    /// *Extension*: the operator's next steps after machines have joined or were removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_steps: Vec<NextStep>,
    /// *Extension*: the traffic between zones, its limits, and how long each zone needs to catch up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bandwidth: Vec<ZoneBandwidth>,
}

/// A storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    pub id: NodeId,
    /// Whether the gateway that answers is connected to it.
    pub is_up: bool,
    /// The node holds data of an earlier layout that is being moved away.
    pub draining: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addr: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The node's version, under the field name that consoles read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub garage_version: Option<String>,
    /// Present if the node is down and was seen before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen_secs_ago: Option<u64>,
    /// The node's role in the applied layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<NodeRole>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_partition: Option<DiskSpace>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_partition: Option<DiskSpace>,
    /// Blocks that it still has to fetch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_queue_len: Option<u64>,
    /// *Extension*: the estimated time to fetch the queued blocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_secs_left: Option<u64>,
    /// *Extension*: bytes of blocks on its disks, with those that recovery points retain; absent if it is down or runs a release before 0.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// *Extension*: the disks with its blocks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Disk>,
    /// *Extension*: the paths of its retired disks, which are safe to remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired_disks: Vec<String>,
    /// *Extension*: the name of its machine in the roster. Show it instead of `hostname`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// *Extension*: it only bridges connections, and can have no role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bridge_only: bool,
    /// *Extension*: its machine was removed from the roster, but it still has a role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// *Extension*: the role that is staged for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged_role: Option<NodeRole>,
    /// *Extension*: the epoch of its layout, which differs widely between the sides of a split cluster; absent if it is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout_epoch: Option<u64>,
}

impl Node {
    /// Its machine's name, or else its host name.
    pub fn name(&self) -> Option<&str> {
        self.machine.as_deref().or(self.hostname.as_deref())
    }
}

/// The role of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeRole {
    pub zone: String,
    /// `null` for a gateway.
    #[serde(default)]
    pub capacity: Option<u64>,
    pub tags: Vec<String>,
    /// *Extension*: the node is a witness, and `capacity` is the size of its spool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// The size and free space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskSpace {
    pub available: u64,
    pub total: u64,
}
