//! Changes a running node's data disks, and describes them to operators.
//!
//! `data_dir` remains the only list of disks. `hayloft disk` edits it, and then writes a [`Request`] into [`REQUEST_FILE`]. The daemon reads the
//! configuration again, applies both, and removes the file.

use crate::blocks::{DiskConfig, DiskStats, OpenError};
use crate::space::{disk_free, disk_size, divide_shared_space};
use crate::workers::disks::{disk_monitor, rebalance};
use crate::workers::support::disk_records::save_records;
use crate::workers::{Background, WorkerError};
use hayloft_proto_rpc::message::membership::DiskStatus;
use hayloft_proto_rpc::resources::DiskDetail;
use serde::{Deserialize, Serialize};
use std::path::Path;

pub use crate::workers::disks::drain::OTHER_DISKS_FULL;

/// The file's name in `metadata_dir`. It holds JSON.
pub const REQUEST_FILE: &str = "disk_request";

/// What `data_dir` cannot express.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Request {
    /// The paths of disks whose data is given up. If such a path is still listed as writable, an empty directory there becomes a new disk.
    pub lost: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error("the node is stopping")]
    Stopping,
}

/// Makes the node use `disks`. It is safe to repeat.
pub async fn apply(
    background: &Background,
    disks: Vec<DiskConfig>,
    request: Request,
) -> Result<(), ChangeError> {
    let (node, mut saved) = (&background.node, background.saved_disks.lock().await);
    let store = node.blocks.store.clone();
    let changed = node.env.run_blocking(move || {
        let is_lost = |disk: &&DiskConfig| {
            request.lost.iter().any(|path| Path::new(path) == Path::new(&disk.disk.name()))
        };
        for replaced in disks.iter().filter(is_lost).filter(|disk| !disk.read_only) {
            store.initialize_if_empty(&*replaced.disk)?;
        }
        store.reconfigure(&disks)?;
        request.lost.iter().for_each(|path| store.give_up(path));
        Ok::<_, OpenError>(())
    });
    let changed = changed.await.map_err(|_| ChangeError::Stopping)?;
    disk_monitor::reopen_missing_disks(background).await;
    node.blocks.store.end_opening();
    background.workers.wake(rebalance::NAME);
    save_records(node, &mut saved, node.blocks.store.records()).await?;
    Ok(changed?)
}

/// Describes one disk. Does no I/O.
pub fn detail(background: &Background, disk: &DiskStats) -> DiskDetail {
    let (node, store) = (&background.node, &background.node.blocks.store);
    let mut detail = DiskDetail {
        is_offline: !disk.health.accepts_reads(),
        is_listed: disk.is_listed,
        is_retiring: disk.is_retiring,
        ..DiskDetail::default()
    };
    let Some(id) = disk.id else { return detail };
    let (record, blocks) = (store.records().disks.remove(&id).unwrap_or_default(), store.indexed_bytes(id));
    if let Some(drain) = background.drains.lock().get(&id) {
        detail.secs_left = drain.time_left(node.env.now(), blocks).map(|time| time.as_secs());
        detail.obstacle.clone_from(&drain.obstacle);
    }
    DiskDetail {
        id: Some(id.to_string()),
        used_bytes: blocks + background.recovery.bytes_only_on(id),
        errors: record.errors,
        last_error: record.last_error,
        last_scrub_ms: record.last_scrub_ms,
        ..detail
    }
}

/// The disks of one node, as gateways see them.
pub(crate) fn statuses(background: &Background, disks: Vec<DiskStats>) -> Vec<DiskStatus> {
    let status = |disk: DiskStats| DiskStatus {
        healthy: disk.health.accepts_writes(),
        health: disk.health.to_string(),
        available: disk_free(&disk),
        total: disk_size(&disk),
        detail: Some(detail(background, &disk)),
        path: disk.path,
    };
    divide_shared_space(disks).into_iter().map(status).collect()
}
