//! Carries out TLS and the greeting on a fresh stream, within a time limit: both sides end up with a
//! connection, or both with a reason.

pub mod hello;
pub(crate) mod limiter;

use crate::error::{Refusal, RpcError};
use crate::limits::Limits;
use crate::transport::handshake::hello::{
    Agreed, Greeting, Kind, Member, Params, Session, Side, VERDICT_LEN, decode_verdict, encode_verdict,
};
use crate::transport::secure::{Secure, SecureError, Way};
use hayloft_common::env::BoxStream;
use hayloft_common::id::NodeId;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Why no connection came about.
#[derive(Debug, thiserror::Error)]
pub enum GreetError {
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

impl GreetError {
    /// Whether the right peer was reached, so that another route would not help.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Self::PeerRefused { .. } | Self::WeRefused { .. })
    }

    /// Whether nothing answered at all, as when a site's internet connection is down. A host whose node has stopped refuses the connection.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Connect(error) => error.kind() != io::ErrorKind::ConnectionRefused,
            Self::Timeout(_) | Self::NoBridge => true,
            Self::NoRoute { direct, .. } => direct.is_outage() || matches!(**direct, Self::NoAddress),
            _ => false,
        }
    }

    /// As the outcome of a call that waited for the connection.
    pub(crate) fn to_rpc(&self) -> RpcError {
        match self {
            Self::PeerRefused { reason, .. } | Self::WeRefused { reason, .. } => RpcError::Refused(*reason),
            other => RpcError::Unreachable { sent: false, reason: other.to_string() },
        }
    }
}

/// A stream ready for frames.
pub(crate) struct Greeted {
    pub(crate) stream: BoxStream,
    pub(crate) way: Way,
    pub(crate) peer: NodeId,
    pub(crate) agreed: Agreed,
}

/// The dialling side.
pub(crate) async fn dialled(
    (stream, way): (BoxStream, Way),
    secure: &dyn Secure,
    member: &Member,
    expect: Option<NodeId>,
    kind: Kind,
    limits: &Limits,
) -> Result<Greeted, GreetError> {
    let work = async {
        let secured = secure.client(stream, way, expect).await?;
        let session = Session {
            side: Side::Dialled,
            local: secure.local_id(),
            peer: secured.peer,
            binding: secured.binding,
        };
        greet((secured.stream, way), member, session, kind, limits, &mut || Ok(())).await
    };
    bounded(work, limits.hello_timeout).await
}

/// Whether there is room for a member that has greeted well.
pub(crate) type Admit<'a> = &'a mut (dyn FnMut() -> Result<(), Refusal> + Send);

/// The accepting side.
pub(crate) async fn accepted(
    (stream, way): (BoxStream, Way),
    secure: &dyn Secure,
    member: &Member,
    limits: &Limits,
    admit: Admit<'_>,
) -> Result<Greeted, GreetError> {
    let work = async {
        let secured = secure.server(stream, way).await?;
        let session = Session {
            side: Side::Accepted,
            local: secure.local_id(),
            peer: secured.peer,
            binding: secured.binding,
        };
        greet((secured.stream, way), member, session, Kind::Small, limits, admit).await
    };
    bounded(work, limits.hello_timeout).await
}

async fn bounded(
    work: impl Future<Output = Result<Greeted, GreetError>>,
    limit: Duration,
) -> Result<Greeted, GreetError> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(GreetError::Timeout(limit)))
}

async fn greet(
    (mut stream, way): (BoxStream, Way),
    member: &Member,
    session: Session,
    kind: Kind,
    limits: &Limits,
    admit: Admit<'_>,
) -> Result<Greeted, GreetError> {
    let peer = session.peer;
    let broken = |source| GreetError::Broken { peer, source };
    let ours = Greeting::make(member, &session, kind, Params::of(limits));
    stream.write_all(&ours.encode()).await.map_err(broken)?;
    stream.flush().await.map_err(broken)?;
    let judged = match read_greeting(&mut stream).await.map_err(broken)? {
        Ok(theirs) => {
            member.trust.learn_credential(&theirs.credential);
            theirs.judge(member, &session, kind)
        }
        Err(refusal) => Err(refusal),
    };
    let judged = judged.and_then(|agreed| admit().map(|()| agreed));
    stream.write_all(&encode_verdict(judged.map(|_| ()))).await.map_err(broken)?;
    stream.flush().await.map_err(broken)?;
    match judged {
        Err(reason) => {
            part(stream).await;
            Err(GreetError::WeRefused { peer, reason })
        }
        Ok(agreed) => {
            let mut verdict = [0; VERDICT_LEN];
            stream.read_exact(&mut verdict).await.map_err(broken)?;
            match decode_verdict(verdict) {
                Ok(Ok(())) => Ok(Greeted { stream, way, peer, agreed }),
                Ok(Err(reason)) => Err(GreetError::PeerRefused { peer, reason }),
                Err(reason) => Err(GreetError::WeRefused { peer, reason }),
            }
        }
    }
}

/// Reads not one byte more than the greeting. The inner error: it is no greeting.
async fn read_greeting(stream: &mut BoxStream) -> io::Result<Result<Greeting, Refusal>> {
    let mut bytes = Vec::with_capacity(128);
    loop {
        let missing = match Greeting::missing(&bytes) {
            Ok(0) => return Ok(Greeting::decode(&bytes)),
            Ok(missing) => missing,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let had = (&mut *stream).take(missing as u64).read_buf(&mut bytes).await?;
        if had == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Closes after a refusal. Waits a moment for the peer to close too: closing a socket with unread bytes
/// would reset it, and the peer might never read the reason.
async fn part(mut stream: BoxStream) {
    let farewell = async {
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
    let _ = tokio::time::timeout(Duration::from_secs(1), farewell).await;
}
