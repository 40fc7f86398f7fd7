//! Checks the data disks every few seconds: updates their health and their records, triggers preallocation, and reopens disks that are back.

use crate::blocks::ReturnedDisk;
use crate::data_disks::{self, EngineIndex};
use crate::meta::{Identity, MetaError};
use crate::node::Node;
use crate::recovery;
use crate::rounds::BLOCK_SCAN;
use crate::workers::Background;
use crate::workers::background::BLOCK_RESYNC;
use crate::workers::disks::missing_disk;
use crate::workers::support::disk_records::try_save_records;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

/// Starts the task, which runs as long as the node does.
pub fn watch(background: &Arc<Background>) {
    let background = background.clone();
    let env = background.node.env.clone();
    env.spawn("disk watch", async move {
        let node = &background.node;
        loop {
            node.measure_space().await;
            if let Err(error) = node.blocks.store.refresh().await {
                tracing::warn!(%error, "cannot check the data disks");
            }
            let saved = background.saved_disks.lock().await;
            if node.blocks.store.has_missing_disk() {
                reopen_missing_disks(&background).await;
            }
            if !node.blocks.store.retired_disks().is_empty() {
                let store = node.blocks.store.clone();
                // `run_blocking` fails only during shutdown.
                let _ = node.env.run_blocking(move || store.forget_removed_disks()).await;
            }
            drop(saved);
            try_save_records(&background).await;
            node.blocks.store.quarantine_worn_disks();
            node.blocks.store.preallocate();
            tokio::time::sleep(INTERVAL).await;
        }
    });
}

/// Returns whether any disk was reopened. One with a newer mirror stays offline, so that the next start can restore it. Blocks its thread.
fn reopen(node: &Node, returned: Vec<ReturnedDisk>) -> Result<bool, MetaError> {
    let engine = &node.rows.engine;
    let identity = Identity { cluster: node.control.cluster.pool().trust().cluster(), node: node.id };
    let mut unindexed = data_disks::unindexed(&**engine)?;
    for disk in &returned {
        if recovery::has_newer_mirror(&**engine, disk.directory(), &identity)? {
            tracing::error!(
                "the metadata is older than a data disk that was mounted late; restart this node to restore it"
            );
            node.control.membership.record_rollback();
            unindexed.insert(disk.id());
        }
    }
    let has_one_copy =
        node.control.cluster.layout().live().any(|layout| layout.parameters.replication_factor == 1);
    node.blocks.store.set_has_only_copies(has_one_copy);
    Ok(node.blocks.store.reopen_missing_disks(returned, &EngineIndex(engine.clone()), &unindexed))
}

/// Reopens missing disks that are back.
pub(crate) async fn reopen_missing_disks(background: &Background) {
    let (node, engine) = (&background.node, &background.node.rows.engine);
    let blocks = node.blocks.store.clone();
    let Ok(returned) = node.env.run_blocking(move || blocks.returned()).await else { return };
    if let Err(error) = missing_disk::catch_up(background, &returned).await {
        tracing::error!(%error, "a disk is back but cannot be used yet; retrying");
        return;
    }
    let shared = node.clone();
    let reopened = node.env.run_blocking(move || reopen(&shared, returned));
    match reopened.await {
        Ok(Ok(true)) => {}
        Ok(Err(error)) => {
            return tracing::error!(%error, "cannot read which data disks are indexed; retrying");
        }
        _ => return,
    }
    // The disk may have the blocks that seemed lost.
    background.block_work.retry(&background.block_work.lost());
    background.workers.wake(BLOCK_RESYNC);
    let Ok(stats) = node.blocks.store.stats().await else { return };
    let engine = engine.clone();
    if let Ok(Err(error)) = node.env.run_blocking(move || data_disks::record_paths(&*engine, &stats)).await {
        tracing::error!(%error, "cannot record the paths of the data disks");
    }
    background.workers.wake(BLOCK_SCAN);
}
