//! Gossip: spreads the list of storage nodes, their addresses and the current layout (`common/docs/design.md`, "Identity and transport").
//!
//! Every storage node and gateway exchanges its state with the known storage nodes every few seconds. One reachable peer is therefore enough to
//! discover the rest, and address changes and missed layouts spread automatically. Gossip also spreads each node's progress with a layout change. A
//! failing address is retried until an operator forgets its node, and an unresponsive peer delays no other. In a large cluster, a node exchanges
//! only changes, and only with its neighbours (`common/docs/gossip.md`). In a small one, it rarely calls a peer that is in sync.

pub mod bandwidth;
mod clock_reading;
mod clocks;
mod clones;
mod discovery;
mod endorse;
mod exchange;
mod first_contact;
pub mod gateways;
mod journal;
pub mod layout_consensus;
mod neighbours;
pub mod one_way;
mod overlay;
mod quiet;
mod roster_sync;
mod snapshot;
mod sparse;
pub mod usage_report;

use crate::cluster::Cluster;
use crate::error::Refusal;
use crate::membership::one_way::{Direction, OneWay};
use crate::message::membership::{Forgotten, PeerInfo};
use crate::roster::signed::Claim;
use hayloft_common::boxed;
use hayloft_common::codec;
use hayloft_common::config::Peer;
use hayloft_common::crdt::Crdt as _;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Acks, Progress, StagedChanges, is_forced_since};
use hayloft_common::watch;
use journal::{Entry, Journal};
use overlay::Overlay;
use parking_lot::Mutex;
use snapshot::Snapshot;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

/// The interval between rounds, with 25 % jitter.
const INTERVAL: Duration = Duration::from_secs(5);
/// The interval while no storage node has answered yet, or the layout or a gateway's keys are missing.
const EAGER_INTERVAL: Duration = Duration::from_millis(250);
/// With more storage nodes than this, a missing layout does not shorten the interval, because the total cost is quadratic.
const MAX_EAGER_NODES: usize = 16;
/// The minimum gap between rounds, which batches the changes made within it.
const GOSSIP_GAP: Duration = Duration::from_millis(20);

/// One member's gossip state.
pub struct Membership {
    cluster: Arc<Cluster>,
    /// This member's own entries, if it is a storage node.
    local_state: Option<Mutex<LocalState>>,
    bootstrap: Vec<Peer>,
    /// The configured address of each node. It is tried after those that the node advertises.
    configured: Mutex<BTreeMap<NodeId, String>>,
    peers: Mutex<BTreeMap<NodeId, PeerInfo>>,
    /// The nodes that an operator has told the cluster to forget. They stay in `peers` and `acks`, so that a node returning with older metadata can
    /// still detect its rollback. Each node has a counter, merged by maximum, which is odd while the node is forgotten.
    forgotten: Mutex<Forgotten>,
    one_way: Mutex<OneWay>,
    clones: Mutex<clones::Clones>,
    /// The progress of the other storage nodes.
    acks: Mutex<Acks>,
    /// Incremented whenever the progress of any node changes.
    progress_changes: watch::Sender<u64>,
    /// The highest incarnation in peer reports that show this node was rolled back, or 0 if there are none.
    newer_incarnation: watch::Sender<u64>,
    staged: Mutex<StagedChanges>,
    staged_digest: Mutex<Vec<u8>>,
    /// Mirrors `peers`, `acks` and `forgotten`, and is updated under their locks.
    journal: Mutex<Journal>,
    journal_id: OnceLock<u64>,
    overlay: Mutex<Overlay>,
    /// The digest or journal cursor in each storage node's latest reply.
    peer_digests: Mutex<BTreeMap<NodeId, Vec<u8>>>,
    /// The peers whose latest reply showed that they are in sync, with this member's state at that time.
    in_sync: Mutex<BTreeMap<NodeId, Snapshot>>,
    clocks: Mutex<BTreeMap<NodeId, clock_reading::ClockReading>>,
    /// Each storage node's `down_after` setting: how long a peer may be silent before it counts as down.
    down_after: Mutex<BTreeMap<NodeId, Duration>>,
    /// The latest epoch that this member has proposed, and its highest ballot round for it.
    highest_round: Mutex<(u64, u64)>,
    gossip_now: Notify,
    /// Peers with an exchange in progress, and whether another is queued.
    active_exchanges: Mutex<BTreeMap<NodeId, bool>>,
    /// Whether any peer has answered since the last round.
    answered: AtomicBool,
    /// Why the nodes refused a pool's gateway at its start.
    first_refusal: OnceLock<Refusal>,
    started: Duration,
}

/// What a storage node advertises about itself.
struct LocalState {
    info: PeerInfo,
    progress: Progress,
}

impl LocalState {
    /// Records the current epoch, and signs what has changed.
    fn refresh(&mut self, cluster: &Cluster) {
        let (epoch, trust) = (cluster.layout().epoch, cluster.pool().trust());
        if self.progress.epoch != epoch {
            self.progress = Progress { epoch, seq: self.progress.seq + 1, signature: None, ..self.progress };
        }
        if trust.requires_signatures() {
            self.info.signature = self.info.signature.or_else(|| trust.sign_own(&Claim::peer(&self.info)));
            self.progress.signature =
                self.progress.signature.or_else(|| trust.sign_own(&Claim::progress(&self.progress)));
        }
    }
}

impl Membership {
    pub fn new(
        cluster: Arc<Cluster>,
        local_state: Option<PeerInfo>,
        bootstrap: Vec<Peer>,
        staged: StagedChanges,
    ) -> Arc<Self> {
        let own = |info: PeerInfo| {
            let progress = Progress { incarnation: info.incarnation, ..Progress::default() };
            Mutex::new(LocalState { info, progress })
        };
        let configured = bootstrap.iter().filter_map(|peer| Some((peer.id?, peer.addr.clone()))).collect();
        Arc::new(Self {
            started: cluster.env().now(),
            cluster,
            local_state: local_state.map(own),
            bootstrap,
            configured: Mutex::new(configured),
            peers: Mutex::default(),
            forgotten: Mutex::default(),
            one_way: Mutex::default(),
            clones: Mutex::default(),
            acks: Mutex::default(),
            progress_changes: watch::Sender::default(),
            newer_incarnation: watch::Sender::default(),
            staged_digest: Mutex::new(staged_digest(&staged)),
            staged: Mutex::new(staged),
            journal: Mutex::default(),
            journal_id: OnceLock::new(),
            overlay: Mutex::default(),
            peer_digests: Mutex::default(),
            in_sync: Mutex::default(),
            clocks: Mutex::default(),
            down_after: Mutex::default(),
            highest_round: Mutex::default(),
            gossip_now: Notify::new(),
            active_exchanges: Mutex::default(),
            first_refusal: OnceLock::new(),
            answered: AtomicBool::new(false),
        })
    }

    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// The peers that this member knew at its start.
    pub fn bootstrap_peers(&self) -> &[Peer] {
        &self.bootstrap
    }

    /// Every known storage node that is not forgotten, in order of id.
    pub fn peers(&self) -> Vec<PeerInfo> {
        self.with_own(self.others())
    }

    fn with_own(&self, mut peers: Vec<PeerInfo>) -> Vec<PeerInfo> {
        peers.extend(self.local_state.as_ref().map(|local_state| local_state.lock().info.clone()));
        peers.sort_by_key(|info| info.id);
        peers
    }

    /// Stops listing and dialling a node without a role, on every member, until that node calls again.
    pub fn forget(&self, node: NodeId) {
        let counter = self.forgotten.lock().get(&node).copied().unwrap_or(0);
        self.merge_forgotten(&Forgotten::from([(node, counter | 1)]));
        self.gossip_now();
    }

    /// Whether `node` is marked as forgotten, or is not in the roster. A node with a layout role is never forgotten, because another gateway may
    /// have assigned the role concurrently.
    fn is_forgotten(&self, node: NodeId) -> bool {
        let marked = self.forgotten.lock().get(&node).is_some_and(|counter| counter % 2 == 1);
        (marked || self.cluster.pool().trust().role_of(node).is_err())
            && !self.cluster.layout().has_role(node)
    }

    fn merge_forgotten(&self, reported: &Forgotten) {
        // Forgotten marks are unsigned, so ignore them if signatures are required. Only removal from the roster then hides a node.
        if self.cluster.pool().trust().requires_signatures() {
            return;
        }
        let mut forgotten = self.forgotten.lock();
        for (node, counter) in reported {
            let known = forgotten.entry(*node).or_default();
            *known = (*known).max(*counter);
            self.journal.lock().record(Entry::Forgotten(*node, *known));
        }
        let nodes: Vec<NodeId> = forgotten.keys().copied().collect();
        drop(forgotten);
        self.update_pool(nodes);
    }

    /// Stops dialling those of `nodes` that are forgotten, and dials the others again.
    fn update_pool(&self, nodes: Vec<NodeId>) {
        for node in nodes {
            let reported = self.peers.lock().get(&node).map(|info| info.addresses.clone());
            if self.is_forgotten(node) {
                self.cluster.pool().remove(node);
                self.clocks.lock().remove(&node);
                self.cluster.releases().record_gateways(node, Vec::new());
            } else if let Some(reported) = reported {
                self.cluster.pool().set_addresses(node, self.addresses(node, &reported));
            }
        }
    }

    /// Records that `peer` started an exchange with this node. Gateways are ignored.
    pub fn record_inbound(&self, peer: NodeId) {
        if !self.peers.lock().contains_key(&peer) {
            return;
        }
        let counter = self.forgotten.lock().get(&peer).copied();
        if let Some(counter) = counter.filter(|counter| counter % 2 == 1) {
            self.merge_forgotten(&Forgotten::from([(peer, counter.saturating_add(1))]));
        }
        self.record_exchange(peer, Direction::Inbound);
    }

    /// The only direction in which connections with `peer` can be opened, if the other one fails.
    pub fn one_way(&self, peer: NodeId) -> Option<Direction> {
        self.one_way.lock().direction(peer, self.cluster.env().now())
    }

    fn record_exchange(&self, peer: NodeId, direction: Direction) {
        let Some(local_state) = &self.local_state else { return };
        if !self.is_mutual(peer) || !self.one_way.lock().record(peer, direction, self.cluster.env().now()) {
            return;
        }
        match direction {
            Direction::Inbound => tracing::warn!(
                peer = %peer.short(), address = self.cluster.pool().addresses(peer).join(", "),
                "a peer reaches this node, but this node cannot reach it: forward its RPC port, or correct its rpc_public_addr"
            ),
            Direction::Outbound => tracing::warn!(
                peer = %peer.short(), address = local_state.lock().info.addresses.join(", "),
                "this node reaches a peer, but the peer cannot reach this node: forward the RPC port, or correct rpc_public_addr"
            ),
        }
    }

    /// The last reported layout progress of each storage node, including this one.
    pub fn progress(&self) -> Acks {
        let mut acks = self.acks.lock().clone();
        // Ignore nodes that were forced into a separate cluster: their progress refers to different layouts.
        let epoch = self.cluster.layout().epoch;
        acks.retain(|_, progress| !is_forced_since(epoch, progress.epoch));
        if let Some(local_state) = &self.local_state {
            let mut local_state = local_state.lock();
            local_state.refresh(&self.cluster);
            acks.insert(local_state.info.id, local_state.progress);
        }
        acks
    }

    /// Sets this node's progress. A newly synced version is gossiped immediately, and anything else in the next round.
    pub fn set_progress(&self, synced: u64, partitions_left: u32, blocks_left: u64) {
        let Some(local_state) = &self.local_state else { return };
        let mut local_state = local_state.lock();
        let mut updated = Progress { synced, partitions_left, blocks_left, ..local_state.progress };
        if updated == local_state.progress {
            return;
        }
        updated.seq += 1;
        updated.signature = None;
        let urgent = updated.synced != local_state.progress.synced;
        local_state.progress = updated;
        drop(local_state);
        self.progress_changes.send_modify(|count| *count += 1);
        if urgent {
            self.gossip_now();
        }
    }

    /// Notifies whenever [`Membership::progress`] may have changed.
    pub fn progress_changes(&self) -> watch::Receiver<u64> {
        self.progress_changes.subscribe()
    }

    /// The time since a storage node was last heard from, or since startup if it never was. With on-demand connections, only the time since it
    /// was dialled counts.
    pub fn silent_for(&self, node: NodeId) -> Duration {
        let pool = self.cluster.pool();
        if node == pool.local_id() || pool.is_undialled(node) {
            return Duration::ZERO;
        }
        let latest = pool.peer_stats(node).last_received.max(pool.dialled_at(node)).unwrap_or(self.started);
        self.cluster.env().now().saturating_sub(latest)
    }

    /// The storage nodes of the current layout that were removed, or have been silent for `after`.
    pub fn down(&self, after: Duration) -> BTreeSet<NodeId> {
        let nodes = self.cluster.layout().storage_nodes();
        let is_removed = |node: NodeId| self.cluster.pool().trust().role_of(node).is_err();
        nodes.into_iter().filter(|node| is_removed(*node) || self.silent_for(*node) >= after).collect()
    }

    pub fn set_down_after(&self, node: NodeId, after: Duration) {
        self.down_after.lock().insert(node, after);
    }

    /// The median `down_after` of the layout's nodes. Gateways have no such setting of their own.
    pub fn down_after(&self) -> Duration {
        let (nodes, reported) = (self.cluster.layout().storage_nodes(), self.down_after.lock());
        let mut values: Vec<Duration> = nodes.iter().filter_map(|node| reported.get(node).copied()).collect();
        values.sort_unstable();
        values.get(values.len() / 2).copied().unwrap_or(Duration::MAX)
    }

    /// This node's own incarnation. `None` on a gateway.
    pub fn incarnation(&self) -> Option<u64> {
        self.local_state.as_ref().map(|local_state| local_state.lock().info.incarnation)
    }

    /// The incarnation (start counter) that peers report for this node, if they know a newer state than its own. This node was then rolled back
    /// (restored from a copy, or wiped) and may lack writes that it acknowledged. It must take a higher incarnation ([`Membership::renew`]) before
    /// it serves data.
    pub fn newer_incarnation(&self) -> Option<u64> {
        Some(*self.newer_incarnation.borrow()).filter(|incarnation| *incarnation > 0)
    }

    /// Changes whenever [`Membership::newer_incarnation`] does.
    pub fn newer_incarnations(&self) -> watch::Receiver<u64> {
        self.newer_incarnation.subscribe()
    }

    /// Switches to a new incarnation, which must be durable and higher than any that peers know.
    pub fn renew(&self, incarnation: u64) {
        let Some(local_state) = &self.local_state else { return };
        let mut local_state = local_state.lock();
        local_state.info.incarnation = incarnation;
        local_state.info.signature = None;
        local_state.progress = Progress { incarnation, ..Progress::default() };
        drop(local_state);
        self.newer_incarnation.send_modify(|latest| {
            if *latest < incarnation {
                *latest = 0;
            }
        });
        self.gossip_now();
    }

    /// The layout changes that are staged but not yet applied.
    pub fn staged(&self) -> StagedChanges {
        self.staged.lock().clone()
    }

    /// Returns `changes` without the entries that lack a required signature.
    pub fn verify_staged(&self, mut changes: StagedChanges) -> StagedChanges {
        self.cluster.pool().trust().retain_signed(&mut changes, &self.staged.lock());
        changes
    }

    /// Merges the authentic changes, and returns all that are staged.
    pub fn merge_staged(&self, other: &StagedChanges) -> StagedChanges {
        let mut staged = self.staged.lock();
        let mut other = other.clone();
        self.cluster.pool().trust().retain_signed(&mut other, &staged);
        staged.merge(&other);
        *self.staged_digest.lock() = staged_digest(&staged);
        staged.clone()
    }

    /// Starts a gossip round now, because this member or a peer has newer state.
    pub fn gossip_now(&self) {
        self.gossip_now.notify_one();
    }

    /// Merges a peer's list of storage nodes. New ones are dialled in the next round.
    fn merge_peers(&self, infos: &[PeerInfo]) {
        let trust = self.cluster.pool().trust();
        for info in infos {
            let is_authentic = || trust.is_own_claim(info.id, &Claim::peer(info), info.signature);
            if let Some(local_state) =
                self.local_state.as_ref().filter(|local_state| local_state.lock().info.id == info.id)
            {
                if local_state.lock().info.incarnation < info.incarnation && is_authentic() {
                    self.record_newer_incarnation(info.incarnation);
                }
                continue;
            }
            let mut peers = self.peers.lock();
            // An entry from before signatures were required may be false, so any signed one replaces it.
            let replaces = |known: &PeerInfo| {
                known.incarnation < info.incarnation || known.signature.is_none() && info.signature.is_some()
            };
            if peers.get(&info.id).is_none_or(replaces) && is_authentic() {
                self.cluster.pool().set_addresses(info.id, self.addresses(info.id, &info.addresses));
                trust.record_addresses(info.id, &info.addresses);
                self.cluster.releases().record_node(info);
                peers.insert(info.id, info.clone());
                self.journal.lock().record(Entry::Peer(info.clone()));
            }
        }
    }

    /// A node's advertised addresses, then its configured one. Skips addresses that this node also advertises: sites may reuse private addresses.
    fn addresses(&self, node: NodeId, reported: &[String]) -> Vec<String> {
        let configured = self.configured.lock().get(&node).cloned();
        let own =
            self.local_state.as_ref().map_or_default(|local_state| local_state.lock().info.addresses.clone());
        let advertised = reported.iter().filter(|addr| !own.contains(addr)).cloned();
        advertised.chain(configured.filter(|addr| !reported.contains(addr))).collect()
    }

    fn merge_progress(&self, reported: &Acks) {
        let mut newer = false;
        let trust = self.cluster.pool().trust();
        for (node, progress) in reported {
            let is_authentic = || trust.is_own_claim(*node, &Claim::progress(progress), progress.signature);
            if let Some(local_state) =
                self.local_state.as_ref().filter(|local_state| local_state.lock().info.id == *node)
            {
                if progress.is_newer_than(&local_state.lock().progress) && is_authentic() {
                    self.record_newer_incarnation(progress.incarnation);
                }
                continue;
            }
            let mut acks = self.acks.lock();
            let replaces = |known: &Progress| {
                progress.is_newer_than(known) || known.signature.is_none() && progress.signature.is_some()
            };
            if acks.get(node).is_none_or(replaces) && is_authentic() {
                acks.insert(*node, *progress);
                self.journal.lock().record(Entry::Progress(*node, *progress));
                newer = true;
            }
        }
        if newer {
            self.progress_changes.send_modify(|count| *count += 1);
        }
    }

    /// Stops this storage node from serving, because a peer has shown that its metadata was rolled back.
    pub fn record_rollback(&self) {
        if let Some(incarnation) = self.incarnation() {
            self.record_newer_incarnation(incarnation);
        }
    }

    fn record_newer_incarnation(&self, incarnation: u64) {
        // The node may have renewed while the report was verified. The lock also keeps it from doing so until the report is recorded.
        let local_state = self.local_state.as_ref().map(Mutex::lock);
        if local_state.as_ref().is_some_and(|local_state| local_state.info.incarnation > incarnation) {
            return;
        }
        let higher = self.newer_incarnation.send_if_modified(|latest| {
            let higher = *latest < incarnation;
            *latest = incarnation.max(*latest);
            higher
        });
        if higher {
            tracing::error!(
                incarnation,
                "other nodes know a newer state of this node, so its metadata was lost or restored from a copy; it resynchronizes its \
                 data before serving requests"
            );
        }
    }

    /// Starts the background tasks of gossip. They end with the node's other tasks.
    pub fn start(self: &Arc<Self>) {
        if !self.cluster.pool().trust().is_pool() {
            return self.start_gossip();
        }
        let this = self.clone();
        self.cluster.env().spawn("first contact", async move {
            this.make_first_contact().await;
            this.start_gossip();
        });
    }

    fn start_gossip(self: &Arc<Self>) {
        self.start_discovery();
        self.start_roster_sync();
        let this = self.clone();
        self.cluster.env().spawn("gossip", async move { this.gossip().await });
    }

    /// Exchanges with all known storage nodes concurrently. Returns whether any answered.
    #[boxed]
    pub async fn round(&self) -> bool {
        let peers = self.others();
        let rounds = peers.iter().map(|info| self.exchange_with(info.id));
        futures::future::join_all(rounds).await.into_iter().any(|ok| ok)
    }

    fn is_small(&self) -> bool {
        !self.is_sparse() && self.peers.lock().len() <= MAX_EAGER_NODES
    }

    async fn gossip(self: Arc<Self>) {
        let mut epochs = self.cluster.epochs();
        loop {
            // Retry in every round, because a wrong clock may have made a new member's invitation look expired.
            self.accept_new_members();
            for node in self.due_peers(self.plan_round()) {
                self.schedule_exchange(node);
            }
            let eager = !self.answered.swap(false, Ordering::Relaxed)
                || (self.cluster.layout().is_empty() && self.is_small())
                || self.cluster.keys().is_err()
                || self.is_pending();
            if eager {
                self.clear_in_sync();
            }
            let pause = self.jittered(if eager { EAGER_INTERVAL } else { INTERVAL });
            // The biased order starves nothing, because each branch starts a round.
            tokio::select! { biased;
                () = self.gossip_now.notified() => self.clear_in_sync(),
                _ = epochs.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
            tokio::time::sleep(GOSSIP_GAP).await;
        }
    }

    /// Starts an exchange with a peer, or queues one if another is in progress.
    fn schedule_exchange(self: &Arc<Self>, id: NodeId) {
        let mut active_exchanges = self.active_exchanges.lock();
        if let Some(is_queued) = active_exchanges.get_mut(&id) {
            *is_queued = true;
            return;
        }
        active_exchanges.insert(id, false);
        drop(active_exchanges);
        let this = self.clone();
        self.cluster.env().spawn("gossip with a peer", async move {
            loop {
                this.exchange_with(id).await;
                let mut active_exchanges = this.active_exchanges.lock();
                if active_exchanges.insert(id, false) != Some(true) {
                    active_exchanges.remove(&id);
                    return;
                }
            }
        });
    }

    fn others(&self) -> Vec<PeerInfo> {
        let mut others: Vec<PeerInfo> = self.peers.lock().values().cloned().collect();
        others.retain(|info| !self.is_forgotten(info.id));
        others
    }

    fn jittered(&self, base: Duration) -> Duration {
        let quarter = base.as_micros() as u64 / 4;
        base * 3 / 4 + Duration::from_micros(self.cluster.env().random_u64() % (2 * quarter + 1))
    }
}

fn staged_digest(staged: &StagedChanges) -> Vec<u8> {
    Hash::of(&codec::encode(staged)).0.to_vec()
}
