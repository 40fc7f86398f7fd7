//! Computes the cluster's usable space under the current layout.
//!
//! New data spreads evenly over the partitions, and each node stores a fixed fraction of them. So the node that fills up first limits the
//! whole cluster, however much the others have left. A witness keeps no blocks, so it limits only metadata.

use super::facts::{Facts, writable_disks};
use hayloft_common::id::NodeId;
use hayloft_common::schema::StorageClass;
use hayloft_proto::admin::{Capacity, CodedCapacity};
use hayloft_proto::message::membership::NodeReport;

/// The free bytes on a node's disks.
pub(super) fn free_on_disks(report: &NodeReport) -> u64 {
    writable_disks(report).fold(0, |sum, disk| sum.saturating_add(disk.available))
}

/// A node's total disk capacity for blocks, in bytes. Space used by other files is excluded if the node reports its own usage.
pub(super) fn size_of_disks(report: &NodeReport) -> u64 {
    match report.used_bytes {
        Some(used) => used.saturating_add(free_on_disks(report)),
        None => writable_disks(report).fold(0, |sum, disk| sum.saturating_add(disk.total)),
    }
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
    let limits = layout.roles.iter().filter_map(|(id, role)| {
        let bytes = bytes(role.capacity, facts.nodes.get(id).and_then(|node| node.report.as_deref()))?;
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
    let (free, fullest) = usable_space_limit(facts, half_copies, |capacity, report| {
        Some(report.map_or(capacity, |report| {
            capacity
                .saturating_sub(report.used_bytes.unwrap_or(0))
                .min(free_on_disks(report))
                .min(report.allowed_bytes())
        }))
    })?;
    let (total, _) = usable_space_limit(facts, half_copies, |capacity, report| {
        let offered = report.and_then(|report| report.hosting?.limit_bytes).unwrap_or(u64::MAX);
        Some(report.map_or(capacity, |r| capacity.min(size_of_disks(r))).min(offered))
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
