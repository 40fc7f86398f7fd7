//! The commit queue: group commit of all metadata writes.
//!
//! A single writer task takes the waiting jobs, up to a limit on their number and size. It applies them in order to an overlay, so that
//! each job sees the rows of the earlier ones, writes one atomic batch, syncs once and replies to all. Read-merge-write cycles therefore
//! never interleave, without any locks, and the jobs share one fsync. Jobs that are already durable in a redo record go first, in a
//! separate batch without a sync.
//!
//! Guarantees:
//! - A job is acknowledged only when its writes are durable, in the engine or in a redo record next to a block. With `fsync` off, they have
//!   only been handed to the operating system.
//! - A job is applied entirely or not at all, even if its caller is cancelled.
//! - An invalid job does not affect the others in its batch.
//! - After a failed write or sync, every waiting and later job immediately gets a typed error.
//!
//! A job that was admitted under a layout epoch is refused if the node has left that epoch by the time the job runs. Once a job queued
//! after the change has completed ([`CommitQueue::barrier`]), no write of the old epoch can follow.
//!
//! Conditions on stored state (a live reference, a tombstone's hash, a block's location) are checked here, in the same step as the write
//! that depends on them. Anywhere else, the state could change between the check and the write.
//!
//! Memory is bounded: each job holds a permit for its size from before it is queued until it completes.

mod block_index;
mod invalidations;
mod job;
mod queue;
mod stats;
mod watchers;
mod writer;

pub use job::{CommitError, FeedOfWrite, Job, Outcome};
pub use queue::{CommitQueue, Config};
pub use stats::StatsSnapshot;
pub use watchers::{Watcher, Watchers};
pub use writer::EpochSource;
