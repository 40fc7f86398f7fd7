//! Holds back the first reads of a gateway until the other replicas have shown that this node was not rolled back
//! (`common/docs/data-safety.md`, "Rolled-back nodes").
//!
//! A node that was rolled back, for example to a VM snapshot, may hold deleted rows whose tombstones have been garbage collected. If it returned
//! such a row even once, read repair would restore it on all replicas. The node cannot detect a rollback by itself. However, every rollback breaks
//! its connections, so it checks with its peers when a gateway connects.

use crate::node::Node;
use crate::workers::gc::rollback;
use hayloft_common::id::NodeId;
use hayloft_common::watch;
use hayloft_proto_rpc::message::Message as _;
use hayloft_proto_rpc::message::cas::PrepareRow;
use hayloft_proto_rpc::message::k2v::{ReadK2vItems, ReadK2vItemsWithin, ReadK2vRange, ReadK2vRangeWithin};
use hayloft_proto_rpc::message::reseal::ScanRows;
use hayloft_proto_rpc::message::table::{ListKeys, ReadFolders, ReadRange, ReadRow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The requests whose rows a gateway may write back.
const READS: [u16; 10] = [
    ReadRow::METHOD,
    ReadRange::METHOD,
    ReadFolders::METHOD,
    ListKeys::METHOD,
    PrepareRow::METHOD,
    ReadK2vItems::METHOD,
    ReadK2vRange::METHOD,
    ReadK2vItemsWithin::METHOD,
    ReadK2vRangeWithin::METHOD,
    ScanRows::METHOD,
];

pub(super) struct RollbackGate {
    /// The gateways whose reads are waiting for a rollback check.
    waiting: watch::Sender<Vec<NodeId>>,
    has_checked: AtomicBool,
}

impl RollbackGate {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { waiting: watch::Sender::new(Vec::new()), has_checked: AtomicBool::new(false) })
    }

    pub(super) fn gateway_connected(self: &Arc<Self>, node: &Arc<Node>, gateway: NodeId) {
        // Check only once in a large cluster. Gateways connect on demand there, so a check per connection would add a round trip to many requests.
        if node.control.membership.is_sparse() && self.has_checked.load(Ordering::Relaxed) {
            return;
        }
        let is_new = self.waiting.send_if_modified(|waiting| {
            let is_new = !waiting.contains(&gateway);
            waiting.extend(is_new.then_some(gateway));
            is_new
        });
        if !is_new {
            return;
        }
        let (gate, checked_node) = (self.clone(), node.clone());
        node.env.spawn("rollback check", async move {
            if rollback::check_all_partitions(&checked_node).await {
                gate.has_checked.store(true, Ordering::Relaxed);
            }
            gate.waiting.send_modify(|waiting| waiting.retain(|other| *other != gateway));
        });
    }

    pub(super) async fn wait_for_check(&self, peer: NodeId, method: u16) {
        if READS.contains(&method) && self.waiting.borrow().contains(&peer) {
            // Waiting cannot fail, because `self` owns the sender.
            let _ = self.waiting.subscribe().wait_for(|waiting| !waiting.contains(&peer)).await;
        }
    }
}
