//! A replacement for TLS in the simulator: both peers send their node id in plaintext.
//!
//! Real TLS would make runs nondeterministic, because its library uses its own randomness. The RPC handshake that follows TLS still runs. This type
//! exists only here, so no real daemon can be configured to use it.

use async_trait::async_trait;
use hayloft_common::env::{BoxStream, Env};
use hayloft_common::id::NodeId;
use hayloft_proto::transport::secure::{Secure, SecureError, Secured, SocketKind};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The identity of one simulated node.
pub(super) struct PlainSecure {
    pub(super) id: NodeId,
    pub(super) env: Env,
}

impl PlainSecure {
    /// Exchanges node ids and nonces. The channel binding is the hash of both messages, with the dialler's first.
    async fn handshake(&self, mut stream: BoxStream, dialled: bool) -> Result<Secured, SecureError> {
        let nonce: [u8; 16] = self.env.random_bytes();
        let ours = [&self.id.0[..], &nonce].concat();
        stream.write_all(&ours).await?;
        stream.flush().await?;
        let mut theirs = [0; 48];
        stream.read_exact(&mut theirs).await?;
        let mut peer = NodeId::default();
        peer.0.copy_from_slice(&theirs[..32]);
        let both = if dialled { [&ours[..], &theirs].concat() } else { [&theirs[..], &ours].concat() };
        Ok(Secured { stream, peer, binding: *blake3::hash(&both).as_bytes() })
    }
}

#[async_trait]
impl Secure for PlainSecure {
    async fn client(
        &self,
        stream: BoxStream,
        _kind: SocketKind,
        expect: Option<NodeId>,
    ) -> Result<Secured, SecureError> {
        let secured = self.handshake(stream, true).await?;
        match expect {
            Some(expected) if expected != secured.peer => {
                Err(SecureError::WrongPeer { expected, found: secured.peer })
            }
            _ => Ok(secured),
        }
    }

    async fn server(&self, stream: BoxStream, _kind: SocketKind) -> Result<Secured, SecureError> {
        self.handshake(stream, false).await
    }

    fn local_id(&self) -> NodeId {
        self.id
    }
}
