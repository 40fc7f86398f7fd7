//! Handles a start at which a data disk with unreplayed write-ahead records (`write_ahead.rs`) is missing.
//!
//! The node may then lack its latest acknowledged writes. As with a lost partition, its replies could complete a quorum that misses a
//! write, so it serves no partition until one of the following happens:
//!
//! - The disk appears, for example because it was mounted late. Its records are replayed before it is used, and the node is complete
//!   again. This also resolves the case of two nodes that would each need the other for a refill.
//! - The disk appears after a layout change. Its records can no longer be replayed, so the node distrusts its metadata and refills it.
//! - The disk stays missing for `DISK_TIMEOUT` and other nodes can refill this one. The node then also distrusts its metadata.

use super::checkpoint;
use crate::blocks::{DiskId, Returned};
use crate::commit::CommitError;
use crate::node::Node;
use crate::notes;
use crate::workers::layout::layout_sync;
use crate::workers::repair::pull;
use crate::workers::{Background, WorkerError};
use hayloft_common::layout::ActiveLayout;
use std::sync::Arc;
use std::time::Duration;

/// How long a disk may take to come.
const DISK_TIMEOUT: Duration = Duration::from_mins(5);
/// The time between checks of whether others could fill this node again.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Nothing that this node holds is trusted any more; it takes a new incarnation.
pub(crate) async fn trust_nothing(node: &Arc<Node>, incarnation: u64) -> Result<(), WorkerError> {
    node.control.layout_store.outlive(incarnation).await?;
    node.rows.begin_k2v_log().await?;
    node.control.membership.renew(incarnation);
    forget_notes(node).await
}

/// Ends the wait: what this node holds is all it had, or lost, or an operator takes it for all there is.
pub(crate) async fn forget_notes(node: &Arc<Node>) -> Result<(), WorkerError> {
    let Some(late) = node.control.late_notes.load_full() else { return Ok(()) };
    forget(node, late.iter().map(|mark| mark.disk).collect()).await?;
    node.control.late_notes.store(None);
    Ok(())
}

async fn forget(node: &Arc<Node>, disks: Vec<DiskId>) -> Result<(), WorkerError> {
    Ok(node.rows.blocking(move |rows| Ok(notes::forget(&*rows.engine, disks)?)).await?)
}

/// Does again what notes say on disks that are there again but not in use yet. With the last of them the wait is over.
pub(crate) async fn catch_up(background: &Background, returned: &[Returned]) -> Result<(), WorkerError> {
    let node = &background.node;
    for disk in returned {
        let Some(late) = node.control.late_notes.load_full() else { return Ok(()) };
        let Some(mark) = late.iter().find(|mark| mark.disk == disk.id()).copied() else { continue };
        let from = disk.clone();
        let found = node.env.run_blocking(move || from.notes_from(&mark)).await;
        let found = match found.map_err(|_| CommitError::Stopped)? {
            Ok(found) => found,
            Err(error) => {
                tracing::error!(disk = %mark.disk, %error, "cannot read the write-ahead records of a disk that is back");
                continue;
            }
        };
        let epoch = node.control.cluster.layout().epoch;
        if notes::are_outdated(&found, epoch) {
            return give_up(node, "the layout changed before the missing disk was back").await;
        }
        checkpoint::carry_out_all(node, found).await?;
        if node.control.cluster.layout().epoch != epoch {
            return Err(CommitError::StaleEpoch.into());
        }
        let others: Vec<_> = late.iter().filter(|other| other.disk != mark.disk).copied().collect();
        if others.is_empty() {
            forget_notes(node).await?;
            tracing::info!(
                "the missing disk is back and its write-ahead records were replayed; this node serves its partitions again"
            );
            background.workers.wake(layout_sync::NAME);
        } else {
            forget(node, vec![mark.disk]).await?;
            node.control.late_notes.store(Some(Arc::new(others)));
        }
    }
    Ok(())
}

/// Gives up the wait if others can fill this node again. Returns how long to wait, if that goes on.
pub(crate) async fn look(
    background: &Background,
    layout: &ActiveLayout,
) -> Result<Option<Duration>, WorkerError> {
    let node = &background.node;
    if node.control.late_notes.load().is_none() {
        return Ok(None);
    }
    if node.env.now().saturating_sub(node.started) < DISK_TIMEOUT {
        return Ok(Some(POLL_INTERVAL));
    }
    let partitions = layout.current.partitions_of(node.id);
    if pull::ready_sources(node, layout, &partitions).await?.len() < partitions.len() {
        return Ok(Some(POLL_INTERVAL));
    }
    give_up(node, "timed out waiting for the missing disk").await?;
    Ok(None)
}

async fn give_up(node: &Arc<Node>, reason: &str) -> Result<(), WorkerError> {
    tracing::error!(
        reason,
        "this node may be missing writes that it acknowledged; resynchronizing its partitions from other nodes"
    );
    let known = node.control.membership.progress().get(&node.id).map_or(0, |progress| progress.incarnation);
    trust_nothing(node, known.saturating_add(1)).await
}
