//! Helpers for garbage collection: ranks a partition's replicas to decide which one acts first, and sends a request to all of them.

use crate::node::Node;
use futures::future::join_all;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::error::RpcError;
use hayloft_proto::message::Message;
use hayloft_proto::transport::body::Body;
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
    let calls = nodes.iter().map(|peer| async move {
        let result = node.control.cluster.call_at(epoch, *peer, message, Body::empty(), CALL_DEADLINE).await;
        result.map(|(reply, _)| reply)
    });
    let mut replies = Vec::with_capacity(nodes.len());
    let mut failed = None;
    for response in join_all(calls).await {
        match response {
            Ok(reply) => replies.push(reply),
            Err(error) => {
                if let RpcError::StaleEpoch { layout } = &error {
                    node.control.cluster.learn_encoded(layout).await;
                }
                failed.get_or_insert(error);
            }
        }
    }
    failed.map_or(Ok(replies), Err)
}
