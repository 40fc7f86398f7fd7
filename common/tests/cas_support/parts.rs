//! What the model is made of: replicas, operations, messages, and the actions of whoever plays it.

use super::history::{If, Outcome, Value};
use hayloft_common::cas::{
    AcceptReply, Acceptor, Answer, Lineage, Proposer, RowStamp, Stamped, UnackedWrite,
};
use hayloft_common::layout::Tracker;
use hayloft_common::stamp::Stamp;

/// A mistake to be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Broken {
    Nothing,
    /// Plain writes ask for nothing but the row, as in the first draft of the design.
    PlainIgnoresPromises,
    /// As before, and accepts do not ask for a newer row either.
    NoNewerRowCheck,
    /// A crash forgets promises.
    PromiseNotDurable,
    /// A condition that fails is reported at once.
    NoWriteBack,
    /// No write-back if a quorum has the row, as a copy or not.
    SettledByCopies,
    /// Who starts over does not ask what became of earlier tries.
    NoLineage,
    /// Plain writes that some replica took and others called outdated are written again above.
    PlainAgain,
    /// Promises are forgotten although the row is below them.
    ForgetAnyway,
    /// A new replica gets rows, but no promises.
    SyncRowsOnly,
    /// While the layout changes, conditional writes ask the set only that is read.
    OneSet,
    /// Promises are released although they were used.
    ReleaseUsed,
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

    fn absorb(&mut self, other: Self) {
        if other.stamp > self.stamp {
            *self = other;
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Replica {
    pub(crate) row: Option<Row>,
    /// The row is not a copy.
    pub(super) direct: bool,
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

    pub(super) fn merge(&mut self, row: Row) {
        if self.row.is_none_or(|ours| ours.stamp < row.stamp) {
            self.row = Some(row);
            self.direct = false;
        }
    }

    pub(super) fn write(&mut self, row: Row) {
        // What came as a copy stays one.
        if self.row != Some(row) {
            self.row = Some(row);
            self.direct = true;
        }
    }
}

/// What an operation does, and how far its clock is off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Plan {
    pub(crate) when: If,
    pub(crate) new: Value,
    pub(crate) clock: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Run {
    Waiting,
    /// A plain write: 1 R.
    Plain {
        tried: UnackedWrite,
        stamp: Stamp,
        tracker: Tracker,
        above: Stamp,
    },
    Cas,
    /// A try is over; the next one comes.
    Paused,
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Op {
    pub(super) plan: Plan,
    pub(super) run: Run,
    pub(super) proposer: Proposer<Row>,
    pub(super) tries: u8,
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
    /// Delivers a message, and takes it off (or leaves a second one on its way).
    Deliver {
        at: usize,
        keep: bool,
    },
    Drop(usize),
    /// The operation takes a node for silent.
    Silent {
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
    /// All hold one tombstone, and nothing is under way.
    BeginCollection,
    Collect(usize),
    Forget(usize),
    /// The next epoch is decided; a replica adopts it; a new one pulls from an old one.
    Advance,
    Adopt(usize),
    Pull {
        from: usize,
        to: usize,
    },
}

/// The sets of the phases: write sets, and the read set.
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
