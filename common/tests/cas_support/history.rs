//! A linearizability checker. It searches all orders of the operations, after Wing and Gong ("Testing and Verifying
//! Concurrent Objects", 1993), for histories of a dozen operations on one register.

use std::collections::BTreeSet;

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
}

impl If {
    pub(crate) fn holds(self, value: Value) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => value.is_none(),
            Self::Is(wanted) => value == Some(wanted),
            Self::Never => false,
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
    assert!(history.len() < 32);
    search(history, 0, None, &mut BTreeSet::new())
}

fn search(history: &[HistoryEntry], done: u32, value: Value, known: &mut BTreeSet<(u32, Value)>) -> bool {
    let left = |i: &usize| done & (1 << i) == 0;
    if (0..history.len()).filter(left).all(|i| history[i].outcome == Outcome::Unknown) {
        return true;
    }
    if !known.insert((done, value)) {
        return false;
    }
    let ends =
        |i: usize| if history[i].outcome == Outcome::Unknown { usize::MAX } else { history[i].returned };
    let first_end = (0..history.len()).filter(left).map(ends).min().unwrap_or(usize::MAX);
    (0..history.len()).filter(left).filter(|i| history[*i].invoked < first_end).any(|i| {
        let op = &history[i];
        let after = match op.outcome {
            // An operation with an unknown outcome may never take effect. The search covers that by leaving it until last.
            Outcome::Done | Outcome::Unknown if op.when.holds(value) => op.new,
            Outcome::Failed(saw) if saw == value && !op.when.holds(value) => value,
            _ => return false,
        };
        search(history, done | 1 << i, after, known)
    })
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
