//! Stores the record of the data disks: their paths, errors and scrubs.

use crate::blocks::DiskRecords;
use crate::data_disks;
use crate::node::Node;
use crate::workers::{Background, WorkerError};

/// Stores the record of the disks without waiting for its lock, whose holder may wait for a disk that hangs. The disk monitor repeats it.
pub(crate) async fn try_save_records(background: &Background) {
    let node = &background.node;
    if let Ok(mut saved) = background.saved_disks.try_lock()
        && let Err(error) = save_records(node, &mut saved, node.blocks.store.records()).await
    {
        tracing::debug!(%error, "cannot store the record of the data disks; retrying");
    }
}

/// Stores the record of the disks if it has changed. `saved` is [`Background::saved_disks`].
pub(crate) async fn save_records(
    node: &Node,
    saved: &mut Option<DiskRecords>,
    records: DiskRecords,
) -> Result<(), WorkerError> {
    if saved.as_ref() == Some(&records) {
        return Ok(());
    }
    if node.rows.metadata_space.is_exhausted() {
        return Err(WorkerError::Other("the disk of metadata_dir is full".into()));
    }
    let changed = records.clone();
    node.rows.blocking(move |rows| Ok(data_disks::save_records(&*rows.engine, &changed)?)).await?;
    *saved = Some(records);
    Ok(())
}
