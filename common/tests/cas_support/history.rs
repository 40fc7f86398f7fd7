//! The model's history of operations on one register, and its translation for the linearizability checker.

use hayloft_linearizability::{Call, Ended, Observation, Predicate, Verdict, linearizable};
use std::time::Duration;

/// The register's value; `None` if it is absent.
pub(crate) type Value = Option<u8>;

/// An operation's precondition on the current value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum If {
    Always,
    Absent,
    Is(u8),
    /// Never holds: a linearizable read.
    Never,
    /// As `Never`, for a monotonic GET, which begins with a quorum read.
    Get,
}

impl If {
    pub(crate) fn holds(self, value: Value) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => value.is_none(),
            Self::Is(wanted) => value == Some(wanted),
            Self::Never | Self::Get => false,
        }
    }
}

/// The result that the client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Outcome {
    Done,
    /// The condition failed on this value.
    Failed(Value),
    /// No result: the operation may have taken effect, may do so later, or may never do so.
    Unknown,
}

/// One operation in a history. It sets the value to `new` if the condition `when` holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HistoryEntry {
    pub(crate) when: If,
    pub(crate) new: Value,
    pub(crate) invoked: usize,
    pub(crate) returned: usize,
    pub(crate) outcome: Outcome,
}

/// Whether some sequential order of the operations produces all outcomes, starting from an empty register. Each operation must take effect between
/// its invocation and its return.
pub(crate) fn is_linearizable(history: &[HistoryEntry]) -> bool {
    let calls: Vec<Call> = history.iter().map(HistoryEntry::call).collect();
    linearizable(&calls, None, usize::MAX) == Verdict::Linearizable
}

impl HistoryEntry {
    fn call(&self) -> Call {
        Call {
            when: match self.when {
                If::Always => Predicate::Always,
                If::Absent => Predicate::Absent,
                If::Is(value) => Predicate::Is(value.into()),
                If::Never | If::Get => Predicate::Never,
            },
            new: self.new.map(u64::from),
            // The model's clock is exact: an operation that is invoked when another returns comes after it.
            start: Duration::new(self.invoked as u64, 1),
            end: Duration::new(self.returned as u64, 0),
            ended: match self.outcome {
                Outcome::Done => Ended::Done,
                Outcome::Failed(saw) => Ended::Failed(Observation::Exactly(saw.map(u64::from))),
                Outcome::Unknown => Ended::Unknown,
            },
        }
    }
}

#[test]
fn checker_classifies_known_histories() {
    let op = |when, new, invoked, returned, outcome| HistoryEntry { when, new, invoked, returned, outcome };
    let put = |v, a, b| op(If::Always, Some(v), a, b, Outcome::Done);
    let read = |saw, a, b| op(If::Never, None, a, b, Outcome::Failed(saw));
    let cas = |old, new, a, b| op(If::Is(old), Some(new), a, b, Outcome::Done);
    let create = |v, a, b| op(If::Absent, Some(v), a, b, Outcome::Done);
    let lost = |when, v, a| op(when, Some(v), a, a, Outcome::Unknown);
    let delete = |a, b| op(If::Always, None, a, b, Outcome::Done);
    for good in [
        vec![put(1, 0, 1), read(Some(1), 2, 3)],
        vec![put(1, 0, 5), read(None, 1, 2), read(Some(1), 3, 4)],
        vec![put(1, 0, 1), cas(1, 2, 2, 5), cas(2, 3, 3, 6), read(Some(3), 7, 8)],
        vec![create(1, 0, 9), delete(1, 8), create(2, 2, 7), read(Some(2), 10, 11)],
        vec![lost(If::Always, 1, 0), read(None, 1, 2), read(Some(1), 3, 4)],
        vec![lost(If::Absent, 1, 0), put(2, 1, 2), read(Some(2), 3, 4)],
    ] {
        assert!(is_linearizable(&good), "{good:?}");
    }
    for bad in [
        vec![put(1, 0, 1), read(None, 2, 3)],
        vec![put(1, 0, 5), read(Some(1), 1, 2), read(None, 3, 4)],
        vec![put(1, 0, 1), cas(1, 2, 2, 5), cas(1, 3, 3, 6)],
        vec![create(1, 0, 9), create(2, 1, 8)],
        // A create overwrites a value that was never deleted.
        vec![put(2, 0, 1), lost(If::Absent, 1, 2), read(Some(1), 3, 4)],
        vec![lost(If::Absent, 1, 0), put(2, 1, 2), read(Some(2), 3, 4), read(Some(1), 5, 6)],
        // A delete takes effect twice.
        vec![
            delete(0, 9),
            create(1, 1, 2),
            create(2, 3, 4),
            delete(5, 6),
            create(3, 7, 8),
            read(None, 10, 11),
        ],
        // A write takes effect although it was reported as failed.
        vec![op(If::Absent, Some(1), 0, 3, Outcome::Failed(Some(2))), cas(1, 2, 1, 2)],
    ] {
        assert!(!is_linearizable(&bad), "{bad:?}");
    }
}
