//! The peer-security seam: a byte stream in, an authenticated byte stream and the peer's id out.
//!
//! The real version is [`tls`]; the simulator brings a plaintext one of its own, which no daemon can be
//! configured to use. Whether the peer belongs to the cluster is not decided here but by the greeting
//! ([`crate::transport::handshake::hello`]), which is tied to this session through [`Secured::binding`].
//!
//! Processes of one user on one machine talk over a local socket ([`Way::LocalSocket`]), without encryption after the handshake,
//! which took a tenth of the gateway's CPU in a download. Whoever could read those bytes (root, the same user) can read the daemons'
//! memory and files too. A process that takes a node's socket name is turned away: the kernel names the user at the other end
//! (`SO_PEERCRED`), and the binding differs between a local socket and the network, so nobody can pass one off as the other.
//! TCP on loopback is always encrypted: forwarders and NAT make its addresses worthless as a proof.

pub mod tls;

use async_trait::async_trait;
use hayloft_common::env::BoxStream;
use hayloft_common::id::NodeId;

/// What a stream runs over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Network,
    /// A socket between processes of one user on one machine (`Net::dial_local`): the peer proves itself as ever, then what
    /// follows is not encrypted. Why that is safe: the head of this file.
    LocalSocket,
}

/// Under which name a node listens for others on its machine.
pub fn local_socket_name(node: NodeId) -> String {
    format!("hayloft-{node}")
}

/// Makes streams secure. Has no time limit of its own: callers bound it.
#[async_trait]
pub trait Secure: Send + Sync + 'static {
    /// The side that dialled. With `expect`, any other peer is an error that names both.
    async fn client(
        &self,
        stream: BoxStream,
        way: Way,
        expect: Option<NodeId>,
    ) -> Result<Secured, SecureError>;
    /// The side that accepted.
    async fn server(&self, stream: BoxStream, way: Way) -> Result<Secured, SecureError>;
    /// This node's own id.
    fn local_id(&self) -> NodeId;
}

/// A stream whose other end proved to hold the key of `peer`.
pub struct Secured {
    pub stream: BoxStream,
    pub peer: NodeId,
    /// Equal on both ends of this session and on no other.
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
