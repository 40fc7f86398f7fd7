//! The connection pool. Each peer has up to two connections, one for small calls and one for bulk bodies. They are opened on first use, and then
//! reconnected indefinitely with back-off.
//!
//! A call to a peer that is known to be down fails at once, while the pool reconnects in the background. Calls wait only for the first
//! connection attempt, or for one after a clean close. A call to this node itself goes straight to the local handler.
//!
//! A storage node of a large cluster connects on demand: it closes idle connections, and presumes that a peer is up until dialling fails.

mod callbacks;
mod dial;
mod keeper;
mod peer;
mod punch;
mod shared;
pub(super) mod warm_up;

use crate::error::{Refusal, RpcError};
use crate::limits::{Limits, Sparse};
use crate::message::Class;
use crate::message::bridge::{PortAddresses, Punch};
use crate::message::confirmation;
use crate::roster::trust::Trust;
use crate::transport::body::Body;
use crate::transport::bridge::Bridge;
use crate::transport::client::ConnectionHandle;
use crate::transport::concurrency_limit::ConcurrencyLimit;
use crate::transport::flow_control::progress::with_stall_timeout;
use crate::transport::flow_control::{Direction, Flow};
use crate::transport::frame::{Request, TraceContext};
use crate::transport::handler::{Handler, Incoming};
use crate::transport::handshake::HandshakeError;
use crate::transport::handshake::hello::{Kind, Member, Role};
use crate::transport::peer_stats::NEAR_RTT;
use crate::transport::peer_stats::{PeerMeter, PeerStats};
use crate::transport::reply_cache;
use crate::transport::secure::Secure;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use callbacks::CallbackListener;
use futures::FutureExt as _;
use hayloft_common::boxed;
use hayloft_common::cache::{CacheLimits, ReadCache};
use hayloft_common::env::{Env, Listener};
use hayloft_common::id::NodeId;
use hayloft_common::watch;
use keeper::ConnectionKeeper;
use parking_lot::RwLock;
use peer::{Peer, State};
use shared::{Inner, LocalHandler};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Calls that may take longer than this (polls) do not count for a peer's latency.
const MAX_MEASURED_DEADLINE: Duration = Duration::from_mins(1);

/// How long a transfer waits for a peer whose connection was lost. This covers a home router's reconnect, and stays below the one-minute timeout of
/// S3 clients.
const RECONNECT_GRACE: Duration = Duration::from_secs(30);

/// How a call is to be made.
#[derive(Debug, Clone, Copy)]
pub struct CallOptions {
    /// Selects the small or the bulk connection.
    pub class: Class,
    /// The timeout for the reply's head, which the peer enforces too. For a bulk call it counts from the connection's last progress.
    pub deadline: Duration,
    pub trace: Option<TraceContext>,
}

/// The connection pool, through which peers are called. Cheap to clone.
#[derive(Clone)]
pub struct Pool {
    inner: Arc<Inner>,
}

impl Pool {
    pub fn new(env: Env, secure: Arc<dyn Secure>, member: Member, limits: Limits) -> Self {
        let (limits, flow) = (Arc::new(limits), Arc::<Flow>::default());
        let inner = Inner {
            bridge: Bridge::new(env.clone(), member.trust.clone(), limits.clone(), flow.clone()),
            flow,
            callbacks: OnceLock::new(),
            punches: ConcurrencyLimit::new(punch::MAX_ATTEMPTS),
            cache: ReadCache::new(env.clone(), CacheLimits::default()),
            env,
            secure,
            member,
            padding: Arc::new(AtomicUsize::new(limits.padding)),
            limits,
            peers: RwLock::new(BTreeMap::new()),
            local: ArcSwapOption::empty(),
            on_demand: Arc::new(watch::Sender::new(false)),
        };
        Self { inner: Arc::new(inner) }
    }

    /// An empty pool with a copy of this one's roster, so that its peers cannot change the original.
    pub(crate) fn isolated(&self) -> Self {
        let Inner { env, secure, member, limits, .. } = &*self.inner;
        let member = Member { trust: member.trust.isolated(), ..member.clone() };
        Self::new(env.clone(), secure.clone(), member, Limits { padding: 0, ..(**limits).clone() })
    }

    pub fn max_streams(&self) -> u32 {
        self.inner.limits.max_streams
    }

    /// This node's ID.
    pub fn local_id(&self) -> NodeId {
        self.inner.secure.local_id()
    }

    pub(crate) fn role(&self) -> Role {
        self.inner.member.role
    }

    pub fn trust(&self) -> &Arc<Trust> {
        &self.inner.member.trust
    }

    /// The flow control of this process's link.
    pub fn flow(&self) -> &Arc<Flow> {
        &self.inner.flow
    }

    /// The relay that this node offers to peers behind NAT. The RPC handler must forward bridge messages to it.
    pub fn bridge(&self) -> &Arc<Bridge> {
        &self.inner.bridge
    }

    /// Returns a listener for relayed connections: every node dialled from now on may act as a bridge. Only the first call has an effect.
    pub fn listen_at_bridges(&self) -> Box<dyn Listener> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let _ = self.inner.callbacks.set(sender);
        Box::new(CallbackListener(receiver.into()))
    }

    /// The bridge that carries the connection to a peer, or that helped to punch it. Returns this node's ID for a reversed connection, which the peer dials.
    pub fn bridge_to(&self, id: NodeId) -> Option<NodeId> {
        self.peer(id).filter(|peer| matches!(peer.slot(Kind::Small).state.get(), State::Up(_)))?.bridge()
    }

    /// Whether hole punching has freed [`Pool::bridge_to`] from carrying the traffic to a peer.
    pub fn is_punched(&self, id: NodeId) -> bool {
        self.peer(id).is_some_and(|peer| peer.is_punched() && peer.is_direct())
    }

    /// As [`Pool::bridge_to`], unless the connection is punched.
    pub fn carrier_to(&self, id: NodeId) -> Option<NodeId> {
        self.bridge_to(id).filter(|_| !self.is_punched(id))
    }

    /// Why the connection to a peer stays on its bridge, once an attempt to punch it has failed.
    pub fn punch_obstacle(&self, id: NodeId) -> Option<crate::message::bridge::PunchObstacle> {
        self.carrier_to(id).and(self.peer(id)?.punch_obstacle.lock().clone())
    }

    /// The peers that this member reaches without sending through a third node.
    pub fn direct_peers(&self) -> Vec<NodeId> {
        self.inner.peers.read().values().filter(|peer| peer.is_direct()).map(|peer| peer.id).collect()
    }

    /// Answers a member's request for hole punching.
    #[boxed]
    pub async fn answer_punch(&self, request: Punch) -> Result<PortAddresses, RpcError> {
        self.inner.answer_punch(request).await
    }

    /// Lets calls to this node's own id reach `handler` without a socket.
    pub fn set_local(&self, handler: Arc<dyn Handler>) {
        self.inner.local.store(Some(Arc::new(LocalHandler { handler })));
    }

    /// Where a peer can be reached: `host:port`, tried in this order with a short stagger. Names are
    /// resolved at every attempt. Changing the addresses interrupts the reconnect back-off.
    pub fn set_addresses(&self, id: NodeId, addresses: Vec<String>) {
        let peer = self.peer_or_new(id);
        let mut known = peer.addresses.lock();
        if *known != addresses {
            *known = addresses;
            drop(known);
            peer.retry.notify_waiters();
        }
    }

    /// Removes a peer and closes its connections. Calls in flight finish.
    pub fn remove(&self, id: NodeId) {
        if let Some(peer) = self.inner.peers.write().remove(&id) {
            peer.retire();
        }
    }

    /// The peers that were given addresses, in order of id.
    pub fn peers(&self) -> Vec<NodeId> {
        self.inner.peers.read().keys().copied().collect()
    }

    /// The addresses given for a peer.
    pub fn addresses(&self, id: NodeId) -> Vec<String> {
        self.peer(id).map_or_default(|peer| peer.addresses.lock().clone())
    }

    /// A peer's statistics. This node itself is always connected.
    pub fn peer_stats(&self, id: NodeId) -> PeerStats {
        if id == self.local_id() {
            let now = Some(self.inner.env.now());
            let zero = Some(Duration::ZERO);
            return PeerStats {
                connected: true,
                srtt: zero,
                min_rtt: zero,
                p95: zero,
                last_received: now,
                ..PeerStats::default()
            };
        }
        let peers = self.inner.peers.read();
        let Some(peer) = peers.get(&id) else { return PeerStats::default() };
        let stats = peer.meter.stats();
        PeerStats { connected: stats.connected || self.inner.is_undialled(peer), ..stats }
    }

    /// Whether `node` is at another site, so that the bytes which it sends are scarce.
    pub(crate) fn is_distant(&self, node: NodeId) -> bool {
        let stats = self.peer_stats(node);
        node != self.local_id()
            && !stats.is_colocated
            && (stats.min_rtt.is_some_and(|rtt| rtt >= NEAR_RTT) || self.flow().is_remote(node))
    }

    /// The cache of what distant nodes have sent to this gateway.
    pub fn cache(&self) -> &ReadCache {
        &self.inner.cache
    }

    /// A peer's statistics collector, or an empty collector if the peer is unknown.
    pub(crate) fn meter(&self, id: NodeId) -> Arc<PeerMeter> {
        self.peer(id).map_or_default(|peer| peer.meter.clone())
    }

    /// How long a block of `bytes` would wait for the blocks that are already on their way to a peer.
    pub fn upload_backlog(&self, id: NodeId, bytes: usize) -> Duration {
        self.meter(id).backlog(Direction::Upload).estimated_wait(bytes)
    }

    pub(crate) fn sparse(&self) -> Sparse {
        self.inner.limits.sparse
    }

    /// Enables or disables on-demand connections.
    pub fn set_on_demand(&self, on_demand: bool) {
        self.inner.on_demand.modify(|is_on| std::mem::replace(is_on, on_demand) != on_demand);
    }

    /// Whether a peer only counts as connected because this node connects on demand and has not tried it.
    pub fn is_undialled(&self, id: NodeId) -> bool {
        self.peer(id).is_some_and(|peer| self.inner.is_undialled(&peer))
    }

    pub(crate) fn dialled_at(&self, id: NodeId) -> Option<Duration> {
        *self.peer(id)?.dialled_at.lock()
    }

    /// With connections on demand, dials a peer or keeps its connection open, as a call would. Otherwise it does nothing.
    pub fn keep_connected(&self, id: NodeId) {
        if let Some(peer) = self.peer(id).filter(|_| id != self.local_id()) {
            self.inner.keep_connected(&peer, Kind::Small);
        }
    }

    /// Why the last attempt to connect to a peer failed, while it is down.
    pub fn dial_error(&self, id: NodeId) -> Option<String> {
        match self.peer(id)?.slot(Kind::Small).state.get() {
            State::Down(RpcError::Unreachable { reason, .. }) => Some(reason),
            State::Down(error) => Some(error.to_string()),
            _ => None,
        }
    }

    /// Why the last attempt to connect to a peer was refused, if it was.
    pub fn refusal(&self, id: NodeId) -> Option<Refusal> {
        match self.peer(id)?.slot(Kind::Small).state.get() {
            State::Down(RpcError::Refused(refusal)) => Some(refusal),
            _ => None,
        }
    }

    /// Immediately retries the connection to an unreachable peer, skipping the back-off.
    pub fn probe(&self, id: NodeId) {
        if let Some(peer) = self.peer(id) {
            peer.retry.notify_waiters();
        }
    }

    /// Reconnects to `nodes` at once, skipping the back-off. Returns whether any is connected within `timeout`.
    #[boxed]
    pub async fn reconnect_any(&self, nodes: &[NodeId], timeout: Duration) -> bool {
        let peers: Vec<Arc<Peer>> = nodes.iter().filter_map(|node| self.peer(*node)).collect();
        if peers.is_empty() {
            return false;
        }
        let is_up = |state: &State| matches!(state, State::Up(connection) if connection.is_open());
        let try_again = async {
            loop {
                for peer in &peers {
                    peer.retry.notify_waiters();
                }
                tokio::time::sleep(self.inner.limits.back_off.first).await;
            }
        };
        let up = peers.iter().map(|peer| peer.slot(Kind::Small).state.wait_for(is_up).boxed());
        tokio::select! { biased;
            _ = futures::future::select_all(up) => true,
            () = try_again => false,
            () = tokio::time::sleep(timeout) => false,
        }
    }

    /// Waits for any of the nodes to restore a bulk connection lost after `since`, and returns whether one did. Skips nodes whose hosts refuse
    /// connections.
    pub(crate) async fn await_reconnect(&self, nodes: &[NodeId], since: Instant) -> bool {
        let mut peers: Vec<Arc<Peer>> = nodes.iter().filter_map(|node| self.peer(*node)).collect();
        loop {
            // Sleep first, so that the connection's reconnect task has recorded the loss.
            tokio::time::sleep(self.inner.limits.back_off.first).await;
            peers.retain(|peer| {
                peer.lost_at.lock().is_some_and(|at| at >= since && at.elapsed() < RECONNECT_GRACE)
            });
            let is_up = |peer: &Arc<Peer>| matches!(peer.slot(Kind::Bulk).state.get(), State::Up(connection) if connection.is_open());
            if peers.is_empty() || peers.iter().any(is_up) {
                return !peers.is_empty();
            }
            for peer in &peers {
                peer.retry.notify_waiters();
            }
        }
    }

    /// Calls `node` and returns the head of its answer and the body that follows. Dropping the future, or
    /// the body, cancels the call at the peer.
    pub async fn call(
        &self,
        node: NodeId,
        options: CallOptions,
        method: u16,
        head: Bytes,
        body: Body,
    ) -> Result<(Bytes, Body), RpcError> {
        let deadline = options.deadline;
        if node == self.local_id()
            && let Some(local) = self.inner.local.load_full()
        {
            return self.call_local(&local, options, method, head, body).await;
        }
        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        let mut request = Request { method, deadline_ms, trace: options.trace, body: None, head };
        let bytes = body.len().unwrap_or(0) as usize;
        let send = |kind, measured| async move {
            let connection = self.connection(node, kind).await?;
            if connection.protocol() < confirmation::PROTOCOL {
                confirmation::withdraw(&mut request.head);
            }
            let is_cached = self.role() == Role::Gateway
                && reply_cache::applies(method)
                && !confirmation::is_permitted(&request.head)
                && self.is_distant(node);
            let lookup = is_cached.then(|| reply_cache::look_up(self.cache(), node, &mut request.head));
            let (head, body) = connection.call(request, body, measured).await?;
            Ok((if let Some(lookup) = lookup { lookup.resolve(head) } else { head }, body))
        };
        if options.class == Class::Small {
            let call = send(Kind::Small, deadline <= MAX_MEASURED_DEADLINE);
            return tokio::time::timeout(deadline, call).await.unwrap_or(Err(RpcError::Timeout));
        }
        let meter = self.meter(node);
        let queued = (bytes > 0).then(|| meter.backlog(Direction::Upload).add(bytes));
        let call = Box::pin(with_stall_timeout(deadline, || meter.progress.last(), send(Kind::Bulk, false)));
        let reply = call.await.unwrap_or(Err(RpcError::Timeout))?;
        if let Some(queued) = queued {
            queued.arrived(bytes);
        }
        Ok(reply)
    }

    async fn call_local(
        &self,
        local: &LocalHandler,
        options: CallOptions,
        method: u16,
        head: Bytes,
        body: Body,
    ) -> Result<(Bytes, Body), RpcError> {
        let call = Incoming {
            peer: self.local_id(),
            peer_role: self.inner.member.role,
            protocol: self.inner.member.protocol.1,
            method,
            head,
            body,
            deadline: options.deadline,
            trace: options.trace,
        };
        let work = local.handler.handle(call);
        tokio::time::timeout(options.deadline, work).await.unwrap_or(Err(RpcError::Timeout))
    }

    /// Connects to an address to learn which node is there (and that it belongs to the cluster).
    #[boxed]
    pub async fn dial_unknown(&self, address: &str) -> Result<NodeId, RpcError> {
        let established = self.inner.connect_address(address, None, Kind::Small).await;
        established.map(|established| established.peer).map_err(|error| error.to_rpc())
    }

    fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.inner.peers.read().get(&id).cloned()
    }

    fn peer_or_new(&self, id: NodeId) -> Arc<Peer> {
        if let Some(peer) = self.peer(id) {
            return peer;
        }
        self.inner.peers.write().entry(id).or_insert_with(|| Peer::new(id)).clone()
    }

    /// Returns the connection to a peer, opening it if necessary.
    async fn connection(&self, node: NodeId, kind: Kind) -> Result<ConnectionHandle, RpcError> {
        let peer = self.peer(node).ok_or_else(|| HandshakeError::NoAddress.to_rpc())?;
        self.inner.keep_connected(&peer, kind);
        let slot = peer.slot(kind);
        match slot.state.get() {
            State::Up(connection) if connection.is_open() => return Ok(connection),
            State::Down(error) => return Err(error),
            _ => {}
        }
        // If the small connection is down, fail at once instead of waiting for the bulk connection.
        if let State::Down(error) = peer.slot(Kind::Small).state.get() {
            return Err(error);
        }
        self.inner.spawn_keeper(&peer, kind);
        if self.inner.warms_up() {
            // Open the bulk connection early, so that it is ready for the first block.
            self.inner.spawn_keeper(&peer, Kind::Bulk);
        }
        let settled = |state: &State| match state {
            State::Up(connection) => connection.is_open(),
            State::Down(_) | State::Removed => true,
            State::Unused | State::Connecting => false,
        };
        match slot.state.wait_for(settled).await {
            State::Up(connection) => Ok(connection),
            State::Down(error) => Err(error),
            _ => Err(RpcError::Unreachable { sent: false, reason: "the peer was removed".into() }),
        }
    }
}

impl Inner {
    fn is_undialled(&self, peer: &Peer) -> bool {
        peer.untried.load(Ordering::SeqCst) && self.on_demand.get()
    }

    /// Marks a connection as used. Bulk calls keep the small connection open too, because its state tells whether the peer is down.
    fn keep_connected(self: &Arc<Self>, peer: &Arc<Peer>, kind: Kind) {
        if self.on_demand.get() {
            peer.slot(kind).used.store(true, Ordering::SeqCst);
            peer.slot(Kind::Small).used.store(true, Ordering::SeqCst);
            self.spawn_keeper(peer, Kind::Small);
        }
    }

    /// Spawns a keeper, which opens and maintains the connection, unless one is running.
    fn spawn_keeper(self: &Arc<Self>, peer: &Arc<Peer>, kind: Kind) {
        let unused = peer.slot(kind).state.modify(|state| {
            let unused = matches!(state, State::Unused);
            if unused {
                *state = State::Connecting;
            }
            unused
        });
        if unused {
            if kind == Kind::Small && self.on_demand.get() {
                *peer.dialled_at.lock() = Some(self.env.now());
            }
            let keeper = ConnectionKeeper { pool: Arc::downgrade(self), peer: peer.clone(), kind };
            self.env.spawn("rpc keeper", keeper.run());
        }
    }
}
