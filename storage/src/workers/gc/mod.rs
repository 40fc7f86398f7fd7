//! Garbage collection: removes data that nothing needs any more. The safety arguments are in `common/docs/garbage-collection.md`.
//!
//! Space is reclaimed in stages. [`drop_versions`] deletes the block references of overwritten and deleted versions, and
//! [`check_references`] those of uploads that never committed ([`reference_scan`] queues all references for that check on demand). The
//! resync worker in [`super::repair`] then releases blocks without a live reference. Finally, [`tombstones`] removes the rows that
//! record the deletions, and `rollback` finds nodes that were restored to a state from before such a removal. [`promises`] cleans up
//! after conditional writes, and [`drop_events`] trims change feeds.
//! `deleted_buckets` deletes the objects that arrived in a bucket after its deletion.
//!
//! The other modules are shared by these workers: `queue_reader` selects queued work that is due, `replicas` decides which node acts,
//! `version_liveness` and `retained_versions` decide whether a version is garbage,
//! and `references` performs the deletions.

pub mod check_references;
mod deleted_buckets;
pub mod drop_events;
pub mod drop_versions;
pub mod promises;
mod queue_reader;
pub mod reference_scan;
mod references;
mod replicas;
mod retained_versions;
pub(crate) mod rollback;
pub mod tombstones;
mod version_liveness;

pub(crate) use references::read_page;
pub(crate) use retained_versions::liveness_of_all;
pub(crate) use version_liveness::{Liveness, Subject, merge_copies, write_merge};
