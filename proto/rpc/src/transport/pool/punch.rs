//! TCP hole punching: two members behind NAT replace a bridged connection by a direct one (`common/docs/membership.md`, "Hole punching").
//!
//! Each reserves a port, and learns its outside address from the bridge. They exchange the addresses over their authenticated connection, and
//! dial each other at the same moment, so that each router takes the other's SYN for a reply.

use super::dial::{Connected, call};
use super::peer::{Endpoint, Peer, Route, State};
use super::shared::Inner;
use crate::error::{RemoteCode, RpcError};
use crate::message::bridge::{ListDirectPeers, ObserveAddress, PortAddresses, Punch, PunchObstacle, Ticket};
use crate::transport::client::{self, ConnectionHandle};
use crate::transport::handshake::HandshakeError;
use crate::transport::handshake::hello::Kind;
use crate::transport::preamble::{self, Purpose};
use crate::transport::secure::SocketKind;
use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt as _};
use hayloft_common::env::{Accepted, Port};
use hayloft_common::id::NodeId;
use std::future::ready;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The most attempts that a node answers at a time.
pub(super) const MAX_ATTEMPTS: usize = 32;
/// How long both ends dial. TCP repeats a dropped SYN at least twice in this time.
const DIAL_TIME: Duration = Duration::from_secs(4);
/// The timeout for learning the outside address. It takes four round trips, possibly on a full link.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(8);
/// A router may reject a SYN that arrives too early. Dialling again at once keeps this end's router open for the peer's SYN.
const MAX_DIALS: usize = 64;
const REDIAL_PAUSE: Duration = Duration::from_millis(2);
/// The most connections that one attempt examines.
const MAX_CONNECTIONS: usize = 8;
/// The address of every container on slirp4netns, which opens a new socket on the host for each connection.
const ROOTLESS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 100);

#[derive(Debug, thiserror::Error)]
pub(super) enum PunchError {
    #[error("there is no network connection to the bridge or the peer")]
    NotConnected,
    #[error("the bridge did not tell the outside address in time")]
    SlowBridge,
    #[error("no connection came through the routers")]
    Blocked,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
}

/// A reserved port whose outside address is known.
struct MappedPort {
    port: Box<dyn Port>,
    addresses: PortAddresses,
    /// Keeps the router's mapping alive.
    _to_bridge: ConnectionHandle,
}

/// The peer's addresses that are worth dialling. Its private one would be another machine, unless both are behind one router.
fn targets<'a>(own: &PortAddresses, peer: &'a PortAddresses) -> Vec<&'a str> {
    let [own_router, peer_router] = [own, peer].map(|end| end.outside.rsplit_once(':').map(|(host, _)| host));
    let private = peer.private.as_deref().filter(|_| own_router == peer_router);
    let ipv6 = peer.ipv6.as_deref().filter(|_| own.ipv6.is_some());
    let mut targets: Vec<&str> = [Some(peer.outside.as_str()), private, ipv6].into_iter().flatten().collect();
    targets.sort_unstable();
    targets.dedup();
    targets
}

/// Why no connection opened between two ends. `None` if their addresses cannot be read.
fn obstacle(ends: [(NodeId, &PortAddresses); 2]) -> Option<PunchObstacle> {
    let parse = |text: &str| text.parse::<SocketAddr>().ok().map(|at| (at.ip().to_canonical(), at.port()));
    let [one, other] =
        ends.map(|(id, end)| Some((id, parse(&end.outside)?, parse(end.private.as_deref()?)?)));
    let ends = [one?, other?];
    let [(_, (seen, _), _), _] = ends;
    let is_private = match seen {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback(),
    };
    if is_private && ends.iter().all(|(_, outside, private)| outside.0 == seen && private.0 != seen) {
        return Some(PunchObstacle::ProxiedPort(seen.to_string()));
    }
    let changed = || ends.iter().filter(|(_, outside, private)| outside.1 != private.1);
    let rootless = changed().find(|(.., private)| private.0 == ROOTLESS_ADDRESS);
    Some(match (rootless, changed().next()) {
        (Some((id, ..)), _) => PunchObstacle::Rootless(*id),
        (None, Some((id, ..))) => PunchObstacle::PortChanged(*id),
        (None, None) => PunchObstacle::Dropped,
    })
}

impl MappedPort {
    /// The connections that open within [`DIAL_TIME`], whichever end has dialled.
    fn connections<'a>(&'a self, peer: &'a PortAddresses) -> BoxStream<'a, Accepted> {
        let dialled: FuturesUnordered<_> =
            targets(&self.addresses, peer).into_iter().map(|target| self.dial(target)).collect();
        let accepted =
            stream::unfold((), move |()| async move { Some((self.port.accept().await.ok()?, ())) });
        stream::select(dialled.filter_map(ready), accepted)
            .take(MAX_CONNECTIONS)
            .take_until(sleep(DIAL_TIME))
            .boxed()
    }

    async fn dial(&self, target: &str) -> Option<Accepted> {
        for _ in 0..MAX_DIALS {
            if let Ok((stream, socket)) = self.port.dial(target).await {
                return Some(Accepted { stream, from: target.to_owned(), socket });
            }
            sleep(REDIAL_PAUSE).await;
        }
        None
    }
}

impl Inner {
    /// Makes one attempt at a direct connection to `peer`, which is reached through `bridge`.
    pub(super) async fn punch(
        &self,
        peer: &Peer,
        kind: Kind,
        bridge: NodeId,
    ) -> Result<Connected, PunchError> {
        let State::Up(connection) = peer.slot(Kind::Small).state.get() else {
            return Err(PunchError::NotConnected);
        };
        let own = self.map_port(bridge).await?;
        // The peer's statistics may describe an earlier route or load, so the round trip is measured now.
        let began = Instant::now();
        call(&connection, &ListDirectPeers {}, DIAL_TIME).await?;
        let delay_micros = (began.elapsed() / 2).as_micros() as u32;
        let ticket = Ticket(self.env.random_bytes().into());
        let request = Punch { bridge, addresses: own.addresses.clone(), delay_micros, ticket };
        let addresses = call(&connection, &request, OBSERVE_TIMEOUT + DIAL_TIME).await?;
        let (mut connections, mut failure) = (own.connections(&addresses), PunchError::Blocked);
        while let Some(Accepted { mut stream, socket, .. }) = connections.next().await {
            if kind == Kind::Bulk {
                socket.tune_for_bulk();
            }
            let handshake = async {
                preamble::write_ticket(&mut stream, ticket).await.map_err(HandshakeError::Connect)?;
                self.handshake(stream, SocketKind::Network, Some(peer.id), kind).await
            };
            match handshake.await {
                Ok(established) => {
                    *peer.punch_obstacle.lock() = None;
                    return Ok((self.pace(peer.id, established, socket), Route::Punched(bridge)));
                }
                // Another host may have connected to the port.
                Err(error) => failure = error.into(),
            }
        }
        *peer.punch_obstacle.lock() =
            obstacle([(self.secure.local_id(), &own.addresses), (peer.id, &addresses)]);
        Err(failure)
    }

    /// Takes part in a peer's attempt, and hands the connection that it chooses to this node's RPC server.
    pub(super) async fn answer_punch(self: &Arc<Self>, request: Punch) -> Result<PortAddresses, RpcError> {
        let permit = self.punches.try_acquire().ok_or_else(|| RpcError::Overloaded {
            what: format!("{MAX_ATTEMPTS} attempts at hole punching are running already"),
        })?;
        let own = self.map_port(request.bridge).await;
        let own = own.map_err(|error| RpcError::remote(RemoteCode::NotFound, error.to_string()))?;
        let (addresses, this) = (own.addresses.clone(), self.clone());
        self.env.spawn("hole punching", async move {
            let _permit = permit;
            sleep(Duration::from_micros(request.delay_micros.into()).min(DIAL_TIME)).await;
            let checks =
                own.connections(&request.addresses).map(|opened| with_ticket(opened, request.ticket));
            let mut chosen = checks.buffer_unordered(MAX_CONNECTIONS).filter_map(ready);
            if let Some(accepted) = chosen.next().await {
                // A server that has stopped takes no more connections.
                let _ = this.callbacks.get().map(|server| server.send(accepted));
            }
        });
        Ok(addresses)
    }

    async fn map_port(&self, bridge: NodeId) -> Result<MappedPort, PunchError> {
        let route = self.peers.read().get(&bridge).and_then(|bridge| bridge.route.lock().clone());
        let Some(Route::Direct(Endpoint::Address(address))) = route else {
            return Err(PunchError::NotConnected);
        };
        let observe = async {
            let port = self.env.net.reserve_port()?;
            let (stream, _) = port.dial(&address).await?;
            let established = self.handshake(stream, SocketKind::Network, Some(bridge), Kind::Small).await?;
            let (connection, _) = client::start(&self.env, established, self.limits.clone(), None);
            let outside = call(&connection, &ObserveAddress {}, OBSERVE_TIMEOUT).await?;
            let addresses = PortAddresses { outside, private: port.private_addr(), ipv6: port.ipv6_addr() };
            Ok(MappedPort { port, addresses, _to_bridge: connection })
        };
        timeout(OBSERVE_TIMEOUT, observe).await.map_err(|_| PunchError::SlowBridge)?
    }
}

/// Returns the connection if it begins with `ticket`.
async fn with_ticket(opened: Accepted, ticket: Ticket) -> Option<Accepted> {
    let (purpose, stream) = timeout(DIAL_TIME, preamble::read(opened.stream)).await.ok()?.ok()?;
    matches!(purpose, Purpose::Bridge(found) if found == ticket).then_some(Accepted { stream, ..opened })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_obstacle_is_named_only_by_what_the_addresses_show() {
        let (a, b) = (NodeId([1; 32]), NodeId([2; 32]));
        let between = |one: (&str, &str), other: (&str, &str)| {
            let [one, other] = [one, other].map(|(outside, private)| PortAddresses {
                outside: outside.into(),
                private: Some(private.into()),
                ipv6: None,
            });
            obstacle([(a, &one), (b, &other)]).unwrap()
        };
        let kept = ("192.0.2.1:7", "172.17.0.2:7");
        assert_eq!(between(kept, ("192.0.2.2:8", "172.17.0.2:8")), PunchObstacle::Dropped);
        assert_eq!(between(kept, ("192.0.2.2:9", "172.17.0.2:8")), PunchObstacle::PortChanged(b));
        assert_eq!(between(kept, ("192.0.2.1:9", "172.17.0.2:8")), PunchObstacle::PortChanged(b));
        assert_eq!(between(("192.0.2.2:9", "10.0.2.100:8"), kept), PunchObstacle::Rootless(a));
        assert_eq!(
            between(("[::ffff:172.17.0.1]:1", "172.17.0.2:7"), ("172.17.0.1:2", "10.0.2.100:8")),
            PunchObstacle::ProxiedPort("172.17.0.1".into())
        );
    }

    #[test]
    fn a_private_address_needs_a_common_router_and_ipv6_needs_both_ends() {
        let end = |outside: &str, ipv6: Option<&str>| PortAddresses {
            outside: outside.into(),
            private: Some("10.0.0.2:7".into()),
            ipv6: ipv6.map(Into::into),
        };
        let peer = end("192.0.2.1:7", Some("[2001:db8::1]:7"));
        assert_eq!(targets(&end("192.0.2.11:7", None), &peer), ["192.0.2.1:7"]);
        assert_eq!(targets(&end("192.0.2.1:8", None), &peer), ["10.0.0.2:7", "192.0.2.1:7"]);
        assert_eq!(
            targets(&end("192.0.2.2:8", Some("[2001:db8::2]:8")), &peer),
            ["192.0.2.1:7", "[2001:db8::1]:7"]
        );
    }
}
