//! NAT traversal: relays a connection to a node that accepts no inbound connections (`common/docs/membership.md`, "Bridges").
//! Nodes before 0.5 do not punch holes.
//!
//! A *bridge* is a storage node that both ends can reach, and that relays their connection.

use super::message;
use hayloft_common::id::NodeId;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

/// A random number that identifies a TCP connection to a bridge as one end of a particular bridged connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ticket(pub ByteArray<16>);

/// A node's long poll at a bridge. It is answered when a member wants to connect to that node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitCallers {}

/// Asks a node to dial the bridge, and to serve that connection as if it had accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callback {
    pub ticket: Ticket,
    pub bulk: bool,
}

/// Asks a bridge for a connection to `target`. The sender dials the bridge with the ticket that it gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenBridge {
    pub target: NodeId,
    pub bulk: bool,
}

/// Asks from which address this connection arrives. The RPC server itself answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObserveAddress {}

/// The addresses of the port that a member has reserved for one attempt at hole punching.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortAddresses {
    /// As the bridge sees it.
    pub outside: String,
    pub private: Option<String>,
    pub ipv6: Option<String>,
}

/// What a failed attempt at hole punching showed of the networks between two members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PunchObstacle {
    /// The bridge sees both at this private IP address, which is neither's own.
    ProxiedPort(String),
    /// This member has the address that a rootless container network assigns.
    Rootless(NodeId),
    /// This member's connections reach the bridge from another port than they leave.
    PortChanged(NodeId),
    /// The addresses were right, and no connection came through.
    Dropped,
}

/// Asks a node to dial the sender while the sender dials it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Punch {
    /// The node that tells both their outside addresses.
    pub bridge: NodeId,
    pub addresses: PortAddresses,
    /// The expected travel time of the reply. The node dials this long after replying, and the sender when it has the reply.
    pub delay_micros: u32,
    /// Several connections may open. The sender writes this to the one that it chooses.
    pub ticket: Ticket,
}

/// Asks a node which others it reaches without sending through a third.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListDirectPeers {}

message!(AwaitCallers => Vec<Callback>, 51, Small, epoch: false, from: Members);
message!(OpenBridge => Ticket, 52, Small, epoch: false, from: Members);
message!(ObserveAddress => String, 124, Small, epoch: false, from: Members);
message!(Punch => PortAddresses, 125, Small, epoch: false, from: Members);
message!(ListDirectPeers => Vec<NodeId>, 126, Small, epoch: false, from: Members);
