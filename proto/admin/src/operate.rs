//! JSON of the per-node endpoints: workers, repairs, resync errors, snapshots, verification, recovery points. All take `?node=` (an id, or `*`).

use hayloft_common::hash::Hash;
use hayloft_common::id::{NodeId, VersionId};
use hayloft_common::schema::BlockOwner;
use hayloft_proto_rpc::message::operate::Findings;
pub use hayloft_proto_rpc::message::recovery::RecoverySummary;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One result per node, keyed by node ID. Nodes that failed are listed in `error`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "PerNode_for_{T}")]
pub struct PerNode<T> {
    pub success: BTreeMap<NodeId, T>,
    pub error: BTreeMap<NodeId, String>,
}

/// Request of LaunchRepairOperation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LaunchRepairOperation {
    pub repair_type: RepairType,
}

/// What to repair. `versions` and `multipartUploads` are aliases of `blockRefs`, and `blockRc` of
/// `blocks`; `counters`, `compact`, `trustLost` and `verify` are *extensions*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RepairType {
    Tables,
    Blocks,
    Versions,
    MultipartUploads,
    BlockRefs,
    BlockRc,
    Rebalance,
    Counters,
    Compact,
    TrustLost,
    Verify,
    Scrub(ScrubCommand),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ScrubCommand {
    Start,
    Pause,
    Resume,
    Cancel,
}

/// Request of ListWorkers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ListWorkersRequest {
    pub busy_only: bool,
    pub error_only: bool,
}

/// Response of ListWorkers: the workers of each node, keyed by node ID. Nodes that failed are listed in `error`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkerList {
    pub success: BTreeMap<NodeId, Vec<Worker>>,
    pub error: BTreeMap<NodeId, String>,
    /// *Extension*: the workers of the gateway that answers, if all nodes were asked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateway: Vec<Worker>,
}

/// Request of GetWorkerInfo: a worker ID from ListWorkers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GetWorkerInfo {
    pub id: u64,
}

/// A worker. `id` is its index among the node's workers in order of name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Worker {
    pub id: u64,
    pub name: String,
    pub state: WorkerState,
    pub errors: u64,
    pub consecutive_errors: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<WorkerLastError>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_length: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tranquility: Option<u32>,
    pub freeform: Vec<String>,
    /// *Extension*: items processed since the node started.
    #[serde(default)]
    pub items: u64,
    #[serde(default)]
    pub bytes: u64,
    /// *Extension*: the estimated time left in the current round, at its rate so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eta_secs: Option<u64>,
}

/// `paused` is an *extension*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum WorkerState {
    Busy,
    Idle,
    Paused,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkerLastError {
    pub message: String,
    pub secs_ago: u64,
}

/// Request of GetWorkerVariable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct GetWorkerVariable {
    /// Omit it to get all variables.
    pub variable: Option<String>,
}

/// Request of SetWorkerVariable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SetWorkerVariable {
    pub variable: String,
    pub value: String,
}

/// An entry of ListBlockErrors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BlockError {
    pub block_hash: Hash,
    pub refcount: u64,
    pub error_count: u64,
    pub last_try_secs_ago: u64,
    pub next_try_in_secs: u64,
    /// *Extension*.
    #[serde(default)]
    pub last_error: String,
}

/// Request of GetBlockInfo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GetBlockInfo {
    pub block_hash: Hash,
}

/// Response of GetBlockInfo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BlockDetails {
    pub block_hash: Hash,
    /// Live references.
    pub refcount: u64,
    pub versions: Vec<BlockVersion>,
    /// *Extension*: the disk with this node's copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    #[serde(default)]
    pub stored_bytes: u64,
    #[serde(default)]
    pub readable: bool,
    /// *Extension*: present if the node stores a fragment. 0 and 1 are the halves of the block, and 2 is their parity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fragment: Option<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BlockVersion {
    pub version_id: VersionId,
    pub ref_deleted: bool,
    /// *Extension*: the object or upload part that the version belongs to.
    pub owner: BlockOwner,
}

/// Request of RetryBlockResync.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RetryBlockResync {
    pub all: bool,
    pub block_hashes: Vec<Hash>,
}

/// Response of RetryBlockResync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Retried {
    pub count: u64,
}

/// Response of PurgeBlocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PurgedBlocks {
    pub blocks_purged: u64,
    pub block_refs_purged: u64,
    pub objects_deleted: u64,
    pub uploads_deleted: u64,
    pub versions_deleted: u64,
    /// *Extension*: versions that a lock or snapshot keeps. Their loss is acknowledged instead.
    #[serde(default)]
    pub versions_kept: u64,
}

/// Response of GetMetadataTrustPreview (*extension*), for each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MetadataTrustPreview {
    /// Partitions that the node does not serve, because its metadata may be incomplete.
    pub partitions_waiting: usize,
    /// An upper bound on how many of the waiting partitions cannot be restored from the other nodes.
    pub partitions_at_risk: usize,
    /// The time up to which the node was a complete copy, in RFC 3339 format. `null` if that is unknown.
    #[serde(default)]
    pub complete_until: Option<String>,
    pub message: Vec<String>,
}

/// Request of AcceptDisk (*extension*).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AcceptDisk {
    /// The path of an offline disk, at which an empty one is now mounted.
    pub path: String,
}

/// Response of CreateMetadataSnapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Snapshot {
    pub path: String,
    pub bytes: u64,
    pub entries: u64,
}

/// Response of GetVerification (*extension*), for each node.
pub type Verification = Findings;

/// The kind of finding for a loss that an operator has decided on, and not yet accepted. The gateway adds it to the first node's findings.
pub const WRITES_GIVEN_UP: &str = "writes given up";

/// Response of ListRecoveryPoints (*extension*), for each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeRecoveryPoints {
    pub summary: RecoverySummary,
    pub interval_secs: u64,
    pub retention_secs: u64,
    /// The oldest first.
    pub points: Vec<RecoveryPointInfo>,
}

/// A recovery point. Also the response of CreateRecoveryPoint (*extension*), for each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryPointInfo {
    /// 16 hexadecimal digits.
    pub id: String,
    /// When the point was taken, by the node's clock.
    pub taken: String,
    /// False for an hourly or an extra point.
    pub is_daily: bool,
    /// It expires one interval after the next point.
    #[serde(default)]
    pub is_hourly: bool,
    /// How much longer the node must run before the point expires; `null` while the point does not age.
    pub expires_in_secs: Option<u64>,
    /// Blocks that neither the current data nor a later point needs. Earlier points may need them too.
    pub retained_bytes: u64,
    /// Some of its metadata or blocks cannot be read.
    #[serde(default)]
    pub is_damaged: bool,
}

/// Request of ReleaseRecoveryPoints (*extension*).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReleaseRecoveryPoints {
    /// The release order for one node, in base 64, signed with the recovery key by `hayloft recovery-points release`.
    pub order: String,
}

/// Response of ReleaseRecoveryPoints (*extension*), for each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReleasedRecoveryPoints {
    /// Excludes points that had already expired or been released.
    pub count: usize,
}
