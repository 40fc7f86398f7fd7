//! Starts the calls of a quorum operation, as futures that own what they need and report which node they went to.

use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::message::Message;
use crate::transport::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use hayloft_common::id::NodeId;
use hayloft_common::times::CALL_DEADLINE;
use std::sync::Arc;

pub(super) type Call<R> = BoxFuture<'static, (NodeId, Result<R, RpcError>)>;

/// Sends a message without a body to one node.
pub(super) fn unicast<M: Message>(
    cluster: &Arc<Cluster>,
    epoch: u64,
    node: NodeId,
    message: &Arc<M>,
) -> impl Future<Output = Result<(M::Reply, Body), RpcError>> + Send + use<M> {
    let (cluster, message) = (cluster.clone(), message.clone());
    async move {
        let head = cluster.encode(epoch, &*message)?;
        cluster.call_encoded(node, &*message, head, Body::empty(), CALL_DEADLINE).await
    }
}

/// Returns a function that sends one message to any node. The message is encrypted and encoded only once.
pub(super) fn broadcast<M: Message>(
    cluster: &Arc<Cluster>,
    epoch: u64,
    message: &Arc<M>,
    body: &Bytes,
) -> impl Fn(NodeId) -> Call<M::Reply> + use<M> {
    let head = cluster.encode(epoch, &**message);
    let (cluster, message, body) = (cluster.clone(), message.clone(), body.clone());
    move |node| {
        let (cluster, message, head, body) = (cluster.clone(), message.clone(), head.clone(), body.clone());
        Box::pin(async move {
            let body = if body.is_empty() { Body::empty() } else { Body::from(body) };
            let result = match head {
                Ok(head) => cluster.call_encoded(node, &*message, head, body, CALL_DEADLINE).await,
                Err(error) => Err(error),
            };
            (node, result.map(|(reply, _)| reply))
        })
    }
}
