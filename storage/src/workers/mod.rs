//! Background workers: everything that a node does on its own.
//!
//! A [`Worker`] does a bounded amount of work per [`Worker::step`] and says when it wants to run again.
//! The run loop ([`hayloft_common::worker`]) adds throttling and backoff, and [`Background`] holds the state that workers share. The workers are
//! grouped by purpose, and each group imports only [`support`] and the groups before it:
//!
//! - [`gc`]: garbage collection of versions, block references, tombstones and promises.
//! - [`repair`]: anti-entropy, block resync, scrubbing and verification.
//! - [`disks`]: maintenance of this node's disks: monitoring, checkpoints, compaction, rebalancing and snapshots.
//! - [`layout`]: layout changes, which move partitions between nodes.
//!
//! [`on_demand`] dispatches `hayloft repair` to them.

mod background;
pub mod disks;
mod error;
pub mod gc;
pub mod layout;
pub mod on_demand;
pub mod repair;
mod state;
pub mod support;

pub use background::Background;
pub use error::WorkerError;
pub use hayloft_common::config::WorkerSettings as Settings;
pub use hayloft_common::worker::{Next, Report, Worker, start};
