//! Limits the disk space that the encryption pass uses. Encrypting a version writes new blocks, which are not shared with copies of the
//! object, so usage grows. The pass pauses before the disks are full, to leave space for client writes.

use futures::future::join_all;
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::message::membership::{DiskStatus, ReadStatus};
use hayloft_proto::transport::body::Body;
use std::time::Duration;

/// Caps the free-space reserve, which is otherwise a tenth of a node's disk capacity.
const MAX_RESERVE: u64 = 20 << 30;
/// How long a free-space reading is used. Client writes make it stale.
const MAX_AGE: Duration = Duration::from_secs(5);

/// How many more bytes of objects can be encrypted, and the node whose free space sets that limit.
#[derive(Default)]
pub(super) struct SpaceBudget {
    remaining: Option<(u64, NodeId)>,
    polled_at: Option<Duration>,
}

/// The bytes of objects that a node can accept before it reaches its reserve, if it stores `stored` of all `partitions`.
fn usable_bytes(disks: &[DiskStatus], stored: usize, partitions: usize) -> u64 {
    let sum = |bytes: fn(&DiskStatus) -> u64| disks.iter().map(bytes).fold(0, u64::saturating_add);
    let (free, total) = (sum(|disk| if disk.healthy { disk.available } else { 0 }), sum(|disk| disk.total));
    (free.saturating_sub((total / 10).min(MAX_RESERVE)) / stored.max(1) as u64)
        .saturating_mul(partitions as u64)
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
                "it lacks the space to encrypt {} more and still take uploads. The space of encrypted objects' plaintext returns \
                 by itself, once no recovery point needs it; if this lasts, check its disks in `hayloft status`, \
                 release recovery points, delete data or add a disk",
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
        let (status, _) = cluster.call(node, &ReadStatus {}, Body::empty(), CALL_DEADLINE).await.ok()?;
        Some((usable_bytes(&status.disks, stored, layout.partitions()), node))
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
            path: String::new(),
            available,
            total: 1000,
            health: String::new(),
            healthy,
        };
        assert_eq!(usable_bytes(&[disk(500, true)], 4, 4), 400);
        assert_eq!(usable_bytes(&[disk(500, true)], 1, 4), 1600);
        assert_eq!(usable_bytes(&[disk(90, true)], 4, 4), 0);
        assert_eq!(usable_bytes(&[disk(600, true), disk(900, false)], 4, 4), 400);
    }
}
