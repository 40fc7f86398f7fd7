//! Peer authentication: turns a byte stream into an authenticated one, and returns the peer's ID.
//!
//! Production uses [`tls`]. The simulator has a plaintext implementation, which no daemon can be configured to use. Cluster membership is
//! checked afterwards by the handshake ([`crate::transport::handshake::hello`]), which is bound to this session by [`Secured::binding`].
//!
//! Processes of one installation on one machine use a local socket ([`SocketKind::LocalSocket`]), unencrypted after the TLS handshake, because encryption took
//! a tenth of the gateway's CPU in a download. Anyone who could read those bytes (root, the same user) can also read the daemons' memory and
//! files. Another user's process that takes a node's socket name is rejected, because the kernel reports the peer's user (`SO_PEERCRED`). The
//! binding differs between a local socket and the network, so a proxy cannot present one as the other. TCP on loopback is always encrypted: with
//! port forwarders and NAT, a loopback address does not prove that the peer is local.

pub mod tls;

use async_trait::async_trait;
use hayloft_common::env::BoxStream;
use hayloft_common::id::NodeId;

/// The kind of socket under a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketKind {
    Network,
    /// A socket between processes of one installation on one machine (`Net::dial_local`). The peer is authenticated as usual, but later traffic is not
    /// encrypted. The module's documentation explains why that is safe.
    LocalSocket,
}

/// The name of a node's local socket.
pub fn local_socket_name(node: NodeId) -> String {
    format!("hayloft-{node}")
}

/// Authenticates and encrypts streams. Callers must apply a timeout.
#[async_trait]
pub trait Secure: Send + Sync + 'static {
    /// Secures an outgoing connection. With `expect`, any other peer is an error that names both IDs.
    async fn client(
        &self,
        stream: BoxStream,
        socket_kind: SocketKind,
        expect: Option<NodeId>,
    ) -> Result<Secured, SecureError>;
    /// Secures an incoming connection.
    async fn server(&self, stream: BoxStream, socket_kind: SocketKind) -> Result<Secured, SecureError>;
    /// This node's own id.
    fn local_id(&self) -> NodeId;
}

/// A stream whose other end has proved that it holds the key of `peer`.
pub struct Secured {
    pub stream: BoxStream,
    pub peer: NodeId,
    /// The channel binding: equal at both ends, and unique to this session.
    pub binding: [u8; 32],
}

/// Why a stream could not be made secure.
#[derive(Debug, thiserror::Error)]
pub enum SecureError {
    #[error(
        "expected node {expected}, but node {found} answered: the address leads to another node from here, or its key was replaced"
    )]
    WrongPeer { expected: NodeId, found: NodeId },
    #[error("TLS handshake failed: {0}; is there a Hayloft node of this cluster at that address?")]
    Handshake(#[from] std::io::Error),
    #[error("the peer dialled this address for another node")]
    NotExpected,
    #[error("cannot set up TLS: {0}")]
    Setup(#[from] rustls::Error),
    #[error("the peer presented no certificate")]
    NoCertificate,
}
