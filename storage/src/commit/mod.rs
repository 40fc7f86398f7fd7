//! The one owner of writes: group commit.
//!
//! Every write of the node goes through one queue. The owner takes all that waits (bounded by number and
//! bytes), applies the jobs in order over an overlay (a later job sees the earlier ones' rows), makes one
//! atomic batch, syncs once and answers all. So read-merge-write never interleaves for a row, without locks,
//! and an fsync is shared by all who wait for it.
//!
//! Guarantees:
//! - an answer is given only when the job's writes are durable, here or in a redo record next to a block (with `fsync` off: handed to
//!   the system);
//! - a job is applied entirely or not at all, also if its caller went away;
//! - a job that fails on its own account does not touch the others of its batch;
//! - after a failed write or sync every waiting and later job gets a typed error at once.
//!
//! - a job admitted under a layout epoch is refused if the node has left that epoch when its turn comes. So once a job
//!   that was queued after the change of epoch is answered ([`CommitQueue::barrier`]), nothing of the old epoch follows.
//!
//! Conditions on what is stored (a live reference, a tombstone's hash, where a block lies) are judged here, in the same
//! step as the write that depends on them: there is no other place where they could not change in between.
//!
//! Memory is bounded: jobs hold a permit for their bytes from before they are queued until they are answered.

mod job;
mod queue;
mod stats;
mod writer;

pub use job::{CommitError, Job, Outcome};
pub use queue::{CommitQueue, Config};
pub use stats::StatsNow;
pub use writer::EpochSource;
