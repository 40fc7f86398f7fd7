//! Checks monotonic reads: the reads and writes of a key must have one order that respects real time.
//!
//! The check applies to buckets with monotonic reads, and to a quiescent store. It uses the zone algorithm of Gibbons and Korach ("Testing
//! shared memories", 1997), which requires each value to be written only once.
//!
//! A value's *zone* is a time interval derived from its write and its reads: `f` is their earliest end, and `s` their latest start. If `f <
//! s`, the zone is *forward*, and the key must have held the value from `f` to `s`. Otherwise it is *backward*. A history is linearizable
//! if and only if no forward zone overlaps another forward zone or contains a backward one.
//!
//! Deletes are ignored, because they all write the same value. The check has no false positives, but misses some violations that involve
//! deletes.

use super::violation::{Fault, Violation};
use crate::history::{KeyHistory, Outcome, State};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Copy)]
struct Zone {
    state: State,
    first_end: Duration,
    last_start: Duration,
}

impl Zone {
    fn is_forward(&self) -> bool {
        self.first_end < self.last_start
    }

    /// Whether a forward zone overlaps another one, or contains a backward one.
    fn conflicts(&self, other: &Self) -> bool {
        // One comparison covers both cases. A backward zone's endpoints are reversed, which turns the overlap test into a containment test.
        self.is_forward() && self.first_end < other.last_start && other.first_end < self.last_start
    }
}

/// The zones of a key, as defined in the module documentation.
fn zones(key: &KeyHistory) -> Vec<Zone> {
    let acked = key.writes.iter().filter(|write| write.outcome == Outcome::Acked);
    let writes = acked.filter_map(|write| Some((write.state, write.start, write.end?)));
    let reads = key.reads.iter().map(|read| (read.state, read.start, read.end));
    let mut zones: BTreeMap<State, Zone> = BTreeMap::new();
    for (state, start, end) in writes.chain(reads).filter(|(state, ..)| *state != State::Absent) {
        let zone = zones.entry(state).or_insert(Zone { state, first_end: end, last_start: start });
        zone.first_end = zone.first_end.min(end);
        zone.last_start = zone.last_start.max(start);
    }
    zones.into_values().collect()
}

/// Pairs of states of one key whose reads cannot be put in order.
pub fn monotonic(name: &str, key: &KeyHistory) -> Vec<Violation> {
    let zones = zones(key);
    let mut violations = Vec::new();
    for (index, zone) in zones.iter().enumerate() {
        let indexed = zones.iter().enumerate();
        let others = indexed.filter(|(_, candidate)| candidate.state != zone.state);
        let conflict = others.into_iter().find(|(other, candidate)| {
            zone.conflicts(candidate) && (!candidate.is_forward() || *other > index)
        });
        if let Some((_, other)) = conflict {
            let (newer, older) =
                if zone.last_start >= other.last_start { (other, zone) } else { (zone, other) };
            let what = Fault::NonMonotonic { newer: newer.state, older: older.state };
            violations.push(Violation { key: name.to_owned(), what });
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::super::testing::{generation, ms};
    use super::*;
    use crate::history::{Read, Write};

    fn count_violations(writes: &[(u64, u64, u64)], reads: &[(u64, u64, u64)]) -> usize {
        let mut key = KeyHistory::default();
        for &(number, start, end) in writes {
            let state = generation(number);
            key.writes.push(Write { state, start: ms(start), end: Some(ms(end)), outcome: Outcome::Acked });
        }
        for &(number, start, end) in reads {
            key.reads.push(Read { state: generation(number), start: ms(start), end: ms(end) });
        }
        monotonic("k", &key).len()
    }

    #[test]
    fn reads_in_order_are_fine() {
        assert_eq!(
            count_violations(&[(1, 1, 2), (2, 3, 9)], &[(1, 3, 4), (1, 4, 5), (2, 6, 7), (2, 10, 11)]),
            0
        );
    }

    #[test]
    fn a_read_that_goes_back_during_a_write_is_found() {
        assert_eq!(count_violations(&[(1, 1, 2), (2, 3, 20)], &[(2, 5, 6), (1, 8, 9)]), 1);
    }

    #[test]
    fn readers_that_disagree_on_two_concurrent_writes_are_found() {
        assert_eq!(count_violations(&[(1, 1, 5), (2, 1, 5)], &[(1, 6, 7), (2, 8, 9), (1, 10, 11)]), 1);
        assert_eq!(count_violations(&[(1, 1, 5), (2, 1, 5)], &[(2, 6, 7), (2, 10, 11)]), 0);
    }

    #[test]
    fn a_write_that_is_seen_before_and_after_another_is_found() {
        assert_eq!(
            count_violations(&[(1, 1, 20), (2, 3, 6)], &[(1, 4, 5), (2, 7, 8), (2, 9, 10), (1, 21, 22)]),
            1
        );
        assert_eq!(
            count_violations(&[(1, 1, 20), (2, 3, 6)], &[(2, 7, 8), (1, 21, 22), (2, 23, 24), (1, 25, 26)]),
            1
        );
    }

    #[test]
    fn overlapping_reads_may_disagree() {
        assert_eq!(count_violations(&[(1, 1, 2), (2, 3, 20)], &[(2, 5, 9), (1, 4, 8)]), 0);
    }
}
