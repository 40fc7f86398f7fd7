//! Checks that a key's history is linearizable: one total order, with each operation between its call and its response, explains every response. It
//! searches all orders (Wing and Gong, "Testing and Verifying Concurrent Objects", 1993) and memoizes visited states (Lowe, "Testing for
//! linearizability", 2017).
//!
//! An operation without an answer may have happened at any time after its call, or never. Two operations that end and begin
//! at the same moment count as concurrent: the tester's clock may be too coarse to tell.

#![expect(clippy::disallowed_types, reason = "no set is iterated")]

use std::collections::HashSet;
use std::time::Duration;

/// A key's value: the number of the write that set it, or `None` if the key is absent.
pub type Value = Option<u64>;

/// An operation's precondition on the current value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Predicate {
    Always,
    Absent,
    Present,
    Is(u64),
    /// Never holds: a read.
    Never,
}

impl Predicate {
    /// Whether `value` satisfies the precondition.
    pub fn holds(self, value: Value) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => value.is_none(),
            Self::Present => value.is_some(),
            Self::Is(wanted) => value == Some(wanted),
            Self::Never => false,
        }
    }
}

/// What a failed precondition revealed about the current value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    Nothing,
    Something,
    Exactly(Value),
}

impl Observation {
    fn matches(self, value: Value) -> bool {
        match self {
            Self::Nothing => value.is_none(),
            Self::Something => value.is_some(),
            Self::Exactly(observed) => observed == value,
        }
    }
}

/// The outcome that the client observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Done,
    /// The condition failed.
    Failed(Observation),
    /// The operation may or may not have taken effect.
    Unknown,
}

/// Sets the value to `new` if the condition holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    pub when: Predicate,
    pub new: Value,
    pub start: Duration,
    pub end: Duration,
    pub ended: Ended,
}

impl Call {
    /// The value after applying this call to `value`. `None` if that contradicts its outcome.
    fn after(&self, value: Value) -> Option<Value> {
        match self.ended {
            Ended::Failed(observed) => (!self.when.holds(value) && observed.matches(value)).then_some(value),
            // The search covers an unknown operation that had no effect by leaving it out.
            Ended::Done | Ended::Unknown => self.when.holds(value).then_some(self.new),
        }
    }

    fn is_unknown(&self) -> bool {
        self.ended == Ended::Unknown
    }
}

/// What the search found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    /// No valid order exists. The longest partial order explains `explained` responses.
    Broken {
        explained: usize,
    },
    /// Too many orders to try.
    Undecided,
}

/// A bit set of the operations that are already linearized.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Placed(Box<[u64]>);

impl Placed {
    fn has(&self, n: usize) -> bool {
        self.0[n / 64] & 1 << (n % 64) != 0
    }

    fn add(&mut self, n: usize) {
        self.0[n / 64] |= 1 << (n % 64);
    }
}

/// A state of the search.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SearchState {
    placed: Placed,
    value: Value,
    /// If the last linearized operation has an unknown outcome: the value before it. Used for pruning: if the next operation gives the same
    /// result from this value, the unknown operation was unnecessary.
    before_unknown: Option<Value>,
}

/// A placeholder for all values that appear in no condition and no read. They are interchangeable, so merging them shrinks the search.
const UNOBSERVED: u64 = u64::MAX;

/// Sorts the operations by start time, and merges all unobserved values into one.
fn prepared(calls: &[Call]) -> Vec<Call> {
    let mut seen: HashSet<u64> = HashSet::default();
    for call in calls {
        if let Predicate::Is(value) = call.when {
            seen.insert(value);
        }
        if let Ended::Failed(Observation::Exactly(value)) = call.ended {
            seen.extend(value);
        }
    }
    let mut calls = calls.to_vec();
    for call in &mut calls {
        call.new = call.new.map(|value| if seen.contains(&value) { value } else { UNOBSERVED });
    }
    calls.sort_by_key(|call| (call.start, call.end));
    calls
}

struct Search<'a> {
    /// Ascending by start.
    calls: &'a [Call],
    max_states: usize,
}

impl Search<'_> {
    /// The operations that can be linearized next, because no pending operation ended before they began. Identical operations with unknown
    /// outcomes are returned only once.
    fn candidates(&self, placed: &Placed) -> Vec<usize> {
        let mut next = Vec::new();
        let mut first_end = Duration::MAX;
        for (n, call) in self.calls.iter().enumerate() {
            if call.start > first_end {
                break;
            }
            if placed.has(n) {
                continue;
            }
            if !call.is_unknown() {
                first_end = first_end.min(call.end);
            } else if next.iter().any(|m: &usize| {
                let other = &self.calls[*m];
                other.is_unknown() && (other.when, other.new) == (call.when, call.new)
            }) {
                continue;
            }
            next.push(n);
        }
        next
    }

    /// Greedily places all reads and failed writes that match the current value, since deferring them never helps. Returns their number and the next
    /// candidates, the most promising last.
    fn place_matching_reads(&self, state: &mut SearchState) -> (usize, Vec<usize>) {
        let mut responses = 0;
        loop {
            let mut next = self.candidates(&state.placed);
            let before = responses;
            next.retain(|n| {
                let call = &self.calls[*n];
                let is_match = matches!(call.ended, Ended::Failed(_)) && call.after(state.value).is_some();
                if is_match {
                    state.placed.add(*n);
                    state.before_unknown = None;
                    responses += 1;
                }
                !is_match
            });
            if responses == before {
                next.sort_by_key(|n| {
                    std::cmp::Reverse((self.calls[*n].is_unknown(), self.calls[*n].end, *n))
                });
                return (responses, next);
            }
        }
    }

    fn run(&self, initial: Value) -> Verdict {
        let known = self.calls.iter().filter(|call| !call.is_unknown()).count();
        let words = vec![0; self.calls.len().div_ceil(64)].into_boxed_slice();
        let mut start = SearchState { placed: Placed(words), value: initial, before_unknown: None };
        let mut seen: HashSet<SearchState> = HashSet::default();
        let (responses, next) = self.place_matching_reads(&mut start);
        let mut path = vec![(next, start, responses)];
        let mut explained = 0;
        while let Some((next, state, responses)) = path.last_mut() {
            explained = explained.max(*responses);
            if *responses == known {
                return Verdict::Linearizable;
            }
            let Some(n) = next.pop() else {
                path.pop();
                continue;
            };
            let call = &self.calls[n];
            let Some(after) = call.after(state.value) else { continue };
            let is_redundant = state.before_unknown.is_some_and(|before| call.after(before) == Some(after));
            if is_redundant || (call.is_unknown() && after == state.value) {
                continue;
            }
            let before_unknown = call.is_unknown().then_some(state.value);
            let mut responses = *responses + usize::from(!call.is_unknown());
            let mut state = SearchState { placed: state.placed.clone(), value: after, before_unknown };
            state.placed.add(n);
            let (newly_placed, next) = self.place_matching_reads(&mut state);
            responses += newly_placed;
            if seen.len() >= self.max_states {
                return Verdict::Undecided;
            }
            if seen.insert(state.clone()) {
                path.push((next, state, responses));
            }
        }
        Verdict::Broken { explained }
    }
}

/// Checks the operations on one key, which held `initial`. Gives up after `max_states` search states.
pub fn linearizable(calls: &[Call], initial: Value, max_states: usize) -> Verdict {
    Search { calls: &prepared(calls), max_states }.run(initial)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MAX_STATES: usize = 100_000;

    fn call(when: Predicate, new: Value, start: u64, end: u64, ended: Ended) -> Call {
        Call { when, new, start: Duration::from_millis(start), end: Duration::from_millis(end), ended }
    }

    fn put(v: u64, a: u64, b: u64) -> Call {
        call(Predicate::Always, Some(v), a, b, Ended::Done)
    }

    fn delete(a: u64, b: u64) -> Call {
        call(Predicate::Always, None, a, b, Ended::Done)
    }

    fn read(observed: Value, a: u64, b: u64) -> Call {
        call(Predicate::Never, None, a, b, Ended::Failed(Observation::Exactly(observed)))
    }

    fn cas(old: u64, new: u64, a: u64, b: u64) -> Call {
        call(Predicate::Is(old), Some(new), a, b, Ended::Done)
    }

    fn create(v: u64, a: u64, b: u64) -> Call {
        call(Predicate::Absent, Some(v), a, b, Ended::Done)
    }

    fn unknown(when: Predicate, v: u64, a: u64) -> Call {
        call(when, Some(v), a, a, Ended::Unknown)
    }

    fn failed(when: Predicate, observed: Observation, a: u64, b: u64) -> Call {
        call(when, Some(99), a, b, Ended::Failed(observed))
    }

    #[test]
    fn good_histories_pass() {
        for good in [
            vec![],
            vec![put(1, 0, 1), read(Some(1), 2, 3)],
            vec![put(1, 0, 5), read(None, 1, 2), read(Some(1), 3, 4)],
            vec![put(1, 0, 1), cas(1, 2, 2, 5), cas(2, 3, 3, 6), read(Some(3), 7, 8)],
            vec![create(1, 0, 9), delete(1, 8), create(2, 2, 7), read(Some(2), 10, 11)],
            vec![unknown(Predicate::Always, 1, 0), read(None, 1, 2), read(Some(1), 3, 4)],
            vec![unknown(Predicate::Absent, 1, 0), put(2, 1, 2), read(Some(2), 3, 4)],
            vec![put(1, 0, 1), failed(Predicate::Absent, Observation::Something, 2, 3), read(Some(1), 4, 5)],
            vec![create(1, 0, 4), failed(Predicate::Is(7), Observation::Nothing, 1, 2), read(Some(1), 5, 6)],
            // Only the operation with an unknown outcome explains the failure and the create that follows.
            vec![
                put(1, 0, 1),
                call(Predicate::Is(1), None, 2, 2, Ended::Unknown),
                failed(Predicate::Is(1), Observation::Nothing, 3, 4),
                create(2, 5, 6),
            ],
            // The read begins at the moment the put ends, so they count as concurrent.
            vec![put(1, 0, 2), read(None, 2, 3)],
        ] {
            assert_eq!(linearizable(&good, None, MAX_STATES), Verdict::Linearizable, "{good:?}");
        }
    }

    #[test]
    fn bad_histories_are_found() {
        for bad in [
            vec![put(1, 0, 1), read(None, 2, 3)],
            vec![put(1, 0, 5), read(Some(1), 1, 2), read(None, 3, 4)],
            vec![put(1, 0, 1), cas(1, 2, 2, 5), cas(1, 3, 3, 6)],
            vec![create(1, 0, 9), create(2, 1, 8)],
            // A create that overwrites an existing value.
            vec![put(2, 0, 1), unknown(Predicate::Absent, 1, 2), read(Some(1), 3, 4)],
            vec![unknown(Predicate::Absent, 1, 0), put(2, 1, 2), read(Some(2), 3, 4), read(Some(1), 5, 6)],
            // Only a delete that took effect twice could explain this history.
            vec![
                delete(0, 9),
                create(1, 1, 2),
                create(2, 3, 4),
                delete(5, 6),
                create(3, 7, 8),
                read(None, 10, 11),
            ],
            // A write took effect although it was reported as failed.
            vec![failed(Predicate::Absent, Observation::Exactly(Some(2)), 0, 3), cas(99, 2, 1, 2)],
            vec![failed(Predicate::Absent, Observation::Something, 0, 1)],
            vec![put(1, 0, 1), failed(Predicate::Is(1), Observation::Something, 2, 3)],
            vec![put(1, 0, 1), failed(Predicate::Is(2), Observation::Nothing, 2, 3)],
            vec![
                put(1, 0, 1),
                call(Predicate::Present, None, 2, 3, Ended::Done),
                put(2, 4, 5),
                read(None, 6, 7),
            ],
            // A lost update.
            vec![put(1, 0, 1), cas(1, 2, 2, 3), put(3, 4, 5), cas(2, 4, 6, 7)],
        ] {
            assert!(matches!(linearizable(&bad, None, MAX_STATES), Verdict::Broken { .. }), "{bad:?}");
        }
        assert_eq!(linearizable(&[put(1, 0, 1), read(None, 2, 3)], None, 0), Verdict::Undecided);
    }

    /// The reference implementation, which tries every order.
    fn brute_force(calls: &[Call], left: &mut Vec<usize>, value: Value) -> bool {
        if left.iter().all(|n| calls[*n].is_unknown()) {
            return true;
        }
        for at in 0..left.len() {
            let n = left.remove(at);
            let first = left.iter().all(|m| calls[*m].is_unknown() || calls[*m].end >= calls[n].start);
            let good = first && calls[n].after(value).is_some_and(|value| brute_force(calls, left, value));
            left.insert(at, n);
            if good {
                return true;
            }
        }
        false
    }

    fn any_call() -> impl Strategy<Value = Call> {
        let value = || prop_oneof![Just(None), (0..3u64).prop_map(Some)];
        let when = prop_oneof![
            Just(Predicate::Always),
            Just(Predicate::Absent),
            Just(Predicate::Present),
            (0..3u64).prop_map(Predicate::Is),
            Just(Predicate::Never)
        ];
        let observed = prop_oneof![
            Just(Observation::Nothing),
            Just(Observation::Something),
            value().prop_map(Observation::Exactly)
        ];
        let ended = prop_oneof![3 => Just(Ended::Done), 2 => observed.prop_map(Ended::Failed), 1 => Just(Ended::Unknown)];
        (when, value(), 0..12u64, 0..8u64, ended)
            .prop_map(|(when, new, start, took, ended)| call(when, new, start, start + took, ended))
    }

    proptest! {
        #[test]
        fn the_search_agrees_with_brute_force(calls in prop::collection::vec(any_call(), 0..7)) {
            let good = brute_force(&calls, &mut (0..calls.len()).collect(), None);
            let verdict = linearizable(&calls, None, MAX_STATES);
            prop_assert_eq!(verdict == Verdict::Linearizable, good, "{:?}", verdict);
        }

        #[test]
        fn every_history_of_a_real_register_passes(
            plans in prop::collection::vec((any_call(), 0..9u64, 0..9u64, any::<bool>()), 0..100)
        ) {
            let mut value = None;
            let mut calls = Vec::new();
            for (n, (plan, before, after, answered)) in (0..).zip(plans) {
                let new = plan.new.map(|_| n);
                let ended = if plan.when.holds(value) { Ended::Done } else { Ended::Failed(Observation::Exactly(value)) };
                if ended == Ended::Done {
                    value = new;
                }
                let ended = if answered || n % 5 > 0 { ended } else { Ended::Unknown };
                let at = 20 + 3 * n;
                calls.push(call(plan.when, new, at - before, at + after, ended));
            }
            prop_assert_eq!(linearizable(&calls, None, MAX_STATES), Verdict::Linearizable);
        }
    }
}
