//! Maintenance of this node's own disks.
//!
//! - Health and recovery: [`disk_monitor`] checks the data disks and triggers preallocation. [`checkpoint`] advances each disk's checkpoint, and
//!   replays later redo records at startup. `staged_rows` completes their uploads. [`missing_disk`] handles a start without a disk that has such records.
//! - Space: [`compaction`] rewrites segments with dead blocks, or has `hole_sweep` free them in place. [`metadata_compaction`] compacts the metadata engine, and [`rebalance`]
//!   moves blocks between disks, and with `drain` empties one. [`trim`] replaces a whole copy by an erasure-coded fragment, or deletes it; `trim_queue` selects the blocks.
//! - Backup: [`metadata_mirror`] copies the metadata to the data disks, and [`retained_blocks`] frees what no recovery point needs.
//!   [`scheduled_snapshot`] takes periodic snapshots of the metadata.

pub mod checkpoint;
pub mod compaction;
mod copy_pages;
pub mod disk_monitor;
pub(crate) mod drain;
mod erasure;
mod hole_sweep;
pub mod metadata_compaction;
pub mod metadata_mirror;
pub mod missing_disk;
pub mod rebalance;
pub mod retained_blocks;
pub mod scheduled_snapshot;
pub(crate) mod staged_rows;
pub mod trim;
mod trim_queue;
