//! Enforces the disk space limit that a machine's owner (its *host*) has set. All nodes and disks of the machine share the limit.
//!
//! Usage is measured every second by the `hosting` module. In between, each write adds its size, so that a burst cannot overrun the limit.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

const UNLIMITED: u64 = u64::MAX;
/// Metadata may always use a twentieth of the limit, so that a node that is full of blocks can still acknowledge metadata writes.
const METADATA_DIVISOR: u64 = 20;
/// The factor by which a row's size is charged, because it is written to the journal, the database and at least one metadata mirror.
const ROW_COPIES: u64 = 3;

#[derive(Debug)]
pub struct SpaceLimit {
    limit: AtomicU64,
    blocks: AtomicU64,
    metadata: AtomicU64,
    recoveries: AtomicU64,
}

impl Default for SpaceLimit {
    fn default() -> Self {
        Self { limit: UNLIMITED.into(), blocks: 0.into(), metadata: 0.into(), recoveries: 0.into() }
    }
}

impl SpaceLimit {
    /// Sets the limit and the measured usage, in bytes.
    pub fn update(&self, limit: Option<u64>, blocks: u64, metadata: u64) {
        let was_reached = self.is_reached();
        self.blocks.store(blocks, Relaxed);
        self.metadata.store(metadata, Relaxed);
        self.limit.store(limit.unwrap_or(UNLIMITED), Relaxed);
        if was_reached && !self.is_reached() {
            self.recoveries.fetch_add(1, Relaxed);
        }
    }

    /// How often usage has fallen back below the limit. Polling [`Self::is_reached`] instead would miss a short period at the limit.
    pub(crate) fn recoveries(&self) -> u64 {
        self.recoveries.load(Relaxed)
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
        let Some(limit) = self.limit() else { return true };
        let is_allowed = !self.is_reached() || self.metadata.load(Relaxed) < limit / METADATA_DIVISOR;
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
    fn the_space_limit_stops_a_burst_and_leaves_a_share_for_rows() {
        let space = SpaceLimit::default();
        assert!(space.claim_block(1 << 50) && space.claim_rows(1 << 40));
        space.update(Some(1000), 0, 0);
        assert_eq!((0..100).filter(|_| space.claim_block(100)).count(), 10);
        assert_eq!((0..100).filter(|_| space.claim_rows(10)).count(), 2);
        space.update(Some(1000), 500, 60);
        assert!(space.claim_block(100) && space.claim_rows(10));
    }

    #[test]
    fn every_return_below_the_limit_is_counted_once() {
        for (limit, measured, expected) in
            [(Some(100), 100, 0), (Some(100), 99, 1), (Some(101), 100, 1), (None, 100, 1)]
        {
            let space = SpaceLimit::default();
            space.update(Some(100), 0, 0);
            assert!(space.claim_block(100));
            for _ in 0..2 {
                space.update(limit, measured, 0);
                assert_eq!(space.recoveries(), expected, "{measured} of {limit:?}");
            }
        }
    }
}
