//! Opens one connection to a peer: directly if possible, and otherwise through a bridge, a node that relays the connection.

use super::peer::{Endpoint, Peer, Route, State};
use super::shared::Inner;
use crate::error::{Refusal, RemoteCode, RpcError};
use crate::message::bridge::{OpenBridge, Ticket};
use crate::message::{self, Message};
use crate::transport::body::Body;
use crate::transport::client::ConnectionHandle;
use crate::transport::flow_control::Direction;
use crate::transport::flow_control::paced::Traffic;
use crate::transport::frame::Request;
use crate::transport::handshake::hello::Kind;
use crate::transport::handshake::{self, Established, HandshakeError};
use crate::transport::preamble;
use crate::transport::secure::{SocketKind, local_socket_name};
use futures::FutureExt as _;
use hayloft_common::env::{BoxStream, Socket};
use hayloft_common::id::NodeId;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;

/// The delay before bridges are tried, and the interval at which they are retried while a direct attempt is pending.
const DIRECT_HEAD_START: Duration = Duration::from_secs(1);
/// The timeout for a bridge's reply on an already open connection.
const OPEN_DEADLINE: Duration = Duration::from_secs(2);
/// Bridges asked per attempt.
const MAX_BRIDGES: usize = 4;

pub(super) type Connected = (Established, Route);

/// A node with an open, direct connection, which may serve as a bridge.
struct Candidate {
    id: NodeId,
    connection: ConnectionHandle,
    endpoint: Endpoint,
}

impl Inner {
    /// Connects to `peer`, racing a direct attempt against bridged ones. `on_lost` is called as soon as the previously working route type (direct or
    /// bridged) fails, so that queued calls fail fast while the other type is still tried.
    pub(super) async fn connect(
        &self,
        peer: &Peer,
        kind: Kind,
        on_lost: impl Fn(&HandshakeError),
    ) -> Result<Connected, HandshakeError> {
        if self.member.trust.role_of(peer.id) == Err(Refusal::Removed) {
            return Err(HandshakeError::WeRefused { peer: peer.id, reason: Refusal::Removed });
        }
        let was_bridged = peer.route.lock().as_ref().map(|route| route.bridge().is_some());
        let mut direct = pin!(self.connect_direct(peer, kind));
        let mut delay = if was_bridged == Some(true) { Duration::ZERO } else { DIRECT_HEAD_START };
        let (error, bridged) = loop {
            if let Ok(result) = timeout(delay, &mut direct).await {
                match result {
                    Ok(connected) => return Ok(connected),
                    Err(error) => break (error, self.connect_bridged(peer, kind).boxed()),
                }
            }
            let mut bridged = self.connect_bridged(peer, kind).boxed();
            let result = tokio::select! { biased;
                result = &mut direct => match result {
                    Ok(connected) => return Ok(connected),
                    Err(error) => break (error, bridged),
                },
                result = &mut bridged => result,
            };
            match result {
                Ok(connected) => return Ok(connected),
                Err(Some(error)) if error.is_refusal() => return Err(error),
                Err(error) if was_bridged == Some(true) => {
                    on_lost(&error.unwrap_or(HandshakeError::NoBridge));
                }
                Err(_) => {}
            }
            delay = DIRECT_HEAD_START;
        };
        if error.is_refusal() {
            return Err(error);
        }
        if was_bridged == Some(false) {
            on_lost(&error);
        }
        bridged.await.map_err(|bridge_error| match bridge_error {
            Some(refusal) if refusal.is_refusal() => refusal,
            None if was_bridged != Some(true) => error,
            other => HandshakeError::NoRoute {
                direct: error.into(),
                bridged: other.unwrap_or(HandshakeError::NoBridge).into(),
            },
        })
    }

    /// Tries to connect with fewer hops than the route through `bridge`. A bridge on this machine does not count as a hop.
    pub(super) async fn connect_shorter(&self, peer: &Peer, kind: Kind, bridge: NodeId) -> Option<Connected> {
        if let Ok(connected) = self.connect_direct(peer, kind).await {
            return Some(connected);
        }
        if bridge == self.secure.local_id() {
            return None;
        }
        if let Ok(connected) = self.connect_reversed(peer, kind).await {
            return Some(connected);
        }
        let mut local = self.candidates(peer);
        local.retain(|candidate| matches!(candidate.endpoint, Endpoint::LocalSocket(_)));
        let candidate = local.first().filter(|_| local.iter().all(|candidate| candidate.id != bridge))?;
        self.connect_via(candidate, peer, kind).await.ok()
    }

    /// Tries a peer's local socket, if it has one, then its addresses, with staggered starts. The first success wins.
    async fn connect_direct(&self, peer: &Peer, kind: Kind) -> Result<Connected, HandshakeError> {
        let addresses = peer.addresses.lock().clone();
        let mut attempts = Vec::with_capacity(addresses.len() + 1);
        if let Some(stream) = self.env.net.dial_local(&local_socket_name(peer.id)) {
            let attempt = async move {
                let established =
                    self.handshake(stream, SocketKind::LocalSocket, Some(peer.id), kind).await?;
                Ok((established, Route::Direct(Endpoint::LocalSocket(peer.id))))
            };
            attempts.push(attempt.boxed());
        }
        for address in addresses {
            let delay = self.limits.address_stagger * attempts.len() as u32;
            let attempt = async move {
                tokio::time::sleep(delay).await;
                let established = self.connect_address(&address, Some(peer.id), kind).await?;
                Ok((established, Route::Direct(Endpoint::Address(address))))
            };
            attempts.push(attempt.boxed());
        }
        if attempts.is_empty() {
            return Err(HandshakeError::NoAddress);
        }
        futures::future::select_ok(attempts).await.map(|(connected, _)| connected)
    }

    pub(super) async fn connect_address(
        &self,
        address: &str,
        expect: Option<NodeId>,
        kind: Kind,
    ) -> Result<Established, HandshakeError> {
        let (stream, socket) = self.dial(address, kind).await?;
        let established = self.handshake(stream, SocketKind::Network, expect, kind).await?;
        Ok(self.pace(established.peer, established, socket))
    }

    /// Applies the link's rate limits to a connection. `hop` is the node at the other end of its socket.
    pub(super) fn pace(&self, hop: NodeId, established: Established, socket: Socket) -> Established {
        let kind = established.negotiated.kind;
        let traffic = Traffic { hop, kind, caller: self.member.role, reply_direction: Direction::Download };
        Established { stream: self.flow.pace(established.stream, socket, traffic), ..established }
    }

    /// Connects through a bridge. Returns `Err(None)` if the peer is not registered with any of the bridges tried.
    async fn connect_bridged(&self, peer: &Peer, kind: Kind) -> Result<Connected, Option<HandshakeError>> {
        let mut failure = match self.connect_reversed(peer, kind).await {
            Ok(connected) => return Ok(connected),
            Err(failure) => failure,
        };
        for candidate in self.candidates(peer) {
            if failure.as_ref().is_some_and(HandshakeError::is_refusal) {
                break;
            }
            match self.connect_via(&candidate, peer, kind).await {
                Ok(connected) => return Ok(connected),
                Err(error) => failure = error.or(failure),
            }
        }
        Err(failure)
    }

    /// Connection reversal: asks the peer to dial this node.
    async fn connect_reversed(&self, peer: &Peer, kind: Kind) -> Result<Connected, Option<HandshakeError>> {
        let expected = self.bridge.call_back(peer.id, kind == Kind::Bulk).map_err(|_| None)?;
        let (accepted, _) = expected.wait_for_arrival().await.map_err(HandshakeError::Connect)?;
        let established = self.handshake(accepted.stream, SocketKind::Network, Some(peer.id), kind).await?;
        Ok((self.pace(peer.id, established, accepted.socket), Route::Via(self.secure.local_id())))
    }

    async fn connect_via(
        &self,
        bridge: &Candidate,
        peer: &Peer,
        kind: Kind,
    ) -> Result<Connected, Option<HandshakeError>> {
        let request = OpenBridge { target: peer.id, bulk: kind == Kind::Bulk };
        let ticket =
            call(&bridge.connection, &request, OPEN_DEADLINE).await.map_err(|reason| match reason {
                RpcError::Remote { code: RemoteCode::NotFound, .. } => None,
                reason => Some(HandshakeError::Bridge { bridge: bridge.id, reason }),
            })?;
        let (stream, socket) = self.dial_with_ticket(&bridge.endpoint, ticket, kind).await?;
        let established = self.handshake(stream, SocketKind::Network, Some(peer.id), kind).await?;
        let established = match bridge.endpoint {
            Endpoint::Address(_) => self.pace(bridge.id, established, socket),
            // The bridge charges these bytes to this machine's link.
            Endpoint::LocalSocket(_) => established,
        };
        Ok((established, Route::Via(bridge.id)))
    }

    /// The bridges to try: the most recently used, then the nearest. If there are too many, one is picked at random, so all are tried eventually.
    fn candidates(&self, target: &Peer) -> Vec<Candidate> {
        let last = target.route.lock().as_ref().and_then(Route::bridge);
        let now = self.env.now();
        let mut ranked = Vec::new();
        for peer in self.peers.read().values().filter(|peer| peer.id != target.id) {
            if let (State::Up(connection), Some(Route::Direct(endpoint))) =
                (peer.slot(Kind::Small).state.get(), peer.route.lock().clone())
                && connection.is_open()
            {
                let stats = peer.meter.stats();
                let is_silent =
                    stats.silent_since.is_some_and(|since| now.saturating_sub(since) > OPEN_DEADLINE);
                let round_trip = stats.srtt.unwrap_or(Duration::MAX);
                let rank = (is_silent, Some(peer.id) != last, !stats.is_colocated, round_trip);
                ranked.push((rank, Candidate { id: peer.id, connection, endpoint }));
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        if let Some(spare @ 1..) = ranked.len().checked_sub(MAX_BRIDGES) {
            let chosen = MAX_BRIDGES - 1 + self.env.random_u64() as usize % (spare + 1);
            ranked.swap(MAX_BRIDGES - 1, chosen);
        }
        ranked.into_iter().take(MAX_BRIDGES).map(|(_, candidate)| candidate).collect()
    }

    /// Opens one end of a bridged connection.
    pub(super) async fn dial_with_ticket(
        &self,
        bridge: &Endpoint,
        ticket: Ticket,
        kind: Kind,
    ) -> Result<(BoxStream, Socket), HandshakeError> {
        let (mut stream, socket) = match bridge {
            Endpoint::Address(address) => self.dial(address, kind).await?,
            Endpoint::LocalSocket(node) => {
                let stream = self.env.net.dial_local(&local_socket_name(*node));
                let refused = || HandshakeError::Connect(io::ErrorKind::ConnectionRefused.into());
                (stream.ok_or_else(refused)?, Socket::default())
            }
        };
        let limit = self.limits.connect_timeout;
        let written = timeout(limit, preamble::write_ticket(&mut stream, ticket)).await;
        written.map_err(|_| HandshakeError::Timeout(limit))?.map_err(HandshakeError::Connect)?;
        Ok((stream, socket))
    }

    async fn dial(&self, address: &str, kind: Kind) -> Result<(BoxStream, Socket), HandshakeError> {
        let limit = self.limits.connect_timeout;
        let dialled = timeout(limit, self.env.net.dial_socket(address)).await;
        let (stream, socket) =
            dialled.map_err(|_| HandshakeError::Timeout(limit))?.map_err(HandshakeError::Connect)?;
        if kind == Kind::Bulk {
            socket.tune_for_bulk();
        }
        Ok((stream, socket))
    }

    pub(super) async fn handshake(
        &self,
        stream: BoxStream,
        socket_kind: SocketKind,
        expect: Option<NodeId>,
        kind: Kind,
    ) -> Result<Established, HandshakeError> {
        handshake::client((stream, socket_kind), &*self.secure, &self.member, expect, kind, &self.limits)
            .await
    }
}

/// Sends a message that does not depend on the layout over one particular connection.
pub(super) async fn call<M: Message>(
    connection: &ConnectionHandle,
    message: &M,
    deadline: Duration,
) -> Result<M::Reply, RpcError> {
    let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
    let head = message::encode_request(0, message);
    let request = Request { method: M::METHOD, deadline_ms, trace: None, body: None, head };
    let reply = timeout(deadline, connection.call(request, Body::empty(), false)).await;
    let (head, _) = reply.unwrap_or(Err(RpcError::Timeout))?;
    Ok(message::decode(M::NAME, &head)?)
}
