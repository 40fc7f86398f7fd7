//! Helpers for garbage collection: ranks a partition's replicas to decide which one acts first, and sends a request to all of them.

use crate::node::Node;
use futures::future::join_all;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::Message;
use std::sync::Arc;

/// A node's rank among a partition's replicas: the current set first, then the nodes that are leaving it.
pub(super) fn rank(layout: &ActiveLayout, node: NodeId, partition: Partition) -> Option<u32> {
    let current = layout.current.nodes_of(partition).unwrap_or_default();
    let old = layout.old.as_ref().and_then(|old| old.nodes_of(partition).ok()).unwrap_or_default();
    let leaving = old.iter().filter(|id| !current.contains(id));
    current.iter().chain(leaving).position(|id| *id == node).map(|index| index as u32)
}

/// Every node that takes writes of a partition, each once; empty without a layout.
pub(super) fn members(layout: &ActiveLayout, partition: Partition) -> Vec<NodeId> {
    let mut all: Vec<NodeId> = layout.write_sets(partition).unwrap_or_default().concat();
    all.sort_unstable();
    all.dedup();
    all
}

/// Sends a message to each of `nodes` under the layout of `epoch` and waits for all answers. Fails with the first error, and
/// adopts a newer layout if a node returns one.
pub(super) async fn call_all<M: Message>(
    node: &Arc<Node>,
    epoch: u64,
    nodes: &[NodeId],
    message: &M,
) -> Result<Vec<M::Reply>, RpcError> {
    let calls =
        nodes.iter().map(|peer| node.control.cluster.request_at(epoch, *peer, message, CALL_DEADLINE));
    join_all(calls).await.into_iter().collect()
}
