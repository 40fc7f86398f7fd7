//! Stragglers: the calls of a write that are still running when it has its quorum.
//!
//! They continue in the background, so that every replica gets the write. A node on a slow link or disk cannot keep up with the writes, and its
//! calls would soon hold all memory. The bytes in flight to each node are therefore limited. Calls beyond the limit are cancelled, and the
//! node catches up as after an outage: it fetches a block because it is sent the reference, and other rows by anti-entropy.

use super::calls::Call;
use crate::cluster::Cluster;
use crate::message::block::ReferBlocks;
use crate::message::table::RowBytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::id::NodeId;
use hayloft_common::times::CALL_DEADLINE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

const TASK_NAME: &str = "stragglers";

/// Finishes small calls in the background, without a limit.
pub(super) fn detach<R: Send + 'static>(cluster: &Cluster, mut calls: FuturesUnordered<Call<R>>) {
    if !calls.is_empty() {
        cluster.env().spawn(TASK_NAME, async move { while calls.next().await.is_some() {} });
    }
}

/// The bytes that stragglers hold for each node, and their limit.
#[derive(Debug)]
pub struct Stragglers {
    held: Mutex<BTreeMap<NodeId, usize>>,
    limit: usize,
}

/// Counts one call's bytes against its node's limit until dropped.
struct Reservation<'a> {
    stragglers: &'a Stragglers,
    node: NodeId,
    bytes: usize,
    exceeds_limit: bool,
}

impl<'a> Reservation<'a> {
    fn new(stragglers: &'a Stragglers, node: NodeId, bytes: usize) -> Self {
        let mut held = stragglers.held.lock();
        let node_bytes = held.entry(node).or_default();
        *node_bytes += bytes;
        Self { stragglers, node, bytes, exceeds_limit: *node_bytes > stragglers.limit }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut held = self.stragglers.held.lock();
        if let Some(node_bytes) = held.get_mut(&self.node) {
            *node_bytes -= self.bytes;
            if *node_bytes == 0 {
                held.remove(&self.node);
            }
        }
    }
}

impl Stragglers {
    /// At most `limit` bytes are in flight to each node.
    pub fn new(limit: usize) -> Self {
        Self { held: Mutex::default(), limit }
    }

    /// The bytes held for all nodes together.
    pub fn held(&self) -> usize {
        self.held.lock().values().sum()
    }

    /// Finishes the calls in the background. They share one body buffer, so they are cancelled only once all remaining nodes are over the limit. If
    /// the body is a block, those nodes are then sent only its reference.
    pub(super) fn detach<R: Send + 'static>(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        mut calls: FuturesUnordered<Call<R>>,
        nodes: Vec<NodeId>,
        bytes: usize,
        reference: Option<&RowBytes>,
    ) {
        if calls.is_empty() {
            return;
        }
        let (this, owned_cluster, reference) = (self.clone(), cluster.clone(), reference.cloned());
        cluster.env().spawn(TASK_NAME, async move {
            let mut pending: Vec<_> =
                nodes.into_iter().map(|node| Reservation::new(&this, node, bytes)).collect();
            while !pending.iter().all(|call| call.exceeds_limit) {
                let Some((node, _)) = calls.next().await else { return };
                pending.retain(|call| call.node != node);
            }
            drop(calls);
            let nodes = pending.into_iter().map(|call| call.node).collect();
            if let Some(reference) = reference {
                send_reference(&owned_cluster, nodes, reference).await;
            }
        });
    }
}

async fn send_reference(cluster: &Cluster, nodes: Vec<NodeId>, reference: RowBytes) {
    let refer = ReferBlocks { references: vec![reference] };
    for node in nodes {
        // A node that is down catches up by anti-entropy.
        if cluster.pool().peer_stats(node).connected
            && let Err(error) = cluster.request(node, &refer, CALL_DEADLINE).await
        {
            tracing::debug!(node = %node.short(), %error, "cannot notify a node that it is missing a block");
        }
    }
}
