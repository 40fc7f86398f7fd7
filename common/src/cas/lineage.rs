//! The recent history of a row's conditional writes, from which a retrying proposer learns the outcome of its earlier attempts.
//!
//! An accept that missed its quorum may still be stored on some replicas, and another proposer may have built on that row before it was
//! overwritten. The write has then taken effect, so it must be neither reported as failed nor applied again. To detect this, each
//! replica records the *base* of every recently accepted row: the state on which its condition was evaluated. Plain (unconditional)
//! writes have no base and are not recorded.

use super::is_ballot;
use super::row_stamp::RowStamp;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The maximum number of steps kept per row, at about 40 bytes each. The limit is enough for all the writes that other proposers on a
/// local network can make to the row while one proposer backs off. Most rows have a single step.
pub const MAX_STEPS: usize = 128;

/// Records that a row was accepted with `stamp`, and that its condition was evaluated on `base`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Step {
    pub stamp: Stamp,
    pub base: RowStamp,
}

/// The most recent steps of one row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lineage {
    /// Ascending by stamp, all above `cut`.
    steps: Vec<Step>,
    /// Steps up to this stamp may have been dropped.
    cut: Stamp,
}

/// The outcome of an unacknowledged attempt, as far as the lineage shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// No write has built or will build on the attempt, and no answer to a client depended on it. It is safe to retry or abort.
    NoEffect,
    /// No recorded write built on the attempt, but a plain write hides whether it was ever current. This equals `NoEffect` if the attempt
    /// cannot have reached a quorum. Otherwise another client's answer may have depended on it.
    Unseen,
    /// The attempt's row is the current one, or a later write built on it.
    TookEffect,
    /// The history between the attempt and the current state is incomplete or ambiguous.
    Unknown,
}

impl Lineage {
    /// Adds a step, and drops the steps between it and its base, because those writes never took effect.
    pub fn push(&mut self, step: Step) {
        self.merge(&Self { steps: vec![step], cut: Stamp::ZERO });
        // No write between a row and its base was ever acknowledged, and `outcome_of` skips that range.
        if let RowStamp::Row(base) = step.base {
            self.steps.retain(|other| other.stamp <= base || other.stamp >= step.stamp);
        }
    }

    /// Adds the steps of `other`, then drops the oldest steps beyond the limit.
    pub fn merge(&mut self, other: &Self) {
        self.cut = self.cut.max(other.cut);
        for step in &other.steps {
            if let Err(at) = self.steps.binary_search_by_key(&step.stamp, |s| s.stamp) {
                self.steps.insert(at, *step);
            }
        }
        let surplus = self.steps.len().saturating_sub(MAX_STEPS);
        if surplus > 0 {
            self.cut = self.cut.max(self.steps[surplus - 1].stamp);
        }
        let cut = self.cut;
        self.steps.retain(|step| step.stamp > cut);
    }

    /// The stamps of the accepted rows, oldest first.
    pub(super) fn stamps(&self) -> impl Iterator<Item = Stamp> {
        self.steps.iter().map(|step| step.stamp)
    }

    /// The latest step at or below `stamp`.
    fn latest_step_up_to(&self, stamp: Stamp) -> Option<&Step> {
        self.steps.iter().rev().find(|step| step.stamp <= stamp)
    }

    /// Determines the outcome of the unacknowledged write stamped `attempt`.
    ///
    /// `current` and this lineage must be the merged replies of a write quorum of each replica set, which has promised to refuse all writes
    /// still in flight. The result is final only once `current`, or a row built on it, is stored on a write quorum.
    pub fn outcome_of(&self, attempt: Stamp, current: RowStamp) -> AttemptOutcome {
        self.state_before(attempt, current).err().unwrap_or(AttemptOutcome::NoEffect)
    }

    /// Whether no write with one of these `stamps` led to `current`.
    pub fn skips(&self, stamps: RangeInclusive<Stamp>, current: RowStamp) -> bool {
        self.state_before(*stamps.end(), current).is_ok_and(|before| before < *stamps.start())
    }

    /// If the chain that ends in `current` skips `attempt`, the stamp of the last state before it. Otherwise the attempt's outcome.
    fn state_before(&self, attempt: Stamp, current: RowStamp) -> Result<Stamp, AttemptOutcome> {
        if current == RowStamp::Row(attempt) {
            return Err(AttemptOutcome::TookEffect);
        }
        // Walk back from the current state, from each row to its base, until the walk reaches or passes the attempt.
        let (mut cursor, mut is_row) = (current.stamp(), matches!(current, RowStamp::Row(_)));
        let mut crossed_plain_write = false;
        while cursor > attempt {
            let step = self.latest_step_up_to(cursor);
            // Past a plain write the chain is broken. The next lower step may be a dead end: accepted by a minority and overwritten
            // before anyone read it. Reaching the attempt through such a step does not prove that the attempt took effect.
            crossed_plain_write |= !(is_row && is_ballot(cursor));
            if is_row && is_ballot(cursor) && step.is_none_or(|step| step.stamp != cursor) {
                // This conditional write arrived as a copy of its row, without its step, so its base is unknown.
                return Err(AttemptOutcome::Unknown);
            }
            let Some(step) = step.filter(|step| step.stamp > attempt) else {
                return Err(if self.cut > attempt {
                    AttemptOutcome::Unknown
                } else {
                    AttemptOutcome::Unseen
                });
            };
            if step.base.stamp() >= step.stamp {
                // No acceptor records such a step, and following it might never terminate.
                return Err(AttemptOutcome::Unknown);
            }
            (cursor, is_row) = match step.base {
                RowStamp::Row(base) if base == attempt && crossed_plain_write => {
                    return Err(AttemptOutcome::Unknown);
                }
                RowStamp::Row(base) if base == attempt => return Err(AttemptOutcome::TookEffect),
                RowStamp::Row(base) => (base, true),
                RowStamp::Absent { floor } if floor >= attempt => return Err(AttemptOutcome::Unknown),
                RowStamp::Absent { floor } => (floor, false),
            };
        }
        Ok(cursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(micros: u64) -> Stamp {
        Stamp { micros, writer: 2 }
    }

    fn conditional(micros: u64) -> Stamp {
        Stamp { micros, writer: 1 }
    }

    fn lineage(steps: &[(Stamp, Stamp)]) -> Lineage {
        let mut lineage = Lineage::default();
        for (stamp, base) in steps {
            lineage.push(Step { stamp: *stamp, base: RowStamp::Row(*base) });
        }
        lineage
    }

    #[test]
    fn attempt_took_effect_if_a_later_write_built_on_it() {
        let c = conditional;
        let chain = lineage(&[(c(9), c(7)), (c(7), c(5)), (c(5), plain(1))]);
        let current = RowStamp::Row(c(9));
        for attempt in [c(9), c(7), c(5), plain(1)] {
            assert_eq!(chain.outcome_of(attempt, current), AttemptOutcome::TookEffect);
        }
        for attempt in [c(8), c(6), plain(2), c(10)] {
            assert_eq!(chain.outcome_of(attempt, current), AttemptOutcome::NoEffect);
        }
    }

    #[test]
    fn plain_write_hides_the_outcome_of_earlier_attempts() {
        let c = conditional;
        let chain = lineage(&[(c(7), c(5)), (c(5), plain(1))]);
        assert_eq!(chain.outcome_of(c(5), RowStamp::Row(plain(8))), AttemptOutcome::Unknown);
        assert_eq!(chain.outcome_of(c(6), RowStamp::Row(plain(8))), AttemptOutcome::NoEffect);
        assert_eq!(chain.outcome_of(plain(7), RowStamp::Row(plain(8))), AttemptOutcome::Unseen);
        assert_eq!(chain.outcome_of(c(7), RowStamp::Row(plain(8))), AttemptOutcome::Unseen);
        assert_eq!(chain.outcome_of(plain(3), RowStamp::Row(plain(8))), AttemptOutcome::NoEffect);
        assert_eq!(lineage(&[]).outcome_of(plain(3), RowStamp::Row(plain(8))), AttemptOutcome::Unseen);
        let above = lineage(&[(c(9), plain(8)), (c(7), c(5)), (c(5), plain(1))]);
        assert_eq!(above.outcome_of(c(5), RowStamp::Row(c(9))), AttemptOutcome::Unknown);
        assert_eq!(above.outcome_of(plain(8), RowStamp::Row(c(9))), AttemptOutcome::TookEffect);
    }

    #[test]
    fn incomplete_lineage_gives_unknown_outcome() {
        let c = conditional;
        assert_eq!(lineage(&[]).outcome_of(c(5), RowStamp::Row(c(9))), AttemptOutcome::Unknown);
        assert_eq!(lineage(&[(c(9), c(7))]).outcome_of(c(5), RowStamp::Row(c(9))), AttemptOutcome::Unknown);
        assert_eq!(lineage(&[(c(9), c(7))]).outcome_of(c(8), RowStamp::Row(c(9))), AttemptOutcome::NoEffect);
        let mut long = Lineage::default();
        for micros in 10..300 {
            long.push(Step { stamp: c(micros), base: RowStamp::Row(c(micros - 1)) });
        }
        assert_eq!(long.steps.len(), MAX_STEPS);
        assert_eq!(long.outcome_of(plain(5), RowStamp::Row(c(299))), AttemptOutcome::Unknown);
        assert_eq!(long.outcome_of(c(290), RowStamp::Row(c(299))), AttemptOutcome::TookEffect);
        assert_eq!(long.outcome_of(plain(290), RowStamp::Row(c(299))), AttemptOutcome::NoEffect);
        let mut after_collection = Lineage::default();
        after_collection.push(Step { stamp: c(9), base: RowStamp::Absent { floor: plain(6) } });
        assert_eq!(after_collection.outcome_of(plain(6), RowStamp::Row(c(9))), AttemptOutcome::Unknown);
        assert_eq!(after_collection.outcome_of(plain(7), RowStamp::Row(c(9))), AttemptOutcome::NoEffect);
    }
}
