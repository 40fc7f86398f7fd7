//! JSON of the traffic between zones, in GetClusterStatus (*extension*).

use hayloft_common::id::NodeId;
use hayloft_proto_rpc::resources::TransferRate;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The traffic of one site with the other zones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZoneBandwidth {
    /// `null` for the machines that have no zone, such as bridges.
    pub zone: Option<String>,
    /// The sum over the zone's running machines; `null` if none is up, or one does not report. It has a limit only if every machine has one.
    pub upload: Option<TransferRate>,
    /// Incoming traffic, reported in the same way as `upload`.
    pub download: Option<TransferRate>,
    /// The slowest storage node's catch-up time, and the total of missing blocks; `null` if a node is down, or the zone has no nodes.
    pub catch_up: Option<CatchUp>,
    /// The zone's storage nodes, and running gateways whose traffic is not included in a node's.
    pub machines: Vec<MachineBandwidth>,
}

/// The traffic of one machine with the other zones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MachineBandwidth {
    /// The ID of its storage node, or else of its gateway.
    pub id: NodeId,
    /// The machine's name in the roster, or else its host name, or else the start of its ID.
    pub name: String,
    /// The member is a gateway without a storage node on the same machine.
    pub is_gateway: bool,
    pub is_up: bool,
    /// `null` if it is down, or runs release 0.3 or older.
    pub upload: Option<TransferRate>,
    /// Incoming traffic, reported in the same way as `upload`.
    pub download: Option<TransferRate>,
    /// `null` if it is down, or has no role in the layout.
    pub catch_up: Option<CatchUp>,
    /// The machine's bandwidth file cannot be read, so the limits in that file are not applied.
    pub is_file_invalid: bool,
}

/// The resync backlog: blocks that storage nodes still have to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CatchUp {
    /// The blocks that are known to be missing.
    pub blocks: u64,
    /// The time to fetch the missing blocks at the current rate; `null` if none has arrived in the last minute.
    pub secs: Option<u64>,
    /// Partitions are still being synchronized, so more blocks may turn out to be missing.
    pub is_syncing: bool,
}
