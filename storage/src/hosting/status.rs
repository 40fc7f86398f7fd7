//! The JSON of a storage daemon's `/status`, which `hayloft status` shows on a machine without a gateway.

use hayloft_common::id::NodeId;
use hayloft_proto_rpc::message::space::SpaceAccount;
use hayloft_proto_rpc::resources::{Disk, TransferRate};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostStatus {
    pub name: String,
    pub state: ClusterState,
    pub space: SpaceUsage,
    /// Absent up to release 0.4.
    #[serde(default)]
    pub account: Option<SpaceAccount>,
    pub traffic: Traffic,
    pub disks: Vec<Disk>,
    pub connections: Vec<PeerConnection>,
    pub is_leaving: bool,
    pub leave_progress: LeaveProgress,
    pub recovery_points: usize,
    /// Why the hosting file is not applied.
    pub file_error: Option<String>,
    /// Mistakes in the settings.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Up to when the first node is a complete copy, in milliseconds since the Unix epoch. `null` if that is unknown.
    #[serde(default)]
    pub complete_ms: Option<u64>,
    /// The machine's nodes. Empty up to release 0.5.
    #[serde(default)]
    pub nodes: Vec<LocalNode>,
    /// Why the last change of the disks has failed.
    #[serde(default)]
    pub disk_error: Option<String>,
}

/// One of the machine's storage nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalNode {
    /// Its number in `data_dir`.
    pub number: u8,
    pub id: NodeId,
    pub name: String,
    /// Its capacity in the newest layout; `null` without a role there, or as a witness.
    pub capacity: Option<u64>,
    /// The replication factor of that layout.
    pub copies: usize,
    /// Whether that layout has nodes of other machines.
    pub has_remote_peers: bool,
    /// Whether the cluster has removed it.
    pub is_removed: bool,
    /// Whether the other nodes have confirmed that they hold its data.
    pub is_safe_to_wipe: bool,
    /// The paths of its entries in [`HostStatus::disks`].
    pub disks: Vec<String>,
    /// The paths of its retired disks, which are safe to remove.
    pub retired_disks: Vec<String>,
}

/// A node's membership and health, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ClusterState {
    Removed,
    /// The node has neither a layout nor a peer.
    New,
    CutOff,
    Unassigned,
    /// The machine's space limit is reached, or the node's disks are full.
    Full,
    Refilling,
    Unreachable,
    Healthy,
}

/// The stages of a request to leave the cluster, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LeaveProgress {
    /// The machine was removed before the other nodes had confirmed their copies, and can no longer ask them.
    Unconfirmed,
    NotRequested,
    WaitingForGateway,
    WaitingForOwner,
    Draining,
    SafeToWipe,
}

/// The disk usage that counts against the machine's space limit.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SpaceUsage {
    pub limit_bytes: Option<u64>,
    pub used_bytes: u64,
    /// The part of `used_bytes` for the database, its journal, its mirrors and its snapshots.
    pub metadata_bytes: u64,
    /// The part of `used_bytes` for deleted blocks that recovery points keep.
    pub retained_bytes: u64,
}

/// Traffic with other zones.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Traffic {
    pub upload: TransferRate,
    pub download: TransferRate,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerConnection {
    pub name: String,
    pub is_gateway: bool,
    pub is_connected: bool,
    pub last_seen_secs_ago: Option<u64>,
    /// The name of the bridge (relay node) that carries the connection.
    pub via: Option<String>,
    pub round_trip_ms: Option<u64>,
    pub error: Option<String>,
}
