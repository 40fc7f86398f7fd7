//! JSON of the layout's endpoints: get, stage, preview, apply, show progress, cancel, and skip dead nodes.
//!
//! While data moves to a new layout, later layouts may be queued. GetClusterLayout shows the newest layout, even if it is queued, because
//! the next layout is computed from it. GetClusterLayoutHistory shows which layouts are in use.

use super::NodeRole;
use hayloft_common::id::NodeId;
pub use hayloft_common::layout::{
    NodeStatistics, Phase as LayoutPhase, Statistics as LayoutStatistics, ZoneRedundancy, ZoneStatistics,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Response of GetClusterLayout, UpdateClusterLayout and RevertClusterLayout: the newest version, queued or not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterLayout {
    /// 0 before the first was applied.
    pub version: u64,
    pub roles: Vec<LayoutNode>,
    pub parameters: LayoutParameters,
    /// Bytes of data that a partition can hold.
    pub partition_size: u64,
    /// *Extension*: bytes of data that fit if all of it is of the standard class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usable_bytes: Option<u64>,
    /// *Extension*, with erasure coding: bytes of data that fit if all of it is coded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coded_usable_bytes: Option<u64>,
    pub staged_role_changes: Vec<RoleChange>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged_parameters: Option<LayoutParameters>,
    /// *Extension*: machine names, or else host names, of the nodes with a role or a staged change.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hostnames: BTreeMap<NodeId, String>,
    /// *Extension*: likely mistakes in this layout with its staged changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A node of a layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LayoutNode {
    pub id: NodeId,
    pub zone: String,
    pub tags: Vec<String>,
    /// `null` for a gateway.
    #[serde(default)]
    pub capacity: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_partitions: Option<usize>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usable_capacity: Option<u64>,
    /// *Extension*: the node is a witness, and `capacity` is the size of its spool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// Parameters of a layout. In UpdateClusterLayout, omitted fields stay unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct LayoutParameters {
    /// `"maximum"` or `{"atLeast": n}`; always present in responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_redundancy: Option<ZoneRedundancy>,
    /// *Extension*: copies of each partition; always present in responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication_factor: Option<usize>,
    /// *Extension*: the number of partitions as a power of two, 8 to 14; can be chosen before the first layout only. The default
    /// gives four partitions for each node of that layout, and at least 256.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_bits: Option<u8>,
    /// *Extension*: whether objects may be stored with erasure coding, which survives one loss, not two; always present in
    /// responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coding: Option<bool>,
}

/// A staged change of one node: `{id, zone, capacity, tags}` or `{id, remove: true}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawRoleChange", into = "RawRoleChange")]
pub enum RoleChange {
    Assign { id: NodeId, role: NodeRole },
    Remove { id: NodeId },
}

/// A staged change of one node: `{id, zone, capacity, tags}` or `{id, remove: true}`.
#[derive(Serialize, Deserialize, JsonSchema)]
struct RawRoleChange {
    id: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    remove: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    zone: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    capacity: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tags: Option<Vec<String>>,
    /// *Extension*: make the node a witness, with a spool of `capacity` bytes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    witness: bool,
}

impl JsonSchema for RoleChange {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "RoleChange".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        RawRoleChange::json_schema(generator)
    }
}

impl TryFrom<RawRoleChange> for RoleChange {
    type Error = String;

    fn try_from(raw: RawRoleChange) -> Result<Self, String> {
        let id = raw.id;
        match (raw.remove.unwrap_or(false), raw.zone) {
            (true, None) => Ok(Self::Remove { id }),
            (true, Some(_)) => Err(format!("node {id}: `remove` and `zone` cannot be combined")),
            (false, Some(zone)) => {
                let role = NodeRole {
                    zone,
                    capacity: raw.capacity,
                    tags: raw.tags.unwrap_or_default(),
                    witness: raw.witness,
                };
                Ok(Self::Assign { id, role })
            }
            (false, None) => {
                Err(format!("node {id}: specify `zone`, `capacity` and `tags`, or `remove: true`"))
            }
        }
    }
}

impl From<RoleChange> for RawRoleChange {
    fn from(change: RoleChange) -> Self {
        match change {
            RoleChange::Assign { id, role } => Self {
                id,
                remove: None,
                zone: Some(role.zone),
                capacity: role.capacity,
                tags: Some(role.tags),
                witness: role.witness,
            },
            RoleChange::Remove { id } => {
                Self { id, remove: Some(true), zone: None, capacity: None, tags: None, witness: false }
            }
        }
    }
}

impl RoleChange {
    pub fn id(&self) -> NodeId {
        match self {
            Self::Assign { id, .. } | Self::Remove { id } => *id,
        }
    }
}

/// Request of UpdateClusterLayout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateClusterLayout {
    pub roles: Vec<RoleChange>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parameters: Option<LayoutParameters>,
}

/// Response of PreviewClusterLayoutChanges: what applying would do, or why it cannot be done.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum LayoutPreview {
    Impossible {
        error: String,
    },
    #[serde(rename_all = "camelCase")]
    Possible {
        /// The computation explained, line by line.
        message: Vec<String>,
        new_layout: Box<ClusterLayout>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        statistics: Option<Box<LayoutStatistics>>,
    },
}

/// Request of ApplyClusterLayout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApplyClusterLayout {
    /// Must be the newest version plus one, to guard against concurrent changes. Otherwise the call fails with 409.
    pub version: u64,
}

/// Request of CancelClusterLayoutChange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CancelClusterLayoutChange {
    /// Must be the target version of the current layout change. Otherwise the call fails with 409.
    pub version: u64,
}

/// Response of ApplyClusterLayout and CancelClusterLayoutChange.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AppliedLayout {
    pub message: Vec<String>,
    pub layout: ClusterLayout,
    /// *Extension*: whether the layout is active yet.
    #[serde(default)]
    pub state: AppliedState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statistics: Option<LayoutStatistics>,
}

/// The state of a layout right after it was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AppliedState {
    /// Active: no data had to be moved.
    #[default]
    InForce,
    /// Data is moving to it.
    Moving,
    /// Queued until the earlier changes have finished.
    Queued,
}

/// Response of GetClusterLayoutHistory: which versions are active, and what the change from one to the next waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterLayoutHistory {
    /// The active version, or the target of the change in progress; 0 before the first.
    pub current_version: u64,
    /// The lowest version that some node may still use.
    pub min_ack: u64,
    /// The versions in use, the current one first.
    pub versions: Vec<LayoutVersion>,
    /// The progress of each storage node; absent when no change is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update_trackers: Option<BTreeMap<NodeId, LayoutTracker>>,
    /// *Extension*: rises with every change of version or phase.
    #[serde(default)]
    pub epoch: u64,
    /// *Extension*.
    #[serde(default = "stable")]
    pub phase: LayoutPhase,
    /// *Extension*: versions that were applied and are queued behind the change in progress, the next one first.
    #[serde(default)]
    pub queued: Vec<LayoutVersion>,
    /// *Extension*: the storage nodes of a change in progress and their remaining work; otherwise empty.
    #[serde(default)]
    pub nodes: Vec<LayoutNodeProgress>,
}

fn stable() -> LayoutPhase {
    LayoutPhase::Stable
}

/// One version of the layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LayoutVersion {
    pub version: u64,
    pub status: LayoutVersionStatus,
    /// How many nodes have a role in it.
    pub storage_nodes: usize,
    /// Always 0: gateways have no role in a layout.
    pub gateway_nodes: usize,
    /// *Extension*.
    #[serde(default)]
    pub nodes: Vec<NodeId>,
    /// *Extension*: copies of each partition.
    #[serde(default)]
    pub replication_factor: usize,
}

/// The status of a layout version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum LayoutVersionStatus {
    /// The version is active, or data is moving to it.
    Current,
    /// Data is moving away from it.
    Draining,
    /// The version is no longer in use. This release never returns such versions.
    Historical,
    /// *Extension*, in `queued` only: it was applied and is waiting for earlier changes.
    Queued,
}

/// The versions that a storage node has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LayoutTracker {
    /// The node knows of this version.
    pub ack: u64,
    /// The node has all data that this version assigns to it.
    pub sync: u64,
    /// The node knows that every node has synced this version.
    pub sync_ack: u64,
}

/// A storage node during a change of the layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LayoutNodeProgress {
    pub id: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Whether the gateway that answers is connected to it.
    pub is_up: bool,
    /// Time since its last report, direct or relayed; absent if it never reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen_secs_ago: Option<u64>,
    /// Whether the present phase waits for it.
    pub waited_for: bool,
    /// Whether an operator chose not to wait for it.
    pub skipped: bool,
    /// The node's last reported epoch; absent if it never reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Whether it has all data that the current version assigns to it.
    pub synced: bool,
    /// The partitions that it must sync: those that the current version assigns to it and whose replica set changes.
    pub partitions_to_sync: usize,
    /// Partitions that are not fully synced yet; absent until it has reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions_left: Option<u64>,
    /// Blocks that it still lacks, as far as it knows yet; absent until it has reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocks_left: Option<u64>,
}

/// Request of ClusterLayoutSkipDeadNodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SkipDeadNodes {
    /// Must be the target version of the current layout change. Otherwise the call fails with 409.
    pub version: u64,
    /// Continue even if acknowledged writes may be lost.
    #[serde(default)]
    pub allow_missing_data: bool,
}

/// Response of ClusterLayoutSkipDeadNodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SkippedDeadNodes {
    /// Skipped nodes that may not have received the layout version.
    pub ack_updated: Vec<NodeId>,
    /// Skipped nodes that may lack data that the layout version assigns to them.
    pub sync_updated: Vec<NodeId>,
    /// *Extension*: partitions in which skipping these nodes may lose or miss acknowledged writes.
    #[serde(default)]
    pub partitions_at_risk: usize,
    /// *Extension*: what was done and the risks, line by line.
    #[serde(default)]
    pub message: Vec<String>,
}
