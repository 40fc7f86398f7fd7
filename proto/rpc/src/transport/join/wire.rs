//! The request and the reply of a join connection, both length-prefixed msgpack.
//!
//! A new machine sends the request to the *registrar*, the node that its invitation names, in order to join the cluster.

use crate::message::{self, membership::PeerInfo};
use crate::roster::Entry;
use hayloft_common::env::BoxStream;
use hayloft_common::id::NodeId;
use hayloft_common::layout::StagedChanges;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteArray, ByteBuf};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The size limit of a request, in bytes. It is small because unauthenticated peers can send one.
pub(super) const MAX_REQUEST: u32 = 4 << 10;
/// The timeout for a whole join connection, including the registrar's disk writes and its test connection.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) invitation: NodeId,
    /// A signature of [`proof_bytes`] with the invitation's private key, which proves that the sender has the token.
    pub(super) proof: ByteBuf,
    /// `None` only asks about the invitation, and changes nothing.
    pub(super) application: Option<Application>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Application {
    /// The roster entry that adds the machine, complete except for the registrar's signature.
    pub(super) admission: Entry,
    pub(super) capacity: Option<u64>,
    pub(super) probe: Option<Probe>,
    /// The layout role to stage for `capacity`, signed by the joining node. Empty if the node offers no storage; `None` if it runs release 0.3.
    #[serde(default)]
    pub(super) offer: Option<StagedChanges>,
}

/// Asks the registrar to connect to `address` and send `nonce`. The joining machine learns that it is reachable when the nonce arrives. The reply
/// omits the result, so that probes cannot be used to scan the registrar's network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Probe {
    pub address: String,
    pub nonce: ByteArray<16>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Reply {
    /// The roster (the signed member list). If the request had no application, only the entries that prove the invitation valid.
    pub(super) roster: ByteBuf,
    pub(super) peers: Vec<PeerInfo>,
    /// The address from which the registrar saw the connection come.
    pub(super) observed: String,
}

/// Why a registrar refused. Variants may only be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    #[error("the cluster does not know this token: ask for a new one with `hayloft invite`")]
    Unknown,
    #[error("this token has expired: ask for a new one with `hayloft invite`")]
    Expired,
    #[error("this token was cancelled: ask for a new one with `hayloft invite`")]
    Cancelled,
    #[error(
        "another machine has already used this token. If that was not you, tell the cluster's operator, who can remove that \
         machine with `hayloft remove` and invite you again"
    )]
    Used,
    #[error("this machine was removed from the cluster, and its keys cannot be used again")]
    Removed,
    #[error("this machine is already a member of the cluster")]
    AlreadyMember,
    #[error(
        "another node than the one that the token was made for answers at its address: ask for a new token"
    )]
    WrongRegistrar,
    #[error("the request asks for more than the invitation grants, or is malformed")]
    NotGranted,
    #[error("the cluster could not record the admission, so try again later: {0}")]
    Failed(String),
}

/// Ties a request to its TLS session, so that it cannot be replayed.
pub(super) fn proof_bytes(binding: &[u8; 32]) -> Vec<u8> {
    [&b"hayloft join proof"[..], binding].concat()
}

pub(super) async fn send<T: Serialize>(stream: &mut BoxStream, value: &T) -> io::Result<()> {
    let bytes = message::encode(value);
    stream.write_all(&[&(bytes.len() as u32).to_be_bytes()[..], &bytes].concat()).await?;
    stream.flush().await
}

pub(super) async fn receive<T: DeserializeOwned>(stream: &mut BoxStream, limit: u32) -> io::Result<T> {
    let length = stream.read_u32().await?;
    if length > limit {
        return Err(io::Error::other(format!(
            "a join message of {length} bytes exceeds the limit of {limit}"
        )));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    message::decode("a join message", &bytes).map_err(io::Error::other)
}
