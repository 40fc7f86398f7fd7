//! Detects two running copies of one storage node (`common/docs/data-safety.md`, "Cloned nodes").
//!
//! Each node gossips an *incarnation* number, which rises at every start. A node that was restored from a backup picks a higher one as soon as
//! peers show it the rollback. A caller that keeps presenting an outdated incarnation must therefore share its key with another running process.

use hayloft_common::id::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a caller must present an outdated incarnation to count as a clone. Longer than the deadline of a gossip exchange.
const MIN_OUTDATED_DURATION: Duration = Duration::from_secs(10);
/// A clone that has not called for this long is assumed to have stopped.
const FORGET_AFTER: Duration = Duration::from_mins(1);

struct Observation {
    incarnation: u64,
    first: Duration,
    last: Duration,
}

impl Observation {
    fn is_running(&self, now: Duration) -> bool {
        self.last >= self.first + MIN_OUTDATED_DURATION && now < self.last + FORGET_AFTER
    }
}

#[derive(Default)]
pub(super) struct Clones(BTreeMap<NodeId, Observation>);

impl Clones {
    pub(super) fn record_outdated(&mut self, peer: NodeId, incarnation: u64, now: Duration) {
        // The copies take turns at being outdated, which must not end the report.
        let known =
            self.0.get(&peer).filter(|known| known.incarnation == incarnation || known.is_running(now));
        let first = known.map_or(now, |known| known.first);
        self.0.insert(peer, Observation { incarnation, first, last: now });
    }

    pub(super) fn running(&self, now: Duration) -> Vec<NodeId> {
        self.0.iter().filter(|(_, seen)| seen.is_running(now)).map(|(peer, _)| *peer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_caller_that_stays_outdated_is_a_clone() {
        let (mut clones, peer, at) = (Clones::default(), NodeId([1; 32]), Duration::from_secs);
        clones.record_outdated(peer, 3, at(0));
        clones.record_outdated(peer, 7, at(100));
        assert_eq!(clones.running(at(101)), [], "two rollbacks");
        clones.record_outdated(peer, 7, at(112));
        assert_eq!(clones.running(at(113)), [peer]);
        clones.record_outdated(peer, 9, at(130));
        assert_eq!(clones.running(at(131)), [peer], "the other copy is outdated now");
        assert_eq!(clones.running(at(200)), []);
        clones.record_outdated(peer, 11, at(300));
        assert_eq!(clones.running(at(301)), [], "a later rollback");
    }
}
