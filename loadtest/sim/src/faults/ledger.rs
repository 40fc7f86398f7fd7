//! Tracks which nodes have lost durable data. Durability is guaranteed while fewer than a write quorum of the copies are destroyed, so with three
//! copies only one node may lose data until it is repaired.
//!
//! A node counts against this limit until all copies are verified as restored ([`Ledger::mark_all_restored`]).

use super::super::net::HostId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The set of nodes that have lost data. Clones share the same state.
#[derive(Clone)]
pub(in super::super) struct Ledger(Arc<Mutex<State>>);

struct State {
    /// How many nodes may be missing data at the same time: copies minus write quorum.
    max_lost: usize,
    lost: BTreeSet<HostId>,
}

impl Ledger {
    pub(in super::super) fn new(max_lost: usize) -> Self {
        Self(Arc::new(Mutex::new(State { max_lost, lost: BTreeSet::new() })))
    }

    /// Records a data loss on this node if the limit allows it, and returns whether it did.
    pub(in super::super) fn try_reserve_loss(&self, host: HostId) -> bool {
        let mut state = self.0.lock();
        if state.lost.contains(&host) {
            return true;
        }
        let is_allowed = state.lost.len() < state.max_lost;
        if is_allowed {
            state.lost.insert(host);
        }
        is_allowed
    }

    /// Records the loss of a whole zone. No replica set may have more than one member in that zone.
    pub(in super::super) fn lose_zone(&self, hosts: &[HostId]) {
        self.0.lock().lost.extend(hosts);
    }

    pub(in super::super) fn has_lost(&self, host: HostId) -> bool {
        self.0.lock().lost.contains(&host)
    }

    /// Records that all copies were verified as restored.
    pub(in super::super) fn mark_all_restored(&self) {
        self.0.lock().lost.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_node_may_lose_data_until_all_copies_are_restored() {
        let ledger = Ledger::new(1);
        assert!(ledger.try_reserve_loss(2) && ledger.try_reserve_loss(2) && !ledger.try_reserve_loss(0));
        ledger.mark_all_restored();
        assert!(ledger.try_reserve_loss(0) && !ledger.try_reserve_loss(2));
    }
}
