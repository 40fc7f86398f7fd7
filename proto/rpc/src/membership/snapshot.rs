//! Decides when gossip may skip a peer that was in sync at the last exchange, by comparing snapshots of this member's state.

use hayloft_common::hash::Hash;
use std::time::Duration;

/// The longest time without an exchange with a peer.
const QUIET_INTERVAL: Duration = Duration::from_mins(1);
/// A larger jump of the local wall clock forces a new exchange, because it invalidates the measured offsets of the peers' clocks.
const MAX_CLOCK_STEP: Duration = Duration::from_millis(500);

/// A member's state when it began an exchange.
#[derive(Clone, Copy)]
pub(super) struct Snapshot {
    /// Covers everything that gossip spreads.
    pub(super) digest: Hash,
    pub(super) at: Duration,
    pub(super) wall_ms: u64,
}

impl Snapshot {
    /// Whether this snapshot is still valid at `now`: it is recent, the state is unchanged, and the wall clock has not jumped.
    pub(super) fn is_current(&self, now: &Self) -> bool {
        let age = now.at.saturating_sub(self.at);
        let expected_ms = self.wall_ms.saturating_add(age.as_millis() as u64);
        self.digest == now.digest
            && age < QUIET_INTERVAL
            && Duration::from_millis(now.wall_ms.abs_diff(expected_ms)) <= MAX_CLOCK_STEP
    }
}
