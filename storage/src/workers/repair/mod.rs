//! Repair: detects missing or corrupt data on this node and restores it from other replicas.
//!
//! - Rows: [`table_sync`] runs anti-entropy, using `pull_batch`, which layout changes share. [`recount`]
//!   recomputes fingerprints and counters, and rebuilds leaf indexes.
//! - Blocks: [`scrub`] verifies checksums, and [`block_scan`] compares the index with references and disks. Both queue what they find
//!   for [`resync`], which fetches missing blocks and releases unreferenced ones, using `resync_queue`, `resync_window`, `missed_references` and
//!   [`read_ahead`]. [`missing_blocks`] lists the blocks that a partition lacks, and [`backlog`] counts those of the node.
//! - `lag` decides whether the node is a current copy, and `complete_copy` up to when it is a complete one.
//! - [`verify`] is the read-only check behind `hayloft verify`.

pub mod backlog;
pub mod block_scan;
pub(crate) mod complete_copy;
mod copy_digest;
pub(crate) mod former_members;
pub(crate) mod lag;
mod missed_references;
pub mod missing_blocks;
pub(super) mod pull_batch;
pub mod read_ahead;
pub mod recount;
pub mod resync;
mod resync_order;
pub(crate) mod resync_queue;
mod resync_window;
pub mod scrub;
pub mod table_sync;
pub mod verify;
