//! The background task that maintains one connection to a peer. It reconnects with back-off, and replaces a relayed (bridged) connection when a
//! shorter route works. While the peer is down, calls to it fail at once. The task ends when the peer is removed from the pool, or when an
//! on-demand connection becomes idle.

use super::callbacks::await_callers;
use super::dial::Connected;
use super::peer::{Peer, Route, State};
use super::punch::PunchError;
use super::shared::Inner;
use crate::error::{Refusal, RpcError};
use crate::transport::client::{self, ConnectionHandle};
use crate::transport::handshake::HandshakeError;
use crate::transport::handshake::hello::Kind;
use crate::transport::pool::warm_up;
use crate::transport::secure::SocketKind;
use crate::transport::socket::CloseReason;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::watch;
use std::future::pending;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The back-off between attempts to replace a bridged connection by a shorter one.
const REROUTE_BACKOFF: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(2) };
/// The back-off between attempts at hole punching. Some routers never allow it.
const PUNCH_BACKOFF: BackOff = BackOff { first: Duration::from_secs(2), longest: Duration::from_mins(30) };
/// The back-off cap for a bridged peer. It is short because the peer must first reconnect to its bridge, so the two delays add up.
const MAX_BRIDGED_BACKOFF: Duration = Duration::from_secs(2);

pub(super) struct ConnectionKeeper {
    pub(super) pool: Weak<Inner>,
    pub(super) peer: Arc<Peer>,
    pub(super) kind: Kind,
}

/// What the keeper does after using a connection.
enum Next {
    Stop,
    Reconnect,
    Switch(Box<Connected>),
}

impl ConnectionKeeper {
    pub(super) async fn run(self) {
        let mut failures = 0u32;
        loop {
            let Some(pool) = self.pool.upgrade() else { return };
            // Created before the attempt, so that a notification during it is not missed.
            let retry = self.peer.retry.notified();
            let on_lost = |error: &HandshakeError| _ = self.set(State::Down(error.to_rpc()));
            match pool.connect(&self.peer, self.kind, on_lost).await {
                Ok(mut connected) => {
                    drop(pool);
                    if failures > 0 {
                        tracing::info!(peer = %self.peer.id, kind = ?self.kind, "peer is reachable again");
                    }
                    failures = 0;
                    loop {
                        let next = self.use_connection(connected).await;
                        self.peer.slot(self.kind).is_carried.store(false, Ordering::Relaxed);
                        match next {
                            Next::Stop => return,
                            Next::Reconnect => break,
                            Next::Switch(shorter) => connected = *shorter,
                        }
                    }
                }
                Err(error) => {
                    // Warn once per outage; the pool keeps trying.
                    if failures == 0 {
                        tracing::warn!(peer = %self.peer.id, kind = ?self.kind, %error, "peer is down");
                    } else {
                        tracing::debug!(peer = %self.peer.id, kind = ?self.kind, %error, "peer is still down");
                    }
                    failures += 1;
                    if self.kind == Kind::Bulk && !error.is_outage() {
                        *self.peer.lost_at.lock() = None;
                    }
                    if !self.set(State::Down(error.to_rpc())) {
                        return;
                    }
                    let mut back_off = pool.limits.back_off;
                    if self.peer.bridge().is_some() {
                        back_off.longest = back_off.longest.min(MAX_BRIDGED_BACKOFF);
                    }
                    let wait = back_off.jittered(failures, pool.env.random_u64());
                    let min_wait = back_off.first.min(wait);
                    drop(pool);
                    // The minimum interval between attempts, however many retries are requested.
                    tokio::time::sleep(min_wait).await;
                    // The next attempt starts after the back-off, or earlier on request.
                    let _ = tokio::time::timeout(wait.saturating_sub(min_wait), retry).await;
                }
            }
        }
    }

    /// Serves calls over a connection until it ends or a shorter route is found. Calls in flight on a replaced connection finish.
    async fn use_connection(&self, (established, route): Connected) -> Next {
        let Some(pool) = self.pool.upgrade() else { return Next::Stop };
        self.peer.meter.set_colocated(established.socket_kind == SocketKind::LocalSocket);
        let (connection, end) =
            client::start(&pool.env, established, pool.limits.clone(), Some(self.peer.meter.clone()));
        if self.kind == Kind::Bulk && pool.warms_up() {
            pool.env.spawn(
                "rpc warm-up",
                warm_up::run(pool.env.clone(), connection.clone(), pool.padding.clone()),
            );
        }
        let bridge = route.bridge().filter(|bridge| *bridge != pool.secure.local_id());
        let carrier = bridge.filter(|_| matches!(route, Route::Via(_)));
        self.peer.slot(self.kind).is_carried.store(carrier.is_some(), Ordering::Relaxed);
        if self.kind == Kind::Small {
            self.record_route(&route);
            if self.peer.is_punched() {
                // Punching takes seconds, during which the first blocks would cross the bridge.
                pool.spawn_keeper(&self.peer, Kind::Bulk);
            }
        }
        if !self.set(State::Up(connection.clone())) {
            return Next::Stop;
        }
        let trust = pool.member.trust.clone();
        let should_poll = self.kind == Kind::Small && pool.callbacks.get().is_some();
        let (on_demand, idle) = (pool.on_demand.clone(), pool.limits.sparse.idle);
        drop(pool);
        let bridge_revoked = async {
            let Some(bridge) = bridge else { return pending().await };
            trust.revoked(bridge).await;
        };
        let removed = self.peer.slot(self.kind).state.wait_for(|state| matches!(state, State::Removed));
        tokio::select! { biased;
            // Checked first: a revoked peer is also removed from the pool, and the `removed` branch would let its calls finish.
            () = trust.revoked(self.peer.id) => {
                connection.close();
                self.reconnect_as(State::Down(RpcError::Refused(Refusal::Removed)))
            }
            _ = removed => Next::Stop,
            // A revoked bridge is not notified, and would keep forwarding the connection.
            () = bridge_revoked => {
                connection.close();
                self.reconnect_as(State::Connecting)
            }
            close_reason = end => self.on_close(close_reason),
            shorter = self.maintain(&connection, &route, should_poll) => Next::Switch(shorter.into()),
            punched = self.punch(carrier) => Next::Switch(punched.into()),
            () = self.release_when_idle(&on_demand, idle) => Next::Stop,
        }
    }

    /// Waits until an on-demand connection has had no new call for `idle`, then marks it unused. Calls in flight keep it open until they finish.
    async fn release_when_idle(&self, on_demand: &watch::Sender<bool>, idle: Duration) {
        let slot = self.peer.slot(self.kind);
        loop {
            on_demand.wait_for(|is_on| *is_on).await;
            tokio::time::sleep(idle).await;
            // A caller sets `used` before it reads the state, so it either prevents the release or starts a new keeper.
            let released = slot.state.modify(|state| {
                let is_idle = !slot.used.swap(false, Ordering::SeqCst)
                    && on_demand.get()
                    && matches!(state, State::Up(_));
                if is_idle {
                    *state = State::Unused;
                    self.peer.untried.fetch_or(self.kind == Kind::Small, Ordering::SeqCst);
                }
                is_idle
            });
            if released {
                return;
            }
        }
    }

    fn record_route(&self, route: &Route) {
        let before = self.peer.route.lock().replace(route.clone());
        if before.as_ref() != Some(route)
            && before.as_ref().and_then(Route::bridge).or(route.bridge()).is_some()
        {
            let via = route.bridge().map_or_else(|| "none".to_owned(), |bridge| bridge.short());
            tracing::info!(peer = %self.peer.id, bridge = via, punched = self.peer.is_punched(), "the route to a peer has changed");
        }
        // The peer is reachable, so interrupt the back-off of its bulk connection.
        self.peer.retry.notify_waiters();
    }

    /// On a direct connection, long-polls the peer for connections to relay to this node. On a bridged connection, finds and returns a shorter
    /// route.
    async fn maintain(&self, connection: &ConnectionHandle, route: &Route, should_poll: bool) -> Connected {
        match route {
            Route::Direct(endpoint) if should_poll => {
                match await_callers(&self.pool, self.peer.id, connection, endpoint).await {}
            }
            Route::Direct(_) => {}
            Route::Via(bridge) | Route::Punched(bridge) => {
                for attempt in 1..u32::MAX {
                    tokio::time::sleep(REROUTE_BACKOFF.wait(attempt)).await;
                    let Some(pool) = self.pool.upgrade() else { break };
                    if let Some(shorter) = pool.connect_shorter(&self.peer, self.kind, *bridge).await {
                        return shorter;
                    }
                }
            }
        }
        pending().await
    }

    /// Returns a punched connection, if a third node carries the present one and the routers allow it.
    async fn punch(&self, carrier: Option<NodeId>) -> Connected {
        let Some(bridge) = carrier else { return pending().await };
        for attempt in 1..u32::MAX {
            tokio::time::sleep(PUNCH_BACKOFF.wait(attempt)).await;
            if self.kind == Kind::Bulk {
                // The small connection finds out whether punching works.
                self.peer.slot(Kind::Small).state.wait_for(|_| self.peer.is_punched()).await;
            }
            let Some(pool) = self.pool.upgrade() else { break };
            match Box::pin(pool.punch(&self.peer, self.kind, bridge)).await {
                Ok(punched) => return punched,
                Err(error) if attempt == 1 && !matches!(error, PunchError::NotConnected) => {
                    tracing::info!(peer = %self.peer.id, %error, "hole punching failed; the connection stays on its bridge");
                }
                Err(error) => {
                    tracing::debug!(peer = %self.peer.id, kind = ?self.kind, %error, "hole punching failed again");
                }
            }
        }
        pending().await
    }

    fn on_close(&self, close_reason: Result<CloseReason, oneshot::error::RecvError>) -> Next {
        match (self.kind, self.peer.slot(Kind::Bulk).state.get()) {
            (Kind::Bulk, _) => *self.peer.lost_at.lock() = Some(Instant::now()),
            // Close an idle bulk connection too, because it would need much longer to detect the same failure.
            (Kind::Small, State::Up(bulk)) => bulk.close_if_idle(),
            (Kind::Small, _) => {}
        }
        match close_reason {
            // The peer stopped responding and may be down for long, so calls must fail at once instead of waiting for a reconnect.
            Ok(close_reason @ CloseReason::Unresponsive(_)) => {
                tracing::warn!(peer = %self.peer.id, kind = ?self.kind, reason = %close_reason, "connection lost");
                self.reconnect_as(State::Down(RpcError::Unreachable {
                    sent: false,
                    reason: close_reason.to_string(),
                }))
            }
            Ok(close_reason) => {
                tracing::debug!(peer = %self.peer.id, kind = ?self.kind, reason = %close_reason, "connection ended");
                self.reconnect_as(State::Connecting)
            }
            // The connection's task was dropped: this node is being stopped.
            Err(_) => Next::Stop,
        }
    }

    /// Sets the state and reconnects, unless the peer was removed.
    fn reconnect_as(&self, state: State) -> Next {
        if self.set(state) { Next::Reconnect } else { Next::Stop }
    }

    /// Sets the connection's state. Returns false, leaving the state unchanged, if the peer was removed.
    fn set(&self, next: State) -> bool {
        if self.kind == Kind::Small {
            self.peer.untried.store(false, Ordering::SeqCst);
        }
        self.peer.slot(self.kind).state.modify(|state| {
            let removed = matches!(state, State::Removed);
            if !removed {
                *state = next;
            }
            !removed
        })
    }
}
