//! Orders the blocks that the resync worker fetches, by asking the other nodes what they have: the least redundant come first.

use super::resync_queue::{Action, Task};
use crate::node::Node;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Share;
use hayloft_common::schema::placement_hash_of_block;
use hayloft_proto_rpc::message::sync::HaveBlocks;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) const QUERY_DEADLINE: Duration = Duration::from_secs(10);

/// The other nodes that should hold a block.
pub(super) fn holders(node: &Node, block: &Hash) -> BTreeSet<NodeId> {
    let layout = node.control.cluster.layout();
    let sets = layout.write_sets(layout.partition_of(&placement_hash_of_block(block))).unwrap_or_default();
    sets.into_iter().flatten().filter(|holder| *holder != node.id).collect()
}

#[derive(Default)]
pub(super) struct Ranked {
    pub(super) tasks: Vec<Task>,
    /// Blocks that cannot be rebuilt from the available copies and fragments, although all other replicas have replied.
    pub(super) lost: Vec<Task>,
}

/// Sorts fetches by redundancy (surviving half-blocks), lowest first. With `at_risk_only`, omits blocks of which every other replica has a full copy.
pub(super) async fn rank(node: &Node, tasks: Vec<Task>, at_risk_only: bool) -> Ranked {
    // A single fetch finds out by itself whether its block is lost, but it is not attempted without a writable disk.
    if tasks.len() < 2 && tasks.iter().all(|task| node.blocks.store.preferred(&task.block).is_some()) {
        return Ranked { tasks, lost: Vec::new() };
    }
    let mut by_holder: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    let mut holder_counts = Vec::with_capacity(tasks.len());
    for (i, task) in tasks.iter().enumerate() {
        let holders = holders(node, &task.block);
        for holder in &holders {
            by_holder.entry(*holder).or_default().push(i);
        }
        holder_counts.push(holders.len());
    }
    let calls = by_holder.into_iter().map(async |(holder, indexes)| {
        let blocks = indexes.iter().map(|i| tasks[*i].block).collect();
        let cluster = &node.control.cluster;
        let epoch = cluster.layout().epoch;
        let response = cluster.request_at(epoch, holder, &HaveBlocks { blocks }, QUERY_DEADLINE).await;
        (indexes, response.map_or_default(|reply| reply.shares()))
    });
    let mut shares_by_task: Vec<Vec<Share>> = vec![Vec::new(); tasks.len()];
    for (indexes, shares) in futures::future::join_all(calls).await {
        for (i, share) in indexes.into_iter().zip(shares) {
            shares_by_task[i].push(share);
        }
    }
    let (mut ranked, mut lost) = (Vec::with_capacity(tasks.len()), Vec::new());
    for ((task, mut shares), holders) in tasks.into_iter().zip(shares_by_task).zip(holder_counts) {
        let have_all_answered = shares.len() == holders;
        let is_at_risk = shares.iter().any(|share| *share != Share::Whole);
        if let Action::Fetch(own) = task.action {
            shares.push(node.blocks.held(own));
        }
        if have_all_answered && !Share::can_rebuild(&shares) {
            lost.push(task);
        } else if is_at_risk || !at_risk_only {
            ranked.push((shares.iter().map(|share| share.halves()).sum::<u64>(), task));
        }
    }
    ranked.sort_by_key(|(halves, _)| *halves);
    Ranked { tasks: ranked.into_iter().map(|(_, task)| task).collect(), lost }
}
