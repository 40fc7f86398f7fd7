//! The types of the model: replicas, operations, messages, and the actions that a test can schedule.

use super::history::{If, Outcome, Value};
use hayloft_common::cas::{
    AcceptReply, Acceptor, Answer, Evidence, Lineage, Proposer, RowStamp, Stamped, UnackedWrite,
};
use hayloft_common::layout::Tracker;
use hayloft_common::stamp::Stamp;

/// A deliberate protocol bug that the tests must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Broken {
    Nothing,
    /// Plain writes are checked against the stored row, but not against promises.
    PlainIgnoresPromises,
    /// As `PlainIgnoresPromises`, and *accept* also ignores a stored row that is newer than its base.
    NoNewerRowCheck,
    /// A crash forgets promises.
    PromiseNotDurable,
    /// A failed condition is reported without writing the row back to a quorum.
    NoWriteBack,
    /// Rows copied from other replicas count as settled, so the write-back is skipped.
    SettledByCopies,
    /// A retrying proposer does not resolve the outcome of its earlier attempts.
    NoLineage,
    /// A plain write that only some replicas accepted is retried as a plain write with a higher stamp.
    PlainAgain,
    /// Promises are forgotten although the row is below them.
    ForgetAnyway,
    /// A new replica gets rows, but no promises.
    SyncRowsOnly,
    /// A row below an adopted promise still counts as settled.
    AdoptionKeepsSettled,
    /// During a layout change, conditional writes use only the read set.
    OneSet,
    /// Promises are released although they were used.
    ReleaseUsed,
    /// A read returns the newest row of its quorum without a proof that it is decided.
    ReadUndecided,
    /// A read takes agreeing replies as proof, although they may be copies.
    ReadTrustsCopies,
    /// A replica forgets its acceptor although it does not know its row to be decided.
    ForgetUndecided,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Row {
    pub(crate) stamp: Stamp,
    pub(crate) value: Value,
}

impl Stamped for Row {
    fn stamp(&self) -> Stamp {
        self.stamp
    }

    fn merge_from(&mut self, other: Self) {
        if other.stamp > self.stamp {
            *self = other;
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Replica {
    pub(crate) row: Option<Row>,
    /// Whether the row came from a write or an accept, rather than from another replica.
    pub(super) direct: bool,
    /// The stamp of the last row that was marked as decided while this replica held it.
    pub(super) marked: Option<Stamp>,
    pub(crate) floor: Stamp,
    pub(crate) acceptor: Acceptor,
    pub(super) epoch: u8,
    /// Replicas of the old set that this one has pulled from since the change began.
    pub(super) pulled: Vec<usize>,
}

impl Replica {
    pub(super) fn row_stamp(&self) -> RowStamp {
        self.row.map_or(RowStamp::Absent { floor: self.floor }, |row| RowStamp::Row(row.stamp))
    }

    pub(super) fn is_marked(&self) -> bool {
        self.row.is_some_and(|row| Some(row.stamp) == self.marked)
    }

    pub(super) fn evidence(&self) -> Evidence {
        Evidence::default()
            .with_if(Evidence::DECIDED, self.is_marked())
            .with_if(Evidence::DIRECT, self.direct)
            .with_if(Evidence::IDLE, self.acceptor == Acceptor::default())
    }

    pub(super) fn merge(&mut self, row: Row) {
        if self.row.is_none_or(|ours| ours.stamp < row.stamp) {
            self.row = Some(row);
            self.direct = false;
        }
    }

    pub(super) fn write(&mut self, row: Row) {
        // Rewriting a row that was copied from another replica does not make it direct.
        if self.row != Some(row) {
            self.row = Some(row);
            self.direct = true;
        }
    }
}

/// An operation's condition, new value and clock offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Plan {
    pub(crate) when: If,
    pub(crate) new: Value,
    pub(crate) clock: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Run {
    Waiting,
    /// A plain write, which takes one round trip.
    Plain {
        tried: UnackedWrite,
        stamp: Stamp,
        tracker: Tracker,
        above: Stamp,
    },
    /// The first round of a read, with the replies so far.
    Reading(Vec<(usize, Option<Row>, Evidence)>),
    Cas,
    /// Between two attempts.
    Paused,
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Op {
    pub(super) plan: Plan,
    pub(super) run: Run,
    pub(super) proposer: Proposer<Row>,
    pub(super) attempts: u8,
    pub(super) epoch: u8,
    pub(super) invoked: usize,
    pub(super) returned: usize,
    pub(super) outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Body {
    Write(Row),
    Prepare {
        ballot: Stamp,
        hint: If,
    },
    Accept {
        ballot: Stamp,
        base: RowStamp,
        lineage: Lineage,
        row: Row,
    },
    Release(Vec<Stamp>),
    Mark(Stamp),
    Read,
    Found(Option<Row>, Evidence),
    Written(Result<(), Stamp>),
    Promise {
        ballot: Stamp,
        answer: Answer<Row>,
    },
    Accepted {
        ballot: Stamp,
        reply: AcceptReply,
    },
    /// The replica is at another epoch.
    Failed {
        epoch: u8,
        stamp: Stamp,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Message {
    pub(super) op: usize,
    pub(super) node: usize,
    pub(super) epoch: u8,
    pub(super) body: Body,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Start(usize),
    /// Delivers a message. `keep` leaves a duplicate in flight or, with atomic calls, drops the reply.
    Deliver {
        at: usize,
        keep: bool,
    },
    Drop(usize),
    /// The operation times out waiting for a node.
    Timeout {
        op: usize,
        node: usize,
    },
    Again(usize),
    GiveUp(usize),
    Copy {
        from: usize,
        to: usize,
    },
    Crash(usize),
    /// Starts tombstone collection, if all replicas hold the same tombstone and no operation is in progress.
    BeginCollection,
    Collect(usize),
    Forget(usize),
    /// Commits the next epoch. Replicas then `Adopt` it, and new replicas `Pull` from old ones.
    Advance,
    Adopt(usize),
    Pull {
        from: usize,
        to: usize,
    },
}

/// The replica sets before and after a layout change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Layout {
    pub(crate) old: Vec<usize>,
    pub(crate) new: Vec<usize>,
}

impl Layout {
    pub(super) fn write_sets(&self, epoch: u8) -> Vec<Vec<usize>> {
        match epoch {
            0 => vec![self.old.clone()],
            1 | 2 => vec![self.old.clone(), self.new.clone()],
            _ => vec![self.new.clone()],
        }
    }

    pub(super) fn read_set(&self, epoch: u8) -> &[usize] {
        if epoch < 2 { &self.old } else { &self.new }
    }
}
