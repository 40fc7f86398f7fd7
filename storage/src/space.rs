//! Free space: what a data disk reports, and the reserve that keeps the metadata file system from filling up.
//!
//! The engine stops accepting writes after a failed journal write, because it cannot know what reached the disk. It also needs free space for
//! compaction. Below a reserve, writes therefore fail with `NoSpace` until space is freed. Reads continue.
//!
//! The machine's owner (its *host*) can also set a space limit. That limit refuses only rows that add data, so that deletions can bring a node back
//! below it.

use crate::blocks::{BlockError, DiskStats, SpaceLimit};
use crate::disk::Disk;
use crate::tables::with_row;
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::schema::{ObjectRow, Row as _, TableId};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::table::RowBytes;
use parking_lot::Mutex;
use std::sync::Arc;

/// Smallest and largest reserve, in bytes; in between it is a hundredth of the file system.
const RESERVE: (u64, u64) = (4 << 20, 512 << 20);

/// The last measured free space of the metadata file system.
pub struct MetadataSpace {
    disk: Option<Arc<dyn Disk>>,
    /// Available and total bytes.
    last_measured: Mutex<Option<(u64, u64)>>,
}

impl MetadataSpace {
    /// Monitors the file system of `disk`. If `disk` is `None`, writes are never refused.
    pub fn new(disk: Option<Arc<dyn Disk>>) -> Self {
        Self { disk, last_measured: Mutex::default() }
    }

    /// Queries the free space again.
    pub async fn refresh(&self, env: &Env) {
        let Some(disk) = self.disk.clone() else { return };
        match env.run_blocking(move || disk.space()).await {
            Ok(Ok(space)) => *self.last_measured.lock() = Some((space.available, space.total)),
            Ok(Err(error)) => tracing::warn!(%error, "cannot read the free space of metadata_dir"),
            Err(_) => {}
        }
    }

    /// Available and total bytes, if known.
    pub fn available_and_total(&self) -> Option<(u64, u64)> {
        *self.last_measured.lock()
    }

    /// Whether this many bytes can be written without free space falling below the reserve.
    pub fn has_free_space(&self, bytes: u64) -> bool {
        self.available_and_total().is_none_or(|(available, total)| available >= reserve(total) + bytes)
    }

    /// Refuses a write while free space is below the reserve.
    pub fn check(&self) -> Result<(), RpcError> {
        match self.available_and_total() {
            Some((available, total)) if available < reserve(total) => {
                let text =
                    format!("metadata_dir has only {available} of {total} bytes free; free some space");
                Err(RpcError::remote(RemoteCode::NoSpace, text))
            }
            _ => Ok(()),
        }
    }
}

/// Counts rows against the host's limit, and refuses them if they would add data beyond it.
pub(crate) fn admit_rows(limit: &SpaceLimit, rows: &[RowBytes]) -> Result<(), BlockError> {
    let fits = limit.claim_rows(rows.iter().map(|row| row.bytes.len() as u64).sum());
    if fits || !rows.iter().any(adds_data) { Ok(()) } else { Err(BlockError::NoSpace) }
}

/// Whether a row adds user data. Deletions do not, nor do the block references and events that a deletion may write, nor control records such as
/// keys and bucket settings.
pub(crate) fn adds_data(row: &RowBytes) -> bool {
    match row.table {
        TableId::Object => codec::decode::<ObjectRow>(&row.bytes)
            .is_ok_and(|row| row.live().is_some_and(|version| !version.is_marker())),
        TableId::Upload | TableId::Part | TableId::K2vItem => {
            with_row!(row.table, R => codec::decode::<R>(&row.bytes).is_ok_and(|row| row.is_live()))
        }
        TableId::Manifest
        | TableId::BlockRef
        | TableId::Key
        | TableId::Bucket
        | TableId::Alias
        | TableId::AdminToken
        | TableId::Floor
        | TableId::Settings
        | TableId::Feed => false,
    }
}

/// The bytes that must stay free on a metadata file system of `total` bytes.
pub fn reserve(total: u64) -> u64 {
    (total / 100).clamp(RESERVE.0, RESERVE.1)
}

/// Bytes that can still be written to a data disk: none if it takes no writes.
pub fn disk_free(disk: &DiskStats) -> u64 {
    if disk.health.accepts_writes() { disk.available } else { 0 }
}

/// A data disk's total size: its configured capacity, or else the size of its file system.
pub fn disk_size(disk: &DiskStats) -> u64 {
    disk.weight.min(disk.total)
}

/// Divides a file system's space evenly among the data directories on it, so that sums count it once.
pub fn divide_shared_space(mut disks: Vec<DiskStats>) -> Vec<DiskStats> {
    let in_use: Vec<u64> = disks
        .iter()
        .filter(|disk| disk.health.accepts_writes())
        .filter_map(|disk| disk.file_system)
        .collect();
    for disk in &mut disks {
        let directories = in_use.iter().filter(|id| Some(**id) == disk.file_system).count().max(1) as u64;
        disk.available /= directories;
        disk.total /= directories;
    }
    disks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_the_disk_within_bounds() {
        assert_eq!(reserve(48 << 20), 4 << 20);
        assert_eq!(reserve(10 << 30), (10 << 30) / 100);
        assert_eq!(reserve(4 << 40), 512 << 20);
    }

    #[test]
    fn writes_are_refused_only_below_the_reserve() {
        let space = MetadataSpace::new(None);
        assert!(space.check().is_ok());
        *space.last_measured.lock() = Some((1 << 20, 48 << 20));
        let error = space.check().unwrap_err();
        assert!(matches!(error, RpcError::Remote { code: RemoteCode::NoSpace, .. }));
        *space.last_measured.lock() = Some((5 << 20, 48 << 20));
        assert!(space.check().is_ok());
    }
}
