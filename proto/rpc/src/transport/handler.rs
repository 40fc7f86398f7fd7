//! The interface between the server and the code that handles calls.

use crate::error::RpcError;
use crate::transport::body::Body;
use crate::transport::bridge::Bridge;
use crate::transport::frame::TraceContext;
use crate::transport::handshake::hello::Role;
use crate::transport::join::Registrar;
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::id::NodeId;
use std::time::Duration;

/// A call as it reaches the handler.
#[derive(Debug)]
pub struct Incoming {
    pub peer: NodeId,
    pub peer_role: Role,
    /// Protocol version agreed with the peer.
    pub protocol: u16,
    pub method: u16,
    pub head: Bytes,
    pub body: Body,
    /// The time left until the handler's future is dropped. For a block transfer, the timer restarts whenever data is received.
    pub deadline: Duration,
    pub trace: Option<TraceContext>,
}

/// A connection that a peer has opened.
#[derive(Debug)]
pub struct Connection<'a> {
    /// Unique among the connections of a server.
    pub number: u64,
    pub peer: NodeId,
    pub peer_role: Role,
    /// Protocol version agreed with the peer.
    pub protocol: u16,
    /// The peer's address.
    pub from: &'a str,
}

/// Handles the calls that a server receives.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles one call. The future may be dropped at any await, when the call is cancelled or its deadline expires.
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError>;

    /// Called before the first call on a connection.
    fn connected(&self, _connection: &Connection<'_>) {}

    /// Called when the connection of that number has ended, for whatever reason.
    fn disconnected(&self, _number: u64) {}

    /// Called when a handshake fails because the peer is a Hayloft member of another cluster, or expects another node at this address. The peer is
    /// not authenticated.
    fn refused_foreign_member(&self) {}

    /// The NAT traversal relay, if any. It takes over connections that open with a bridge ticket.
    fn bridge(&self) -> Option<&Bridge> {
        None
    }

    /// The handler of join requests, if any. It adds machines that present an invitation token to the cluster.
    fn registrar(&self) -> Option<&dyn Registrar> {
        None
    }
}
