//! Limits the disk space that the encryption pass uses. Encrypting a version writes new blocks, which are not shared with copies of the
//! object, so usage grows. The pass pauses before the disks are full or a host's limit is reached, to leave space for client writes.

use futures::future::join_all;
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::message::membership::{DiskStatus, HostingSummary, ReadReport};
use std::time::Duration;

/// The most space that is reserved for client writes.
const MAX_RESERVE: u64 = 20 << 30;
/// How long a free-space reading is used. Client writes make it stale.
const MAX_AGE: Duration = Duration::from_secs(5);

/// How many more bytes of objects can be encrypted, and the node whose free space sets that limit.
#[derive(Default)]
pub(super) struct SpaceBudget {
    remaining: Option<(u64, NodeId)>,
    polled_at: Option<Duration>,
}

/// The free bytes above the reserve of a node's disks.
///
/// The reserve never exceeds the node's `capacity` in the layout, because a small node may share a large disk with other data.
fn usable_on_disks(disks: &[DiskStatus], capacity: u64) -> u64 {
    let sum = |bytes: fn(&DiskStatus) -> u64| disks.iter().map(bytes).fold(0, u64::saturating_add);
    let (free, total) = (sum(|disk| if disk.healthy { disk.available } else { 0 }), sum(|disk| disk.total));
    free.saturating_sub((total / 10).min(MAX_RESERVE).min(capacity))
}

/// The free bytes above the reserve of the host's limit, if there is one.
///
/// The reserve is a twentieth, because a node compacts eagerly only above nine tenths of its limit, and a paused pass waits for that
/// space. The limit covers all nodes of a machine, so `capacity` bounds this node's part of it.
fn usable_under_limit(hosting: HostingSummary, capacity: u64) -> Option<u64> {
    let reserve = (hosting.limit_bytes?.min(capacity) / 20).min(MAX_RESERVE);
    Some(hosting.free_bytes?.saturating_sub(reserve))
}

/// The bytes of objects that take `bytes` on a node which stores `stored` of all `partitions`.
fn object_bytes(bytes: u64, stored: usize, partitions: usize) -> u64 {
    (bytes / stored.max(1) as u64).saturating_mul(partitions as u64)
}

impl SpaceBudget {
    /// Reserves `bytes`, or returns the node that lacks the space, and a reason for the operator.
    pub(super) async fn take(&mut self, cluster: &Cluster, bytes: u64) -> Result<(), (NodeId, String)> {
        let now = cluster.env().now();
        if self.polled_at.is_none_or(|at| now.saturating_sub(at) > MAX_AGE) {
            (self.remaining, self.polled_at) = (min_usable_bytes(cluster).await, Some(now));
        }
        let Some((remaining, node)) = &mut self.remaining else { return Ok(()) };
        *remaining = remaining.checked_sub(bytes).ok_or_else(|| {
            let reason = format!(
                "it lacks the space to encrypt an object of {} and still take uploads. The space of encrypted objects' plaintext returns \
                 by itself, once no recovery point needs it; if this lasts, check its disks in `hayloft status`, \
                 release recovery points, delete data, add a disk, or raise its limit (`hayloft capacity`, or `capacity` in `data_dir`)",
                human_size(bytes)
            );
            (*node, reason)
        })?;
        Ok(())
    }
}

/// The smallest usable space of any node, and that node. Ignores unresponsive nodes, because the round waits for them anyway.
async fn min_usable_bytes(cluster: &Cluster) -> Option<(u64, NodeId)> {
    let layout = cluster.layout();
    let layout = &layout.current;
    let poll = |(node, stored): (NodeId, usize)| async move {
        let report = cluster.request(node, &ReadReport {}, CALL_DEADLINE).await.ok()?;
        let capacity = layout.roles.get(&node)?.capacity;
        let under_limit = report.hosting.and_then(|hosting| usable_under_limit(hosting, capacity));
        let bytes = usable_on_disks(&report.status.disks, capacity).min(under_limit.unwrap_or(u64::MAX));
        Some((object_bytes(bytes, stored, layout.partitions()), node))
    };
    let holders = layout
        .partition_counts()
        .into_iter()
        .filter(|(node, stored)| *stored > 0 && !layout.is_witness(*node));
    let calls: Vec<_> = holders.map(poll).collect();
    join_all(calls).await.into_iter().flatten().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_keeps_a_reserve_and_counts_only_its_part_of_the_data() {
        let disk = |available, healthy| DiskStatus {
            detail: None,
            path: String::new(),
            available,
            total: 1000,
            health: String::new(),
            healthy,
        };
        assert_eq!(usable_on_disks(&[disk(500, true)], 1000), 400);
        assert_eq!(usable_on_disks(&[disk(90, true)], 1000), 0);
        assert_eq!(usable_on_disks(&[disk(600, true), disk(900, false)], 1000), 400);
        assert_eq!(usable_on_disks(&[disk(90, true)], 10), 80, "a small node on a large disk");
        assert_eq!(usable_on_disks(&[disk(20, true)], 20), 0);
        assert_eq!((object_bytes(400, 4, 4), object_bytes(400, 1, 4)), (400, 1600));
    }

    #[test]
    fn a_node_keeps_a_reserve_under_its_hosts_limit() {
        let unlimited = HostingSummary::default();
        assert_eq!(usable_under_limit(unlimited, 1000), None);
        for (free, capacity, expected) in [(300, 1000, 250), (300, 9000, 250), (300, 500, 275), (40, 1000, 0)]
        {
            let hosting = HostingSummary { limit_bytes: Some(1000), free_bytes: Some(free), ..unlimited };
            assert_eq!(usable_under_limit(hosting, capacity), Some(expected));
        }
    }
}
