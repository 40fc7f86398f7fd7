//! Handles a start at which a data disk with unreplayed write-ahead records (`write_ahead.rs`) is missing.
//!
//! The node may then lack its latest acknowledged writes. As with a lost partition, its replies could complete a quorum that misses a
//! write, so it serves no partition until one of the following happens:
//!
//! - The disk appears, for example because it was mounted late. Its records are replayed before it is used, and the node is complete
//!   again. This also resolves the case of two nodes that would each need the other for a refill.
//! - The disk appears after a layout change. Its records can no longer be replayed, so the node distrusts its metadata and refills it.
//! - The disk stays missing for `DISK_TIMEOUT` and other nodes can refill this one. The node then also distrusts its metadata.

use crate::blocks::{DiskId, ReturnedDisk};
use crate::commit::CommitError;
use crate::layout_store::incarnation_after;
use crate::node::Node;
use crate::workers::background::LAYOUT_SYNC;
use crate::workers::disks::checkpoint;
use crate::workers::support::pull;
use crate::workers::{Background, WorkerError};
use crate::write_ahead;
use hayloft_common::layout::ActiveLayout;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a missing disk.
const DISK_TIMEOUT: Duration = Duration::from_mins(5);
/// The time between checks of whether other nodes could refill this one.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Marks all of this node's partitions as lost, so that they are copied again from other replicas. Also raises its incarnation, the number by
/// which peers tell its runs apart.
pub(crate) async fn mark_all_lost(node: &Arc<Node>) -> Result<(), WorkerError> {
    let membership = &node.control.membership;
    let known = membership.incarnation().max(membership.newer_incarnation()).unwrap_or(0);
    let incarnation = incarnation_after(known, node.env.wall_micros() as u16);
    node.control.layout_store.handle_rollback(incarnation).await?;
    node.rows.begin_k2v_log().await?;
    membership.renew(incarnation);
    stop_waiting(node).await
}

/// Stops waiting for missing disks, because their records were replayed, the metadata is distrusted, or an operator accepted it.
pub(crate) async fn stop_waiting(node: &Arc<Node>) -> Result<(), WorkerError> {
    let Some(pending) = node.control.pending_replay.load_full() else { return Ok(()) };
    delete_checkpoints(node, pending.iter().map(|checkpoint| checkpoint.disk).collect()).await?;
    node.control.pending_replay.store(None);
    Ok(())
}

async fn delete_checkpoints(node: &Arc<Node>, disks: Vec<DiskId>) -> Result<(), WorkerError> {
    Ok(node.rows.blocking(move |rows| Ok(write_ahead::delete_checkpoints(&*rows.engine, disks)?)).await?)
}

/// Replays the redo records of disks that are back but not in use yet. The wait ends with the last missing disk.
pub(crate) async fn catch_up(background: &Background, returned: &[ReturnedDisk]) -> Result<(), WorkerError> {
    let node = &background.node;
    for disk in returned {
        let Some(pending) = node.control.pending_replay.load_full() else { return Ok(()) };
        let Some(checkpoint) = pending.iter().find(|checkpoint| checkpoint.disk == disk.id()).copied() else {
            continue;
        };
        let returned_disk = disk.clone();
        let found = node.env.run_blocking(move || returned_disk.redo_records_from(&checkpoint)).await;
        let found = match found.map_err(|_| CommitError::Stopped)? {
            Ok(found) => found,
            Err(error) => {
                tracing::error!(disk = %checkpoint.disk, %error, "cannot read the write-ahead records of a disk that is back");
                continue;
            }
        };
        let epoch = node.control.cluster.layout().epoch;
        if write_ahead::are_outdated(&found, epoch) {
            return abandon(node, "the layout changed before the missing disk was back").await;
        }
        checkpoint::replay_all(node, found).await?;
        if node.control.cluster.layout().epoch != epoch {
            return Err(CommitError::StaleEpoch.into());
        }
        let others: Vec<_> = pending.iter().filter(|other| other.disk != checkpoint.disk).copied().collect();
        if others.is_empty() {
            stop_waiting(node).await?;
            tracing::info!(
                "the missing disk is back and its write-ahead records were replayed; this node serves its partitions again"
            );
            background.workers.wake(LAYOUT_SYNC);
        } else {
            delete_checkpoints(node, vec![checkpoint.disk]).await?;
            node.control.pending_replay.store(Some(Arc::new(others)));
        }
    }
    Ok(())
}

/// Abandons the missing disks after the timeout, if other nodes can refill this one. Returns the delay until the next check, if any.
pub(crate) async fn check_timeout(
    background: &Background,
    layout: &ActiveLayout,
) -> Result<Option<Duration>, WorkerError> {
    let node = &background.node;
    if node.control.pending_replay.load().is_none() {
        return Ok(None);
    }
    if node.env.now().saturating_sub(node.started) < DISK_TIMEOUT {
        return Ok(Some(POLL_INTERVAL));
    }
    let partitions = layout.current.partitions_of(node.id);
    if pull::ready_sources(node, layout, &partitions).await?.len() < partitions.len() {
        return Ok(Some(POLL_INTERVAL));
    }
    abandon(node, "timed out waiting for the missing disk").await?;
    Ok(None)
}

async fn abandon(node: &Arc<Node>, reason: &str) -> Result<(), WorkerError> {
    tracing::error!(
        reason,
        "this node may be missing writes that it acknowledged; resynchronizing its partitions from other nodes"
    );
    mark_all_lost(node).await
}
