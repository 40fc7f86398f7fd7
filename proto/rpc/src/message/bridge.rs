//! NAT traversal: relays a connection to a node that accepts no inbound connections (`common/docs/membership.md`, "Bridges").
//! Nodes before 0.3 know neither message.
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

message!(AwaitCallers => Vec<Callback>, 51, Small, epoch: false, from: Members);
message!(OpenBridge => Ticket, 52, Small, epoch: false, from: Members);
