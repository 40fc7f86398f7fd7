//! JSON of GetClusterTopology and GetClusterTraffic (*extensions*).

use super::BridgedRoute;
use hayloft_common::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response of GetClusterTopology (*extension*).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterTopology {
    /// The gateways that were seen in the last hour.
    pub gateways: Vec<GatewayStatus>,
    /// One for each pair of zones in the layout.
    pub links: Vec<ZoneLink>,
    /// The open connections that are not dialled directly.
    #[serde(default)]
    pub routes: Vec<BridgedRoute>,
    /// Of the open connections that pass through no third node. Gateways up to 0.4 leave it out.
    #[serde(default, rename = "roundTrips")]
    pub round_trips: Vec<MemberRoundTrip>,
}

/// The round-trip time between two members.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MemberRoundTrip {
    /// A storage node or bridge; `null` for the gateway that answers.
    pub from: Option<NodeId>,
    pub to: NodeId,
    /// A node's smoothed time, or the gateway's shortest recent one.
    pub rtt_ms: f64,
}

/// A gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GatewayStatus {
    /// The ID changes at each start, unless `identity_file` is set.
    pub id: NodeId,
    /// For a gateway before 0.3, possibly its IP address.
    pub hostname: String,
    /// The name of its machine in the roster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// `null` if none is configured, and before 0.3.
    pub zone: Option<String>,
    /// `null` before 0.3.
    pub version: Option<String>,
    /// False after 20 seconds without a report.
    pub is_up: bool,
    /// It is the gateway that answers.
    pub is_self: bool,
    /// Present if it is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen_secs_ago: Option<u64>,
}

/// The connections between the storage nodes of two zones, as those nodes report them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZoneLink {
    /// In alphabetical order.
    pub zones: [String; 2],
    /// Whether any connection is open; `null` if no node reports on them.
    pub is_up: Option<bool>,
    /// The shortest smoothed round-trip time among the connections; `null` if none was measured.
    pub rtt_ms: Option<f64>,
    /// The bridges that relay the connections; empty if any open connection needs no third node.
    #[serde(default)]
    pub via: Vec<NodeId>,
}

/// Response of GetClusterTraffic (*extension*): S3, K2V and website requests of the last hour. The history is kept in memory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterTraffic {
    /// The interval that one point covers.
    pub step_secs: u64,
    pub scope: TrafficScope,
    /// The oldest first, without gaps.
    pub points: Vec<TrafficPoint>,
}

/// Which gateways' requests are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TrafficScope {
    /// All gateways of release 0.3 or later.
    Cluster,
    /// Only the responding gateway, because no storage node of release 0.3 or later responded.
    Gateway,
}

/// The requests that ended in one interval.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrafficPoint {
    /// The start of the interval.
    pub at: String,
    pub requests: u64,
    /// Responses with a status of 400 to 499.
    pub client_errors: u64,
    /// Responses with a status of 500 or more.
    pub server_errors: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The median time to the response headers, estimated from a histogram and without K2V polls; `null` without requests.
    pub latency_p50_ms: Option<f64>,
    /// The 99th percentile of the time to the response headers.
    pub latency_p99_ms: Option<f64>,
    /// Reads of blocks from other sites that had been read before, and that a gateway's cache answered.
    #[serde(default)]
    pub cache_hits: u64,
    /// Reads of blocks that had to be fetched from other sites.
    #[serde(default)]
    pub cache_misses: u64,
    /// The bytes that other sites did not have to send again.
    #[serde(default)]
    pub cache_saved_bytes: u64,
}
