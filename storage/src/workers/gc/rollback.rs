//! Detects a node whose disks were rolled back to before a collection of tombstones (`common/docs/data-safety.md`, "Rolled-back nodes").
//!
//! Such a node holds deleted rows whose tombstones no longer exist. Before tombstones are removed, each replica therefore increments a counter, its
//! *collection round*, and the other replicas record the value. A node whose counter is below the recorded value was rolled back, and copies its
//! metadata again from its peers.

use crate::node::Node;
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hayloft_common::id::NodeId;
use hayloft_common::planted::PlantedBug;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::sync::ExchangeRounds;
use hayloft_proto_rpc::transport::body::Body;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The delay before retrying a replica that did not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A node that cannot connect to any other replica skips the rollback check after this time, because a gateway may still reach a quorum.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of the check while a connection to a replica is open or being attempted. It is longer, because a relayed connection is tried only
/// after the direct attempt has timed out.
const CONNECTING_TIMEOUT: Duration = Duration::from_secs(15);

/// Merges the collection rounds that a peer has recorded. If they show that this node was rolled back, it stops serving and returns an error.
pub(crate) async fn merge(
    node: &Node,
    peer_rounds: &BTreeMap<NodeId, u64>,
    advance: bool,
) -> Result<(), RpcError> {
    let layout = node.control.cluster.layout();
    let members = peer_rounds.iter().filter(|(id, _)| **id == node.id || layout.has_role(**id));
    let peer_rounds = members.map(|(id, round)| (*id, *round)).collect();
    if node.control.layout_store.merge_rounds(&peer_rounds, advance).await? {
        return Ok(());
    }
    node.control.membership.record_rollback();
    Err(RpcError::remote(RemoteCode::NotReady, "the node's metadata was rolled back, and must be refilled"))
}

async fn exchange(
    node: &Node,
    peer: NodeId,
    nodes: &BTreeSet<NodeId>,
    advance: bool,
) -> Result<(), RpcError> {
    let rounds = node.control.layout_store.rounds(nodes.iter().copied()).await;
    let request = ExchangeRounds { rounds, advance };
    let (peer_rounds, _) = node.control.cluster.call(peer, &request, Body::empty(), CALL_DEADLINE).await?;
    merge(node, &peer_rounds, false).await
}

/// Fails if this node or `peer` was rolled back. The rolled-back node detects this in the exchange, and stops serving its rows.
pub(crate) async fn check(node: &Node, peer: NodeId) -> Result<(), RpcError> {
    exchange(node, peer, &[node.id, peer].into(), false).await
}

/// Waits until another replica of each partition has answered, or this node has learned that it was rolled back. False after a timeout.
pub(crate) async fn check_all_partitions(node: &Node) -> bool {
    let (control, layout) = (&node.control, node.control.cluster.layout());
    let mut served = layout.read_layout().partitions_of(node.id);
    served.retain(|partition| control.serves(*partition));
    let mut unchecked = layout.read_layout().other_replicas(node.id, &served);
    let query_peer = |peer: NodeId| async move {
        while check(node, peer).await.is_err() && control.membership.newer_incarnation().is_none() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        peer
    };
    let peers: BTreeSet<NodeId> = unchecked.iter().flatten().copied().collect();
    let mut responses: FuturesUnordered<_> = peers.into_iter().map(query_peer).collect();
    let (pool, began) = (control.cluster.pool(), node.env.now());
    let may_be_reachable =
        |peer: &NodeId| pool.dial_error(*peer).is_none() || pool.peer_stats(*peer).connected;
    while !unchecked.is_empty() {
        let is_connecting = unchecked.iter().flatten().any(may_be_reachable);
        let limit = if is_connecting { CONNECTING_TIMEOUT } else { UNREACHABLE_TIMEOUT };
        let waited = node.env.now().saturating_sub(began);
        if waited >= limit {
            return false;
        }
        let pause = UNREACHABLE_TIMEOUT.saturating_sub(waited).max(RETRY_INTERVAL);
        if let Ok(Some(peer)) = tokio::time::timeout(pause, responses.next()).await {
            unchecked.retain(|set| !set.contains(&peer));
        }
    }
    true
}

/// Begins a new round on each of `replicas`, and records it on all of them.
pub(super) async fn advance(node: &Node, replicas: &BTreeSet<NodeId>) -> Result<(), RpcError> {
    let others = || replicas.iter().filter(|id| **id != node.id);
    if others().next().is_none() || node.control.planted.has(PlantedBug::NoCollectionRounds) {
        return Ok(());
    }
    try_join_all(others().map(|peer| exchange(node, *peer, replicas, true))).await?;
    // Advance only after the replies. Otherwise a rolled-back node could reach the round that its peers recorded, hiding the rollback.
    merge(node, &BTreeMap::new(), true).await?;
    try_join_all(others().map(|peer| exchange(node, *peer, replicas, false))).await.map(drop)
}
