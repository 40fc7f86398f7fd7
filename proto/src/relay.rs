//! Blocks on thin lines: of several copies for other zones, only those cross the sender's line that somebody waits for.
//!
//! A home's uplink carries every copy of what is uploaded there. Here the nodes that make up a write quorum get a block
//! straight from the sender, as always, and one of them, in another zone, passes it on to the remaining nodes behind its
//! answer. So nothing changes in what an answer means: each node of a quorum has said itself that the block is durable
//! there. What is passed on is what nobody waits for otherwise either, if it fails, the node
//! fetches its copy later, as it does when it was down.
//!
//! The block first waits for room in the link's window, and then goes through the site with the shortest queue, so that the uplinks of all
//! other sites share the relaying. If that site cannot keep up and this link is full, the remaining nodes get only the reference.
//!
//! If a node fails, stalls, or knows no relaying yet, the remaining nodes are sent their copies directly. Without a quorum in the end, or
//! while the layout changes, the ordinary [`fanout::write_bounded`] decides. A node that was waited for in vain is chosen last for a while: a
//! thin link that is idle has round trips like any other, and small calls get through it.
//!
//! A node that is to keep nothing of a block, such as a witness, is a *standby*: it gets only the reference, unless another node fails or
//! is overdue.

use crate::body::Body;
use crate::calls::start_all;
use crate::cluster::{Cluster, NEAR};
use crate::distance::{self, OUTRUN_INTERVAL, is_detour, is_outrun, stall_timeout};
use crate::error::{RemoteCode, RpcError};
use crate::fanout::{self, FanoutError, Verdict};
use crate::fetch;
use crate::flow::Direction::Upload;
use crate::flow::window::InFlight;
use crate::late::LateCalls;
use crate::message::block::{PassBlock, PutBlock, ReferBlocks};
use crate::message::table::RowBytes;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hayloft_common::codec;
use hayloft_common::config::BlockRelay;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Share;
use hayloft_common::schema::{BlockRefRow, place_of_block};
use hayloft_common::times::CALL_DEADLINE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// `auto`: less is not worth a plan, in bytes.
const MIN_PLANNED_BYTES: usize = 64 << 10;
/// `auto`: a single block is relayed if the link needs longer than this for it.
const SLOW_BLOCK: Duration = Duration::from_millis(100);
/// The least time that the other nodes get before a standby is sent the block. Its space is scarce.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it is remembered that a node has declined to relay.
const DECLINED_FOR: Duration = Duration::from_mins(1);

/// Puts blocks, and decides how.
pub struct Relay {
    cluster: Arc<Cluster>,
    when: BlockRelay,
    late: Arc<LateCalls>,
    /// Bytes of the blocks that are being put.
    under_way: AtomicUsize,
    /// When nodes last declined to relay a block.
    declined: Mutex<BTreeMap<NodeId, Instant>>,
}

/// Who gets a block from whom.
struct Plan {
    epoch: u64,
    /// A write quorum.
    direct: Vec<NodeId>,
    /// The one of them that passes the block on. `None`: the others are standbys.
    passer: Option<NodeId>,
    others: Vec<NodeId>,
}

/// A node's answer: whether it passes the block on.
type Call = BoxFuture<'static, (NodeId, Result<bool, RpcError>)>;

/// A block's room in the link's window, if it needs any.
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

struct UnderWay<'a>(&'a AtomicUsize, usize);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Relay {
    /// `late` bounds what copies hold that nobody waits for.
    pub fn new(cluster: Arc<Cluster>, when: BlockRelay, late: Arc<LateCalls>) -> Self {
        Self { cluster, when, late, under_way: AtomicUsize::new(0), declined: Mutex::default() }
    }

    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Stores a block with its reference on a write quorum. The envelope may live on behind the answer. `put.reader` is set here.
    pub async fn put(&self, put: PutBlock, envelope: Bytes) -> Result<(), FanoutError<()>> {
        let admission = self.admit(&put.block, envelope.len()).await;
        self.put_admitted(admission, put, envelope).await
    }

    /// Waits until the link has room for a block.
    pub async fn admit(&self, block: &Hash, bytes: usize) -> Admission<'_> {
        let began = Instant::now();
        Admission {
            began,
            in_flight: distance::admit(&self.cluster, &place_of_block(block), Upload, bytes).await,
        }
    }

    pub(crate) async fn put_admitted(
        &self,
        admission: Admission<'_>,
        put: PutBlock,
        envelope: Bytes,
    ) -> Result<(), FanoutError<()>> {
        let bytes = envelope.len();
        self.under_way.fetch_add(bytes, Ordering::Relaxed);
        let _counted = UnderWay(&self.under_way, bytes);
        let place = place_of_block(&put.block);
        let put = PutBlock { reader: fetch::first_asked(&self.cluster, place), ..put };
        loop {
            if let Some(plan) = self.plan(&put, bytes)
                && self.carry_out(plan, &put, &envelope).await
            {
                break;
            }
            let (accept, late) = (|(): &()| Verdict::Accept, Some((&self.late, &put.reference)));
            match fanout::write_bounded(&self.cluster, place, put.clone(), envelope.clone(), accept, late)
                .await
            {
                Ok(_) => break,
                Err(error) if fanout::has_reconnected(&self.cluster, &error, admission.began).await => {}
                Err(error) => return Err(error),
            }
        }
        admission.delivered(bytes);
        Ok(())
    }

    /// `None`: every node gets it from here.
    fn plan(&self, put: &PutBlock, bytes: usize) -> Option<Plan> {
        let layout = self.cluster.layout();
        let partition = layout.partition_of(&place_of_block(&put.block));
        let sets = layout.write_sets(partition).ok()?;
        // While the layout changes there are two quorums to reach: rare, and not worth a plan.
        let [set] = &sets[..] else { return None };
        if layout.has_shares(partition) {
            let class = codec::decode::<BlockRefRow>(&put.reference.bytes).ok()?.class;
            let is_standby = |node: &NodeId| layout.target_share(*node, partition, class) == Share::Nothing;
            let (others, direct): (Vec<NodeId>, Vec<NodeId>) = set.iter().copied().partition(is_standby);
            if !others.is_empty() {
                let is_prompt = |node: &NodeId| {
                    let pool = self.cluster.pool();
                    pool.peer_stats(*node).connected
                        && pool.meter(*node).backlog(Upload).overdue_at().is_none()
                };
                let is_quorum = direct.len() >= self.cluster.write_quorum(set.len());
                let is_usable = is_quorum && direct.iter().all(is_prompt);
                return is_usable.then_some(Plan { epoch: layout.epoch, direct, passer: None, others });
            }
        }
        self.plan_relay(layout.epoch, set, bytes)
    }

    fn plan_relay(&self, epoch: u64, set: &[NodeId], bytes: usize) -> Option<Plan> {
        let always = match self.when {
            BlockRelay::Never => return None,
            BlockRelay::Always => true,
            BlockRelay::Auto => false,
        };
        let flow = self.cluster.pool().flow();
        let is_thin =
            flow.limits().upload.is_some() || flow.window(Upload).time_for(bytes) > Some(SLOW_BLOCK);
        // One block alone does not fill a fast link, and two remote nodes of which the quicker counts answer sooner than one.
        let is_alone = self.under_way.load(Ordering::Relaxed) <= bytes;
        if !always && (bytes < MIN_PLANNED_BYTES || is_alone && !is_thin) {
            return None;
        }
        let mut direct = set.to_vec();
        self.cluster.order(&mut direct);
        direct.sort_by_cached_key(|node| {
            let cost = distance::cost(&self.cluster, *node, set, Upload, bytes + self.handicap(*node));
            (self.cluster.preference(*node).down, cost)
        });
        let others = direct.split_off(self.cluster.write_quorum(set.len()).min(set.len()));
        let standings: Vec<_> = direct.iter().map(|node| self.cluster.preference(*node)).collect();
        if others.is_empty() || standings.iter().any(|preference| preference.down) {
            return None;
        }
        // A node behind a bridge would relay the block back to it, or through this site's link.
        let far = standings.iter().zip(&direct).position(|(s, node)| {
            s.elsewhere
                && (always || is_thin || s.round_trip >= NEAR)
                && !is_detour(&self.cluster, *node, set)
                && self.cluster.pool().bridge_to(*node).is_none_or(|bridge| flow.is_remote(bridge))
        })?;
        Some(Plan { epoch, passer: Some(direct[far]), direct, others })
    }

    /// The bytes that count as queued at `node` if it has declined to relay. Its uplink may be thin, and then another site should relay. But
    /// that site may be the one that it cannot keep up with, so the other site gets only what it takes without delaying the client.
    fn handicap(&self, node: NodeId) -> usize {
        let has_declined = self.declined.lock().get(&node).is_some_and(|at| at.elapsed() < DECLINED_FOR);
        if has_declined { self.under_way.load(Ordering::Relaxed) } else { 0 }
    }

    /// Whether `node` has stalled with a block of `bytes` that it was sent at `began`, or is far slower than another of `all`.
    fn is_overdue(&self, node: NodeId, all: &[NodeId], bytes: usize, began: Instant) -> bool {
        let moved_at = self.cluster.pool().meter(node).progress.last().map_or(began, |at| at.max(began));
        moved_at.elapsed() >= stall_timeout(&self.cluster, node, Upload, bytes)
            || is_outrun(&self.cluster, node, all, Upload, bytes, began)
    }

    /// Whether a write quorum has the block.
    async fn carry_out(&self, plan: Plan, put: &PutBlock, envelope: &Bytes) -> bool {
        let Plan { epoch, direct, passer, mut others } = plan;
        let began = Instant::now();
        let send = |node: NodeId| self.send(epoch, node, put.clone(), envelope.clone());
        let first = |node: &NodeId| {
            if Some(*node) == passer {
                self.send_on(epoch, *node, put.clone(), others.clone(), envelope.clone())
            } else {
                send(*node)
            }
        };
        let mut calls: FuturesUnordered<Call> = direct.iter().map(first).collect();
        let (mut wanted, mut passed) = (direct.len(), false);
        let all = [&direct[..], &others[..]].concat();
        let mut silent = direct;
        let mut check_at = began + if passer.is_none() { STANDBY_TIMEOUT } else { OUTRUN_INTERVAL };
        while wanted > 0 {
            // Biased: an answer that is there beats the timer; the timer can't starve, since each call ends once.
            let next = tokio::select! { biased;
                next = calls.next() => next,
                () = tokio::time::sleep_until(check_at), if !others.is_empty() => {
                    check_at = Instant::now() + OUTRUN_INTERVAL;
                    if !silent.iter().any(|node| self.is_overdue(*node, &all, envelope.len(), began)) {
                        continue;
                    }
                    for node in &silent {
                        self.cluster.suspect(*node);
                        self.cluster.pool().meter(*node).backlog(Upload).mark_overdue();
                    }
                    silent.extend(&others);
                    calls.extend(others.drain(..).map(send));
                    continue;
                }
            };
            let Some((node, answer)) = next else { return false };
            silent.retain(|other| *other != node);
            match answer {
                Ok(passes) => {
                    wanted -= 1;
                    passed |= passes;
                }
                // The ordinary way tells what that means.
                Err(error) if error.is_conflict() => return false,
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "cannot relay a block");
                    if matches!(error, RpcError::Remote { code: RemoteCode::Unsupported, .. }) {
                        // Of an earlier release: it takes blocks for itself.
                        silent.push(node);
                        calls.push(send(node));
                    }
                    silent.extend(&others);
                    calls.extend(others.drain(..).map(send));
                }
            }
        }
        match passer {
            Some(_) if passed || others.is_empty() => {}
            // Clients go first. The others fetch the block as a repair.
            Some(passer) if self.cluster.pool().flow().is_saturated() => {
                self.declined.lock().insert(passer, Instant::now());
                self.send_reference(epoch, others, &put.reference);
            }
            Some(_) => {
                silent.extend(&others);
                calls.extend(others.drain(..).map(send));
            }
            None => self.send_reference(epoch, others, &put.reference),
        }
        if !calls.is_empty() {
            let (cluster, reference) = (self.cluster.clone(), Some(put.reference.clone()));
            let late = self.late.clone().finish(cluster, calls, silent, envelope.len(), reference);
            self.cluster.env().spawn("late replicas", late);
        }
        true
    }

    /// Sends nodes the reference in the background. One that misses it gets it by table sync.
    fn send_reference(&self, epoch: u64, nodes: Vec<NodeId>, reference: &RowBytes) {
        let refer = Arc::new(ReferBlocks { references: vec![reference.clone()] });
        let calls = start_all(&self.cluster, epoch, &nodes, &refer, &Bytes::new());
        fanout::finish_in_background(&self.cluster, calls, nodes, 0, None);
    }

    fn send(&self, epoch: u64, node: NodeId, put: PutBlock, envelope: Bytes) -> Call {
        let cluster = self.cluster.clone();
        Box::pin(async move {
            let done = cluster.call_at(epoch, node, &put, Body::from(envelope), CALL_DEADLINE).await;
            (node, done.map(|_| false))
        })
    }

    fn send_on(&self, epoch: u64, node: NodeId, put: PutBlock, others: Vec<NodeId>, envelope: Bytes) -> Call {
        let (cluster, pass) = (self.cluster.clone(), PassBlock { put, others });
        Box::pin(async move {
            let done = cluster.call_at(epoch, node, &pass, Body::from(envelope), CALL_DEADLINE).await;
            (node, done.map(|(reply, _)| reply.passes))
        })
    }
}
