//! Decides whether this node can show that it is a current copy of its partitions (`common/docs/data-safety.md`, "Health from evidence").

use super::backlog::{MAX_EXAMINED, missing_reason};
use super::block_scan;
use crate::meta::{Direction, Space, Step};
use crate::node::Node;
use crate::tables::queue::{Entry, Kind, Work};
use crate::tables::{Overlay, Tables, TablesError, try_scan};
use crate::workers::Background;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Layout;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{StorageClass, placement_hash_of_block};

pub(crate) struct Assessment {
    /// The node has compared its rows since its last outage, and lacks only recently written blocks.
    pub(crate) is_current: bool,
    /// The nodes that it must compare with, but cannot reach. Only a gateway can tell whether they are running, and so may have newer writes.
    pub(crate) isolated_from: Vec<NodeId>,
}

/// Blocks its thread.
pub(crate) fn assess(background: &Background) -> Result<Assessment, TablesError> {
    let node = &background.node;
    let mut isolated_from = unreached_majority(node);
    if node.control.planted.has(PlantedBug::LagIgnored) {
        return Ok(Assessment { is_current: true, isolated_from });
    }
    let mut may_lack_rows = background.sync.needs_comparison() && isolated_from.is_empty();
    for replica in background.sync.uncompared_replicas() {
        if node.control.cluster.pool().peer_stats(replica).connected {
            may_lack_rows = true;
        } else if !isolated_from.contains(&replica) {
            isolated_from.push(replica);
        }
    }
    // The queue is read last, because the comparison and the scan add to it before they end.
    let is_current =
        !may_lack_rows && !block_scan::has_unscanned_losses(background) && !lacks_old_block(background)?;
    Ok(Assessment { is_current, isolated_from })
}

/// The other storage nodes that are out of reach, if they are most of them, and so may be taking writes without this one.
fn unreached_majority(node: &Node) -> Vec<NodeId> {
    let cluster = &node.control.cluster;
    let others = cluster.layout().storage_nodes().into_iter().filter(|id| *id != node.id);
    let (reached, unreached): (Vec<_>, Vec<_>) =
        others.partition(|id| cluster.pool().peer_stats(*id).connected);
    if reached.len() < unreached.len() { unreached } else { Vec::new() }
}

pub(super) fn is_isolated(node: &Node) -> bool {
    !unreached_majority(node).is_empty()
}

fn lacks_old_block(background: &Background) -> Result<bool, TablesError> {
    let env = &background.node.env;
    let (now_ms, max_age_ms) = (env.wall_millis(), background.sync.allowed_lag(env.now()).as_millis() as u64);
    lacks_block(background, MAX_EXAMINED, |queued_ms| now_ms.abs_diff(queued_ms) >= max_age_ms)
}

/// Whether one of the first `limit` queued blocks is missing, and was queued at a time that `is_old` selects. Blocks its thread.
pub(super) fn lacks_block(
    background: &Background,
    limit: usize,
    is_old: impl Fn(u64) -> bool,
) -> Result<bool, TablesError> {
    let (node, lost) = (&background.node, background.block_work.lost_or_unneeded());
    let (layout, view) = (node.control.cluster.layout(), node.rows.engine.snapshot());
    let (mut examined, mut is_found) = (0, false);
    // A layout change gives the node blocks to fetch, on which reads do not rely yet.
    let is_served = |block: &Hash| {
        let (read, partition) = (layout.read_layout(), layout.partition_of(&placement_hash_of_block(block)));
        let share = |layout: &Layout| layout.share(node.id, partition, StorageClass::Coded);
        read.nodes_of(partition).is_ok_and(|nodes| nodes.contains(&node.id))
            && share(read).covers(share(&layout.current))
    };
    try_scan(&*view, Space::Queue, &Kind::CheckBlock.range(), Direction::Forward, |_, value| {
        // The resync worker repairs damaged entries. A block that no node has is reported as lost, and is no lag.
        if let Ok(Entry { queued_ms, work: Work::CheckBlock { block } }) = codec::decode(value)
            && is_old(queued_ms)
            && !lost.contains(&block)
            && is_served(&block)
        {
            is_found = missing_reason(node, &layout, &*view, &block)?.is_some()
                && !Tables::new(layout.current.bits)
                    .is_block_loss_acknowledged(&Overlay::new(&*view), &block)?;
        }
        examined += 1;
        Ok(if is_found || examined == limit { Step::Stop } else { Step::Next })
    })?;
    Ok(is_found)
}
