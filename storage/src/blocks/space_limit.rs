//! Enforces the disk space limit that a machine's owner (its *host*) has set. All nodes and disks of the machine share the limit.
//!
//! Usage is measured every second by the `hosting` module. In between, each write adds its size, so that a burst cannot overrun the limit.

use crate::budget::{Priority, ROW_COPIES, reserve_of};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

const UNLIMITED: u64 = u64::MAX;

#[derive(Debug)]
pub struct SpaceLimit {
    limit: AtomicU64,
    blocks: AtomicU64,
    metadata: AtomicU64,
}

impl Default for SpaceLimit {
    fn default() -> Self {
        Self { limit: UNLIMITED.into(), blocks: 0.into(), metadata: 0.into() }
    }
}

impl SpaceLimit {
    /// Sets the limit and the measured usage, in bytes.
    pub fn update(&self, limit: Option<u64>, blocks: u64, metadata: u64) {
        self.blocks.store(blocks, Relaxed);
        self.metadata.store(metadata, Relaxed);
        self.limit.store(limit.unwrap_or(UNLIMITED), Relaxed);
    }

    pub fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit != UNLIMITED)
    }

    pub fn used(&self) -> u64 {
        self.blocks.load(Relaxed).saturating_add(self.metadata.load(Relaxed))
    }

    /// The bytes left below the limit, or `None` if there is no limit.
    pub fn free(&self) -> Option<u64> {
        self.limit().map(|limit| limit.saturating_sub(self.used()))
    }

    pub fn is_reached(&self) -> bool {
        self.free() == Some(0)
    }

    pub(super) fn is_nearly_reached(&self) -> bool {
        self.limit().is_some_and(|limit| self.used() >= limit / 10 * 9)
    }

    /// Counts a new block, unless the limit is reached. Returns whether it may be written.
    pub(super) fn claim_block(&self, bytes: u64) -> bool {
        let is_allowed = !self.is_reached();
        if is_allowed {
            self.blocks.fetch_add(bytes, Relaxed);
        }
        is_allowed
    }

    /// As `claim_block`, for rows.
    pub fn claim_rows(&self, bytes: u64) -> bool {
        self.claim_metadata(Priority::NewData, bytes)
    }

    /// As `claim_rows`, for any priority. The reserve lies above the limit, so that new data can use all that the host offers.
    pub(crate) fn claim_metadata(&self, priority: Priority, bytes: u64) -> bool {
        let Some(limit) = self.limit() else { return true };
        let margin = reserve_of(limit) - priority.floor(reserve_of(limit));
        // The host may lower the limit to any value, so what frees space has no bound.
        let is_allowed = priority >= Priority::Compaction || self.used() < limit.saturating_add(margin);
        if is_allowed {
            self.metadata.fetch_add(bytes * ROW_COPIES, Relaxed);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_limit_stops_a_burst_of_any_new_data() {
        let space = SpaceLimit::default();
        assert!(space.claim_block(1 << 50) && space.claim_rows(1 << 40));
        space.update(Some(1000), 0, 0);
        assert_eq!((0..100).filter(|_| space.claim_block(100)).count(), 10);
        assert_eq!((0..100).filter(|_| space.claim_rows(10)).count(), 0);
        space.update(Some(1000), 500, 60);
        assert!(space.claim_block(100) && space.claim_rows(10));
    }

    #[test]
    fn only_deletions_exceed_the_limit_by_more_than_the_margin() {
        let space = SpaceLimit::default();
        space.update(Some(10 << 20), 10 << 20, 0);
        while space.claim_metadata(Priority::Maintenance, 1000) {}
        assert_eq!(space.used() >> 20, 14);
        assert!(space.claim_metadata(Priority::Deletion, 1000));
    }
}
