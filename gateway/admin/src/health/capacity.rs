//! Computes the cluster's usable space under the current layout.
//!
//! New data spreads evenly over the partitions, and each node stores a fixed fraction of them. So the node that fills up first limits the
//! whole cluster, however much the others have left. A witness keeps no blocks, so it limits only metadata.

use super::facts::{Facts, is_writable, working_disks, writable_disks};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Partition, write_quorum};
use hayloft_common::schema::StorageClass;
use hayloft_proto::admin::{Capacity, CodedCapacity};
use hayloft_proto::message::membership::NodeReport;

/// The free bytes on a node's disks.
pub(super) fn free_on_disks(report: &NodeReport) -> u64 {
    writable_disks(report).fold(0, |sum, disk| sum.saturating_add(disk.available))
}

/// A node's total disk capacity, in bytes. Space used by other files is excluded if the node reports its own usage.
pub(super) fn size_of_disks(report: &NodeReport) -> u64 {
    let total = working_disks(report).fold(0u64, |sum, disk| sum.saturating_add(disk.total));
    let Some(for_blocks) = report.used_bytes.map(|used| used.saturating_add(free_on_disks(report))) else {
        return total;
    };
    // Small objects are in the metadata, whose working space adds about half.
    let for_metadata = report.space.map_or(0, |space| (space.account.metadata_bytes / 2).saturating_mul(3));
    for_blocks + for_metadata.min(total.saturating_sub(for_blocks))
}

/// As [`size_of_disks`], within the host's limit.
pub(super) fn offered_bytes(report: &NodeReport) -> u64 {
    size_of_disks(report).min(report.hosting.and_then(|hosting| hosting.limit_bytes).unwrap_or(u64::MAX))
}

/// Whether a node stores more than its `capacity` in the layout, or nearly that on much larger disks. The capacity only sets its share of the data.
pub(super) fn has_outgrown(report: &NodeReport, capacity: u64) -> bool {
    let used = report.used_bytes.unwrap_or(0);
    used > capacity
        || used > capacity / 10 * 9 && offered_bytes(report) > capacity.saturating_add(capacity / 4)
}

/// The nodes without a working disk, if every partition has a write quorum without them.
fn bypassed_nodes(facts: &Facts) -> Vec<NodeId> {
    let has_no_disk = |report: &NodeReport| working_disks(report).next().is_none();
    let failed: Vec<NodeId> = facts
        .nodes
        .iter()
        .filter(|(_, node)| node.report.as_deref().is_some_and(has_no_disk))
        .map(|(id, _)| *id)
        .collect();
    let layout = &facts.layout.current;
    let mut sets =
        (0..layout.partitions()).filter_map(|partition| layout.nodes_of(Partition(partition as u16)).ok());
    let has_quorums = failed.is_empty()
        || sets.all(|set| {
            set.iter().filter(|id| !failed.contains(id)).count() >= write_quorum(facts.mode, set.len())
        });
    if has_quorums { failed } else { Vec::new() }
}

/// Returns how much data the cluster can store before its first node is full, and that node.
///
/// `bytes` gives a node's available space. `half_copies` gives its share of all partitions, counting 2 for each full copy and 1 for each
/// erasure-coded fragment.
fn usable_space_limit(
    facts: &Facts,
    half_copies: impl Fn(NodeId) -> u64,
    bytes: impl Fn(u64, Option<&NodeReport>) -> Option<u64>,
) -> Option<(u64, NodeId)> {
    let layout = &facts.layout.current;
    let bypassed = bypassed_nodes(facts);
    let limits = layout.roles.iter().filter_map(|(id, role)| {
        // A bypassed node counts like one that is down, because it takes its share again once it has a disk.
        let node = facts.nodes.get(id).filter(|_| !bypassed.contains(id));
        let bytes = bytes(role.capacity, node.and_then(|node| node.report.as_deref()))?;
        let usable = (2 * u128::from(bytes) * layout.partitions() as u128)
            .checked_div(u128::from(half_copies(*id)))?;
        Some((u64::try_from(usable).unwrap_or(u64::MAX), *id))
    });
    limits.min()
}

/// Free and total bytes if only `class` is stored, and the node that fills first.
fn space(facts: &Facts, class: StorageClass) -> Option<(u64, u64, NodeId)> {
    let by_node = facts.layout.current.halves_by_node(class, None);
    let half_copies = |id: NodeId| by_node.get(&id).copied().unwrap_or(0);
    let size = |capacity: u64, report: &NodeReport| {
        offered_bytes(report).min(if has_outgrown(report, capacity) { u64::MAX } else { capacity })
    };
    let (free, fullest) = usable_space_limit(facts, half_copies, |capacity, report| {
        Some(report.map_or(capacity, |report| {
            // A full node has reclaimed what it can.
            let reclaimable = report
                .space
                .filter(|_| is_writable(report))
                .map_or(0, |space| space.account.reclaimable_bytes);
            size(capacity, report)
                .saturating_sub(report.used_bytes.unwrap_or(0))
                .min(free_on_disks(report))
                .min(report.allowed_bytes())
                .saturating_add(reclaimable)
        }))
    })?;
    let (total, _) = usable_space_limit(facts, half_copies, |capacity, report| {
        Some(report.map_or(capacity, |report| size(capacity, report)))
    })?;
    Some((free, total, fullest))
}

pub(super) fn capacity(facts: &Facts) -> Option<Capacity> {
    let layout = &facts.layout.current;
    let (free_bytes, total_bytes, fullest) = space(facts, StorageClass::Standard)?;
    let coded = if layout.parameters.coding { space(facts, StorageClass::Coded) } else { None };
    Some(Capacity {
        free_bytes,
        total_bytes,
        limited_by: facts.name(fullest),
        estimated: !layout.roles.keys().all(|id| layout.is_witness(*id) || facts.report(*id).is_some()),
        coded: coded.map(|(free_bytes, total_bytes, _)| CodedCapacity { free_bytes, total_bytes }),
    })
}

/// Usable free space for metadata, in bytes.
pub(crate) fn usable_metadata(facts: &Facts) -> u64 {
    let counts = facts.layout.current.partition_counts();
    let half_copies = |id: NodeId| 2 * counts.get(&id).copied().unwrap_or(0) as u64;
    usable_space_limit(facts, half_copies, |_, report| {
        report.map(|report| report.status.metadata.0.min(report.allowed_bytes()))
    })
    .map_or(0, |(bytes, _)| bytes)
}
