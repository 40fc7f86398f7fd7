//! Checks the causal consistency of K2V items. A write supersedes the values that its causality token has seen. The rules are:
//!
//! - An acknowledged value disappears only if a write superseded it. A deletion is a write without a value.
//! - Every value that is read was written.
//! - A value that an acknowledged write has superseded never reappears, even if it was sent several times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How a write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Acked(Duration),
    /// Nothing was sent, or it was refused.
    Refused,
    /// It is in progress or got no response, so it may take effect at any time.
    Unknown,
}

/// A write of one key.
#[derive(Clone, Debug)]
pub struct CausalWrite {
    pub key: String,
    /// Its value, which no other write has.
    pub value: u64,
    pub deletes: bool,
    /// The values that this write's causality token covers, and that it therefore supersedes.
    pub saw: BTreeSet<u64>,
    pub begun: Duration,
    pub ended: Ended,
}

/// A read of one key, with the values that it returned (`shown`).
#[derive(Clone, Debug)]
pub struct CausalRead {
    pub key: String,
    pub shown: BTreeSet<u64>,
    pub start: Duration,
    pub end: Duration,
}

/// A key, and what is wrong with it.
pub type CausalFault = (String, String);

struct Writes<'a> {
    by_key: BTreeMap<&'a str, Vec<&'a CausalWrite>>,
}

impl<'a> Writes<'a> {
    fn new(writes: &'a [CausalWrite]) -> Self {
        let mut by_key: BTreeMap<&str, Vec<&CausalWrite>> = BTreeMap::new();
        for write in writes.iter().filter(|write| write.ended != Ended::Refused) {
            by_key.entry(&write.key).or_default().push(write);
        }
        Self { by_key }
    }

    fn of(&self, key: &str) -> &[&'a CausalWrite] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether a write that was acknowledged before `start` had seen the value.
    fn must_be_superseded(&self, key: &str, value: u64, start: Duration) -> bool {
        let acked = |write: &CausalWrite| matches!(write.ended, Ended::Acked(at) if at < start);
        self.of(key).iter().any(|write| acked(write) && write.saw.contains(&value))
    }

    /// Whether a write that began before `end` had seen the value.
    fn may_be_superseded(&self, key: &str, value: u64, end: Duration) -> bool {
        self.of(key).iter().any(|write| write.begun <= end && write.saw.contains(&value))
    }
}

/// Returns the reads that violate causality, given all writes.
pub fn causal(writes: &[CausalWrite], reads: &[CausalRead]) -> Vec<CausalFault> {
    let writes = Writes::new(writes);
    let mut faults = Vec::new();
    for read in reads {
        for write in writes.of(&read.key) {
            let before = matches!(write.ended, Ended::Acked(at) if at < read.start);
            let is_missing = before && !write.deletes && !read.shown.contains(&write.value);
            if is_missing && !writes.may_be_superseded(&read.key, write.value, read.end) {
                let (key, value) = (read.key.clone(), write.value);
                let message =
                    format!("value {value}, acknowledged and not superseded, is missing from {read:?}");
                faults.push((key, message));
            }
        }
        for value in &read.shown {
            let wrote_value =
                |write: &&CausalWrite| write.value == *value && !write.deletes && write.begun <= read.end;
            if !writes.of(&read.key).iter().any(wrote_value) {
                faults.push((read.key.clone(), format!("value {value} was never written, by {read:?}")));
            }
            if writes.must_be_superseded(&read.key, *value, read.start) {
                faults.push((read.key.clone(), format!("value {value}, superseded, reappeared in {read:?}")));
            }
        }
    }
    faults
}

/// Returns the values that a client polling a range has missed: those acknowledged before `until`, but neither delivered nor superseded.
pub fn missed(
    writes: &[CausalWrite],
    delivered: &BTreeMap<String, BTreeSet<u64>>,
    until: Duration,
) -> Vec<CausalFault> {
    let all = Writes::new(writes);
    let mut faults = Vec::new();
    for write in writes.iter().filter(|write| !write.deletes) {
        let acked = matches!(write.ended, Ended::Acked(at) if at < until);
        let was_delivered =
            delivered.get(&write.key).is_some_and(|delivered| delivered.contains(&write.value));
        if acked && !was_delivered && !all.may_be_superseded(&write.key, write.value, until) {
            faults
                .push((write.key.clone(), format!("value {} was never delivered to a poller", write.value)));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn write(value: u64, saw: &[u64], begun: u64, ended: Ended) -> CausalWrite {
        let saw = saw.iter().copied().collect();
        CausalWrite { key: "k".into(), value, deletes: false, saw, begun: at(begun), ended }
    }

    fn read(shown: &[u64], start: u64, end: u64) -> CausalRead {
        CausalRead { key: "k".into(), shown: shown.iter().copied().collect(), start: at(start), end: at(end) }
    }

    #[test]
    fn a_value_may_vanish_only_after_a_superseding_write_began() {
        let first = write(1, &[], 0, Ended::Acked(at(1)));
        let blind = write(2, &[], 2, Ended::Acked(at(3)));
        let writes = [first.clone(), blind.clone()];
        assert_eq!(causal(&writes, &[read(&[1, 2], 4, 5), read(&[1], 1, 2), read(&[], 0, 1)]), []);
        assert_eq!(causal(&writes, &[read(&[2], 4, 5)]).len(), 1);
        // This also holds if the superseding write has an unknown outcome or is a deletion.
        let superseding = CausalWrite { deletes: true, ..write(3, &[1], 6, Ended::Unknown) };
        let writes = [first.clone(), blind.clone(), superseding.clone()];
        assert_eq!(causal(&writes, &[read(&[2], 5, 7), read(&[1, 2], 5, 7)]), []);
        assert_eq!(causal(&writes, &[read(&[2], 4, 5)]).len(), 1);
        let refused = CausalWrite { ended: Ended::Refused, ..superseding };
        assert_eq!(causal(&[first, blind, refused], &[read(&[2], 5, 7)]).len(), 1);
    }

    #[test]
    fn a_superseded_value_never_comes_back() {
        let writes = [write(1, &[], 0, Ended::Acked(at(1))), write(2, &[1], 2, Ended::Acked(at(4)))];
        assert_eq!(causal(&writes, &[read(&[1], 3, 5), read(&[2], 5, 6)]), []);
        assert_eq!(causal(&writes, &[read(&[1, 2], 5, 6)]).len(), 1);
    }

    #[test]
    fn unwritten_values_are_detected() {
        let writes = [write(1, &[], 2, Ended::Unknown), write(2, &[], 0, Ended::Refused)];
        assert_eq!(causal(&writes, &[read(&[1], 1, 3)]), []);
        assert_eq!(causal(&writes, &[read(&[1], 0, 1), read(&[2], 5, 6), read(&[9], 5, 6)]).len(), 3);
    }

    #[test]
    fn a_poller_must_receive_acknowledged_values_unless_superseded() {
        let writes = [
            write(1, &[], 0, Ended::Acked(at(1))),
            write(2, &[1], 2, Ended::Acked(at(3))),
            write(3, &[], 2, Ended::Unknown),
        ];
        let delivered = |values: &[u64]| [("k".to_owned(), values.iter().copied().collect())].into();
        assert_eq!(missed(&writes, &delivered(&[2]), at(9)), []);
        assert_eq!(missed(&writes, &delivered(&[1]), at(9)).len(), 1);
        assert_eq!(missed(&writes, &delivered(&[1]), at(2)), []);
        assert_eq!(missed(&writes, &BTreeMap::new(), at(9)).len(), 1);
    }
}
