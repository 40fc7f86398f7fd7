//! The answering side: accepts connections, greets, and hands each call to a [`Handler`].
//!
//! Every call runs in a task of its own, which is dropped when the caller cancels, the connection breaks
//! or the deadline passes. More calls than allowed are told [`RpcError::Overloaded`](crate::error::RpcError::Overloaded) at once.

pub use crate::handler::{Connection, Handler, Incoming};

use crate::answerer;
use crate::body::Command;
use crate::connections::{Gate, Shared};
use crate::error::Refusal;
use crate::greet;
use crate::hello::{Kind, Member};
use crate::limits::Limits;
use crate::secure::{Secure, Way};
use hayloft_common::env::{Accepted, Env, Listener, TaskHandle};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// A running server. Dropping it changes nothing; see [`Server::stop`] and [`Server::abort`].
pub struct Server {
    shared: Arc<Shared>,
    accept: Vec<TaskHandle>,
    addr: String,
}

/// Starts to accept connections on `listener`, and from processes on this machine on `local` ([`Way::LocalSocket`]).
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
        calls: Gate::new(limits.max_calls),
        connections: Gate::new(limits.max_connections),
        greetings: Arc::default(),
        limits: Arc::new(limits),
        peers: Mutex::new(BTreeMap::new()),
        accepted: AtomicU64::new(0),
        links: Mutex::new(BTreeMap::new()),
        open: watch::Sender::new(0),
    });
    let listeners = [Some((listener, Way::Network)), local.map(|local| (local, Way::LocalSocket))];
    let accept = |(listener, way)| env.spawn("rpc accept", accept_loop(shared.clone(), listener, way));
    let accept = listeners.into_iter().flatten().map(accept).collect();
    Server { shared, accept, addr }
}

async fn accept_loop(shared: Arc<Shared>, listener: Box<dyn Listener>, way: Way) {
    loop {
        match listener.accept().await {
            Ok(accepted) => {
                let connection = connection(shared.clone(), accepted, way);
                shared.env.spawn("rpc connection", connection);
            }
            Err(error) => {
                // Out of file descriptors, most likely: give others time to close some.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

/// Takes the connection off the list also when its task is dropped.
struct Listed(Arc<Shared>, u64);

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.handler.disconnected(self.1);
        self.0.delist(self.1);
    }
}

async fn connection(shared: Arc<Shared>, accepted: Accepted, way: Way) {
    let Accepted { stream, from, is_bulk } = accepted;
    let number = shared.accepted.fetch_add(1, Ordering::Relaxed);
    let failed = |reason: &dyn std::fmt::Display| {
        if let Some(others) = shared.greetings.failed(shared.env.now()) {
            tracing::warn!(from, error = %reason, others, "an incoming peer connection failed (logged at most once a minute)");
        }
    };
    let Some(greeting) = shared.greetings.begin(&from) else {
        return failed(&"too many concurrent handshakes");
    };
    let mut permit = None;
    let mut admit = || {
        if shared.stopping.load(Ordering::Acquire) {
            return Err(Refusal::ShuttingDown);
        }
        permit = shared.connections.enter();
        permit.as_ref().map(|_| ()).ok_or(Refusal::TooManyConnections)
    };
    let greeted =
        greet::accepted((stream, way), &*shared.secure, &shared.member, &shared.limits, &mut admit).await;
    drop(greeting);
    let greeted = match greeted {
        Ok(greeted) => greeted,
        Err(error) => return failed(&error),
    };
    if greeted.agreed.kind == Kind::Bulk {
        is_bulk();
    }
    let peer = greeted.peer;
    tracing::debug!(%peer, from, kind = ?greeted.agreed.kind, "peer connected");
    let (commands, inbox) = mpsc::unbounded_channel();
    shared.enlist(number, commands.clone());
    let _listed = Listed(shared.clone(), number);
    let (peer_role, protocol) = (greeted.agreed.role, greeted.agreed.protocol);
    shared.handler.connected(&Connection { number, peer, peer_role, protocol, from: &from });
    let gates = shared.gates(peer);
    let why = answerer::run(&shared, greeted, gates, commands, inbox).await;
    if why.is_violation() {
        tracing::warn!(%peer, from, error = %why, "closed a connection: protocol violation by the peer");
    } else {
        tracing::debug!(%peer, from, reason = %why, "peer disconnected");
    }
    drop(permit);
}

impl Server {
    /// The address listened on, with the real port.
    pub fn local_addr(&self) -> &str {
        &self.addr
    }

    /// Connections open now.
    pub fn connections(&self) -> usize {
        *self.shared.open.borrow()
    }

    /// Takes no new connections and calls, lets what runs finish for up to `grace`, then cuts the rest.
    pub async fn stop(&self, grace: Duration) {
        self.abort();
        {
            let links = self.shared.links.lock();
            self.shared.stopping.store(true, Ordering::Release);
            for commands in links.values() {
                // A connection that is closing needs no telling.
                let _ = commands.send(Command::Stop);
            }
        }
        let mut open = self.shared.open.subscribe();
        let idle = async { open.wait_for(|count| *count == 0).await.is_ok() };
        if tokio::time::timeout(grace, idle).await.is_err() {
            tracing::info!(connections = self.connections(), "closing connections that are still busy");
        }
        for commands in self.shared.links.lock().values() {
            let _ = commands.send(Command::Cut);
        }
    }

    /// Stops accepting at once; open connections live on until their peers leave.
    pub fn abort(&self) {
        self.accept.iter().for_each(TaskHandle::abort);
    }
}
