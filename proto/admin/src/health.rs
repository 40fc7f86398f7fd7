//! JSON of GetClusterHealth, AcceptWarnings and ForgetClusterNode.

use super::{
    BucketFeed, EncryptionStatus, Measure, ProblemDetail, ProblemKey, RecoverySummary, SpaceAccount,
    SpaceForecast,
};
use hayloft_common::id::NodeId;
pub use hayloft_proto_rpc::message::membership::HostingSummary;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The cluster's health in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// Every copy that the layout asks for is serving, and there is no problem.
    Healthy,
    /// Every partition has a quorum.
    Degraded,
    /// Some partition has no quorum, there is no layout yet, or the gateway that answers lacks the cluster's keys.
    Unavailable,
}

/// Response of GetClusterHealth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterHealth {
    pub status: HealthStatus,
    pub known_nodes: usize,
    pub connected_nodes: usize,
    /// Nodes with a role in the layout.
    pub storage_nodes: usize,
    pub storage_nodes_up: usize,
    /// The same as `storageNodesUp`, for clients of 2.0.
    pub storage_nodes_ok: usize,
    pub partitions: usize,
    pub partitions_quorum: usize,
    pub partitions_all_ok: usize,
    /// *Extension*: current problems, one sentence each, the most severe first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// *Extension*: the recommended action for each problem.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<String>,
    /// *Extension*: the section of the manual for each problem, such as `troubleshooting.md#a-disk-is-full`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manual: Vec<String>,
    /// *Extension*: what the status means for clients, in a sentence or two.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub summary: String,
    /// *Extension*: risks that may be intended, such as a single copy. They do not affect `status`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// *Extension*; absent before the first layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redundancy: Option<Redundancy>,
    /// *Extension*; absent before the first layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<Capacity>,
    /// *Extension*; absent until the buckets have been counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<StoredData>,
    /// *Extension*: every known storage node, in order of id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeHealth>,
    /// *Extension*: the connections that cannot be opened.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_links: Vec<FailedLink>,
    /// *Extension*; absent before release 0.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionStatus>,
    /// *Extension*: the buckets with notifications or replication, as last surveyed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub feeds: Vec<BucketFeed>,
    /// *Extension*; present with erasure coding or a witness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares: Option<ClusterShares>,
    /// *Extension*; present if the layout has a witness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<WitnessStatus>,
    /// *Extension*: the section of the manual for each warning.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warning_manual: Vec<String>,
    /// *Extension*: the parts and the level of each warning.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warning_details: Vec<WarningDetail>,
    /// *Extension*: `status` is not `healthy`, or a warning of the level `attention` is not accepted. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_attention: bool,
    /// *Extension*; absent before the first layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdicts: Option<Verdicts>,
    /// *Extension*: the kind, the subject and the measure of each problem; absent before release 0.6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problem_details: Vec<ProblemDetail>,
}

impl ClusterHealth {
    /// The warnings that cause events and alerts, as problems do.
    pub fn alerting_warnings(&self) -> impl Iterator<Item = &WarningDetail> {
        self.warning_details
            .iter()
            .filter(|warning| warning.level != WarningLevel::Risk && !warning.is_accepted)
    }
}

/// What the cluster survives in its present state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Verdicts {
    /// Which permanent losses the data survives, in one sentence.
    pub data: String,
    /// Which outages the service survives, in one sentence.
    pub service: String,
    /// How many more arbitrary zones can be destroyed without losing data, apart from the latest writes.
    pub zone_losses_survived: usize,
}

/// How urgent a warning is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WarningLevel {
    /// It sets `needsAttention`, and causes an event and an alert.
    Attention,
    /// A forecast or an announcement. It causes an event and an alert.
    Notice,
    /// A standing risk, which may be intended.
    Risk,
}

/// A warning of GetClusterHealth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WarningDetail {
    pub level: WarningLevel,
    /// One sentence.
    pub what: String,
    pub advice: String,
    /// The section of the manual.
    pub manual: String,
    /// The ID for AcceptWarnings; `null` if the warning cannot be accepted.
    pub id: Option<String>,
    pub is_accepted: bool,
    #[serde(flatten)]
    pub key: ProblemKey,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measure: Option<Measure>,
}

impl WarningDetail {
    pub fn text(&self) -> String {
        format!("{} {}", self.what, self.advice).trim_end().to_owned()
    }
}

/// Request of AcceptWarnings (*extension*).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AcceptWarnings {
    pub ids: Vec<String>,
    /// Withdraw the acceptance.
    #[serde(default)]
    pub undo: bool,
}

/// Blocks that are not fully replicated on every node. Bytes are those on the disks of the nodes that answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterShares {
    /// Erasure coding is on, or a layout change that turns it off is under way.
    pub coding: bool,
    pub fragment_bytes: u64,
    /// Whole copies that are waiting to be trimmed to a fragment, or to be deleted.
    pub trim_blocks: u64,
    pub trim_bytes: u64,
    /// The names of the nodes that must confirm their shares first.
    pub trim_waits_for: Vec<String>,
    /// Partitions whose blocks would not survive the loss of another node.
    pub partitions_without_spare: usize,
    /// Partitions without a spare in which the fully synced, connected nodes cannot rebuild every block.
    pub partitions_unreadable: usize,
}

/// The witness and its spool, which holds the second copy of new blocks while a zone is down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WitnessStatus {
    pub id: NodeId,
    pub name: String,
    /// Absent while the witness does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spool_used_bytes: Option<u64>,
    pub spool_limit_bytes: u64,
    pub spool_state: SpoolState,
    /// The names of the nodes that have yet to receive the spooled blocks.
    pub held_for: Vec<String>,
    /// The estimated time until the spool is full, at its average growth rate; absent unless it is filling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_in_secs: Option<u64>,
}

/// How full a witness's spool is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum SpoolState {
    Ok,
    /// At least 80 % are used.
    NearlyFull,
    /// Uploads of blocks fail while a zone is down.
    Full,
    /// The witness does not answer.
    #[serde(other)]
    Unknown,
}

/// How many copies there are, and how many failures they tolerate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Redundancy {
    /// The layout's replication factor. During a change, the previous value until the new copies are complete.
    pub replication_factor: usize,
    /// Complete, serving copies of the partition that has the fewest. A witness, or a node with fragments, counts as one.
    pub copies: usize,
    pub zones: usize,
    /// Zones with a node that is up.
    pub zones_up: usize,
    /// How many more arbitrary zones can fail while every read and write still succeeds.
    pub zone_failures_tolerated: usize,
}

/// The layout's capacity in logical bytes, before replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Capacity {
    /// Bytes that can be added in the standard class before the first node fills its disks or reaches its capacity in the layout.
    /// A capacity that a node has outgrown is ignored, because it does not stop writes.
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The name of the node that fills first.
    pub limited_by: String,
    /// Some node did not answer: its last report was used, or its capacity in the layout.
    pub estimated: bool,
    /// Present with erasure coding: the capacity of the same disks if only coded data is added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coded: Option<CodedCapacity>,
}

/// Space for data of the coded storage class. It is an alternative to the standard figures, not an addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CodedCapacity {
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// The total contents of all buckets, before replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoredData {
    pub buckets: usize,
    pub objects: u64,
    pub bytes: u64,
    /// Bytes in incomplete multipart uploads.
    pub upload_bytes: u64,
    /// The part of `bytes` under retention or a legal hold. Absent until it has been counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_bytes: Option<u64>,
}

/// The state of a storage node, which determines whether it counts as a serving copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum NodeState {
    Up,
    /// The node is fetching data that it should already have.
    Refilling,
    /// The node's data disks or its metadata reject writes.
    ReadOnly,
    /// The node is connected, but does not report its state.
    Unresponsive,
    /// The node is running, but this gateway or another node cannot connect to it.
    Unreachable,
    /// No member receives traffic from it.
    Down,
    /// A state of a later release.
    #[serde(other)]
    Unknown,
}

/// A storage node in [`ClusterHealth`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeHealth {
    pub id: NodeId,
    pub state: NodeState,
    /// How many of its rows the answering gateway has rejected since it started. Absent if none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected_rows: Option<u64>,
    /// Present with erasure coding or a witness, if the node answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares: Option<NodeShares>,
    /// Absent if the node does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoverySummary>,
    /// Present if the node answers, and its host has set a limit or wants to leave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosting: Option<HostingSummary>,
    /// Absent if the node does not answer, or runs a release up to 0.4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<SpaceAccount>,
    /// Present if the node is expected to be full within two weeks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<SpaceForecast>,
}

/// A node's fragments, and the whole copies that it has yet to trim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeShares {
    pub fragments: u64,
    pub fragment_bytes: u64,
    pub trim_blocks: u64,
    pub trim_bytes: u64,
    /// The nodes that did not confirm their shares when they were last asked.
    pub trim_waits_for: Vec<NodeId>,
}

/// A connection that cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FailedLink {
    /// A storage node; `null` for the gateway that answers.
    pub from: Option<NodeId>,
    pub to: NodeId,
    /// The address that `to` advertises.
    pub address: Option<String>,
    /// Why the last attempt failed.
    pub error: String,
    /// Connections in the other direction work.
    pub one_way: bool,
}

/// Request and response of ForgetClusterNode (*extension*).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ForgetClusterNode {
    pub id: NodeId,
}
