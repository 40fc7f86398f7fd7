//! Health of blocks that are erasure coded, or stored on two nodes in a layout with a witness.
//!
//! A node's *share* of such a block is the full copy or fragment that it stores. A metadata quorum does not imply that the blocks are safe:
//! two of three nodes may serve every row and still have no redundancy for a block.

use super::facts::{Facts, stuck_blocks};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Layout, Loss, Partition, Share};
use hayloft_common::schema::StorageClass;
use hayloft_proto::admin::{ClusterShares, NodeShares};
use std::collections::BTreeSet;

fn uses_shares(facts: &Facts) -> bool {
    facts.layout.live().any(|layout| !layout.shares.is_empty())
}

/// For each partition with shares, the share of a coded block that each `counted` node stores.
pub(super) fn shares_of<'a>(
    layout: &'a Layout,
    counted: impl Fn(NodeId) -> bool + 'a,
) -> impl Iterator<Item = Vec<Share>> + 'a {
    let partitions = (0..layout.partitions()).map(|partition| Partition(partition as u16));
    partitions.filter(|partition| layout.has_shares(*partition)).map(move |partition| {
        let nodes = layout.nodes_of(partition).unwrap_or_default().into_iter().filter(|id| counted(*id));
        nodes.map(|id| layout.share(id, partition, StorageClass::Coded)).collect()
    })
}

/// Whether a connected node has all of its shares; `None` if it has not reported. A full disk retains its shares, so they count.
fn is_complete(facts: &Facts, id: NodeId) -> Option<bool> {
    let Some(node) = facts.nodes.get(&id).filter(|node| node.connected && !node.removed) else {
        return Some(false);
    };
    node.current().map(|report| !facts.is_behind(id, report) && report.not_serving.is_empty())
}

/// Whether a node is down and some blocks of its partitions cannot be rebuilt without it. Includes witnesses, whose spools may hold needed blocks.
pub(super) fn is_needed_for_rebuild(facts: &Facts, id: NodeId) -> bool {
    let is_down = facts.nodes.get(&id).is_some_and(|node| !node.connected && !node.removed);
    let loses_blocks = |loss: Loss| loss.rows + loss.blocks > 0;
    is_down && !facts.layout.read_layout().shares.is_empty() && loses_blocks(facts.loss_without(&[id].into()))
}

/// The health summary for partitions with too few shares. It says "cannot be read" only if a block fetch is stuck, because another node may
/// still have full copies of blocks that are merely queued.
pub(super) fn unreadable_summary(facts: &Facts, data: &str) -> String {
    let needed: Vec<String> = facts
        .nodes
        .keys()
        .filter(|id| is_needed_for_rebuild(facts, **id))
        .map(|id| facts.name(*id))
        .collect();
    let is_certain = facts.reports().any(|report| stuck_blocks(report) > 0);
    let verb = if is_certain { "cannot be read" } else { "may be unreadable" };
    let has_removed = facts.layout.read_layout().roles.keys().any(|id| facts.is_removed(*id));
    match needed.as_slice() {
        [] if is_certain && has_removed => format!(
            "Some {data} cannot be rebuilt without the removed machine, and a layout change waits for it. {}`hayloft block errors` \
             lists the blocks, and `hayloft block purge` gives them up.",
            facts.repair_advice()
        ),
        [] => format!("Some {data} may be unreadable until the nodes that are down or incomplete are back."),
        [node] => format!("Some {data} {verb} until {node} returns. Keep its disks."),
        nodes => format!("Some {data} {verb} until {} return. Keep their disks.", nodes.join(" and ")),
    }
}

pub(super) fn node_shares(facts: &Facts, id: NodeId) -> Option<NodeShares> {
    let report = facts.report(id).filter(|_| uses_shares(facts))?;
    let stats = report.shares.clone().unwrap_or_default();
    Some(NodeShares {
        fragments: stats.fragments,
        fragment_bytes: stats.fragment_bytes,
        trim_blocks: stats.trim_blocks,
        trim_bytes: stats.trim_bytes,
        // The list comes from the last trim pass (which reduces full copies to shares), and is stale if no blocks remain to be trimmed.
        trim_waits_for: if stats.trim_blocks > 0 { stats.trim_waits_for } else { Vec::new() },
    })
}

pub(super) fn cluster_shares(facts: &Facts) -> Option<ClusterShares> {
    if !uses_shares(facts) {
        return None;
    }
    let nodes: Vec<NodeShares> = facts.nodes.keys().filter_map(|id| node_shares(facts, *id)).collect();
    let sum = |part: fn(&NodeShares) -> u64| nodes.iter().map(part).fold(0, u64::saturating_add);
    let waits_for: BTreeSet<NodeId> = nodes.iter().flat_map(|node| &node.trim_waits_for).copied().collect();
    // Count a node with a missing report as absent for redundancy, but as present for readability, so that one slow report does not declare
    // data unreadable.
    let layout = facts.layout.read_layout();
    let certain = shares_of(layout, |id| is_complete(facts, id) == Some(true));
    let possible = shares_of(layout, |id| is_complete(facts, id) != Some(false));
    Some(ClusterShares {
        coding: facts.layout.live().any(|layout| layout.parameters.coding),
        fragment_bytes: sum(|node| node.fragment_bytes),
        trim_blocks: sum(|node| node.trim_blocks),
        trim_bytes: sum(|node| node.trim_bytes),
        trim_waits_for: waits_for.into_iter().map(|id| facts.name(id)).collect(),
        partitions_without_spare: certain.filter(|shares| !Share::has_spare(shares)).count(),
        partitions_unreadable: possible.filter(|shares| !Share::can_rebuild(shares)).count(),
    })
}
