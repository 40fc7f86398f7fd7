//! Recognizes a forced layout: one that `force-new-cluster` created without consensus (`common/docs/data-safety.md`, "Forced layouts").
//!
//! A normal layout change increments the epoch by one. `force-new-cluster` skips many epochs instead, so other members can detect it by the gap.

/// The number of epochs by which `force-new-cluster` advances in release 0.3. This release advances by a multiple of it.
const GAP: u64 = 1000;
/// The largest multiplier of `GAP`. The multiplier is random, so that two separately forced nodes each detect the other's layout as forced.
const MAX_GAPS: u64 = 1 << 20;

/// The epoch of the layout that `force-new-cluster` creates.
pub fn forced_epoch(epoch: u64, random: u64) -> u64 {
    epoch.saturating_add(GAP * (1 + random % MAX_GAPS))
}

/// Whether a layout was forced between the two epochs. The threshold is half the gap, to allow for changes that the forced node missed.
pub fn is_forced_since(earlier: u64, later: u64) -> bool {
    earlier > 0 && later.saturating_sub(earlier) >= GAP / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_epochs_are_far_from_agreed_ones_and_from_each_other() {
        let [one, other] = [0, 1].map(|random| forced_epoch(7, random));
        assert!(is_forced_since(7, one) && is_forced_since(300, one) && is_forced_since(one + 30, other));
        assert!(
            !is_forced_since(7, 300) && !is_forced_since(one, 7),
            "agreed and older epochs do not count as forced"
        );
        assert!(!is_forced_since(0, one), "a new member accepts a forced epoch");
    }
}
