//! Reads that need one good answer: a block from the nearest copy, or rebuilt from two fragments.
//!
//! The nearest replica is called first, and the next one when it fails, returns corrupt data, has only a fragment, or is slow.
//!
//! A download from another site first waits for space in the WAN link's flow control window, and then uses the site with the shortest queue. Once a
//! node is sending, a second request is made only if that node stalls or another site has proved far faster. Otherwise the two downloads would only
//! compete for bandwidth.

use crate::cluster::Cluster;
use crate::error::{RemoteCode, RpcError};
use crate::message::Message;
use crate::message::block::{GetBlock, GetSlice};
use crate::message::point::GetRetainedBlock;
use crate::quorum::calls::{self, Call};
use crate::quorum::distance::{self, Cost, LAG_CHECK_INTERVAL, is_lagging, stall_timeout};
use crate::quorum::driver::{Driver, has_reconnected};
use crate::quorum::error::QuorumError;
use crate::transport::body::Body;
use crate::transport::flow_control::Direction::Download;
use crate::transport::flow_control::progress::{Progress, with_stall_timeout};
use bytes::Bytes;
use hayloft_common::fragment;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Share};
use hayloft_common::schema::placement_hash_of_block;
use hayloft_common::times::CALL_DEADLINE;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum stall in the middle of a block before another node is called. TCP needs this long to recover from several losses.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(2);
const ONLY_A_FRAGMENT: &str = "it has only one fragment of the block";

/// A valid reply, and the nodes that reported or returned a bad copy. The caller should notify those nodes.
pub struct ValidReply<T> {
    pub value: T,
    pub bad: Vec<NodeId>,
}

/// The size of a block in its stored format (its envelope).
#[derive(Clone, Copy, Debug)]
pub struct Length {
    /// The estimated size, which flow control reserves.
    pub expected: usize,
    /// The maximum size. A longer reply is an error.
    pub max: usize,
}

impl From<usize> for Length {
    fn from(max: usize) -> Self {
        Self { expected: max, max }
    }
}

/// Calls the other replicas for `placement_hash` until `check` accepts a reply. `check` receives the reply and its whole body (at most `max_body`
/// bytes).
pub async fn any<M: Message, T>(
    cluster: &Arc<Cluster>,
    placement_hash: Hash,
    message: M,
    max_body: usize,
    check: impl Fn(&M::Reply, Bytes) -> Result<T, RpcError>,
) -> Result<ValidReply<T>, QuorumError> {
    gather(cluster, (placement_hash, &[]), message, max_body.into(), OnStall::Wait, |reply, body| {
        check(reply, body).map(Some)
    })
    .await
}

/// As [`any`], for a slice of a block. Only one node may have the slice of a coded block. If that node is slow or down, this fails quickly, so
/// that the caller can rebuild the whole block instead.
pub async fn slice<T>(
    cluster: &Arc<Cluster>,
    request: GetSlice,
    max_body: usize,
    check: impl Fn(Bytes) -> Result<T, RpcError>,
) -> Result<ValidReply<T>, QuorumError> {
    let placement_hash = placement_hash_of_block(&request.block);
    gather(cluster, (placement_hash, &[]), request, max_body.into(), OnStall::Fail, |(), body| {
        check(body).map(Some)
    })
    .await
}

/// What a read does when some replicas have refused it, and the others are overdue or down.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnStall {
    Wait,
    Fail,
}

/// Fetches a block from the other replicas. `open` checks its envelope. `local_fragment` is a fragment that the
/// caller already has.
pub async fn block<T, E: Display>(
    cluster: &Arc<Cluster>,
    block: Hash,
    length: impl Into<Length>,
    local_fragment: Option<Bytes>,
    open: impl Fn(Bytes) -> Result<T, E>,
) -> Result<ValidReply<T>, QuorumError> {
    block_with_fallback(cluster, (block, &[]), length, local_fragment, open).await
}

/// As [`block()`], and finally asks the nodes in `fallback`, which are not replicas.
pub async fn block_with_fallback<T, E: Display>(
    cluster: &Arc<Cluster>,
    (block, fallback): (Hash, &[NodeId]),
    length: impl Into<Length>,
    local_fragment: Option<Bytes>,
    open: impl Fn(Bytes) -> Result<T, E>,
) -> Result<ValidReply<T>, QuorumError> {
    let place = (placement_hash_of_block(&block), fallback);
    gather(
        cluster,
        place,
        GetBlock { block },
        length.into(),
        OnStall::Wait,
        assembler(block, local_fragment, open),
    )
    .await
}

/// As [`block_with_fallback`], for a block that may be left only in recovery points.
pub async fn retained_block<T, E: Display>(
    cluster: &Arc<Cluster>,
    (block, fallback): (Hash, &[NodeId]),
    max: usize,
    open: impl Fn(Bytes) -> Result<T, E>,
) -> Result<T, QuorumError> {
    let (place, check) = ((placement_hash_of_block(&block), fallback), assembler(block, None, open));
    Ok(gather(cluster, place, GetRetainedBlock { block }, max.into(), OnStall::Wait, check).await?.value)
}

/// A check for [`gather`] that accepts a whole block, or two fragments.
fn assembler<T, E: Display>(
    block: Hash,
    local_fragment: Option<Bytes>,
    open: impl Fn(Bytes) -> Result<T, E>,
) -> impl FnMut(&(), Bytes) -> Result<Option<T>, RpcError> {
    let mut fragments: Vec<Bytes> = local_fragment.into_iter().collect();
    move |(): &(), body: Bytes| {
        if fragment::index_of(&body).is_none() {
            return open(body).map(Some).map_err(corrupt);
        }
        let rebuilt = fragments.iter().find_map(|other| fragment::rebuild(other, &body, &block).ok());
        if let Some(envelope) = rebuilt {
            return open(envelope).map(Some).map_err(corrupt);
        }
        fragment::check(&body, &block).map_err(corrupt)?;
        if !fragments.contains(&body) {
            fragments.push(body);
        }
        Ok(None)
    }
}

fn corrupt(error: impl Display) -> RpcError {
    RpcError::remote(RemoteCode::Corrupt, error.to_string())
}

/// Calls replicas until `check` returns a value. It returns `None` for a valid reply that is insufficient on its own.
async fn gather<M: Message, T>(
    cluster: &Arc<Cluster>,
    (placement_hash, fallback): (Hash, &[NodeId]),
    message: M,
    length: Length,
    on_stall: OnStall,
    mut check: impl FnMut(&M::Reply, Bytes) -> Result<Option<T>, RpcError>,
) -> Result<ValidReply<T>, QuorumError> {
    let (message, began, mut received) = (Arc::new(message), Instant::now(), 0);
    let in_flight = distance::admit(cluster, &placement_hash, Download, length.expected).await;
    let mut check = |reply: &M::Reply, body: Bytes| {
        received += body.len();
        check(reply, body)
    };
    let found = loop {
        match call_replicas(cluster, (placement_hash, fallback), &message, length, on_stall, &mut check).await
        {
            Err(error) if on_stall == OnStall::Wait && has_reconnected(cluster, &error, began).await => {}
            found => break found?,
        }
    };
    if let Some(in_flight) = in_flight {
        in_flight.delivered(received);
    }
    Ok(found)
}

async fn call_replicas<M: Message, T>(
    cluster: &Arc<Cluster>,
    (placement_hash, fallback): (Hash, &[NodeId]),
    message: &Arc<M>,
    length: Length,
    on_stall: OnStall,
    check: &mut impl FnMut(&M::Reply, Bytes) -> Result<Option<T>, RpcError>,
) -> Result<ValidReply<T>, QuorumError> {
    let mut driver = Driver::for_read(cluster);
    loop {
        let mut attempt = driver.attempt();
        let layout = attempt.layout().clone();
        let mut untried = candidates(cluster, &layout, placement_hash).ok_or(QuorumError::NoLayout)?;
        untried.splice(..0, fallback.iter().copied());
        untried.retain(|node| *node != cluster.pool().local_id());
        let (mut pending_calls, mut bad, mut needs_another) = (Vec::<PendingCall>::new(), Vec::new(), true);
        let mut may_fail = false;
        while !attempt.is_obsolete() {
            if (std::mem::take(&mut needs_another) || pending_calls.is_empty())
                && let Some(node) =
                    take_best(cluster, &layout, &placement_hash, &mut untried, length.expected)
            {
                let request = PendingCall { node, at: Instant::now(), head_received: Arc::default() };
                let call = calls::unicast(cluster, layout.epoch, node, message);
                attempt.add(node, with_body(cluster, &request, call, length));
                pending_calls.push(request);
            }
            if pending_calls.is_empty() {
                break;
            }
            let overdue = async {
                if untried.is_empty() && !may_fail {
                    std::future::pending::<()>().await;
                }
                until_overdue(cluster, &pending_calls, &untried, length.expected).await;
            };
            let Some((node, result)) = attempt.next_before(overdue).await else {
                attempt.pending().for_each(|node| cluster.suspect(node));
                if untried.is_empty() {
                    break;
                }
                needs_another = true;
                continue;
            };
            may_fail |= on_stall == OnStall::Fail && matches!(result, Err(RpcError::Remote { .. }));
            pending_calls.retain(|request| request.node != node);
            match result.map(|(reply, body)| check(&reply, body)) {
                Ok(Ok(Some(value))) => return Ok(ValidReply { value, bad }),
                Ok(Ok(None)) => {
                    attempt.reject(node, RpcError::remote(RemoteCode::NotFound, ONLY_A_FRAGMENT));
                    order_by_hash(cluster, &placement_hash, &mut untried);
                    // Call another node unless one has begun to reply, so that the second fragment does not depend on a slow node alone.
                    needs_another =
                        pending_calls.iter().all(|request| request.head_received.last().is_none());
                }
                Ok(Err(invalid)) => {
                    bad.extend(needs_repair(&layout, &placement_hash, node, &invalid).then_some(node));
                    attempt.reject(node, invalid);
                }
                Err(error) => bad.extend(needs_repair(&layout, &placement_hash, node, error).then_some(node)),
            }
        }
        if may_fail && !attempt.is_obsolete() {
            return Err(attempt.no_quorum(1));
        }
        driver.retry(attempt, 1).await?;
    }
}

/// Takes the last of `untried`, unless a node that is as likely to have the block has a shorter queue.
fn take_best(
    cluster: &Cluster,
    layout: &ActiveLayout,
    placement_hash: &Hash,
    untried: &mut Vec<NodeId>,
    bytes: usize,
) -> Option<NodeId> {
    let cost = |node: &NodeId, choices: &[NodeId]| distance::cost(cluster, *node, choices, Download, bytes);
    if cost(untried.last()?, untried) != Cost::default() {
        let choices = untried.clone();
        let readers = layout.read_set(layout.partition_of(placement_hash)).unwrap_or_default();
        untried.sort_by_cached_key(|node| {
            let may_lack_block = !readers.contains(node) || layout.read_layout().is_witness(*node);
            std::cmp::Reverse((may_lack_block, cluster.preference(*node).down, cost(node, &choices)))
        });
    }
    untried.pop()
}

/// Whether `error` shows that `node` has a bad copy, or lacks one that it should have.
fn needs_repair(layout: &ActiveLayout, placement_hash: &Hash, node: NodeId, error: &RpcError) -> bool {
    let may_lack = layout.minimum_share(node, layout.partition_of(placement_hash)) == Share::Nothing
        && matches!(error, RpcError::Remote { code: RemoteCode::NotFound, .. });
    error.is_bad_copy() && !may_lack
}

/// A call in flight.
struct PendingCall {
    node: NodeId,
    at: Instant,
    /// When the head of its reply arrived.
    head_received: Arc<Progress>,
}

impl PendingCall {
    /// When this call becomes overdue. Before the reply's header arrives, progress on other blocks does not count, since this block's disk may
    /// hang. The header is otherwise delayed only by the socket's queue, which the stall timeout covers.
    fn overdue_at(&self, cluster: &Cluster, bytes: usize) -> Instant {
        let pool = cluster.pool();
        let meter = pool.meter(self.node);
        let timeout = stall_timeout(cluster, self.node, Download, bytes);
        if let Some(head_received) = self.head_received.last() {
            return meter.progress.last().unwrap_or(head_received) + timeout.max(MIN_STALL_TIMEOUT);
        }
        let is_unmeasured = meter.backlog(Download).time_for(bytes).is_none();
        let progress = meter.progress.last().filter(|_| is_unmeasured && pool.flow().is_remote(self.node));
        progress.map_or(self.at, |at| at.clamp(self.at, self.at + CALL_DEADLINE)) + timeout
    }

    fn is_lagging(&self, cluster: &Cluster, others: &[NodeId], bytes: usize) -> bool {
        cluster.pool().flow().is_remote(self.node)
            && is_lagging(cluster, self.node, others, Download, bytes, self.at)
    }
}

/// Completes when each call is overdue, or lags far behind one of `others`. A lagging site is then asked last for a while.
async fn until_overdue(cluster: &Cluster, pending_calls: &[PendingCall], others: &[NodeId], bytes: usize) {
    let is_lagging = |request: &&PendingCall| request.is_lagging(cluster, others, bytes);
    let not_lagging = || pending_calls.iter().filter(|request| !is_lagging(request));
    while let Some(at) = not_lagging().map(|request| request.overdue_at(cluster, bytes)).max()
        && at > Instant::now()
    {
        tokio::time::sleep_until(at.min(Instant::now() + LAG_CHECK_INTERVAL)).await;
    }
    for request in pending_calls.iter().filter(is_lagging) {
        cluster.pool().meter(request.node).backlog(Download).mark_overdue();
    }
}

/// Orders the nodes that are up by a per-block hash instead of by distance, best last, so that a download uses all their uplinks.
fn order_by_hash(cluster: &Cluster, placement_hash: &Hash, nodes: &mut [NodeId]) {
    nodes.sort_by_cached_key(|node| {
        (!cluster.preference(*node).down, Hash::of(&[node.0, placement_hash.0].concat()))
    });
}

/// Awaits a call and then its reply's whole body, and counts it in the node's backlog meanwhile.
fn with_body<R: Send + 'static>(
    cluster: &Cluster,
    request: &PendingCall,
    call: impl Future<Output = Result<(R, Body), RpcError>> + Send + 'static,
    length: Length,
) -> Call<(R, Bytes)> {
    let node = request.node;
    let (meter, head_received) = (cluster.pool().meter(node), request.head_received.clone());
    let queued = meter.backlog(Download).add(length.expected);
    Box::pin(async move {
        let result = call.await;
        let receive = async {
            let (reply, body) = result?;
            head_received.touch();
            let body =
                with_stall_timeout(CALL_DEADLINE, || meter.progress.last(), body.collect(length.max)).await;
            let body = body.ok_or(RpcError::Timeout)??;
            queued.arrived(body.len());
            Ok((reply, body))
        };
        (node, receive.await)
    })
}

/// The node that is asked first for the block with this `placement_hash`.
pub fn preferred_node(cluster: &Cluster, placement_hash: Hash) -> Option<NodeId> {
    candidates(cluster, &cluster.layout(), placement_hash)?.pop()
}

/// As [`preferred_node`], on a storage node that repairs its own copy.
pub fn preferred_peer(cluster: &Cluster, placement_hash: Hash) -> Option<NodeId> {
    candidates(cluster, &cluster.layout(), placement_hash)?
        .into_iter()
        .rfind(|node| *node != cluster.pool().local_id())
}

/// The nodes that may hold a copy, best last: the read set, then the nodes that a layout change adds, then a witness. `None` while
/// there is no layout.
fn candidates(cluster: &Cluster, layout: &ActiveLayout, placement_hash: Hash) -> Option<Vec<NodeId>> {
    let partition = layout.partition_of(&placement_hash);
    let mut nodes = layout.read_set(partition).ok()?;
    cluster.order_for(&placement_hash, &mut nodes);
    let others = layout.write_sets(partition).ok()?.into_iter().flatten();
    let mut added_nodes: Vec<NodeId> = others.filter(|node| !nodes.contains(node)).collect();
    added_nodes.sort();
    added_nodes.dedup();
    cluster.order_for(&placement_hash, &mut added_nodes);
    nodes.extend(added_nodes);
    nodes.sort_by_key(|node| layout.read_layout().is_witness(*node));
    nodes.reverse();
    Some(nodes)
}
