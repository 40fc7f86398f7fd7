//! Maintenance of this node's own disks.
//!
//! - Health and recovery: [`disk_monitor`] checks the data disks and triggers preallocation. [`checkpoint`] advances and replays the
//!   write-ahead records, `staged_rows` completes the uploads found in them, and [`missing_disk`] handles a start at which they are unavailable.
//! - Space: [`compaction`] rewrites segments with dead blocks, [`metadata_compaction`] compacts the metadata engine, and [`rebalance`]
//!   moves blocks between disks. [`trim`] reduces copies to this node's share; `trim_queue` selects them.
//! - Backup: [`metadata_mirror`] copies the metadata to the data disks, and [`retained_blocks`] frees what no recovery point needs.
//!   [`scheduled_snapshot`] takes periodic snapshots of the metadata.

pub mod checkpoint;
pub mod compaction;
pub mod disk_monitor;
pub mod metadata_compaction;
pub mod metadata_mirror;
pub mod missing_disk;
pub mod rebalance;
pub mod retained_blocks;
pub mod scheduled_snapshot;
pub(crate) mod staged_rows;
pub mod trim;
mod trim_queue;
