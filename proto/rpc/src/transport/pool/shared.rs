//! The state that a connection pool shares with its background tasks. They hold it weakly while they wait, so dropping the pool ends them.

use super::peer::Peer;
use crate::limits::Limits;
use crate::transport::bridge::Bridge;
use crate::transport::concurrency_limit::ConcurrencyLimit;
use crate::transport::flow_control::Flow;
use crate::transport::handler::Handler;
use crate::transport::handshake::hello::{Member, Role};
use crate::transport::secure::Secure;
use arc_swap::ArcSwapOption;
use hayloft_common::cache::ReadCache;
use hayloft_common::env::{Accepted, Env};
use hayloft_common::id::NodeId;
use hayloft_common::watch;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;

pub(super) struct LocalHandler {
    pub(super) handler: Arc<dyn Handler>,
}

pub(super) struct Inner {
    pub(super) env: Env,
    pub(super) secure: Arc<dyn Secure>,
    pub(super) member: Member,
    pub(super) limits: Arc<Limits>,
    pub(super) peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    pub(super) local: ArcSwapOption<LocalHandler>,
    pub(super) bridge: Arc<Bridge>,
    pub(super) flow: Arc<Flow>,
    /// Passes reverse connections to this storage node's RPC server. The node dials a bridge to accept a caller that cannot reach it directly.
    pub(super) callbacks: OnceLock<mpsc::UnboundedSender<Accepted>>,
    pub(super) punches: Arc<ConcurrencyLimit>,
    pub(super) cache: ReadCache,
    /// The remaining warm-up budget, initially [`Limits::padding`].
    pub(super) padding: Arc<AtomicUsize>,
    /// Whether idle connections are closed.
    pub(super) on_demand: Arc<watch::Sender<bool>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        for peer in self.peers.get_mut().values() {
            peer.retire();
        }
    }
}

impl Inner {
    /// Whether bulk connections are opened and warmed up in advance. Only gateways do that, because their transfers add to S3 request latency.
    pub(super) fn warms_up(&self) -> bool {
        self.member.role == Role::Gateway && self.limits.padding > 0
    }
}
