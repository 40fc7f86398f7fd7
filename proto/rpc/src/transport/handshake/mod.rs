//! The handshake of a new connection: TLS, then the exchange of hellos, under one timeout. Either both sides get a connection, or both learn why
//! it was refused.

pub mod hello;
pub(crate) mod limiter;

use crate::error::{Refusal, RpcError};
use crate::limits::Limits;
use crate::transport::handshake::hello::{
    Hello, Kind, Member, Negotiated, Params, Session, Side, VERDICT_LEN, decode_verdict, encode_verdict,
};
use crate::transport::secure::{Secure, SecureError, Secured, SocketKind};
use hayloft_common::env::BoxStream;
use hayloft_common::id::NodeId;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Why a connection could not be established.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error(transparent)]
    Secure(#[from] SecureError),
    #[error("node {peer} refused this node: {reason}")]
    PeerRefused { peer: NodeId, reason: Refusal },
    #[error("this node refused node {peer}: {reason}")]
    WeRefused { peer: NodeId, reason: Refusal },
    #[error("node {peer} aborted the handshake: {source}")]
    Broken { peer: NodeId, source: io::Error },
    #[error("the connection attempt timed out after {0:?}")]
    Timeout(Duration),
    #[error("no address is known for this node")]
    NoAddress,
    #[error("it is connected to no bridge that this member reaches")]
    NoBridge,
    #[error("bridge {} failed: {reason}", bridge.short())]
    Bridge { bridge: NodeId, reason: RpcError },
    #[error("{direct}; through a bridge: {bridged}")]
    NoRoute { direct: Box<Self>, bridged: Box<Self> },
}

impl HandshakeError {
    /// Whether the right peer was reached, so that another route would not help.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Self::PeerRefused { .. } | Self::WeRefused { .. })
    }

    /// Whether the caller behaved like a member of another cluster. One that knows a node at this address ends TLS as soon as it sees another key.
    pub(crate) fn is_from_foreign_member(&self) -> bool {
        matches!(
            self,
            Self::Secure(SecureError::NotExpected) | Self::WeRefused { reason: Refusal::WrongCluster, .. }
        )
    }

    /// Whether nothing answered at all, as when a site's internet connection is down. A refused connection does not count: the host is up.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Connect(error) => error.kind() != io::ErrorKind::ConnectionRefused,
            Self::Timeout(_) | Self::NoBridge => true,
            Self::NoRoute { direct, .. } => direct.is_outage() || matches!(**direct, Self::NoAddress),
            _ => false,
        }
    }

    /// The error for a call that waited for this connection.
    pub(crate) fn to_rpc(&self) -> RpcError {
        match self {
            Self::PeerRefused { reason, .. } | Self::WeRefused { reason, .. } => RpcError::Refused(*reason),
            other => RpcError::Unreachable { sent: false, reason: other.to_string() },
        }
    }
}

/// A connection whose handshake is complete.
pub(crate) struct Established {
    pub(crate) stream: BoxStream,
    pub(crate) socket_kind: SocketKind,
    pub(crate) peer: NodeId,
    pub(crate) negotiated: Negotiated,
}

/// Runs the handshake on an outgoing connection.
pub(crate) async fn client(
    (stream, socket_kind): (BoxStream, SocketKind),
    secure: &dyn Secure,
    member: &Member,
    expect: Option<NodeId>,
    kind: Kind,
    limits: &Limits,
) -> Result<Established, HandshakeError> {
    let work = async {
        let Secured { stream, peer, binding } = secure.client(stream, socket_kind, expect).await?;
        let session = Session { side: Side::Dialled, local: secure.local_id(), peer, binding };
        exchange_hellos((stream, socket_kind), member, session, kind, limits, &mut || Ok(())).await
    };
    with_timeout(work, limits.hello_timeout).await
}

/// Admission control: decides whether to accept a connection from an authenticated member.
pub(crate) type Admit<'a> = &'a mut (dyn FnMut() -> Result<(), Refusal> + Send);

/// Runs the handshake on an incoming connection.
pub(crate) async fn server(
    (stream, socket_kind): (BoxStream, SocketKind),
    secure: &dyn Secure,
    member: &Member,
    limits: &Limits,
    admit: Admit<'_>,
) -> Result<Established, HandshakeError> {
    let work = async {
        let Secured { stream, peer, binding } = secure.server(stream, socket_kind).await?;
        let session = Session { side: Side::Accepted, local: secure.local_id(), peer, binding };
        exchange_hellos((stream, socket_kind), member, session, Kind::Small, limits, admit).await
    };
    with_timeout(work, limits.hello_timeout).await
}

async fn with_timeout(
    work: impl Future<Output = Result<Established, HandshakeError>>,
    limit: Duration,
) -> Result<Established, HandshakeError> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(HandshakeError::Timeout(limit)))
}

async fn exchange_hellos(
    (mut stream, socket_kind): (BoxStream, SocketKind),
    member: &Member,
    session: Session,
    kind: Kind,
    limits: &Limits,
    admit: Admit<'_>,
) -> Result<Established, HandshakeError> {
    let peer = session.peer;
    let broken = |source| HandshakeError::Broken { peer, source };
    let ours = Hello::new(member, &session, kind, Params::of(limits));
    stream.write_all(&ours.encode()).await.map_err(broken)?;
    stream.flush().await.map_err(broken)?;
    let evaluated = read_hello(&mut stream).await.map_err(broken)?.and_then(|theirs| {
        member.trust.learn_credential(&theirs.credential);
        theirs.evaluate(member, &session, kind)
    });
    let evaluated = evaluated.and_then(|negotiated| admit().map(|()| negotiated));
    stream.write_all(&encode_verdict(evaluated.map(|_| ()))).await.map_err(broken)?;
    stream.flush().await.map_err(broken)?;
    match evaluated {
        Err(reason) => {
            close_after_refusal(stream).await;
            Err(HandshakeError::WeRefused { peer, reason })
        }
        Ok(negotiated) => {
            let mut verdict = [0; VERDICT_LEN];
            stream.read_exact(&mut verdict).await.map_err(broken)?;
            match decode_verdict(verdict) {
                Ok(Ok(())) => Ok(Established { stream, socket_kind, peer, negotiated }),
                Ok(Err(reason)) => Err(HandshakeError::PeerRefused { peer, reason }),
                Err(reason) => Err(HandshakeError::WeRefused { peer, reason }),
            }
        }
    }
}

/// Reads a hello, and no bytes beyond it. The inner error means that it is invalid.
async fn read_hello(stream: &mut BoxStream) -> io::Result<Result<Hello, Refusal>> {
    let mut bytes = Vec::with_capacity(128);
    loop {
        let missing = match Hello::missing(&bytes) {
            Ok(0) => return Ok(Hello::decode(&bytes)),
            Ok(missing) => missing,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let read = (&mut *stream).take(missing as u64).read_buf(&mut bytes).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Waits briefly for the peer to close too. Closing a socket with unread bytes would reset it, and the peer might never read the reason.
async fn close_after_refusal(mut stream: BoxStream) {
    let drain = async {
        stream.shutdown().await?;
        let mut ignored = [0; 256];
        let mut total = 0;
        while total < 4096 {
            match stream.read(&mut ignored).await? {
                0 => break,
                count => total += count,
            }
        }
        io::Result::Ok(())
    };
    let _ = tokio::time::timeout(Duration::from_secs(1), drain).await;
}
