//! The Paxos acceptor of conditional writes: the promises that a replica keeps for one row, and the row's lineage (its recently accepted writes).
//!
//! A *plain write* is a write without a condition. If the row is absent, stamps are compared with the *floor*: the highest stamp among
//! the tombstones that have been garbage collected.
//!
//! Invariants:
//! - A promise is never lowered, unless its own proposer declares that it has not used the ballot and never will
//!   ([`Acceptor::release`]).
//! - No write below the promise is acknowledged, whether it is an accept or a plain write ([`Acceptor::admits`]). Copies from other
//!   replicas (anti-entropy, read repair) are merged regardless of promises, because storing a copy acknowledges nothing.
//! - The acceptor is deleted only when the stored row or floor refuses everything that the promise refuses ([`Acceptor::forget`]).

use super::lineage::{Lineage, Step};
use super::row_stamp::RowStamp;
use crate::codec::Format;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// The maximum number of promises that can still be released. Older promises are pinned: they apply until a higher write is stored.
const MAX_RELEASABLE: usize = 16;

/// The reply to *prepare*.
///
/// `settled` is true if this replica stored the row through a plain write or an accept, knows it to be decided, or has no row. It is
/// false for other copies from another replica. A row that is settled on a write quorum stays current until a later write replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Prepared {
    /// The replica refuses all writes below the ballot from now on.
    Promised { settled: bool },
    /// The replica's row already fails the condition, so it made no promise.
    Declined { settled: bool },
    /// The ballot is too low, and nothing changed. The proposer must retry above this stamp.
    Refused { above: Stamp },
}

/// The reply to *accept*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum AcceptReply {
    /// The row is stored.
    Accepted,
    /// Nothing changed. The proposer must prepare again above this stamp.
    Refused { above: Stamp },
}

/// Whether the state of an idle acceptor can be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forget {
    /// Yes: the stored row or floor already refuses everything that the promise does.
    Now,
    /// Yes, once the floor has been raised to this stamp. There is no row.
    WithFloor(Stamp),
    /// No: the promise is above the stored row. It must be kept until a write at least as high is stored.
    Keep,
}

/// A replica's durable Paxos state for one row. The effective promise is the highest of `pinned` and `open`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acceptor {
    /// The highest promise that can no longer be released.
    pinned: Stamp,
    /// Promises that their proposers may still release, in ascending order and all above `pinned`.
    open: Vec<Stamp>,
    lineage: Lineage,
    #[serde(default, skip_serializing_if = "CompanionKeys::is_empty")]
    companion_keys: CompanionKeys,
}

/// The companion rows of the last accepted row: the other rows that were written in its transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct CompanionKeys {
    stamp: Stamp,
    sort_keys: Vec<serde_bytes::ByteBuf>,
}

impl CompanionKeys {
    fn is_empty(&self) -> bool {
        self.sort_keys.is_empty()
    }
}

impl Format for Acceptor {
    const NAME: &'static str = "promises of a row";
}

impl Acceptor {
    /// The effective promise. Writes below it are refused.
    pub fn promised(&self) -> Stamp {
        self.open.last().copied().unwrap_or(self.pinned)
    }

    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Records the sort keys of the companion rows of the row accepted at `ballot`.
    pub fn record_companions(&mut self, ballot: Stamp, sort_keys: Vec<Vec<u8>>) {
        let sort_keys: Vec<_> = sort_keys.into_iter().map(serde_bytes::ByteBuf::from).collect();
        let stamp = if sort_keys.is_empty() { Stamp::ZERO } else { ballot };
        self.companion_keys = CompanionKeys { stamp, sort_keys };
    }

    /// The sort keys of the companions of the row stamped `row`. Empty unless that row was the last one accepted here.
    pub fn companion_keys(&self, row: Stamp) -> impl Iterator<Item = &[u8]> {
        let is_last_accepted = self.companion_keys.stamp == row;
        self.companion_keys.sort_keys.iter().filter(move |_| is_last_accepted).map(|key| &key[..])
    }

    /// Handles *prepare* (phase 1). A duplicate of the latest prepare is promised again.
    ///
    /// `row_stamp` is this replica's state of the row. `from_writer` is false if the row was copied from another replica. `condition_fails`
    /// is true if the row fails the proposer's condition.
    pub fn prepare(
        &mut self,
        ballot: Stamp,
        row_stamp: RowStamp,
        from_writer: bool,
        condition_fails: bool,
    ) -> Prepared {
        let settled = from_writer || matches!(row_stamp, RowStamp::Absent { .. });
        if condition_fails {
            return Prepared::Declined { settled };
        }
        let is_duplicate = self.open.last() == Some(&ballot);
        let above = row_stamp.stamp().max(self.promised());
        if row_stamp.stamp() >= ballot || (self.promised() >= ballot && !is_duplicate) {
            return Prepared::Refused { above };
        }
        self.open.retain(|open| *open != ballot && *open > row_stamp.stamp());
        self.open.push(ballot);
        if self.open.len() > MAX_RELEASABLE {
            self.pinned = self.pinned.max(self.open.remove(0));
        }
        Prepared::Promised { settled }
    }

    /// Handles *accept* (phase 2): decides whether the row stamped `ballot`, whose condition was evaluated on `base`, may replace the
    /// stored state `row_stamp`. `lineage` is the merged lineage that the proposer collected in phase 1.
    pub fn accept(
        &mut self,
        ballot: Stamp,
        base: RowStamp,
        lineage: &Lineage,
        row_stamp: RowStamp,
    ) -> AcceptReply {
        let above = row_stamp.stamp().max(self.promised());
        let outdated = match row_stamp {
            // This same row is already stored, from a duplicate message or as a copy.
            RowStamp::Row(stamp) if stamp == ballot => false,
            // A stored row that is newer than the base was copied here after the promise, and its write was never acknowledged. The
            // accept must still not overwrite that row, because a read may have returned it to a client.
            RowStamp::Row(stamp) => stamp > ballot || stamp > base.stamp(),
            RowStamp::Absent { floor } => floor >= ballot,
        };
        if ballot < self.promised() || base.stamp() >= ballot || outdated {
            return AcceptReply::Refused { above };
        }
        self.pinned = self.pinned.max(ballot);
        self.open.retain(|open| *open > ballot);
        self.lineage.merge(lineage);
        self.lineage.push(Step { stamp: ballot, base });
        AcceptReply::Accepted
    }

    /// Drops the promises for `ballots`. Their proposer guarantees that it has never sent *accept* with them and never will. Returns
    /// whether anything changed.
    pub fn release(&mut self, ballots: &[Stamp]) -> bool {
        let before = self.open.len();
        self.open.retain(|open| !ballots.contains(open));
        self.open.len() != before
    }

    /// Checks a plain write against the promise. The error is the stamp that a retry must exceed.
    pub fn admits(&self, stamp: Stamp) -> Result<(), Stamp> {
        if self.promised() > stamp { Err(self.promised()) } else { Ok(()) }
    }

    /// Takes over another replica's promise and lineage, on a replica that is new or has lost its metadata. The adopted promise cannot
    /// be released. Returns whether anything changed.
    pub fn adopt(&mut self, other: &Self) -> bool {
        let before = self.clone();
        self.pinned = self.pinned.max(other.promised());
        let pinned = self.pinned;
        self.open.retain(|open| *open > pinned);
        self.lineage.merge(&other.lineage);
        *self != before
    }

    /// Whether this acceptor can be deleted. The caller must ensure that no proposer still needs the lineage. An hour without a change
    /// is enough, because no write keeps retrying for that long.
    pub fn forget(&self, row_stamp: RowStamp) -> Forget {
        if row_stamp.stamp() >= self.promised() {
            return Forget::Now;
        }
        match row_stamp {
            RowStamp::Row(_) => Forget::Keep,
            RowStamp::Absent { .. } => Forget::WithFloor(self.promised()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    fn at(micros: u64) -> Stamp {
        Stamp { micros, writer: 1 }
    }

    const NO_ROW: RowStamp = RowStamp::Absent { floor: Stamp::ZERO };

    fn prepare(acceptor: &mut Acceptor, ballot: u64, row_stamp: RowStamp) -> Prepared {
        acceptor.prepare(at(ballot), row_stamp, true, false)
    }

    #[test]
    fn promise_rejects_lower_ballots() {
        let mut acceptor = Acceptor::default();
        assert_eq!(prepare(&mut acceptor, 5, NO_ROW), Prepared::Promised { settled: true });
        assert_eq!(prepare(&mut acceptor, 5, NO_ROW), Prepared::Promised { settled: true });
        assert_eq!(prepare(&mut acceptor, 4, NO_ROW), Prepared::Refused { above: at(5) });
        assert_eq!(acceptor.admits(at(4)), Err(at(5)));
        assert_eq!(acceptor.admits(at(6)), Ok(()));
        let empty_lineage = Lineage::default();
        assert_eq!(
            acceptor.accept(at(4), NO_ROW, &empty_lineage, NO_ROW),
            AcceptReply::Refused { above: at(5) }
        );
        assert_eq!(acceptor.accept(at(5), NO_ROW, &empty_lineage, NO_ROW), AcceptReply::Accepted);
        let row = RowStamp::Row(at(5));
        assert_eq!(
            acceptor.accept(at(5), NO_ROW, &empty_lineage, row),
            AcceptReply::Accepted,
            "duplicate accept"
        );
        assert_eq!(prepare(&mut acceptor, 5, row), Prepared::Refused { above: at(5) });
        assert_eq!(prepare(&mut acceptor, 6, row), Prepared::Promised { settled: true });
        assert_eq!(prepare(&mut acceptor, 7, row), Prepared::Promised { settled: true });
        assert_eq!(acceptor.prepare(at(8), row, false, false), Prepared::Promised { settled: false });
    }

    #[test]
    fn failed_condition_declines_without_promising() {
        let mut acceptor = Acceptor::default();
        let row = RowStamp::Row(at(3));
        assert_eq!(acceptor.prepare(at(1), row, true, true), Prepared::Declined { settled: true });
        assert_eq!(acceptor.prepare(at(4), row, false, true), Prepared::Declined { settled: false });
        assert_eq!(acceptor, Acceptor::default());
    }

    #[test]
    fn newer_row_or_floor_rejects_the_ballot() {
        let mut acceptor = Acceptor::default();
        let (base, empty_lineage) = (RowStamp::Row(at(3)), Lineage::default());
        for row_stamp in [RowStamp::Row(at(4)), RowStamp::Row(at(9)), RowStamp::Absent { floor: at(8) }] {
            let reply = acceptor.accept(at(7), base, &empty_lineage, row_stamp);
            assert_eq!(reply, AcceptReply::Refused { above: row_stamp.stamp() });
        }
        assert_eq!(acceptor, Acceptor::default());
        let refused = prepare(&mut acceptor, 7, RowStamp::Absent { floor: at(7) });
        assert_eq!(refused, Prepared::Refused { above: at(7) });
        let collected = RowStamp::Absent { floor: at(3) };
        assert_eq!(acceptor.accept(at(7), collected, &empty_lineage, base), AcceptReply::Accepted);
    }

    #[test]
    fn higher_promise_rejects_accept_even_if_row_is_already_stored() {
        let mut acceptor = Acceptor::default();
        prepare(&mut acceptor, 9, NO_ROW);
        let reply = acceptor.accept(at(5), NO_ROW, &Lineage::default(), RowStamp::Row(at(5)));
        assert_eq!(reply, AcceptReply::Refused { above: at(9) });
    }

    #[test]
    fn only_promises_that_were_never_used_are_released() {
        let mut acceptor = Acceptor::default();
        for ballot in 1..=20 {
            prepare(&mut acceptor, ballot, NO_ROW);
        }
        assert!(acceptor.release(&[at(20), at(18)]));
        assert_eq!(acceptor.promised(), at(19));
        acceptor.release(&(1..=20).map(at).collect::<Vec<_>>());
        assert_eq!(acceptor.promised(), at(4), "promises beyond the limit are pinned");
        acceptor.accept(at(30), NO_ROW, &Lineage::default(), NO_ROW);
        assert!(!acceptor.release(&[at(30)]));
        assert_eq!(acceptor.promised(), at(30));
    }

    #[test]
    fn acceptor_can_be_deleted_once_row_or_floor_reaches_its_promise() {
        let mut acceptor = Acceptor::default();
        prepare(&mut acceptor, 5, NO_ROW);
        assert_eq!(acceptor.forget(NO_ROW), Forget::WithFloor(at(5)));
        assert_eq!(acceptor.forget(RowStamp::Absent { floor: at(5) }), Forget::Now);
        assert_eq!(acceptor.forget(RowStamp::Row(at(4))), Forget::Keep);
        assert_eq!(acceptor.forget(RowStamp::Row(at(5))), Forget::Now);
    }

    #[test]
    fn adopted_promise_is_pinned_and_encoding_is_stable() {
        let (mut ours, mut theirs) = (Acceptor::default(), Acceptor::default());
        prepare(&mut ours, 2, NO_ROW);
        theirs.accept(at(4), RowStamp::Row(at(1)), &Lineage::default(), NO_ROW);
        prepare(&mut theirs, 5, RowStamp::Row(at(4)));
        assert!(ours.adopt(&theirs) && !ours.clone().adopt(&theirs));
        assert!(!ours.release(&[at(5)]));
        assert_eq!((ours.promised(), ours.lineage()), (at(5), theirs.lineage()));
        let bytes = codec::encode(&theirs);
        assert_eq!(hex::encode(&bytes), "01939204019192050192919292040192c3920101920000");
        assert_eq!(codec::decode::<Acceptor>(&bytes).unwrap(), theirs);
    }
}
