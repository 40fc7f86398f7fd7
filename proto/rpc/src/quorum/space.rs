//! Refuses a write before it is sent, if too few replicas have space for it.
//!
//! Each node admits a write by itself, and a row that one has stored becomes visible. So a write can be reported as refused only if no node
//! got it, or all refused it. While a quorum is known to have ample space, this module sends nothing. Otherwise it first asks the replicas,
//! which costs a round trip. They decide as they would for the write itself, so deletions still pass on a full cluster.

use super::calls;
use super::driver::{Driver, Wait};
use super::error::QuorumError;
use crate::cluster::Cluster;
use crate::cluster::free_space::Space;
use crate::error::{RemoteCode, RpcError};
use crate::message::table::{CheckSpace, RowBytes};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::QuorumState;
use hayloft_common::planted::PlantedBug;
use std::sync::Arc;

/// A node writes a row to its journal, its database and its metadata mirror.
pub(super) const ROW_COPIES: usize = 3;

/// Counts bytes that are about to be stored against the space of their replicas.
pub fn spend(cluster: &Cluster, place: &Hash, bytes: usize) {
    let layout = cluster.layout();
    let sets = layout.write_sets(layout.partition_of(place)).unwrap_or_default();
    cluster.free_space().spend(sets.iter().flatten(), bytes as u64);
}

/// Fails unless a write quorum has space for `rows`. Nothing is written either way.
pub async fn check(cluster: &Arc<Cluster>, place: &Hash, rows: &[RowBytes]) -> Result<(), QuorumError> {
    let bytes: usize = rows.iter().map(|row| row.bytes.len()).sum();
    spend(cluster, place, bytes * ROW_COPIES);
    check_with(cluster, place, bytes as u64, || rows.to_vec()).await
}

/// As [`check`], for a write of `bytes` in all, which the caller has [spent](spend). `sample` returns enough of its rows to show whether it adds data.
pub(super) async fn check_with(
    cluster: &Arc<Cluster>,
    place: &Hash,
    bytes: u64,
    sample: impl FnOnce() -> Vec<RowBytes>,
) -> Result<(), QuorumError> {
    let layout = cluster.layout();
    let sets = layout.write_sets(layout.partition_of(place)).unwrap_or_default();
    if !sets.iter().any(|set| is_in_doubt(cluster, set)) || cluster.has_bug(PlantedBug::RefusedWriteStays) {
        return Ok(());
    }
    Box::pin(ask(cluster, place, Arc::new(CheckSpace { rows: sample(), bytes }))).await
}

fn has_space(cluster: &Cluster, node: NodeId) -> bool {
    cluster.free_space().of(node) == Space::Ample && cluster.pool().peer_stats(node).connected
}

/// Whether the quorum may need a node that is not known to have space.
fn is_in_doubt(cluster: &Cluster, set: &[NodeId]) -> bool {
    set.iter().any(|node| cluster.free_space().of(*node) != Space::Ample)
        && set.iter().filter(|node| has_space(cluster, **node)).count() < cluster.write_quorum(set.len())
}

async fn ask(cluster: &Arc<Cluster>, place: &Hash, request: Arc<CheckSpace>) -> Result<(), QuorumError> {
    let mut driver = Driver::for_write(cluster);
    loop {
        let mut attempt = driver.attempt();
        let mut tracker = attempt.write_tracker(&attempt.write_sets(place)?);
        for node in tracker.nodes().collect::<Vec<_>>() {
            if has_space(cluster, node) {
                tracker.ok(node);
            } else {
                attempt.add(node, call(cluster, attempt.layout().epoch, node, &request));
            }
        }
        while tracker.state() == QuorumState::Pending
            && let Some((node, result)) = attempt.next(Wait::UntilDeadline).await
        {
            _ = if result.is_ok() { tracker.ok(node) } else { tracker.fail(node) };
        }
        if tracker.state() == QuorumState::Reached {
            attempt.detach();
            return Ok(());
        }
        driver.retry(attempt, tracker.wanted()).await?;
    }
}

fn call(cluster: &Arc<Cluster>, epoch: u64, node: NodeId, request: &Arc<CheckSpace>) -> calls::Call<()> {
    let (call, cluster) = (calls::unicast(cluster, epoch, node, request), cluster.clone());
    Box::pin(async move {
        let free = match call.await {
            Ok((free, _)) => Ok(free),
            // A node of release 0.5 cannot say. If it refuses the write, the outcome is reported as unknown.
            Err(RpcError::Remote { code: RemoteCode::Unsupported, .. }) => Ok(u64::MAX),
            Err(error) => Err(error),
        };
        (node, free.map(|free| cluster.free_space().record(node, free)))
    })
}
