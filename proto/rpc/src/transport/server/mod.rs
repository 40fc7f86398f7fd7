//! The RPC server: accepts connections, runs the handshake, and passes each call to a [`Handler`].
//!
//! Every call runs in a task of its own, which is dropped when the caller cancels, the connection breaks or the deadline passes. Calls over the
//! concurrency limit fail at once with [`RpcError::Overloaded`](crate::error::RpcError::Overloaded).

mod connection;
mod registry;

pub use crate::transport::handler::{Connection, Handler, Incoming};

use crate::error::Refusal;
use crate::limits::Limits;
use crate::transport::body::Command;
use crate::transport::concurrency_limit::ConcurrencyLimit;
use crate::transport::flow_control::Direction;
use crate::transport::flow_control::paced::Traffic;
use crate::transport::handshake::hello::{Kind, Member, Negotiated};
use crate::transport::handshake::{self, HandshakeError};
use crate::transport::join::{self, JOIN_TIMEOUT};
use crate::transport::preamble::{self, Purpose};
use crate::transport::secure::{Secure, SecureError, SocketKind};
use crate::transport::server::registry::Shared;
use hayloft_common::env::{Accepted, BoxStream, Env, Listener, TaskHandle};
use hayloft_common::watch;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// A running server. Dropping it does not stop it; see [`Server::stop`] and [`Server::abort`].
pub struct Server {
    shared: Arc<Shared>,
    accept: Vec<TaskHandle>,
    addr: String,
}

/// Starts to accept connections on `listener`, and from processes on this machine on `local` ([`SocketKind::LocalSocket`]).
pub fn serve(
    env: Env,
    listener: Box<dyn Listener>,
    local: Option<Box<dyn Listener>>,
    secure: Arc<dyn Secure>,
    member: Member,
    handler: Arc<dyn Handler>,
    limits: Limits,
) -> Server {
    let addr = listener.local_addr();
    let shared = Arc::new(Shared {
        env: env.clone(),
        handler,
        secure,
        member,
        stopping: AtomicBool::new(false),
        calls: ConcurrencyLimit::new(limits.max_calls),
        connections: ConcurrencyLimit::new(limits.max_connections),
        handshakes: Arc::default(),
        limits: Arc::new(limits),
        peers: Mutex::new(BTreeMap::new()),
        accepted: AtomicU64::new(0),
        open_connections: Mutex::new(BTreeMap::new()),
        open: watch::Sender::new(0),
    });
    let listeners =
        [Some((listener, SocketKind::Network)), local.map(|local| (local, SocketKind::LocalSocket))];
    let accept =
        |(listener, socket_kind)| env.spawn("rpc accept", accept_loop(shared.clone(), listener, socket_kind));
    let accept = listeners.into_iter().flatten().map(accept).collect();
    Server { shared, accept, addr }
}

async fn accept_loop(shared: Arc<Shared>, listener: Box<dyn Listener>, socket_kind: SocketKind) {
    loop {
        match listener.accept().await {
            Ok(accepted) => {
                let connection = connection(shared.clone(), accepted, socket_kind);
                shared.env.spawn("rpc connection", connection);
            }
            Err(error) => {
                // The process has most likely run out of file descriptors. Pause, so that other tasks can close some.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

/// Unregisters the connection, even if its task is aborted.
struct Registration {
    shared: Arc<Shared>,
    number: u64,
    /// Closes the connection when its peer is removed from the roster.
    revocation: TaskHandle,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.revocation.abort();
        self.shared.handler.disconnected(self.number);
        self.shared.unregister(self.number);
    }
}

async fn connection(shared: Arc<Shared>, accepted: Accepted, socket_kind: SocketKind) {
    let Accepted { stream, from, socket } = accepted;
    let number = shared.accepted.fetch_add(1, Ordering::Relaxed);
    let log_failure = |reason: &dyn std::fmt::Display| {
        if let Some(others) = shared.handshakes.failed(shared.env.now()) {
            tracing::warn!(from, error = %reason, others, "an incoming peer connection failed (logged at most once a minute)");
        }
    };
    let Some(handshake_permit) = shared.handshakes.begin(&from) else {
        return log_failure(&"too many concurrent handshakes");
    };
    let stream = match tokio::time::timeout(shared.limits.hello_timeout, preamble::read(stream)).await {
        Ok(Ok((Purpose::Calls, stream))) => stream,
        Ok(Ok((Purpose::Bridge(ticket), stream))) => {
            let accepted = Accepted { stream, from: from.clone(), socket };
            if !shared.handler.bridge().is_some_and(|bridge| bridge.accept(ticket, accepted, socket_kind)) {
                log_failure(&"its bridge ticket is unknown or has expired");
            }
            return;
        }
        Ok(Ok((Purpose::Join, stream))) => {
            return serve_join(&shared, stream, &from).await.unwrap_or_else(|reason| log_failure(&reason));
        }
        Ok(Err(error)) => return log_failure(&format_args!("it ended before the handshake: {error}")),
        Err(_) => return log_failure(&"it sent no handshake in time"),
    };
    let mut permit = None;
    let mut admit = || {
        if shared.stopping.load(Ordering::Acquire) {
            return Err(Refusal::ShuttingDown);
        }
        permit = shared.connections.try_acquire();
        permit.as_ref().map(|_| ()).ok_or(Refusal::TooManyConnections)
    };
    let Shared { secure, member, limits, .. } = &*shared;
    let established = handshake::server((stream, socket_kind), &**secure, member, limits, &mut admit).await;
    drop(handshake_permit);
    if established.as_ref().is_err_and(HandshakeError::is_from_foreign_member) {
        shared.handler.refused_foreign_member();
    }
    let mut established = match established {
        Ok(established) => established,
        // The peer meant to reach another node, which is normal where sites use the same private addresses. The peer reports the failure itself if
        // no other route works.
        Err(error @ HandshakeError::Secure(SecureError::NotExpected)) => {
            return tracing::debug!(from, %error, "a handshake failed");
        }
        Err(error) => return log_failure(&error),
    };
    if established.negotiated.kind == Kind::Bulk {
        socket.tune_for_bulk();
    }
    let peer = established.peer;
    if let Some(bridge) = shared.handler.bridge().filter(|_| socket_kind == SocketKind::Network) {
        let Negotiated { kind, role: caller, .. } = established.negotiated;
        let traffic = Traffic { hop: peer, kind, caller, reply_direction: Direction::Upload };
        established.stream = bridge.flow().pace(established.stream, socket, traffic);
    }
    tracing::debug!(%peer, from, kind = ?established.negotiated.kind, "peer connected");
    let (commands, inbox) = mpsc::unbounded_channel();
    shared.register(number, commands.clone());
    let (trust, close) = (shared.member.trust.clone(), commands.clone());
    let revocation = shared.env.spawn("rpc revocation", async move {
        trust.revoked(peer).await;
        // The connection may be closing already.
        let _ = close.send(Command::Close);
    });
    let _registration = Registration { shared: shared.clone(), number, revocation };
    let (peer_role, protocol) = (established.negotiated.role, established.negotiated.protocol);
    shared.handler.connected(&Connection { number, peer, peer_role, protocol, from: &from });
    let call_limits = shared.call_limits(peer);
    let close_reason = connection::run(&shared, established, &from, call_limits, commands, inbox).await;
    if close_reason.is_violation() {
        tracing::warn!(%peer, from, error = %close_reason, "closed a connection: protocol violation by the peer");
    } else {
        tracing::debug!(%peer, from, reason = %close_reason, "peer disconnected");
    }
    drop(permit);
}

/// Serves the connection of a machine that asks to join the cluster. On failure, returns a message to log.
async fn serve_join(shared: &Shared, stream: BoxStream, from: &str) -> Result<(), String> {
    let registrar = shared.handler.registrar().ok_or("this node admits no machines")?;
    let exchange = async {
        let secured =
            shared.secure.server(stream, SocketKind::Network).await.map_err(|error| error.to_string())?;
        let outcome = join::serve(&shared.env, &shared.member.trust, registrar, secured, from).await;
        outcome.map_err(|error| error.to_string())?.map_err(|refusal| refusal.to_string())
    };
    let result =
        tokio::time::timeout(JOIN_TIMEOUT, exchange).await.unwrap_or_else(|_| Err("it timed out".into()));
    result.map_err(|reason| format!("a request to join failed: {reason}"))
}

impl Server {
    /// Also serves the connections of another listener.
    pub fn add_listener(&mut self, listener: Box<dyn Listener>) {
        let accept = accept_loop(self.shared.clone(), listener, SocketKind::Network);
        self.accept.push(self.shared.env.spawn("rpc accept", accept));
    }

    /// The address listened on, with the real port.
    pub fn local_addr(&self) -> &str {
        &self.addr
    }

    /// Connections open now.
    pub fn connections(&self) -> usize {
        *self.shared.open.borrow()
    }

    /// Graceful shutdown: rejects new connections and calls, waits up to `grace` for running calls, then closes the remaining connections.
    pub async fn stop(&self, grace: Duration) {
        self.abort();
        {
            let open_connections = self.shared.open_connections.lock();
            self.shared.stopping.store(true, Ordering::Release);
            for commands in open_connections.values() {
                // The connection may be closing already.
                let _ = commands.send(Command::Stop);
            }
        }
        let mut open = self.shared.open.subscribe();
        let idle = async { open.wait_for(|count| *count == 0).await.is_ok() };
        if tokio::time::timeout(grace, idle).await.is_err() {
            tracing::info!(connections = self.connections(), "closing connections that are still busy");
        }
        for commands in self.shared.open_connections.lock().values() {
            let _ = commands.send(Command::Close);
        }
    }

    /// Stops accepting at once. Open connections stay until their peers close them.
    pub fn abort(&self) {
        self.accept.iter().for_each(TaskHandle::abort);
    }
}
