//! Detects peers that gossip in one direction only, as a node behind NAT without a forwarded port does.
//!
//! Every storage node dials every other and gossips with it, so on a working link the two directions alternate. After two exchanges in one
//! direction, both nodes gossip every few seconds. A long *run* of consecutive exchanges in one direction means that connections cannot be opened
//! in the other direction.

use hayloft_common::id::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a run must last to count as one-way. Exceeds the time to redial a restarted peer: maximum backoff, connect and one gossip round.
const MIN_RUN: Duration = Duration::from_secs(25);
/// A longer pause ends a run: the peer is unreachable in both directions.
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// Which side opened the connection that an exchange used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The peer.
    Inbound,
    /// This node.
    Outbound,
}

/// Consecutive exchanges in one direction.
struct Run {
    direction: Direction,
    first: Duration,
    last: Duration,
    /// The exchange before the latest one had the same direction, however long ago.
    is_repeated: bool,
}

impl Run {
    fn is_current(&self, now: Duration) -> bool {
        now.saturating_sub(self.last) <= MAX_PAUSE
    }

    fn is_long(&self) -> bool {
        self.last.saturating_sub(self.first) >= MIN_RUN
    }
}

/// The latest run of each peer.
#[derive(Default)]
pub(crate) struct OneWay(BTreeMap<NodeId, Run>);

impl OneWay {
    /// Records a successful exchange. Returns true once per run, when the link turns out to be one-way.
    pub(crate) fn record(&mut self, peer: NodeId, direction: Direction, now: Duration) -> bool {
        match self.0.get_mut(&peer) {
            Some(run) if run.direction == direction && run.is_current(now) => {
                let was_long = run.is_long();
                (run.last, run.is_repeated) = (now, true);
                run.is_long() && !was_long
            }
            run => {
                let is_repeated = run.is_some_and(|run| run.direction == direction);
                self.0.insert(peer, Run { direction, first: now, last: now, is_repeated });
                false
            }
        }
    }

    /// Whether the last two exchanges had the same direction. Gossip with such a peer must not pause.
    pub(crate) fn is_unidirectional(&self, peer: NodeId) -> bool {
        self.0.get(&peer).is_some_and(|run| run.is_repeated)
    }

    /// The only direction that works, if the link is one-way.
    pub(crate) fn direction(&self, peer: NodeId, now: Duration) -> Option<Direction> {
        self.0.get(&peer).filter(|run| run.is_long() && run.is_current(now)).map(|run| run.direction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId([1; 32]);

    #[test]
    fn a_long_run_is_reported_once_and_ends_with_the_other_direction_or_silence() {
        let (mut links, at) = (OneWay::default(), Duration::from_secs);
        let reported = (0..=12).filter(|i| links.record(PEER, Direction::Inbound, at(5 * i)));
        assert_eq!(reported.collect::<Vec<_>>(), [5]);
        assert_eq!(links.direction(PEER, at(61)), Some(Direction::Inbound));
        assert_eq!(links.direction(PEER, at(80)), None, "the peer is gone");
        links.record(PEER, Direction::Outbound, at(62));
        assert_eq!(links.direction(PEER, at(62)), None);
    }

    #[test]
    fn two_exchanges_in_one_direction_are_unidirectional_even_after_a_pause() {
        let (mut links, at) = (OneWay::default(), Duration::from_secs);
        let mut record = |direction, second| {
            links.record(PEER, direction, at(second));
            links.is_unidirectional(PEER)
        };
        assert!(!record(Direction::Outbound, 0));
        assert!(record(Direction::Outbound, 60));
        assert!(!record(Direction::Inbound, 65));
    }

    #[test]
    fn a_peer_that_restarts_is_not_one_way() {
        let (mut links, at) = (OneWay::default(), Duration::from_secs);
        for second in [0, 600, 605, 610, 615] {
            assert!(!links.record(PEER, Direction::Inbound, at(second)));
        }
    }
}
