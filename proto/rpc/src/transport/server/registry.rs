//! The state that a server's connections share: the handler, the concurrency limits and the registry of open connections.

use crate::error::RpcError;
use crate::limits::Limits;
use crate::transport::body::Command;
use crate::transport::concurrency_limit::{ConcurrencyLimit, Permit};
use crate::transport::handler::Handler;
use crate::transport::handshake::hello::Member;
use crate::transport::handshake::limiter::HandshakeLimiter;
use crate::transport::secure::Secure;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::watch;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::mpsc;

/// The concurrency permits of a running call, held until its reply is sent.
#[derive(Debug)]
pub(crate) struct CallPermit {
    _all: Permit,
    _peer: Permit,
}

/// The concurrency limits that apply to a peer's calls.
#[derive(Debug, Clone)]
pub(crate) struct CallLimits {
    all: Arc<ConcurrencyLimit>,
    peer: Arc<ConcurrencyLimit>,
}

impl CallLimits {
    pub(crate) fn try_acquire(&self) -> Result<CallPermit, RpcError> {
        let overloaded = |scope: &str, limiter: &ConcurrencyLimit| RpcError::Overloaded {
            what: format!("{} calls {scope} are already running", limiter.limit),
        };
        let peer = self.peer.try_acquire().ok_or_else(|| overloaded("from this peer", &self.peer))?;
        let all = self.all.try_acquire().ok_or_else(|| overloaded("in total", &self.all))?;
        Ok(CallPermit { _all: all, _peer: peer })
    }
}

pub(crate) struct Shared {
    pub(crate) env: Env,
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) stopping: AtomicBool,
    pub(crate) secure: Arc<dyn Secure>,
    pub(crate) member: Member,
    pub(crate) calls: Arc<ConcurrencyLimit>,
    pub(crate) connections: Arc<ConcurrencyLimit>,
    pub(crate) handshakes: Arc<HandshakeLimiter>,
    pub(crate) peers: Mutex<BTreeMap<NodeId, Arc<ConcurrencyLimit>>>,
    /// The count of accepted connections, used to number them.
    pub(crate) accepted: AtomicU64,
    pub(crate) open_connections: Mutex<BTreeMap<u64, mpsc::UnboundedSender<Command>>>,
    pub(crate) open: watch::Sender<usize>,
}

impl Shared {
    pub(crate) fn call_limits(&self, peer: NodeId) -> CallLimits {
        let mut peers = self.peers.lock();
        // Drop the entries of peers that have disconnected.
        peers.retain(|id, limiter| *id == peer || Arc::strong_count(limiter) > 1);
        let limiter =
            peers.entry(peer).or_insert_with(|| ConcurrencyLimit::new(self.limits.max_calls_per_peer));
        CallLimits { all: self.calls.clone(), peer: limiter.clone() }
    }

    pub(crate) fn register(&self, number: u64, commands: mpsc::UnboundedSender<Command>) {
        let mut open_connections = self.open_connections.lock();
        if self.stopping.load(Ordering::Acquire) {
            // The send cannot fail: the caller holds the receiver, and starts the connection's loop only after registering.
            let _ = commands.send(Command::Stop);
        }
        open_connections.insert(number, commands);
        self.open.send_replace(open_connections.len());
    }

    pub(crate) fn unregister(&self, number: u64) {
        let mut open_connections = self.open_connections.lock();
        open_connections.remove(&number);
        self.open.send_replace(open_connections.len());
    }
}
