//! What the connections of a server share: the handler, how many calls may run, and the list of those that are open.

use crate::error::RpcError;
use crate::limits::Limits;
use crate::transport::body::Command;
use crate::transport::concurrency_limit::{Gate, Permit};
use crate::transport::handler::Handler;
use crate::transport::handshake::hello::Member;
use crate::transport::handshake::limiter::Greetings;
use crate::transport::secure::Secure;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::watch;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::mpsc;

/// Lets a call run; held until its answer is sent.
#[derive(Debug)]
pub(crate) struct CallPermit {
    _all: Permit,
    _peer: Permit,
}

/// The gates that a peer's calls pass.
#[derive(Debug, Clone)]
pub(crate) struct Gates {
    all: Arc<Gate>,
    peer: Arc<Gate>,
}

impl Gates {
    pub(crate) fn enter(&self) -> Result<CallPermit, RpcError> {
        let refuse = |whose: &str, gate: &Gate| RpcError::Overloaded {
            what: format!("{} calls {whose} are already running", gate.limit),
        };
        let peer = self.peer.enter().ok_or_else(|| refuse("from this peer", &self.peer))?;
        let all = self.all.enter().ok_or_else(|| refuse("in total", &self.all))?;
        Ok(CallPermit { _all: all, _peer: peer })
    }
}

/// What all connections of a server share.
pub(crate) struct Shared {
    pub(crate) env: Env,
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) stopping: AtomicBool,
    pub(crate) secure: Arc<dyn Secure>,
    pub(crate) member: Member,
    pub(crate) calls: Arc<Gate>,
    pub(crate) connections: Arc<Gate>,
    pub(crate) greetings: Arc<Greetings>,
    pub(crate) peers: Mutex<BTreeMap<NodeId, Arc<Gate>>>,
    /// Connections accepted so far, by which they are numbered.
    pub(crate) accepted: AtomicU64,
    pub(crate) links: Mutex<BTreeMap<u64, mpsc::UnboundedSender<Command>>>,
    pub(crate) open: watch::Sender<usize>,
}

impl Shared {
    pub(crate) fn gates(&self, peer: NodeId) -> Gates {
        let mut peers = self.peers.lock();
        // Peers that left leave nothing behind.
        peers.retain(|id, gate| *id == peer || Arc::strong_count(gate) > 1);
        let gate = peers.entry(peer).or_insert_with(|| Gate::new(self.limits.max_calls_per_peer));
        Gates { all: self.calls.clone(), peer: gate.clone() }
    }

    pub(crate) fn enlist(&self, number: u64, commands: mpsc::UnboundedSender<Command>) {
        let mut links = self.links.lock();
        if self.stopping.load(Ordering::Acquire) {
            // It cannot fail: the receiver starts after this.
            let _ = commands.send(Command::Stop);
        }
        links.insert(number, commands);
        self.open.send_replace(links.len());
    }

    pub(crate) fn delist(&self, number: u64) {
        let mut links = self.links.lock();
        links.remove(&number);
        self.open.send_replace(links.len());
    }
}
