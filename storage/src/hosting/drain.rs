//! Decides when the disks of a leaving node can be wiped.
//!
//! Every partition must meet the usual condition for dropping a partition that has moved to other nodes: the layout is stable without
//! this node, and every replica is synchronized and lacks no block. The result is stored, because a removed node cannot query its peers.

use super::status::{ClusterState, LeaveProgress};
use crate::meta::{Batch, Space};
use crate::node::Node;
use crate::workers::Background;
use crate::workers::repair::former_members::complete_on_replicas;
use hayloft_common::layout::{ActiveLayout, Partition, may_drop};
use hayloft_proto_rpc::error::RpcError;
use std::sync::Arc;
use std::time::Duration;

/// Stores the layout epoch at which the other nodes last confirmed that they hold all data.
const DRAINED_KEY: &[u8] = b"drained";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after asking the other nodes, each of which reads its resync queue to answer.
const QUERY_INTERVAL: Duration = Duration::from_secs(3);

/// While this node is leaving, polls whether the other nodes hold all data, and records the result. Never returns.
pub(super) async fn watch(background: Arc<Background>) {
    let node = &background.node;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let layout = node.control.cluster.layout();
        let is_leaving = background.host.lock().is_leaving;
        let Some(partitions) = is_leaving.then(|| moved_partitions(node, &layout)).flatten() else {
            background.host.lock().drained_at = None;
            continue;
        };
        let is_bridge = node.control.cluster.pool().trust().is_bridge(node.id);
        let is_complete =
            is_bridge || complete_on_replicas(node, &layout, &partitions).await.len() == partitions.len();
        if is_complete && let Err(error) = record(node, layout.epoch).await {
            tracing::warn!(%error, "cannot record that the other nodes hold all data; retrying");
        }
        background.host.lock().drained_at = is_complete.then_some(layout.epoch);
        tokio::time::sleep(QUERY_INTERVAL).await;
    }
}

/// All partitions, if this node has no role and all replicas have finished the layout change.
fn moved_partitions(node: &Node, layout: &ActiveLayout) -> Option<Vec<Partition>> {
    if layout.is_empty() || layout.has_role(node.id) {
        return None;
    }
    let progress = node.control.membership.progress();
    let all = (0..layout.current.partitions()).map(|number| Partition(number as u16));
    all.map(|partition| may_drop(layout, &progress, node.id, partition).then_some(partition)).collect()
}

async fn is_recorded(node: &Node, epoch: u64) -> Result<bool, RpcError> {
    let stored = node.rows.blocking(|rows| Ok(rows.engine.get(Space::Node, DRAINED_KEY)?)).await?;
    Ok(stored.is_some_and(|stored| stored[..] == epoch.to_le_bytes()))
}

async fn record(node: &Node, epoch: u64) -> Result<(), RpcError> {
    if is_recorded(node, epoch).await? {
        return Ok(());
    }
    let batch = Batch::of_put(Space::Node, DRAINED_KEY, epoch.to_le_bytes().to_vec());
    node.rows.blocking(move |rows| Ok(rows.engine.commit(batch, true)?)).await
}

/// Whether the node has dropped all its partitions and blocks, which it does only after the other nodes confirm their copies.
fn holds_nothing(node: &Node, layout: &ActiveLayout) -> bool {
    let (partitions, blocks) = (&node.control.layout_store, &node.blocks.store);
    let has_rows =
        layout.has_role(node.id) || !partitions.leftovers().is_empty() || !partitions.lost().is_empty();
    let may_have_blocks = !blocks.is_counted()
        || blocks.has_missing_disk()
        || !blocks.unlisted_disks().is_empty()
        || blocks.live_bytes() > 0;
    !(layout.is_empty() || has_rows || may_have_blocks)
}

pub(super) async fn progress(
    background: &Background,
    state: ClusterState,
) -> Result<LeaveProgress, RpcError> {
    let node = &background.node;
    let (layout, host) = (node.control.cluster.layout(), *background.host.lock());
    Ok(if state == ClusterState::Removed {
        let is_safe = holds_nothing(node, &layout) || is_recorded(node, layout.epoch).await?;
        if is_safe { LeaveProgress::SafeToWipe } else { LeaveProgress::Unconfirmed }
    } else if !host.is_leaving {
        LeaveProgress::NotRequested
    } else if host.drained_at == Some(layout.epoch) {
        LeaveProgress::SafeToWipe
    } else if !layout.is_empty() && !layout.newest().roles.contains_key(&node.id) {
        LeaveProgress::Draining
    } else if host.is_reported {
        LeaveProgress::WaitingForOwner
    } else {
        LeaveProgress::WaitingForGateway
    })
}
