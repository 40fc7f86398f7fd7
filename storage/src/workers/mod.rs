//! What a node does by itself: background workers, and the registry through which an operator sees and steers them.
//!
//! A [`Worker`] does one bounded piece of work per [`Worker::step`] and says when it wants the next turn. What several of them
//! need, and those who ask them for something, is in [`Background`].

mod background;
mod block_copies;
pub mod block_scan;
mod block_work;
mod blocks_due;
pub mod check_refs;
mod clock_watch;
pub mod compact;
pub mod compact_metadata;
pub mod disk_watch;
pub mod drop_versions;
mod error;
pub mod forget;
mod kept_versions;
pub mod late_disk;
pub mod layout_driver;
pub mod layout_sync;
mod members;
pub mod needed;
pub mod note_marks;
pub mod promises;
pub mod pull;
mod pull_batch;
mod queue_reader;
pub mod read_ahead;
pub mod rebalance;
pub mod recount;
pub mod reference_scan;
mod references;
mod registry;
pub mod repairs;
pub mod resync;
pub mod scrub;
mod stretch;
mod sync_state;
pub mod table_sync;
pub mod timed_snapshot;
mod to_fetch;
pub mod tombstones;
pub mod verify;
mod versions;
mod worker;

pub use background::Background;
pub use error::WorkerError;
pub use hayloft_common::config::WorkerSettings as Settings;
pub use registry::{Report, Slot, Workers};
pub use worker::{Next, Worker, start};
