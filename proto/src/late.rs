//! A bound on what calls hold that nobody waits for any more.
//!
//! When a write has its quorum, the calls to the other nodes go on, so that each gets what it is owed. A node behind a slow line
//! or on a slow disk takes less than comes: its calls, and the bytes in them, would soon be all the memory there is, and
//! everybody would wait for a node that no quorum needs. So only so much is on its way to each node at a time. What comes
//! beyond that ends at once, and the node fetches it by itself, as it does after an outage: a block because it is told of the
//! reference, other rows by table sync.

use crate::body::Body;
use crate::cluster::Cluster;
use crate::message::block::ReferBlocks;
use crate::message::table::RowBytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::id::NodeId;
use hayloft_common::times::CALL_DEADLINE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

/// What late calls hold, by node, and how much they may for each.
#[derive(Debug)]
pub struct LateCalls {
    held: Mutex<BTreeMap<NodeId, usize>>,
    limit: usize,
}

/// Bytes on their way to a node.
struct Owed<'a> {
    late: &'a LateCalls,
    node: NodeId,
    bytes: usize,
    is_too_much: bool,
}

impl<'a> Owed<'a> {
    fn new(late: &'a LateCalls, node: NodeId, bytes: usize) -> Self {
        let mut held = late.held.lock();
        let of_node = held.entry(node).or_default();
        *of_node += bytes;
        Self { late, node, bytes, is_too_much: *of_node > late.limit }
    }
}

impl Drop for Owed<'_> {
    fn drop(&mut self) {
        let mut held = self.late.held.lock();
        if let Some(of_node) = held.get_mut(&self.node) {
            *of_node -= self.bytes;
            if *of_node == 0 {
                held.remove(&self.node);
            }
        }
    }
}

impl LateCalls {
    /// At most `limit` bytes are on their way to each node.
    pub fn new(limit: usize) -> Self {
        Self { held: Mutex::default(), limit }
    }

    /// Bytes that late calls hold, for all nodes together.
    pub fn held(&self) -> usize {
        self.held.lock().values().sum()
    }

    /// Runs `calls`, which hold a body of `bytes` for `nodes`, to their end, unless that is too much for all of them.
    /// `reference`: of the block that they bring.
    pub(crate) async fn finish<T, C: Future<Output = (NodeId, T)>>(
        self: Arc<Self>,
        cluster: Arc<Cluster>,
        mut calls: FuturesUnordered<C>,
        nodes: Vec<NodeId>,
        bytes: usize,
        reference: Option<RowBytes>,
    ) {
        let mut owed: Vec<_> = nodes.into_iter().map(|node| Owed::new(&self, node, bytes)).collect();
        while !owed.iter().all(|owed| owed.is_too_much) {
            let Some((node, _)) = calls.next().await else { return };
            owed.retain(|owed| owed.node != node);
        }
        drop(calls);
        let nodes: Vec<NodeId> = owed.drain(..).map(|owed| owed.node).collect();
        let Some(reference) = reference else { return };
        let refer = ReferBlocks { references: vec![reference] };
        for node in nodes {
            // One that is away finds out when it is back.
            if cluster.pool().peer_stats(node).connected {
                let epoch = cluster.layout().epoch;
                let told = cluster.call_at(epoch, node, &refer, Body::empty(), CALL_DEADLINE).await;
                if let Err(error) = told {
                    tracing::debug!(node = %node.short(), %error, "cannot notify a node that it is missing a block");
                }
            }
        }
    }
}
