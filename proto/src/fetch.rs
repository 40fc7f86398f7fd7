//! Reads that need one good answer: a block from the nearest copy, or rebuilt from two fragments.
//!
//! The nearest replica is called first, and the next one when it fails, returns corrupt data, has only a fragment, or is slow. Layout changes
//! are followed as in [`crate::fanout`].
//!
//! Time that a block waits behind earlier blocks from the same node does not count as slow: a duplicate would only take their bandwidth.

use crate::calls::{Call, start};
use crate::cluster::Cluster;
use crate::error::{RemoteCode, RpcError};
use crate::fanout::{FanoutError, MAX_EPOCH_RETRIES, Moves, hedge_delay};
use crate::message::Message;
use crate::message::block::GetBlock;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hayloft_common::fragment;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Share};
use hayloft_common::schema::place_of_block;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

/// The least wait for a second fragment before a third is requested. It crosses an uplink that is usually busy with the same download, and
/// a duplicate would halve the rate.
const FRAGMENT_HEDGE: Duration = Duration::from_secs(2);
const ONLY_A_FRAGMENT: &str = "it has only one fragment of the block";

/// A valid reply, and the nodes that reported or returned a bad copy. The caller should notify those nodes.
pub struct GoodReply<T> {
    pub value: T,
    pub bad: Vec<NodeId>,
}

/// Calls the other replicas of `place` until `check` accepts a reply. `check` receives the reply and its whole body (at most `max_body`
/// bytes).
pub async fn any<M: Message, T>(
    cluster: &Arc<Cluster>,
    place: Hash,
    message: M,
    max_body: usize,
    check: impl Fn(&M::Reply, Bytes) -> Result<T, RpcError>,
) -> Result<GoodReply<T>, FanoutError> {
    gather(cluster, place, message, max_body, |reply, body| check(reply, body).map(Some)).await
}

/// Fetches a block from the other replicas. `open` checks its envelope, which has at most `max_body` bytes. `own` is a fragment that the
/// caller already has.
pub async fn block<T, E: Display>(
    cluster: &Arc<Cluster>,
    block: Hash,
    max_body: usize,
    own: Option<Bytes>,
    open: impl Fn(Bytes) -> Result<T, E>,
) -> Result<GoodReply<T>, FanoutError> {
    let mut fragments: Vec<Bytes> = own.into_iter().collect();
    let check = |(): &(), body: Bytes| {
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
    };
    gather(cluster, place_of_block(&block), GetBlock { block }, max_body, check).await
}

fn corrupt(error: impl Display) -> RpcError {
    RpcError::remote(RemoteCode::Corrupt, error.to_string())
}

/// Calls replicas until `check` returns a value. It returns `None` for a reply that is good, but not enough.
async fn gather<M: Message, T>(
    cluster: &Arc<Cluster>,
    place: Hash,
    message: M,
    max_body: usize,
    mut check: impl FnMut(&M::Reply, Bytes) -> Result<Option<T>, RpcError>,
) -> Result<GoodReply<T>, FanoutError> {
    let (message, began) = (Arc::new(message), cluster.env().now());
    for tries in 1..=MAX_EPOCH_RETRIES {
        let layout = cluster.layout();
        let mut waiting = candidates(cluster, &layout, place).ok_or(FanoutError::NoLayout)?;
        waiting.retain(|node| *node != cluster.pool().local_id());
        let mut calls: FuturesUnordered<BoxFuture<'static, Collected<M::Reply>>> = FuturesUnordered::new();
        let (mut asked, mut bad, mut errors) = (Vec::new(), Vec::new(), Vec::<(NodeId, RpcError)>::new());
        let (mut moves, mut least_wait) = (Moves::default(), Duration::ZERO);
        let call = |node| collect(start(cluster, layout.epoch, node, &message, None), max_body);
        loop {
            if calls.is_empty() {
                let Some(node) = waiting.pop() else { break };
                asked.push(node);
                calls.push(call(node));
            }
            let hedge_delay = hedge_delay(cluster, &asked, M::CLASS).max(least_wait);
            // Biased, so that a ready result wins over the timer. The timer cannot starve, because any result ends the wait.
            let next = tokio::select! { biased;
                next = calls.next() => next,
                () = until_overdue(cluster, asked.last().copied(), began, hedge_delay), if !waiting.is_empty() => {
                    if let Some(node) = waiting.pop() {
                        let is_silent = |node: &&NodeId| errors.iter().all(|(other, _)| other != *node);
                        asked.iter().filter(is_silent).for_each(|node| cluster.suspect(*node));
                        asked.push(node);
                        calls.push(call(node));
                    }
                    continue;
                }
            };
            let Some((node, result)) = next else { continue };
            if result.as_ref().is_ok_and(|(_, body)| !body.is_empty()) {
                cluster.pool().block_arrived(node, began);
            }
            match result.and_then(|(reply, body)| check(&reply, body)) {
                Ok(Some(value)) => return Ok(GoodReply { value, bad }),
                Ok(None) => {
                    errors.push((node, RpcError::remote(RemoteCode::NotFound, ONLY_A_FRAGMENT)));
                    least_wait = FRAGMENT_HEDGE;
                    spread(cluster, &place, &mut waiting);
                    // A slow node that was asked earlier must not be the only hope for the second fragment.
                    if let Some(node) = waiting.pop() {
                        asked.push(node);
                        calls.push(call(node));
                    }
                }
                Err(error) => {
                    moves.note(cluster, node, &error).await;
                    if needs_repair(&layout, &place, node, &error) {
                        bad.push(node);
                    }
                    errors.push((node, error));
                    if moves.newer {
                        break;
                    }
                }
            }
        }
        if !moves.again(tries).await {
            return Err(FanoutError::NoQuorum { wanted: 1, answered: 0, errors });
        }
    }
    Err(FanoutError::LayoutMoving)
}

/// Whether `error` shows that `node` has a bad copy, or lacks one that it should have.
fn needs_repair(layout: &ActiveLayout, place: &Hash, node: NodeId, error: &RpcError) -> bool {
    let may_lack = layout.minimum_share(node, layout.partition_of(place)) == Share::Nothing
        && matches!(error, RpcError::Remote { code: RemoteCode::NotFound, .. });
    error.is_bad_copy() && !may_lack
}

/// Completes when `delay` has passed since the call, and since `node` last delivered a block that was requested no later than `requested`.
/// Later requests do not count, so a block that hangs on one disk is hedged while the node's other disks deliver.
async fn until_overdue(cluster: &Cluster, node: Option<NodeId>, requested: Duration, delay: Duration) {
    let (mut wait, mut seen) = (delay, None);
    while !wait.is_zero() {
        tokio::time::sleep(wait).await;
        let arrival = node.and_then(|node| cluster.pool().last_arrival(node, requested));
        let Some(at) = arrival.filter(|at| Some(*at) != seen) else { return };
        seen = arrival;
        wait = (at + delay).saturating_sub(cluster.env().now());
    }
}

/// Orders the nodes that are up by the block instead of by distance, best last, so that a download uses all their uplinks.
fn spread(cluster: &Cluster, place: &Hash, nodes: &mut [NodeId]) {
    nodes.sort_by_cached_key(|node| (!cluster.preference(*node).down, Hash::of(&[node.0, place.0].concat())));
}

type Collected<R> = (NodeId, Result<(R, Bytes), RpcError>);

/// Awaits a call and then its reply's whole body.
fn collect<R: Send + 'static>(call: Call<R>, max_body: usize) -> BoxFuture<'static, Collected<R>> {
    Box::pin(async move {
        let (node, result) = call.await;
        let result = match result {
            Ok((reply, body)) => body.collect(max_body).await.map(|b| (reply, b)).map_err(RpcError::from),
            Err(error) => Err(error),
        };
        (node, result)
    })
}

/// The node that is asked first for the block at `place`.
pub fn first_asked(cluster: &Cluster, place: Hash) -> Option<NodeId> {
    candidates(cluster, &cluster.layout(), place)?.pop()
}

/// As [`first_asked`], on a storage node that repairs its own copy.
pub fn first_other(cluster: &Cluster, place: Hash) -> Option<NodeId> {
    candidates(cluster, &cluster.layout(), place)?
        .into_iter()
        .rfind(|node| *node != cluster.pool().local_id())
}

/// The nodes that may hold a copy, best last: the read set, then the nodes that a layout change adds, then a witness. `None` while
/// there is no layout.
fn candidates(cluster: &Cluster, layout: &ActiveLayout, place: Hash) -> Option<Vec<NodeId>> {
    let partition = layout.partition_of(&place);
    let mut nodes = layout.read_set(partition).ok()?;
    cluster.order_for(&place, &mut nodes);
    let others = layout.write_sets(partition).ok()?.into_iter().flatten();
    let mut more: Vec<NodeId> = others.filter(|node| !nodes.contains(node)).collect();
    more.sort();
    more.dedup();
    cluster.order_for(&place, &mut more);
    nodes.extend(more);
    nodes.sort_by_key(|node| layout.read_layout().is_witness(*node));
    nodes.reverse();
    Some(nodes)
}
