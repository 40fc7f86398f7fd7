//! Starts the calls of a quorum operation, as futures that own what they need and report which node they went to.

use crate::body::Body;
use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::message::Message;
use crate::sealing::OpenedReply;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hayloft_common::id::NodeId;
use hayloft_common::times::CALL_DEADLINE;
use std::sync::Arc;

pub(crate) type Call<R> = BoxFuture<'static, (NodeId, Result<(R, Body), RpcError>)>;

/// Sends a message without a body to one node.
pub(crate) fn start<M: Message>(
    cluster: &Arc<Cluster>,
    epoch: u64,
    node: NodeId,
    message: &Arc<M>,
    opened: Option<Arc<OpenedReply>>,
) -> Call<M::Reply> {
    let (cluster, message) = (cluster.clone(), message.clone());
    Box::pin(async move {
        match cluster.encode(epoch, &*message) {
            Ok(head) => (
                node,
                cluster
                    .call_encoded(node, &*message, head, Body::empty(), CALL_DEADLINE, opened.as_deref())
                    .await,
            ),
            Err(error) => (node, Err(error)),
        }
    })
}

/// Sends one message to all `nodes`. It is sealed and encoded once.
pub(crate) fn start_all<M: Message>(
    cluster: &Arc<Cluster>,
    epoch: u64,
    nodes: &[NodeId],
    message: &Arc<M>,
    body: &Bytes,
) -> FuturesUnordered<Call<M::Reply>> {
    let head = cluster.encode(epoch, &**message);
    let call = |&node: &NodeId| -> Call<M::Reply> {
        let (cluster, message, head, body) = (cluster.clone(), message.clone(), head.clone(), body.clone());
        Box::pin(async move {
            let body = if body.is_empty() { Body::empty() } else { Body::from(body) };
            match head {
                Ok(head) => {
                    (node, cluster.call_encoded(node, &*message, head, body, CALL_DEADLINE, None).await)
                }
                Err(error) => (node, Err(error)),
            }
        })
    };
    nodes.iter().map(call).collect()
}
