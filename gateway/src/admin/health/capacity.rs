//! Usable space under the layout.
//!
//! New data spreads evenly over the partitions, and each node stores a fixed share of them. So the node that fills up
//! first limits the whole cluster, however much the others have left.

use super::facts::{Facts, writable_disks};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::Capacity;
use hayloft_proto::message::membership::NodeReport;

/// Bytes that a node's disks can still take.
pub(super) fn free_on_disks(report: &NodeReport) -> u64 {
    writable_disks(report).fold(0, |sum, disk| sum.saturating_add(disk.available))
}

/// Bytes of blocks that a node's disks can hold in all. Other files on the same file system do not count.
pub(super) fn size_of_disks(report: &NodeReport) -> u64 {
    match report.used_bytes {
        Some(used) => used.saturating_add(free_on_disks(report)),
        None => writable_disks(report).fold(0, |sum, disk| sum.saturating_add(disk.total)),
    }
}

/// The least data that the cluster takes until some node has stored `bytes` of it, and that node.
fn limit(facts: &Facts, bytes: impl Fn(u64, Option<&NodeReport>) -> Option<u64>) -> Option<(u64, NodeId)> {
    let layout = &facts.layout.current;
    let limits = layout.roles.iter().filter_map(|(id, role)| {
        let bytes = bytes(role.capacity, facts.nodes.get(id).and_then(|node| node.report.as_deref()))?;
        let share = layout.partitions_of(*id).len() as u128;
        let usable = (u128::from(bytes) * layout.partitions() as u128).checked_div(share)?;
        Some((u64::try_from(usable).unwrap_or(u64::MAX), *id))
    });
    limits.min()
}

pub(super) fn capacity(facts: &Facts) -> Option<Capacity> {
    let (free_bytes, fullest) = limit(facts, |capacity, report| {
        Some(report.map_or(capacity, |report| {
            capacity.saturating_sub(report.used_bytes.unwrap_or(0)).min(free_on_disks(report))
        }))
    })?;
    let (total_bytes, _) =
        limit(facts, |capacity, report| Some(report.map_or(capacity, |r| capacity.min(size_of_disks(r)))))?;
    let answered = |id| facts.nodes.get(id).is_some_and(|node| node.current().is_some());
    let estimated = !facts.layout.current.roles.keys().all(answered);
    Some(Capacity { free_bytes, total_bytes, limited_by: facts.name(fullest), estimated })
}

/// Usable free space for metadata, in bytes.
pub(crate) fn usable_metadata(facts: &Facts) -> u64 {
    limit(facts, |_, report| Some(report?.status.metadata.0)).map_or(0, |(bytes, _)| bytes)
}
