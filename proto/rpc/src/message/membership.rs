//! The messages of gossip, layout consensus and status reports.

use super::block::ShareStats;
use super::evidence::Evidence;
use super::message;
use super::recovery::RecoverySummary;
use super::space::SpaceReport;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    AcceptReply, Acks, ActiveLayout, Ballot, LayoutRegister, Partition, PrepareReply, Signature,
    StagedChanges,
};
use hayloft_common::telemetry::totals::RequestTotals;
use serde::ser::SerializeTuple as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};

/// For each node ever forgotten (removed from the peer list), a counter that is odd while it is forgotten and even once it has returned.
/// The higher counter wins.
pub type Forgotten = BTreeMap<NodeId, u64>;

/// A storage node's description, which gossip spreads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerInfo {
    pub id: NodeId,
    /// `host:port`, the best first; names are resolved at each dial.
    pub addresses: Vec<String>,
    pub hostname: String,
    /// Version of the program.
    pub program: String,
    /// Increases at every start of the node and whenever this description changes. The higher one wins.
    pub incarnation: u64,
    /// The node's own signature of this description, if the cluster requires signatures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<Signature>,
}

/// One gossip exchange: the sender's state, answered with the receiver's. State that both have is omitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// The storage nodes that the sender knows, including itself. Empty, as is `progress`, if the receiver's last digest matched the sender's.
    pub peers: Vec<PeerInfo>,
    pub epoch: u64,
    /// Blake3 of the staged changes: they are sent back only if they differ.
    #[serde(with = "serde_bytes")]
    pub staged_digest: Vec<u8>,
    /// Each storage node's progress with the layout change, as known to the sender.
    #[serde(default)]
    pub progress: Acks,
    /// Digest of all peers and progress that the sender knows. In sparse gossip it is a cursor of 25 bytes, and the lists in the request
    /// and in the reply hold only changes (`common/docs/gossip.md`).
    #[serde(default, with = "serde_bytes")]
    pub known: Vec<u8>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub forgotten: Forgotten,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExchangeReply {
    pub peers: Vec<PeerInfo>,
    /// The replier's layout, if its epoch is higher than the caller's.
    pub layout: Option<ActiveLayout>,
    /// The replier's epoch.
    pub epoch: u64,
    /// The replier's staged layout changes, if they differ from the caller's.
    pub staged: Option<StagedChanges>,
    /// The replier's wall clock, in milliseconds since the epoch: the median of all is the cluster's time.
    #[serde(default)]
    pub wall_ms: u64,
    /// As in [`Exchange`].
    #[serde(default)]
    pub progress: Acks,
    /// The digest of the replier's peers and progress. If the caller's is the same, both lists are omitted.
    #[serde(default, with = "serde_bytes")]
    pub known: Vec<u8>,
    #[serde(default, skip_serializing_if = "Notices::is_empty")]
    pub notices: Notices,
}

/// The part of an [`ExchangeReply`] that is usually empty. These values are grouped because the encoding is positional, so only a trailing field
/// can be omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notices {
    pub forgotten: Forgotten,
    /// The old gateways connected to the replier itself. Reports are not forwarded, so none outlives its connection.
    pub old_gateways: Vec<OldGateway>,
    /// The digest of the replier's roster, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roster: Option<Hash>,
    /// Present if the replier's roster requires signatures. Never present without the field before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<LayoutNotice>,
}

/// What the gateways need from a node to maintain a signed layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutNotice {
    /// No current gateway has signed the node's copy of the layout.
    pub lacks_signature: bool,
    /// The node's `down_after` setting: how long a peer may be silent before it counts as down.
    pub down_after_ms: u64,
}

impl Notices {
    fn is_empty(&self) -> bool {
        self.forgotten.is_empty() && self.old_gateways.is_empty() && self.roster.is_none()
    }
}

/// A gateway that speaks an older protocol than the storage node that reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldGateway {
    pub id: NodeId,
    pub protocol: u16,
    /// Its IP address; `None` if it runs on the node's machine.
    pub address: Option<String>,
}

/// Merges staged changes into the receiver's, durably, and answers with the merge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageChanges {
    pub staged: StagedChanges,
}

/// Phase 1 (prepare) of the consensus on an epoch's layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareLayout {
    pub epoch: u64,
    pub ballot: Ballot,
}

/// Phase 2 (accept).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptLayout {
    pub ballot: Ballot,
    pub layout: ActiveLayout,
}

/// Announces a decided layout. The receiver adopts it durably, unless it has a later one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LearnLayout {
    pub layout: ActiveLayout,
}

/// Asks which partitions have rows or blocks on the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadInventory {}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    pub partitions: Vec<Partition>,
}

/// Asks for a node's status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadStatus {}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NodeStatus {
    pub info: PeerInfo,
    pub epoch: u64,
    pub uptime_secs: u64,
    /// Bytes on the metadata file system: available, total.
    pub metadata: (u64, u64),
    pub disks: Vec<DiskStatus>,
    #[serde(default)]
    pub to_fetch: Option<ToFetch>,
    /// The paths of retired disks that are still mounted.
    #[serde(default)]
    pub retired_disks: Vec<String>,
}

/// Fields are positional, so an empty one may be left out only if all later ones are.
impl Serialize for NodeStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { info, epoch, uptime_secs, metadata, disks, to_fetch, retired_disks } = self;
        if !retired_disks.is_empty() {
            (info, epoch, uptime_secs, metadata, disks, to_fetch, retired_disks).serialize(serializer)
        } else if to_fetch.is_some() {
            (info, epoch, uptime_secs, metadata, disks, to_fetch).serialize(serializer)
        } else {
            (info, epoch, uptime_secs, metadata, disks).serialize(serializer)
        }
    }
}

/// Blocks that a node still has to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToFetch {
    pub blocks: u64,
    /// The estimated time at the current rate.
    pub secs: Option<u64>,
    /// How many of `blocks` were on a failed disk, or could not be fetched in a partition with erasure coding or a witness. Excludes
    /// [`NodeReport::lost_blocks`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stuck: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    pub path: String,
    /// Bytes.
    pub available: u64,
    pub total: u64,
    /// `healthy`, or what is wrong.
    pub health: String,
    pub healthy: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<DiskDetail>,
}

/// The use and the history of a data disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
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

/// Asks for everything that the cluster's health is computed from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadReport {}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NodeReport {
    pub status: NodeStatus,
    /// The newest layout version for which the node has all rows and blocks; 0 if none.
    pub synced: u64,
    /// Partitions that the node's layout assigns to it, but for which it refuses requests.
    pub not_serving: Vec<Partition>,
    /// False if the metadata disk is full or the engine has failed.
    pub metadata_writable: bool,
    /// Bytes of blocks on its working disks, if known. Includes those that only recovery points need.
    pub used_bytes: Option<u64>,
    pub peers: Vec<PeerLink>,
    /// Blocks that the node needs, and of which no other node has a good copy.
    pub lost_blocks: u64,
    /// Statistics of erasure coding and witness storage. `None` if the node has nothing to report about either.
    #[serde(default)]
    pub shares: Option<ShareStats>,
    /// The node is still comparing its rows with a peer that has just connected.
    #[serde(default)]
    pub is_catching_up: bool,
    /// The problems that its last finished verification found.
    #[serde(default)]
    pub verify_problems: u64,
    /// The node is withholding the object keys of uploads that a crash interrupted.
    #[serde(default)]
    pub has_staged_rows: bool,
    /// Peers whose node ID is in use by two running processes.
    #[serde(default)]
    pub cloned_peers: Vec<NodeId>,
    /// Its last finished verification found unreadable versions whose loss an operator has acknowledged.
    #[serde(default)]
    pub has_acknowledged_losses: bool,
    /// The state of the node's recovery points.
    #[serde(default)]
    pub recovery: Option<RecoverySummary>,
    /// `None` unless the node's host has set a limit or wants to leave.
    #[serde(default)]
    pub hosting: Option<HostingSummary>,
    /// Nodes up to release 0.4 omit it.
    #[serde(default)]
    pub space: Option<SpaceReport>,
    /// Nodes up to release 0.4 omit it.
    #[serde(default)]
    pub evidence: Option<Evidence>,
}

/// The space limit and leave request set by the host of a node's machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostingSummary {
    /// The space that the host offers for the whole machine; `null` without a limit.
    pub limit_bytes: Option<u64>,
    /// Bytes that count against the limit: blocks, metadata and its copies.
    pub used_bytes: u64,
    /// This node's share of the space left under the limit; `null` without a limit.
    pub free_bytes: Option<u64>,
    /// The host has run `hayloft leave`.
    pub is_leaving: bool,
    /// The node has no role, and the other nodes have confirmed that they hold all data.
    pub is_drained: bool,
}

impl NodeReport {
    /// How many more bytes the host's limit allows. `u64::MAX` if there is none.
    pub fn allowed_bytes(&self) -> u64 {
        self.hosting.and_then(|hosting| hosting.free_bytes).unwrap_or(u64::MAX)
    }

    /// The bytes of new data that the node accepts, as rows or as blocks.
    pub fn accepted_bytes(&self) -> u64 {
        let disks = self.status.disks.iter().filter(|disk| disk.healthy);
        let for_blocks = disks.fold(0, |sum: u64, disk| sum.saturating_add(disk.available));
        let for_rows = if let (free, 1..) = self.status.metadata { free } else { u64::MAX };
        for_blocks.min(for_rows).min(self.allowed_bytes())
    }

    /// The part of `used_bytes` that only recovery points need.
    pub fn retained_bytes(&self) -> u64 {
        self.recovery.as_ref().map_or(0, |recovery| recovery.retained_bytes)
    }

    /// The part of `used_bytes` that current data occupies.
    pub fn current_bytes(&self) -> Option<u64> {
        self.used_bytes.map(|used| used.saturating_sub(self.retained_bytes()))
    }
}

/// Fields are positional, so an empty one may be left out only if all later ones are.
impl Serialize for NodeReport {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            status,
            synced,
            not_serving,
            metadata_writable,
            used_bytes,
            peers,
            lost_blocks,
            shares,
            is_catching_up,
            verify_problems,
            has_staged_rows,
            cloned_peers,
            has_acknowledged_losses,
            recovery,
            hosting,
            space,
            evidence,
        } = self;
        let has_findings = *is_catching_up
            || *verify_problems > 0
            || *has_staged_rows
            || !cloned_peers.is_empty()
            || *has_acknowledged_losses;
        let length = match (recovery, has_findings, shares) {
            _ if evidence.is_some() => 17,
            _ if space.is_some() => 16,
            _ if hosting.is_some() => 15,
            (Some(_), ..) => 14,
            (None, true, _) => 13,
            (None, false, Some(_)) => 8,
            (None, false, None) => 7,
        };
        let mut fields = serializer.serialize_tuple(length)?;
        fields.serialize_element(status)?;
        fields.serialize_element(synced)?;
        fields.serialize_element(not_serving)?;
        fields.serialize_element(metadata_writable)?;
        fields.serialize_element(used_bytes)?;
        fields.serialize_element(peers)?;
        fields.serialize_element(lost_blocks)?;
        if length >= 8 {
            fields.serialize_element(shares)?;
        }
        if length >= 13 {
            fields.serialize_element(is_catching_up)?;
            fields.serialize_element(verify_problems)?;
            fields.serialize_element(has_staged_rows)?;
            fields.serialize_element(cloned_peers)?;
            fields.serialize_element(has_acknowledged_losses)?;
        }
        if length >= 14 {
            fields.serialize_element(recovery)?;
        }
        if length >= 15 {
            fields.serialize_element(hosting)?;
        }
        if length >= 16 {
            fields.serialize_element(space)?;
        }
        if length >= 17 {
            fields.serialize_element(evidence)?;
        }
        fields.end()
    }
}

/// A node's connection to another storage node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct PeerLink {
    pub id: NodeId,
    pub connected: bool,
    /// Why the last attempt to connect failed, while the peer is down.
    pub dial_error: Option<String>,
    /// The peer keeps calling this node, which cannot call it back.
    pub inbound_only: bool,
    /// The smoothed round-trip time of pings.
    #[serde(default)]
    pub rtt_micros: Option<u64>,
    /// The bridge of the connection. It is the reporting node itself if the peer dials it for each connection.
    #[serde(default)]
    pub via: Option<NodeId>,
    /// `via` has only helped to open the connection, and does not carry it.
    #[serde(default)]
    pub is_punched: bool,
    #[serde(default)]
    pub punch_obstacle: Option<super::bridge::PunchObstacle>,
}

/// Leaves out empty fields at the end, like [`NodeStatus`].
impl Serialize for PeerLink {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { id, connected, dial_error, inbound_only, rtt_micros, via, is_punched, punch_obstacle } =
            self;
        if punch_obstacle.is_some() {
            (id, connected, dial_error, inbound_only, rtt_micros, via, is_punched, punch_obstacle)
                .serialize(serializer)
        } else if *is_punched {
            (id, connected, dial_error, inbound_only, rtt_micros, via, is_punched).serialize(serializer)
        } else {
            (id, connected, dial_error, inbound_only, rtt_micros, via).serialize(serializer)
        }
    }
}

/// Asks for a node's traffic with other zones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadBandwidth {}

/// A member's traffic with other zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandwidthReport {
    pub upload: LimitedRate,
    pub download: LimitedRate,
    pub is_file_invalid: bool,
    /// For a gateway: the storage node on its machine reports this traffic too.
    pub is_counted_by_node: bool,
}

/// One direction, in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitedRate {
    pub rate: u64,
    pub limit: Option<u64>,
}

/// A gateway's request totals per sampling interval. The key is the Unix time divided by `gateways::STEP`.
pub type TrafficSamples = BTreeMap<u64, RequestTotals>;

/// A gateway's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayInfo {
    pub id: NodeId,
    pub hostname: String,
    pub zone: Option<String>,
    /// The bind address of its S3 port.
    pub address: String,
    pub version: String,
    /// Of a pool's gateway: the addresses of which one must answer when it starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_peers: Vec<String>,
}

/// Tells a storage node that a gateway is running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnounceGateway {
    pub info: GatewayInfo,
    /// Its latest samples.
    pub traffic: TrafficSamples,
    /// The gateway's transfer rates and limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<BandwidthReport>,
}

/// Tells a storage node that a gateway has stopped on purpose. Nodes before 0.5 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeregisterGateway {
    pub info: GatewayInfo,
}

/// Asks for the gateways that have announced themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListGateways {
    pub with_traffic: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRecord {
    pub info: GatewayInfo,
    /// The time since its last announcement. An hour means that it has deregistered, and is listed only for its traffic.
    pub silent_secs: u64,
    pub traffic: TrafficSamples,
    /// The rates and limits in the gateway's last announcement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<BandwidthReport>,
}

/// Merges the sender's encoded roster into the receiver's, durably, and answers with the result. `None` stands for no roster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRoster {
    pub roster: Option<ByteBuf>,
}

/// Replaces [`SyncRoster`] where signatures are required. The receiver merges and saves the entries, and answers with those that the sender lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeRoster {
    /// An encoded part of the sender's roster.
    pub entries: ByteBuf,
    /// The IDs of all its entries.
    pub held: BTreeSet<Hash>,
}

/// Asks for a node's committed and accepted layouts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLayout {}

message!(Exchange => ExchangeReply, 40, Small, epoch: false, from: Members);
message!(StageChanges => StagedChanges, 41, Small, epoch: false, from: Gateways);
// Where signatures are required, only gateways may send these two.
message!(PrepareLayout => PrepareReply, 42, Small, epoch: false, from: Layout);
message!(AcceptLayout => AcceptReply, 43, Small, epoch: false, from: Layout);
// Any member may send this, because gossip replies carry layouts anyway, and a node that is behind may not know the sender's role yet.
message!(LearnLayout => (), 44, Small, epoch: false, from: Members);
message!(ReadInventory => Inventory, 45, Small, epoch: false, from: Gateways);
message!(ReadStatus => NodeStatus, 46, Small, epoch: false, from: Gateways);
message!(ReadReport => NodeReport, 47, Small, epoch: false, from: Gateways);
message!(AnnounceGateway => (), 48, Small, epoch: false, from: Gateways);
message!(ListGateways => Vec<GatewayRecord>, 49, Small, epoch: false, from: Gateways);
message!(SyncRoster => Option<ByteBuf>, 50, Small, epoch: false, from: Members);
message!(ReadLayout => LayoutRegister, 54, Small, epoch: false, from: Gateways);
message!(MergeRoster => MergeRoster, 55, Small, epoch: false, from: Members);
message!(DeregisterGateway => (), 59, Small, epoch: false, from: Gateways);
message!(ReadBandwidth => BandwidthReport, 58, Small, epoch: false, from: Gateways);
