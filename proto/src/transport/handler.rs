//! Calls as they reach what answers them.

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
    /// Time left, for a block from its last byte on. The handler's future is dropped when it has passed.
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

/// What answers calls.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Answers one call. May be dropped at any await: the caller left, or the deadline passed.
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError>;

    /// Called before the first call on a connection.
    fn connected(&self, _connection: &Connection<'_>) {}

    /// Called when the connection of that number has ended, for whatever reason.
    fn disconnected(&self, _number: u64) {}

    /// What takes the connections that present a ticket.
    fn bridge(&self) -> Option<&Bridge> {
        None
    }

    /// What admits the machines that present a token.
    fn registrar(&self) -> Option<&dyn Registrar> {
        None
    }
}
