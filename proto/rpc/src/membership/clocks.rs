//! The cluster's time, from the wall clocks that gossip replies report (`common/docs/data-safety.md`, "Clocks").
//!
//! Only nodes with a role in the layout vote on the time. Relay-only and spare nodes are cheap to add, so they could otherwise outvote the nodes
//! that store data.

use super::Membership;
use hayloft_common::id::NodeId;
use hayloft_common::planted::PlantedBug;
use std::collections::BTreeMap;

/// A clock that shows an earlier time has not been set: 1 December 2026, in milliseconds since the epoch.
const MIN_VALID_TIME_MS: u64 = 1_796_083_200_000;

/// Clock disagreement up to this size (such as a wrong time zone) is tolerated: it is within the precision of retention and lifecycle rules.
const MAX_DISAGREEMENT_MS: u64 = 86_400_000;

impl Membership {
    /// How far the cluster's time is ahead of this member's clock, in milliseconds. It is an estimate, for signatures and `Last-Modified`: a
    /// gateway with an unset clock would otherwise reject every valid request. The order of writes does not depend on it, and deletions use
    /// [`Membership::confirmed_time_ms`].
    pub fn clock_offset_ms(&self) -> i64 {
        nearest(self.median_offsets())
    }

    /// Whether the nodes' clocks are evenly split and far apart, so that the cluster's time is only a guess.
    pub fn is_time_disputed(&self) -> bool {
        let [upper, lower] = self.median_offsets();
        upper.abs_diff(lower) > MAX_DISAGREEMENT_MS
    }

    fn median_offsets(&self) -> [i64; 2] {
        let layout = self.cluster.layout();
        let is_voter = |node: NodeId| {
            layout.is_empty() && !self.cluster.pool().trust().is_bridge(node) || layout.has_role(node)
        };
        let mut offsets: Vec<i64> = self
            .clocks
            .lock()
            .iter()
            .filter(|(node, _)| is_voter(**node))
            .map(|(_, reading)| reading.ahead_ms)
            .collect();
        if self.local_state.is_some() && is_voter(self.cluster.pool().local_id()) {
            offsets.push(0);
        }
        medians(self.cluster.env().wall_millis(), offsets)
    }

    /// The latest time that a majority of the layout's nodes has reached. `None` until a majority has reported. With sparse gossip, a
    /// storage node gets reports only from its gossip partners, so only they and the node itself vote.
    pub fn confirmed_time_ms(&self) -> Option<u64> {
        let (env, own) = (self.cluster.env(), self.cluster.pool().local_id());
        let mut voters = self.cluster.layout().storage_nodes();
        if self.local_state.is_some() && self.is_sparse() {
            let overlay = self.overlay.lock();
            voters.retain(|node| *node == own || overlay.partners.contains(node));
        }
        let (clocks, uptime_ms) = (self.clocks.lock(), env.now().as_millis() as u64);
        let time = |node: &NodeId| {
            let reported = clocks.get(node).map(|reading| reading.origin_ms.saturating_add(uptime_ms));
            if *node == own { Some(env.wall_millis()) } else { reported }
        };
        let times: Vec<u64> = voters.iter().filter_map(time).collect();
        if self.cluster.pool().trust().has_bug(PlantedBug::TooFewClockSamples) {
            return reached_by_majority(times.clone(), times.len().saturating_sub(1));
        }
        reached_by_majority(times, voters.len())
    }

    /// How far each storage node's clock is ahead of the cluster's time, in milliseconds.
    pub fn clocks(&self) -> BTreeMap<NodeId, i64> {
        let ahead = self.clock_offset_ms();
        self.clocks
            .lock()
            .iter()
            .map(|(node, reading)| (*node, reading.ahead_ms.saturating_sub(ahead)))
            .collect()
    }
}

/// The upper and lower median offset of the clocks. Unset clocks are ignored, because after a power loss, a small computer may start decades in the
/// past.
fn medians(own_ms: u64, mut offsets: Vec<i64>) -> [i64; 2] {
    let is_set = |ahead: &i64| own_ms.saturating_add_signed(*ahead) >= MIN_VALID_TIME_MS;
    if offsets.iter().any(is_set) {
        offsets.retain(is_set);
    } else if is_set(&0) {
        return [0; 2];
    }
    offsets.sort_unstable();
    [offsets.len() / 2, offsets.len().saturating_sub(1) / 2].map(|at| offsets.get(at).copied().unwrap_or(0))
}

/// Picks whichever of the two medians is nearer to the local clock.
fn nearest([upper, lower]: [i64; 2]) -> i64 {
    std::cmp::min_by_key(upper, lower, |ahead| ahead.unsigned_abs())
}

fn reached_by_majority(mut times: Vec<u64>, voters: usize) -> Option<u64> {
    times.sort_unstable();
    times.into_iter().nth_back(voters / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = MIN_VALID_TIME_MS + 1000;
    const YEAR: i64 = 365 * 86_400_000;

    #[test]
    fn no_minority_of_clocks_confirms_a_future_time() {
        for voters in 1..=7_usize {
            for ahead in 0..=voters / 2 {
                for correct in 0..=voters - ahead {
                    let times = [vec![NOW; correct], vec![u64::MAX; ahead]].concat();
                    let expected = (times.len() > voters / 2).then_some(NOW);
                    assert_eq!(
                        reached_by_majority(times, voters),
                        expected,
                        "{correct} and {ahead} of {voters}"
                    );
                }
            }
        }
    }

    #[test]
    fn the_median_ignores_unset_clocks_and_prefers_the_local_clock_in_a_tie() {
        let median_offset = |own_ms, offsets| nearest(medians(own_ms, offsets));
        assert_eq!(median_offset(NOW, vec![YEAR, 5]), 5);
        assert_eq!(median_offset(NOW, vec![YEAR, 5, YEAR]), YEAR);
        assert_eq!(median_offset(NOW, vec![-50 * YEAR, -50 * YEAR, 7]), 7);
        assert_eq!(median_offset(NOW, vec![-50 * YEAR]), 0);
        assert_eq!(median_offset(0, Vec::new()), 0);
    }
}
