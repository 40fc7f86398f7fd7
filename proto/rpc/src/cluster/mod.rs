//! One member's view of the cluster: the current layout, typed calls to nodes, and the order in which nodes are preferred.
//!
//! Every data call carries the epoch of the current layout. A newer layout, whatever its source, is passed to the [`LayoutStore`] before it is
//! used, so that a storage node can make it durable.
//!
//! In an encrypted cluster, a gateway's calls encrypt ("seal") the rows of each request and decrypt ("open") those of each reply. A reply with a
//! row that fails authentication is a failed call, like any other error of that node.

mod call_metrics;
pub(crate) mod forced_layout;
pub mod free_space;
mod learn;
pub mod releases;
mod zone;

use crate::cluster::call_metrics::CallRecorder;
use crate::cluster::releases::Releases;
use crate::error::{RemoteCode, RpcError};
use crate::message::block::TRANSFERS;
use crate::message::membership::{MergeRoster, SyncRoster};
use crate::message::{self, Class, Message};
use crate::roster::row_keys::{OpenedReply, Rejections, Sealer};
use crate::transport::body::Body;
use crate::transport::handshake::hello::Role;
use crate::transport::peer_stats::NEAR_RTT;
use crate::transport::peer_stats::PeerStats;
use crate::transport::pool::{CallOptions, Pool};
use crate::transport::trace;
use arc_swap::ArcSwap;
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::boxed;
use hayloft_common::capability::{Capability, OLDEST_ADMITTED, UpgradeRequired};
use hayloft_common::crypt::{KeyState, Keys, Rejection};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, read_quorum, write_quorum};
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::schema::TableId;
use hayloft_common::sealing::{Opener, RejectedRow};
use hayloft_common::telemetry::metric::RpcMetrics;
use hayloft_common::watch;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tracing::Instrument as _;

/// Receives the destination, the method and the head of a call. The head is the encoded request, without its streamed body.
pub type CallHook = Box<dyn Fn(NodeId, u16, &[u8]) + Send + Sync>;

/// The timeout of an exchange of rosters.
const ROSTER_DEADLINE: Duration = Duration::from_secs(5);
/// The bounds of the hedge delay: the wait for a slow replica before another one is called too.
const HEDGE_MIN: Duration = Duration::from_millis(10);
const HEDGE_MAX: Duration = Duration::from_millis(500);

/// How long a slow node is ranked last if it sends traffic but answers no call.
const SUSPECT_DURATION: Duration = Duration::from_secs(1);

/// The extra hedge delay for a block transfer. It allows for a seek on a busy disk, or for sending a megabyte at 50 Mbit/s.
const BULK_HEDGE_MARGIN: Duration = Duration::from_millis(200);

/// Persists each newly adopted layout.
#[async_trait]
pub trait LayoutStore: Send + Sync + 'static {
    /// Makes the layout durable, if this member stores layouts. After an error, the layout must not be used.
    async fn persist(&self, layout: &ActiveLayout) -> Result<(), String>;

    /// Whether this member has rows, which a forced layout would make it drop.
    fn has_partitions(&self) -> bool {
        false
    }
}

/// Stores nothing: a gateway fetches the layout again at each start.
pub struct NoLayoutStore;

#[async_trait]
impl LayoutStore for NoLayoutStore {
    async fn persist(&self, _layout: &ActiveLayout) -> Result<(), String> {
        Ok(())
    }
}

/// The sort key for choosing which node to ask: lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Preference {
    /// Disconnected, or recently slower than its hedge delay.
    pub(crate) down: bool,
    /// Not in this node's zone.
    pub(crate) is_other_zone: bool,
    pub(crate) round_trip: Duration,
}

/// The current layout, the connection pool, and the state of calls to other nodes.
pub struct Cluster {
    env: Env,
    pool: Arc<Pool>,
    /// A gateway's zone. A storage node's zone is in the layout.
    zone: Option<String>,
    mode: ConsistencyMode,
    layout: ArcSwap<ActiveLayout>,
    store: Arc<dyn LayoutStore>,
    /// Nodes that exceeded the hedge delay, and when. See [`Cluster::suspect`].
    suspects: Mutex<BTreeMap<NodeId, Duration>>,
    /// For each outdated node, the epoch that it was last sent, and when.
    layouts_sent: Mutex<BTreeMap<NodeId, (u64, Duration)>>,
    /// The last forced epoch that was refused and logged.
    refused_epoch: AtomicU64,
    /// Counts the layouts that were refused for their signature or age.
    unverified: watch::Sender<u64>,
    releases: Releases,
    free_space: free_space::FreeSpace,
    /// The current epoch.
    epochs: watch::Sender<u64>,
    planted: OnceLock<PlantedBugs>,
    call_hook: OnceLock<CallHook>,
    calls: OnceLock<CallRecorder>,
    sealer: Sealer,
}

impl Cluster {
    pub fn new(
        env: Env,
        pool: Arc<Pool>,
        zone: Option<String>,
        mode: ConsistencyMode,
        layout: ActiveLayout,
        store: Arc<dyn LayoutStore>,
    ) -> Arc<Self> {
        let cluster = Arc::new(Self {
            env,
            pool,
            zone,
            mode,
            epochs: watch::Sender::new(layout.epoch),
            layout: ArcSwap::from_pointee(layout),
            store,
            suspects: Mutex::default(),
            layouts_sent: Mutex::default(),
            refused_epoch: AtomicU64::new(0),
            unverified: watch::Sender::default(),
            releases: Releases::default(),
            free_space: free_space::FreeSpace::default(),
            planted: OnceLock::new(),
            call_hook: OnceLock::new(),
            calls: OnceLock::new(),
            sealer: Sealer::default(),
        });
        cluster.update_zones();
        cluster
    }

    /// The storage node on this gateway's machine, which also accounts for the gateway's traffic.
    pub(crate) fn colocated_node(&self) -> Option<NodeId> {
        let is_local = |node: &NodeId| matches!(self.pool.peer_stats(*node), stats if stats.is_colocated && stats.connected);
        self.pool.peers().into_iter().find(is_local)
    }

    /// Starts recording call metrics. Only the first call has an effect.
    pub fn observe(&self, metrics: RpcMetrics) {
        let _ = self.calls.set(CallRecorder::new(metrics, self.pool.local_id()));
    }

    /// Enables deliberate bugs, so that the simulator can prove that its checks detect them. Only the first call has an effect.
    pub fn plant_bugs(&self, bugs: PlantedBugs) {
        let _ = self.planted.set(bugs);
    }

    /// For the simulator: calls `hook` whenever a call is issued, before it waits in any queue. Only the first hook is kept.
    pub fn on_call(&self, hook: CallHook) {
        let _ = self.call_hook.set(hook);
    }

    pub fn has_bug(&self, bug: PlantedBug) -> bool {
        self.planted.get().is_some_and(|bugs| bugs.has(bug))
    }

    pub fn env(&self) -> &Env {
        &self.env
    }

    pub fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// The current layout, as far as this node knows.
    pub fn layout(&self) -> Arc<ActiveLayout> {
        self.layout.load_full()
    }

    /// Subscribes to adopted epochs. A slow receiver sees only the latest.
    pub fn epochs(&self) -> watch::Receiver<u64> {
        self.epochs.subscribe()
    }

    pub fn releases(&self) -> &Releases {
        &self.releases
    }

    /// Whether a capability may be used now, or which members must be upgraded first. It sends no message, and a member whose
    /// release is unknown does not block.
    pub fn require(&self, capability: Capability) -> Result<(), UpgradeRequired> {
        // The handshake refuses the members that lack a retired capability.
        if capability.since() <= OLDEST_ADMITTED {
            return Ok(());
        }
        let has_role = |node| self.layout.load().has_role(node);
        let members = self.releases.members_lacking(capability, self.pool.local_id(), has_role);
        if members.is_empty() {
            Ok(())
        } else {
            Err(UpgradeRequired { requirement: capability.into(), members })
        }
    }

    #[deprecated = "every storage node knows every table"]
    pub fn all_support(&self, _: TableId) -> bool {
        true
    }

    pub fn consistency_mode(&self) -> ConsistencyMode {
        self.mode
    }

    /// The write quorum of a replica set of this size. The sets of two layouts may differ in size.
    pub fn write_quorum(&self, set: usize) -> usize {
        write_quorum(self.mode, set)
    }

    /// The read quorum of a replica set of this size.
    pub fn read_quorum(&self, set: usize) -> usize {
        read_quorum(self.mode, set)
    }

    /// Calls one node at the current epoch.
    pub async fn call<M: Message>(
        &self,
        node: NodeId,
        request: &M,
        body: Body,
        deadline: Duration,
    ) -> Result<(M::Reply, Body), RpcError> {
        let epoch = self.layout.load().epoch;
        self.call_at(epoch, node, request, body, deadline).await
    }

    /// As [`Cluster::call`], for a request and a reply without bodies.
    pub async fn request<M: Message>(
        &self,
        node: NodeId,
        request: &M,
        deadline: Duration,
    ) -> Result<M::Reply, RpcError> {
        let epoch = self.layout.load().epoch;
        Ok(self.call_at(epoch, node, request, Body::empty(), deadline).await?.0)
    }

    /// Calls one node at `epoch`, which must be the epoch of the layout that the caller uses to choose replicas and count its quorum. With a later
    /// epoch, the node could not detect that the caller's replica sets are outdated.
    pub async fn call_at<M: Message>(
        &self,
        epoch: u64,
        node: NodeId,
        request: &M,
        body: Body,
        deadline: Duration,
    ) -> Result<(M::Reply, Body), RpcError> {
        self.call_encoded(node, request, self.encode(epoch, request)?, body, deadline).await
    }

    /// The head of a request, with its rows sealed. It can be sent to several nodes.
    pub(crate) fn encode<M: Message>(&self, epoch: u64, request: &M) -> Result<Bytes, RpcError> {
        Ok(message::encode_request(epoch, self.sealed(request)?.as_ref().unwrap_or(request)))
    }

    /// `request` with its rows sealed. `None` if it is sent as it is.
    pub(crate) fn sealed<M: Message>(&self, request: &M) -> Result<Option<M>, RpcError> {
        let keys = self.keys_for::<M>()?.filter(|keys| keys.state().is_encrypted());
        let sealed = keys.map_or(Ok(None), |keys| request.sealed(&keys));
        sealed.map_err(|error| RpcError::bad_request(error.to_string()))
    }

    /// As [`Cluster::call_at`], with the `head` that [`Cluster::encode`] made of `request`.
    pub(crate) async fn call_encoded<M: Message>(
        &self,
        node: NodeId,
        request: &M,
        head: Bytes,
        body: Body,
        deadline: Duration,
    ) -> Result<(M::Reply, Body), RpcError> {
        let decode = |(head, body): (Bytes, Body)| async move {
            Ok((self.decode(node, request, &head, None).await?, body))
        };
        self.call_with::<M, _, _>(node, head, body, deadline, decode).await
    }

    /// As [`Cluster::call_encoded`], but `decode` turns the reply's head and body into the result.
    pub(crate) async fn call_with<M: Message, T, F: Future<Output = Result<T, RpcError>>>(
        &self,
        node: NodeId,
        head: Bytes,
        body: Body,
        deadline: Duration,
        decode: impl FnOnce((Bytes, Body)) -> F,
    ) -> Result<T, RpcError> {
        if M::CHECKS_EPOCH && self.pool.trust().is_bridge(node) {
            return Err(RpcError::remote(RemoteCode::Forbidden, "a bridge stores no data"));
        }
        if let Some(hook) = self.call_hook.get() {
            hook(node, M::METHOD, &head);
        }
        let span = tracing::debug_span!("call", message = M::NAME, node = %node.short(), otel.name = M::NAME);
        let trace = if span.is_disabled() { None } else { span.in_scope(trace::current) };
        let (options, began) = (CallOptions { class: M::CLASS, deadline, trace }, self.env.now());
        let call = self.pool.call(node, options, M::METHOD, head, body).instrument(span);
        // The pool extends a bulk call's deadline while the connection makes progress. Only block transfers may use that extension, because garbage
        // collection assumes that all other calls end within a fixed time.
        let response = if M::CLASS == Class::Bulk && !TRANSFERS.contains(&M::METHOD) {
            Box::pin(tokio::time::timeout(deadline, call)).await.unwrap_or(Err(RpcError::Timeout))
        } else {
            call.await
        };
        let result = match response {
            Ok(reply) => decode(reply).await,
            Err(error @ RpcError::StaleKeys { .. }) if self.pool.role() == Role::Gateway => {
                Box::pin(self.update_keys(node)).await;
                Err(error)
            }
            Err(error @ RpcError::Remote { code: RemoteCode::NoSpace, .. }) => {
                self.pool.meter(node).last_no_space.touch();
                self.free_space.record(node, 0);
                Err(error)
            }
            Err(error) => Err(error),
        };
        if let Some(calls) = self.calls.get() {
            let elapsed = self.env.now().saturating_sub(began);
            calls.record(node, || self.metric_label(node), M::NAME, elapsed, result.as_ref().err());
        }
        result
    }

    pub fn free_space(&self) -> &free_space::FreeSpace {
        &self.free_space
    }

    /// The peer's metric label. Large clusters use its zone, because one series per pair of members would make cardinality too high.
    fn metric_label(&self, node: NodeId) -> String {
        let layout = self.layout.load();
        if layout.current.nodes.len() > self.pool.sparse().above {
            format!("zone:{}", layout.current.zone_of(node).unwrap_or_default())
        } else {
            node.to_string()
        }
    }

    /// Decodes a reply and decrypts its rows. An unknown key generation triggers a roster sync, and the row is rejected only if still unknown.
    pub(crate) async fn decode<M: Message>(
        &self,
        node: NodeId,
        request: &M,
        head: &Bytes,
        opened: Option<&OpenedReply>,
    ) -> Result<M::Reply, RpcError> {
        if let Some(open) = opened.and_then(|opened| opened.get(head)) {
            return Ok(message::decode(M::NAME, open)?);
        }
        let mut has_synced_roster = false;
        loop {
            let mut reply = message::decode(M::NAME, head)?;
            let Some(keys) = self.keys_for::<M>()? else { return Ok(reply) };
            let mut opener = Opener::new(&keys);
            let failed = request.open(&mut reply, &mut opener).err();
            let rejected = || opener.skipped.iter().chain(&failed);
            let is_unknown = |row: &RejectedRow| matches!(row.reason, Rejection::UnknownGeneration(_));
            if !has_synced_roster && rejected().any(is_unknown) {
                if !Box::pin(self.update_keys(node)).await {
                    return Err(RpcError::StaleKeys {
                        reason: "the node has rows of an unknown key generation".into(),
                    });
                }
                has_synced_roster = true;
                continue;
            }
            if let Some(opened) = opened.filter(|_| rejected().next().is_none()) {
                opened.set(head, || message::encode(&reply));
            }
            rejected().for_each(|row| self.sealer.reject(node, row, self.env.now()));
            return failed.map_or(Ok(reply), |row| Err(RpcError::RejectedRow { reason: row.to_string() }));
        }
    }

    /// Exchanges rosters with a node that may know another key generation. Returns whether that succeeded.
    async fn update_keys(&self, node: NodeId) -> bool {
        let synced = self.sync_roster(node).await;
        synced
            .inspect_err(|error| tracing::debug!(node = %node.short(), %error, "cannot exchange rosters"))
            .is_ok()
    }

    /// Exchanges rosters with a storage node. On success, that node has persisted all of this member's roster entries.
    #[boxed]
    pub async fn sync_roster(&self, node: NodeId) -> Result<(), RpcError> {
        let trust = self.pool.trust();
        let Some(roster) = trust.roster().filter(|roster| roster.requires_signatures()) else {
            let request = SyncRoster { roster: trust.roster().map(|roster| roster.encode().into()) };
            if let Some(theirs) = self.call_for_roster(node, &request).await? {
                trust.learn(&theirs)?;
            }
            return Ok(());
        };
        // Send the entries signed by the root key first, so that a machine's removal is not delayed by transferring entries that it invalidates.
        let entries = roster.encode_if(|_, entry| entry.signers() == [roster.authority().root]).into();
        let theirs = self.call_for_roster(node, &MergeRoster { entries, held: roster.entry_ids() }).await?;
        let missing = trust.exchange_entries(&theirs)?;
        if !missing.held.is_subset(&theirs.held) {
            self.call_for_roster(node, &missing).await?;
        }
        Ok(())
    }

    /// Sends a roster message directly through the pool. [`Cluster::call`] could recurse, because it may itself exchange rosters.
    async fn call_for_roster<M: Message>(&self, node: NodeId, request: &M) -> Result<M::Reply, RpcError> {
        let options = CallOptions { class: M::CLASS, deadline: ROSTER_DEADLINE, trace: None };
        let head = message::encode_request(self.layout.load().epoch, request);
        let (head, _) = self.pool.call(node, options, M::METHOD, head, Body::empty()).await?;
        Ok(message::decode(M::NAME, &head)?)
    }

    fn keys_for<M: Message>(&self) -> Result<Option<Arc<Keys>>, RpcError> {
        if M::HAS_ROWS { self.keys() } else { Ok(None) }
    }

    /// The keys with which this member seals and opens rows. `None` on a storage node, and without a roster.
    pub fn keys(&self) -> Result<Option<Arc<Keys>>, RpcError> {
        if self.pool.role() != Role::Gateway {
            return Ok(None);
        }
        self.sealer.keys(self.pool.trust(), self.planted.get().copied().unwrap_or_default())
    }

    /// Completes when [`Cluster::keys`] succeeds. A gateway that has just joined waits for another gateway to wrap the keys for it.
    pub async fn keys_received(&self) {
        let trust = self.pool.trust();
        loop {
            let digest = trust.digest();
            if self.keys().is_ok() {
                return;
            }
            trust.roster_changed(digest).await;
        }
    }

    pub fn key_state(&self) -> KeyState {
        self.pool.trust().key_state()
    }

    /// The storage nodes that have sent this gateway rows which failed authentication.
    pub fn rejections(&self) -> BTreeMap<NodeId, Rejections> {
        self.sealer.rejections()
    }

    /// Sorts nodes by preference: this zone's first, then by round-trip time; silent and disconnected ones last.
    pub fn order(&self, nodes: &mut [NodeId]) {
        nodes.sort_by_cached_key(|node| (self.preference(*node), *node));
    }

    /// As [`Cluster::order`], for reading the block with the placement hash `place`. Ties between nearby nodes are broken by rendezvous hashing,
    /// which spreads reads over all disks and keeps each block in only one page cache.
    pub fn order_for(&self, place: &Hash, nodes: &mut [NodeId]) {
        nodes.sort_by_cached_key(|node| {
            let mut preference = self.preference(*node);
            if *node != self.pool.local_id() {
                preference.round_trip = preference.round_trip.max(NEAR_RTT);
            }
            (preference, Hash::of(&[node.0, place.0].concat()))
        });
    }

    pub(crate) fn preference(&self, node: NodeId) -> Preference {
        let layout = self.layout.load();
        let zone_of = |node: &NodeId| layout.current.roles.get(node).map(|role| role.zone.as_str());
        let own_zone = self.own_zone(&layout);
        let stats = self.pool.peer_stats(node);
        Preference {
            down: !stats.connected || self.is_suspect(node, &stats),
            is_other_zone: own_zone.is_none() || zone_of(&node) != own_zone,
            round_trip: stats.srtt.unwrap_or(Duration::MAX),
        }
    }

    /// How long to wait for `node` before another one is called too. It follows the 95th percentile of small calls, with a margin for the disk
    /// and link time of a block.
    pub fn hedge_delay(&self, node: NodeId, class: Class) -> Duration {
        let stats = self.pool.peer_stats(node);
        let base = match stats.p95 {
            Some(p95) => (p95 + p95 / 2).clamp(HEDGE_MIN, HEDGE_MAX),
            None => HEDGE_MAX / 5,
        };
        match class {
            Class::Small => base,
            Class::Bulk => base + BULK_HEDGE_MARGIN,
        }
    }

    /// Marks `node` as slow. It is ranked last until it answers a call, or until it has sent other traffic and `SUSPECT_DURATION` has passed. Traffic
    /// alone is not enough, because it shows only that the link works, and a disk may be hanging.
    pub fn suspect(&self, node: NodeId) {
        self.suspects.lock().insert(node, self.env.now());
    }

    fn is_suspect(&self, node: NodeId, stats: &PeerStats) -> bool {
        let mut suspects = self.suspects.lock();
        let Some(since) = suspects.get(&node).copied() else { return false };
        let after = |event: Option<Duration>| event.is_some_and(|event| event > since);
        let has_expired = self.env.now().saturating_sub(since) > SUSPECT_DURATION;
        if after(stats.last_answer) || after(stats.last_received) && has_expired {
            suspects.remove(&node);
            return false;
        }
        true
    }
}
