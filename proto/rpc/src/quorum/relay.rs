//! Block writes on slow uplinks: only the copies that a write quorum needs cross the sender's link.
//!
//! The nodes of a write quorum get a block directly from the sender. One of them, in another zone, *relays* it to the remaining nodes after
//! its reply. An acknowledgement therefore means the same as without relaying: each node of a quorum has said that the block is durable
//! there. If relaying fails, the remaining node fetches its copy later, as after an outage.
//!
//! The block first waits for space in the uplink's flow control window, and then goes through the site with the shortest queue, which spreads
//! relaying over the uplinks of all other sites. If that site cannot keep up and this link is full, the remaining nodes get only the reference.
//!
//! If a node fails, stalls, or does not support relaying, the remaining nodes are sent their copies directly. If that yields no quorum, or
//! while the layout changes, the write falls back to [`write_block`]. A node that has stalled is chosen last for a while, because the round-trip
//! time of an idle link does not show that it is slow.
//!
//! A node that is assigned neither a copy nor a fragment of a block, such as a witness (a tie-breaker node), is a *standby*: it gets only the
//! reference, unless another node fails or is overdue.

use crate::cluster::Cluster;
use crate::message::block::{PassBlock, PutBlock, ReferBlocks};
use crate::message::table::RowBytes;
use crate::quorum::calls::{self, Call};
use crate::quorum::direct_links::DirectLinks;
use crate::quorum::distance::{self, LAG_CHECK_INTERVAL, is_lagging, stall_timeout};
use crate::quorum::driver::has_reconnected;
use crate::quorum::error::QuorumError;
use crate::quorum::fetch;
use crate::quorum::stragglers::{self, Stragglers};
use crate::quorum::writes::write_block;
use crate::transport::body::Body;
use crate::transport::flow_control::Direction::Upload;
use crate::transport::flow_control::window::InFlight;
use crate::transport::peer_stats::NEAR_RTT;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::codec;
use hayloft_common::config::BlockRelay;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Share;
use hayloft_common::schema::{BlockRefRow, placement_hash_of_block};
use hayloft_common::times::CALL_DEADLINE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// With `auto`, smaller blocks are not relayed.
const MIN_RELAY_BYTES: usize = 64 << 10;
/// With `auto`, a block is relayed even without concurrent writes if uploading it takes longer than this.
const SLOW_UPLOAD_THRESHOLD: Duration = Duration::from_millis(100);
/// The minimum time that the other nodes get before a standby is sent the block, because a standby has little space.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node is penalized after it declines to relay.
const DECLINE_PENALTY_TTL: Duration = Duration::from_mins(1);

/// Writes blocks, directly or through a relaying node.
pub struct Relay {
    cluster: Arc<Cluster>,
    mode: BlockRelay,
    stragglers: Arc<Stragglers>,
    /// Bytes of the blocks that are being put.
    in_progress: AtomicUsize,
    /// When nodes last declined to relay a block.
    declined: Mutex<BTreeMap<NodeId, Instant>>,
    direct_links: DirectLinks,
}

/// How a block reaches each replica.
struct Plan {
    epoch: u64,
    /// A write quorum.
    direct: Vec<NodeId>,
    /// The node in `direct` that relays the block. `None` if the nodes in `others` are standbys.
    relayer: Option<NodeId>,
    others: Vec<NodeId>,
}

/// A call that stores a block. Resolves to true if the node will also relay it.
type BlockCall = Call<bool>;

/// A block's reservation in the uplink's flow control window, if the block crosses the uplink.
pub struct Admission<'a> {
    began: Instant,
    in_flight: Option<InFlight<'a>>,
}

impl Admission<'_> {
    /// The block has been stored.
    pub fn delivered(self, bytes: usize) {
        if let Some(in_flight) = self.in_flight {
            in_flight.delivered(bytes);
        }
    }
}

struct InProgress<'a>(&'a AtomicUsize, usize);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Relay {
    /// `stragglers` limits the memory of copies beyond the quorum.
    pub fn new(cluster: Arc<Cluster>, mode: BlockRelay, stragglers: Arc<Stragglers>) -> Self {
        Self {
            cluster,
            mode,
            stragglers,
            in_progress: AtomicUsize::new(0),
            declined: Mutex::default(),
            direct_links: DirectLinks::default(),
        }
    }

    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Stores a block with its reference on a write quorum. Stragglers may still hold the envelope afterwards. `put.reader` is set here.
    pub async fn put(&self, put: PutBlock, envelope: Bytes) -> Result<(), QuorumError<()>> {
        let admission = self.admit(&put.block, envelope.len()).await;
        self.put_admitted(admission, put, envelope).await
    }

    /// Waits until the link has space for a block.
    pub async fn admit(&self, block: &Hash, bytes: usize) -> Admission<'_> {
        let began = Instant::now();
        let in_flight = distance::admit(&self.cluster, &placement_hash_of_block(block), Upload, bytes).await;
        Admission { began, in_flight }
    }

    pub(crate) async fn put_admitted(
        &self,
        admission: Admission<'_>,
        put: PutBlock,
        envelope: Bytes,
    ) -> Result<(), QuorumError<()>> {
        let bytes = envelope.len();
        self.in_progress.fetch_add(bytes, Ordering::Relaxed);
        let _counted = InProgress(&self.in_progress, bytes);
        let placement_hash = placement_hash_of_block(&put.block);
        let put = PutBlock { reader: fetch::preferred_node(&self.cluster, placement_hash), ..put };
        loop {
            if let Some(plan) = self.plan(&put, bytes)
                && self.execute(plan, &put, &envelope).await
            {
                break;
            }
            let (message, body) = (put.clone(), envelope.clone());
            match write_block(&self.cluster, placement_hash, message, body, &self.stragglers, &put.reference)
                .await
            {
                Ok(()) => break,
                Err(error) if has_reconnected(&self.cluster, &error, admission.began).await => {}
                Err(error) => return Err(error),
            }
        }
        admission.delivered(bytes);
        Ok(())
    }

    /// Chooses which nodes get the block directly, and which of them relays it. `None` if every node should get it directly.
    fn plan(&self, put: &PutBlock, bytes: usize) -> Option<Plan> {
        let layout = self.cluster.layout();
        let partition = layout.partition_of(&placement_hash_of_block(&put.block));
        let sets = layout.write_sets(partition).ok()?;
        // A layout change needs two quorums. That is too rare to be worth optimizing.
        let [set] = &sets[..] else { return None };
        if layout.has_shares(partition) {
            let class = codec::decode::<BlockRefRow>(&put.reference.bytes).ok()?.class;
            let is_standby = |node: &NodeId| layout.target_share(*node, partition, class) == Share::Nothing;
            let (others, direct): (Vec<NodeId>, Vec<NodeId>) = set.iter().copied().partition(is_standby);
            if !others.is_empty() {
                let is_responsive = |node: &NodeId| {
                    let pool = self.cluster.pool();
                    pool.peer_stats(*node).connected
                        && pool.meter(*node).backlog(Upload).overdue_at().is_none()
                };
                let is_quorum = direct.len() >= self.cluster.write_quorum(set.len());
                let is_usable = is_quorum && direct.iter().all(is_responsive);
                return is_usable.then_some(Plan { epoch: layout.epoch, direct, relayer: None, others });
            }
        }
        self.plan_relay(layout.epoch, set, bytes)
    }

    fn plan_relay(&self, epoch: u64, set: &[NodeId], bytes: usize) -> Option<Plan> {
        let always = match self.mode {
            BlockRelay::Never => return None,
            BlockRelay::Always => true,
            BlockRelay::Auto => false,
        };
        let flow = self.cluster.pool().flow();
        let is_slow_link = flow.limits().upload.is_some()
            || flow.window(Upload).time_for(bytes) > Some(SLOW_UPLOAD_THRESHOLD);
        // A single block does not saturate a fast link, and the faster of two remote nodes replies sooner than one chosen in advance.
        let is_only_upload = self.in_progress.load(Ordering::Relaxed) <= bytes;
        if !always && (bytes < MIN_RELAY_BYTES || is_only_upload && !is_slow_link) {
            return None;
        }
        let mut direct = set.to_vec();
        self.cluster.order(&mut direct);
        direct.sort_by_cached_key(|node| {
            let cost = distance::cost(&self.cluster, *node, set, Upload, bytes + self.decline_penalty(*node));
            (self.cluster.preference(*node).down, cost)
        });
        let others = direct.split_off(self.cluster.write_quorum(set.len()).min(set.len()));
        let preferences: Vec<_> = direct.iter().map(|node| self.cluster.preference(*node)).collect();
        // A node at this site costs no uplink, so it gets its copy directly even if it was overdue. That also shows when it has recovered.
        let is_local = |node: &NodeId| !flow.is_remote(*node) && !self.cluster.preference(*node).down;
        if others.is_empty()
            || others.iter().any(is_local)
            || preferences.iter().any(|preference| preference.down)
        {
            return None;
        }
        let relayer_index = preferences.iter().zip(&direct).position(|(preference, node)| {
            flow.is_remote(*node)
                && (always || is_slow_link || preference.round_trip >= NEAR_RTT)
                && self.has_own_route(*node, set, &others)
        })?;
        Some(Plan { epoch, relayer: Some(direct[relayer_index]), direct, others })
    }

    /// Whether the copies that `node` relays to `others` would avoid this site's link, and that of any bridge in `set`.
    fn has_own_route(&self, node: NodeId, set: &[NodeId], others: &[NodeId]) -> bool {
        let pool = self.cluster.pool();
        let Some(bridge) = pool.bridge_to(node) else { return true };
        let is_remote = pool.flow().is_remote(bridge);
        if is_remote && !set.contains(&bridge) {
            return true;
        }
        let has_crossed_replica = is_remote && !pool.is_punched(node);
        !has_crossed_replica && self.direct_links.exist(&self.cluster, node, others)
    }

    /// Extra bytes added to the queue estimate of a node that recently declined to relay, because its uplink may be slow. This shifts relaying to
    /// another site. The penalty is bounded because that site may be the bottleneck, and should get only as many blocks as it can accept without
    /// delaying the client.
    fn decline_penalty(&self, node: NodeId) -> usize {
        let has_declined =
            self.declined.lock().get(&node).is_some_and(|at| at.elapsed() < DECLINE_PENALTY_TTL);
        if has_declined { self.in_progress.load(Ordering::Relaxed) } else { 0 }
    }

    /// Whether the block upload to `node` has stalled, or is far slower than an upload to another replica would be.
    fn is_overdue(&self, node: NodeId, all: &[NodeId], bytes: usize, began: Instant) -> bool {
        let last_progress_at =
            self.cluster.pool().meter(node).progress.last().map_or(began, |at| at.max(began));
        last_progress_at.elapsed() >= stall_timeout(&self.cluster, node, Upload, bytes)
            || is_lagging(&self.cluster, node, all, Upload, bytes, began)
    }

    /// Sends the block as planned. Returns whether a write quorum has stored it.
    async fn execute(&self, plan: Plan, put: &PutBlock, envelope: &Bytes) -> bool {
        let Plan { epoch, direct, relayer, mut others } = plan;
        let began = Instant::now();
        let send = |node: NodeId| self.send(epoch, node, put.clone(), envelope.clone());
        let initial_call = |node: &NodeId| {
            if Some(*node) == relayer {
                let request = PassBlock { put: put.clone(), others: others.clone() };
                self.send_for_relay(epoch, *node, request, envelope.clone())
            } else {
                send(*node)
            }
        };
        let mut calls: FuturesUnordered<BlockCall> = direct.iter().map(initial_call).collect();
        let (mut acks_needed, mut is_relayed) = (direct.len(), false);
        let all = [&direct[..], &others[..]].concat();
        let mut pending = direct;
        let mut check_at = began + if relayer.is_none() { STANDBY_TIMEOUT } else { LAG_CHECK_INTERVAL };
        while acks_needed > 0 {
            // Biased, so that a ready reply wins over the timer. The timer cannot starve, because each call ends once.
            let next = tokio::select! { biased;
                next = calls.next() => next,
                () = tokio::time::sleep_until(check_at), if !others.is_empty() => {
                    check_at = Instant::now() + LAG_CHECK_INTERVAL;
                    if !pending.iter().any(|node| self.is_overdue(*node, &all, envelope.len(), began)) {
                        continue;
                    }
                    for node in &pending {
                        self.cluster.suspect(*node);
                        self.cluster.pool().meter(*node).backlog(Upload).mark_overdue();
                    }
                    pending.extend(&others);
                    calls.extend(others.drain(..).map(send));
                    continue;
                }
            };
            let Some((node, result)) = next else { return false };
            pending.retain(|other| *other != node);
            match result {
                Ok(will_relay) => {
                    acks_needed -= 1;
                    is_relayed |= will_relay;
                }
                // Fall back to `write_block`, which reports the conflict.
                Err(error) if error.is_conflict() => return false,
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "cannot relay a block");
                    pending.extend(&others);
                    calls.extend(others.drain(..).map(send));
                }
            }
        }
        match relayer {
            Some(_) if is_relayed || others.is_empty() => {}
            // Client traffic has priority, so the other nodes fetch the block later by repair.
            Some(relayer) if self.cluster.pool().flow().is_saturated() => {
                self.declined.lock().insert(relayer, Instant::now());
                self.send_reference(epoch, others, &put.reference);
            }
            Some(_) => {
                pending.extend(&others);
                calls.extend(others.drain(..).map(send));
            }
            None => self.send_reference(epoch, others, &put.reference),
        }
        self.stragglers.detach(&self.cluster, calls, pending, envelope.len(), Some(&put.reference));
        true
    }

    /// Sends nodes the reference in the background. A node that misses the message catches up by anti-entropy.
    fn send_reference(&self, epoch: u64, nodes: Vec<NodeId>, reference: &RowBytes) {
        let refer = Arc::new(ReferBlocks { references: vec![reference.clone()] });
        let call = calls::broadcast(&self.cluster, epoch, &refer, &Bytes::new());
        stragglers::detach(&self.cluster, nodes.into_iter().map(call).collect());
    }

    fn send(&self, epoch: u64, node: NodeId, put: PutBlock, envelope: Bytes) -> BlockCall {
        let cluster = self.cluster.clone();
        Box::pin(async move {
            let done = cluster.call_at(epoch, node, &put, Body::from(envelope), CALL_DEADLINE).await;
            (node, done.map(|_| false))
        })
    }

    fn send_for_relay(&self, epoch: u64, node: NodeId, request: PassBlock, envelope: Bytes) -> BlockCall {
        let cluster = self.cluster.clone();
        Box::pin(async move {
            let done = cluster.call_at(epoch, node, &request, Body::from(envelope), CALL_DEADLINE).await;
            (node, done.map(|(reply, _)| reply.passes))
        })
    }
}
