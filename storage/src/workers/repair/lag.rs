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

/// Whether the node has compared its rows since its last outage, and lacks only recently written blocks. Blocks its thread.
///
/// An isolated node cannot compare. Only a gateway can tell whether that matters, so the report names the nodes that are out of reach.
pub(crate) fn is_current(background: &Background, is_isolated: bool) -> Result<bool, TablesError> {
    let node = &background.node;
    if node.control.planted.has(PlantedBug::LagIgnored) {
        return Ok(true);
    }
    // The queue is read last, because the comparison and the scan add to it before they end.
    let may_lack_rows = background.sync.needs_comparison() && !is_isolated;
    Ok(!may_lack_rows && !block_scan::has_unscanned_losses(background) && !lacks_old_block(background)?)
}

/// The other storage nodes that are out of reach, if they are most of them, and so may be taking writes without this one.
pub(crate) fn isolated_from(node: &Node) -> Vec<NodeId> {
    let cluster = &node.control.cluster;
    let others = cluster.layout().storage_nodes().into_iter().filter(|id| *id != node.id);
    let (reached, unreached): (Vec<_>, Vec<_>) =
        others.partition(|id| cluster.pool().peer_stats(*id).connected);
    if reached.len() < unreached.len() { unreached } else { Vec::new() }
}

pub(super) fn is_isolated(node: &Node) -> bool {
    !isolated_from(node).is_empty()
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
