//! Abandons a change that is still copying (`common/docs/layout-phases.md`, "Abandoning a change").
//!
//! Until the synced phase, every write has a quorum in the old layout and no read uses the new one. The next epoch may therefore start a change
//! from the old layout to any other. The abandoned version is never used again, so that progress reported for it counts for nothing else.

use super::super::assignment::Layout;
use super::super::error::InvalidLayout;
use super::super::partition::Partition;
use super::super::quorum::{ConsistencyMode, read_quorum};
use super::{ActiveLayout, Phase};
use std::collections::BTreeSet;

impl ActiveLayout {
    /// The next epoch, which abandons the change and the queue, and returns to the old layout under a new version.
    pub fn cancel(&self, applied_by: u64) -> Result<Self, InvalidLayout> {
        let old = self.old.clone().ok_or_else(|| InvalidLayout("no change is in progress".into()))?;
        self.abandon_for(Layout { version: self.newest().version.saturating_add(1), applied_by, ..old })
    }

    /// The next epoch, which abandons the change and moves straight to the newest queued layout.
    pub fn supersede(&self) -> Result<Self, InvalidLayout> {
        let newest = self.queued.last().ok_or_else(|| InvalidLayout("no layout is queued".into()))?;
        self.abandon_for(newest.clone())
    }

    /// Whether the change is still copying, and the old layout still has every acknowledged write. It may not once the operator has given up a
    /// read quorum of some old set: the new nodes may then hold the last copies.
    pub fn may_abandon(&self) -> bool {
        let Some(old) = self.old.as_ref().filter(|_| self.phase == Phase::Introduced) else { return false };
        (0..old.partitions()).all(|partition| {
            let set = old.nodes_of(Partition(partition as u16)).unwrap_or_default();
            let skipped = set.iter().filter(|node| self.skipped.contains(node)).count();
            skipped < read_quorum(ConsistencyMode::Consistent, set.len())
        })
    }

    /// Whether the change in progress took the place of an abandoned one.
    pub fn follows_abandoned_change(&self) -> bool {
        self.old.as_ref().is_some_and(|old| old.version.saturating_add(1) < self.current.version)
    }

    /// Skipped nodes are forgotten, because their risk was assessed for the abandoned change.
    fn abandon_for(&self, next: Layout) -> Result<Self, InvalidLayout> {
        let (epoch, set_since) = (self.next_epoch(), self.compute_set_since(&next));
        Self { epoch, current: next, queued: Vec::new(), skipped: BTreeSet::new(), set_since, ..self.clone() }
            .validated_after(self)
    }

    pub(super) fn is_valid_abandonment(&self, before: &Self) -> bool {
        let is_new = before.newest().version.checked_add(1) == Some(self.current.version);
        before.may_abandon()
            && (is_new || before.queued.last() == Some(&self.current))
            && self.old == before.old
            && self.queued.is_empty()
            && self.skipped.is_empty()
            && self.set_since == before.compute_set_since(&self.current)
    }
}
