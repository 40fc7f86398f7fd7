//! Protects and finds blocks whose last copy is on a node that no longer replicates their partition (`common/docs/data-safety.md`, "Former
//! replicas").
//!
//! A former replica keeps a partition as long as any current replica lacks some of its blocks. A replica that has lost a block also queries the nodes
//! outside the replica set.

use super::resync_order::holders;
use super::resync_queue::{Action, Task};
use crate::node::Node;
use futures::future::join_all;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition, Share};
use hayloft_common::planted::PlantedBug;
use hayloft_proto_rpc::message::sync::{HaveBlocks, ReadIncomplete};
use hayloft_proto_rpc::roster::MemberRole;
use hayloft_proto_rpc::transport::body::Body;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(10);

/// The subset of `partitions` whose current replicas all report no missing blocks.
pub(crate) async fn complete_on_replicas(
    node: &Node,
    layout: &ActiveLayout,
    partitions: &[Partition],
) -> BTreeSet<Partition> {
    let replicas = |partition: &Partition| layout.current.nodes_of(*partition).unwrap_or_default();
    let query_peer = async |replica: NodeId| {
        let cluster = &node.control.cluster;
        let call = cluster.call_at(layout.epoch, replica, &ReadIncomplete {}, Body::empty(), DEADLINE);
        call.await.ok().map(|(incomplete, _)| (replica, incomplete))
    };
    let peers: BTreeSet<NodeId> = partitions.iter().flat_map(replicas).collect();
    let responses: BTreeMap<_, _> =
        join_all(peers.into_iter().map(query_peer)).await.into_iter().flatten().collect();
    let is_complete = |partition: &Partition| {
        let has_all = |replica: &NodeId| {
            responses
                .get(replica)
                .is_some_and(|incomplete_partitions| !incomplete_partitions.contains(partition))
        };
        replicas(partition).iter().all(has_all)
    };
    partitions.iter().copied().filter(is_complete).collect()
}

/// Postpones the deletion of blocks in partitions that this node no longer holds, while a current replica of the partition lacks blocks.
///
/// References normally protect such blocks, but a former replica that has lost its database has no references left.
pub(super) async fn defer_needed_releases(node: &Node, tasks: &mut Vec<Task>) {
    let layout = node.control.cluster.layout();
    let former_partition = |task: &Task| {
        let partition = layout.partition_of_key(task.block.as_bytes());
        (matches!(task.action, Action::Release { .. }) && !layout.holds(node.id, partition))
            .then_some(partition)
    };
    let partitions: BTreeSet<Partition> = tasks.iter().filter_map(former_partition).collect();
    if partitions.is_empty() || node.control.planted.has(PlantedBug::OnlyRowsCount) {
        return;
    }
    let complete = complete_on_replicas(node, &layout, &Vec::from_iter(partitions)).await;
    tasks.retain(|task| former_partition(task).is_none_or(|partition| complete.contains(&partition)));
}

/// For each of the lost `blocks`, the nodes outside its replica set that hold a copy or a fragment.
pub(super) async fn offers(node: &Node, blocks: &[Hash]) -> BTreeMap<Hash, Vec<NodeId>> {
    let cluster = &node.control.cluster;
    let query_peer = async |peer: NodeId| {
        let is_outside = |block: &Hash| !holders(node, block).contains(&peer);
        let request = HaveBlocks { blocks: blocks.iter().copied().filter(is_outside).collect() };
        if request.blocks.is_empty() || node.control.planted.has(PlantedBug::OnlyRowsCount) {
            return Vec::new();
        }
        let response = cluster.call(peer, &request, Body::empty(), DEADLINE).await;
        let shares = response.map_or_default(|(reply, _)| reply.shares());
        let held = request.blocks.into_iter().zip(shares).filter(|(_, share)| *share != Share::Nothing);
        held.map(|(block, _)| (block, peer)).collect()
    };
    let may_store = |peer: &NodeId| {
        *peer != node.id
            && !matches!(cluster.pool().trust().role_of(*peer), Err(_) | Ok(Some(MemberRole::Bridge)))
    };
    let peers = node.control.membership.peers().into_iter().map(|peer| peer.id).filter(may_store);
    let mut offers = BTreeMap::<Hash, Vec<NodeId>>::new();
    for (block, peer) in join_all(peers.map(query_peer)).await.into_iter().flatten() {
        offers.entry(block).or_default().push(peer);
    }
    offers
}
