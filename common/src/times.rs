//! Timeouts on which correctness depends. Their relations are checked at compile time.
//!
//! The timeouts support two guarantees (`common/docs/garbage-collection.md`, "Tombstones" and "References of uncommitted versions").
//!
//! *Deleted rows are not resurrected.* After a tombstone has reached all replicas, it is kept until no older copy of the row can still be in flight.
//!
//! *No acknowledged object lacks its blocks.* The block references of an uncommitted version are deleted only when the version can no
//! longer be committed.

use std::time::Duration;

/// The timeout of a data call. An operation waits this long only if too few nodes reply to form a quorum. For the transfer of a block, it
/// counts from the connection's last progress.
pub const CALL_DEADLINE: Duration = Duration::from_secs(20);
/// The timeout of a call that pulls rows from a peer. It allows for one page on a 1 Mbit/s link.
pub const PULL_DEADLINE: Duration = Duration::from_secs(30);
/// The longest time that the transfer of a block may take, even if its connection keeps making progress.
pub const TRANSFER_LIFETIME: Duration = Duration::from_mins(10);
/// The longest time for which a message or reply can be in flight, unless it transfers a block.
pub const MESSAGE_LIFETIME: Duration = Duration::from_mins(1);
/// Read repair does not write back a row that was read longer ago than this.
pub const REPAIR_MAX_AGE: Duration = Duration::from_secs(30);
/// Rows that were requested from a peer longer ago than this are not merged.
pub const PULLED_MAX_AGE: Duration = Duration::from_secs(45);
/// The minimum interval between the two checks that all replicas hold a tombstone.
pub const MIN_TOMBSTONE_SETTLE: Duration = Duration::from_mins(2);

/// One step of a conditional write stops retrying conflicts after this long.
pub const CONDITIONAL_STEP: Duration = Duration::from_mins(1);
/// If a Paxos promise is older than this by the monotonic or wall clock, the proposer prepares again. Another write has probably intervened,
/// and the row that was read may have been deleted and its tombstone garbage collected.
pub const PROMISE_MAX_AGE: Duration = Duration::from_mins(1);
/// Replicas keep promises for at least this long.
pub const MIN_PROMISE_KEEP: Duration = Duration::from_mins(2);

/// The interval at which an upload renews its block references, so that storage nodes do not consider it abandoned.
pub const HEARTBEAT: Duration = Duration::from_mins(5);
/// The delay before a failed renewal is retried.
pub const HEARTBEAT_RETRY: Duration = Duration::from_secs(30);
/// An upload is aborted if its references could not be renewed for this long.
pub const RENEWAL_MAX_AGE: Duration = Duration::from_mins(15);
/// A version is not committed if its references were last written or renewed longer ago than this.
pub const COMMIT_MAX_AGE: Duration = Duration::from_mins(30);
/// References renewed more recently than this are never checked for abandonment. The margin above [`COMMIT_MAX_AGE`] covers
/// clock drift and calls in flight.
pub const MIN_UNCOMMITTED_AGE: Duration = Duration::from_mins(40);

const fn sum_fits_within(parts: &[Duration], limit: Duration) -> bool {
    let (mut sum, mut i) = (0, 0);
    while i < parts.len() {
        sum += parts[i].as_millis();
        i += 1;
    }
    sum <= limit.as_millis()
}

const _: () = assert!(
    sum_fits_within(&[CALL_DEADLINE], MESSAGE_LIFETIME)
        && sum_fits_within(&[PULL_DEADLINE], MESSAGE_LIFETIME)
);
const _: () = assert!(sum_fits_within(&[PULLED_MAX_AGE], MESSAGE_LIFETIME));
// Read repair starts its last write attempt one `CALL_DEADLINE` after the first, and that attempt can take a second `CALL_DEADLINE`.
const _: () = assert!(sum_fits_within(&[REPAIR_MAX_AGE, CALL_DEADLINE, CALL_DEADLINE], MIN_TOMBSTONE_SETTLE));
const _: () = assert!(sum_fits_within(&[MESSAGE_LIFETIME, MESSAGE_LIFETIME], MIN_TOMBSTONE_SETTLE));
const _: () = assert!(sum_fits_within(&[PROMISE_MAX_AGE, CALL_DEADLINE], MIN_PROMISE_KEEP));
const _: () = assert!(sum_fits_within(&[CONDITIONAL_STEP, MESSAGE_LIFETIME], MIN_PROMISE_KEEP));
const _: () = assert!(sum_fits_within(&[PROMISE_MAX_AGE], COMMIT_MAX_AGE));
const _: () = assert!(sum_fits_within(&[HEARTBEAT, HEARTBEAT_RETRY], RENEWAL_MAX_AGE));
const _: () = assert!(sum_fits_within(&[RENEWAL_MAX_AGE], COMMIT_MAX_AGE));
const _: () = assert!(sum_fits_within(&[COMMIT_MAX_AGE, MESSAGE_LIFETIME], MIN_UNCOMMITTED_AGE));
const _: () = assert!(sum_fits_within(&[COMMIT_MAX_AGE, TRANSFER_LIFETIME], MIN_UNCOMMITTED_AGE));
// An upload that has waited for its slowest block can still renew its references.
const _: () = assert!(sum_fits_within(&[HEARTBEAT, TRANSFER_LIFETIME], RENEWAL_MAX_AGE));
