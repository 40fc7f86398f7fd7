//! Per-disk statistics for operators and metrics.

use super::disk_health::Health;
use super::index::DiskId;
use super::volume::Volume;
use serde::Serialize;
use std::sync::atomic::Ordering;

/// The statistics of one disk.
#[derive(Debug, Clone, Serialize)]
pub struct DiskStats {
    /// `None` if the disk could not be identified.
    pub id: Option<DiskId>,
    pub path: String,
    /// Size of the file system; 0 if unknown.
    pub total: u64,
    /// What may still be written before the disk counts as full.
    pub available: u64,
    /// The configured capacity, or `total`. After the next start, this is the placement weight for new blocks.
    pub weight: u64,
    /// Blocks in the index.
    pub blocks: u64,
    /// The size of those blocks on disk.
    pub live_bytes: u64,
    /// Bytes of deleted packed blocks, freed by compaction.
    pub dead_bytes: u64,
    /// Bytes of released blocks that are kept for recovery points.
    pub retained_bytes: u64,
    /// Corrupt copies found since the daemon started.
    pub corrupt: u64,
    pub health: Health,
    pub is_retiring: bool,
    /// False for a disk that holds data, but is not configured.
    pub is_listed: bool,
    /// The file system's ID, which identifies directories that share free space. `None` if a capacity is configured.
    #[serde(skip)]
    pub file_system: Option<u64>,
}

pub(super) fn volume_stats(volume: &Volume) -> DiskStats {
    // Do not query a hung disk.
    let refreshed = if volume.health() == Health::Hanging { None } else { volume.refresh() };
    let (space, available) = refreshed.unwrap_or_default();
    let (health, is_retiring, usage) = (volume.health(), volume.is_retiring(), volume.usage.lock());
    DiskStats {
        id: Some(volume.id),
        path: volume.name.clone(),
        total: space.total,
        available,
        weight: volume.capacity.unwrap_or(space.total),
        blocks: usage.blocks(),
        live_bytes: usage.live_bytes(),
        // What has moved off a retiring disk is not deleted there, but no longer counts.
        dead_bytes: if is_retiring { 0 } else { usage.reclaimable_bytes() },
        retained_bytes: usage.retained_bytes(),
        corrupt: volume.corrupt.load(Ordering::Relaxed),
        health,
        is_retiring,
        is_listed: true,
        file_system: volume.pool.filter(|_| volume.capacity.is_none()),
    }
}

pub(super) fn unlisted_stats(id: DiskId, path: &str) -> DiskStats {
    // Gateways of release 0.5 refuse a purge only if the reason has the word "mounted".
    let reason = "it still holds data, but `data_dir` does not list where it is mounted";
    DiskStats { is_listed: false, ..offline_stats(Some(id), path, reason) }
}

/// The statistics of a configured disk that is not in use.
pub(super) fn offline_stats(id: Option<DiskId>, path: &str, reason: &str) -> DiskStats {
    DiskStats {
        id,
        path: path.to_owned(),
        total: 0,
        available: 0,
        weight: 0,
        blocks: 0,
        live_bytes: 0,
        dead_bytes: 0,
        retained_bytes: 0,
        corrupt: 0,
        health: Health::Failed { reason: reason.to_owned() },
        is_retiring: false,
        is_listed: true,
        file_system: None,
    }
}
