//! The times on which safety rests, and how they relate (checked when compiled).
//!
//! Two arguments need them. *Nothing deleted comes back*: a tombstone is forgotten only when whatever was read before it stood
//! everywhere can't be written any more (`common/docs/garbage-collection.md`, "Tombstones"). *No acknowledged object
//! lacks its blocks*: references of a version that was never committed are given up only when nobody can commit it any more
//! (the same page, "References of uncommitted versions").

use std::time::Duration;

/// How long a data call may take at most. Only reached when so many nodes are silent that no quorum is left.
pub const CALL_DEADLINE: Duration = Duration::from_secs(20);
/// The same for a node that pulls rows: a page on a line of 1 Mbit/s.
pub const PULL_DEADLINE: Duration = Duration::from_secs(30);
/// Messages and replies under way are dead after this long.
pub const MESSAGE_LIFETIME: Duration = Duration::from_mins(1);
/// What was read longer ago is not written back any more.
pub const REPAIR_MAX_AGE: Duration = Duration::from_secs(30);
/// Rows that were asked of a peer longer ago are not merged any more.
pub const PULLED_MAX_AGE: Duration = Duration::from_secs(45);
/// Shortest wait between the two questions after a tombstone.
pub const MIN_TOMBSTONE_SETTLE: Duration = Duration::from_mins(2);

/// One step of a conditional write begins no new tries after this long.
pub const CONDITIONAL_STEP: Duration = Duration::from_mins(1);
/// A promise older than this, by either clock, is asked for anew before it is used: somebody else has most likely come in
/// between; and what it was judged on may have been deleted, and the tombstone collected.
pub const PROMISE_MAX_AGE: Duration = Duration::from_mins(1);
/// What was promised to conditional writes is kept at least this long.
pub const MIN_PROMISE_KEEP: Duration = Duration::from_mins(2);

/// An upload of blocks renews its references this often, so that storage nodes never take it for abandoned.
pub const HEARTBEAT: Duration = Duration::from_mins(5);
/// After a renewal that failed the next one is tried so much later.
pub const HEARTBEAT_RETRY: Duration = Duration::from_secs(30);
/// An upload whose references could not be renewed for so long is given up.
pub const RENEWAL_MAX_AGE: Duration = Duration::from_mins(15);
/// No version is committed whose references were written or renewed longer ago.
pub const COMMIT_MAX_AGE: Duration = Duration::from_mins(30);
/// References renewed more recently than this are never checked for abandonment. The margin above [`COMMIT_MAX_AGE`] covers
/// clock drift and calls in flight.
pub const MIN_UNCOMMITTED_AGE: Duration = Duration::from_mins(40);

const fn within(parts: &[Duration], whole: Duration) -> bool {
    let (mut sum, mut i) = (0, 0);
    while i < parts.len() {
        sum += parts[i].as_millis();
        i += 1;
    }
    sum <= whole.as_millis()
}

const _: () =
    assert!(within(&[CALL_DEADLINE], MESSAGE_LIFETIME) && within(&[PULL_DEADLINE], MESSAGE_LIFETIME));
const _: () = assert!(within(&[PULLED_MAX_AGE], MESSAGE_LIFETIME));
// A write-back starts its last attempt one deadline after the first, and that attempt takes another.
const _: () = assert!(within(&[REPAIR_MAX_AGE, CALL_DEADLINE, CALL_DEADLINE], MIN_TOMBSTONE_SETTLE));
const _: () = assert!(within(&[MESSAGE_LIFETIME, MESSAGE_LIFETIME], MIN_TOMBSTONE_SETTLE));
const _: () = assert!(within(&[PROMISE_MAX_AGE, CALL_DEADLINE], MIN_PROMISE_KEEP));
const _: () = assert!(within(&[CONDITIONAL_STEP, MESSAGE_LIFETIME], MIN_PROMISE_KEEP));
const _: () = assert!(within(&[HEARTBEAT, HEARTBEAT_RETRY], RENEWAL_MAX_AGE));
const _: () = assert!(within(&[RENEWAL_MAX_AGE], COMMIT_MAX_AGE));
const _: () = assert!(within(&[COMMIT_MAX_AGE, MESSAGE_LIFETIME], MIN_UNCOMMITTED_AGE));
