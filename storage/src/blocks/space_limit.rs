//! Enforces the disk space limit that a machine's owner (its *host*) has set. All nodes and disks of the machine share the limit.
//!
//! Usage is measured every second by the `hosting` module. In between, each write adds its size, so that a burst cannot overrun the limit.
//! The allowance for small objects lies below the limit.

use crate::budget::{Priority, ROW_COPIES, reserve_of, small_object_allowance, small_rows_allowance};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

const UNLIMITED: u64 = u64::MAX;

#[derive(Debug)]
pub struct SpaceLimit {
    limit: AtomicU64,
    blocks: AtomicU64,
    /// The bytes of blocks that are being written, which a measurement may lack.
    in_flight: AtomicU64,
    metadata: AtomicU64,
    /// The allowance was used up, and half of it is not free yet. A measurement lacks the rows that the metadata mirror has yet to copy, so without
    /// this it would admit a few more writes every second.
    is_exhausted: AtomicBool,
}

/// Keeps a block counted across measurements until its write has ended.
#[must_use]
pub(super) struct BlockClaim<'a> {
    in_flight: &'a AtomicU64,
    bytes: u64,
}

impl Drop for BlockClaim<'_> {
    fn drop(&mut self) {
        self.in_flight.fetch_sub(self.bytes, Relaxed);
    }
}

/// The reserve from which the allowance for small objects is derived. A small limit must leave most of its space to other data.
fn reserve_below(limit: u64) -> u64 {
    reserve_of(limit).min(limit / 4)
}

fn large_data_limit(limit: u64) -> u64 {
    limit - small_object_allowance(reserve_below(limit), 0)
}

impl Default for SpaceLimit {
    fn default() -> Self {
        Self {
            limit: UNLIMITED.into(),
            blocks: 0.into(),
            in_flight: 0.into(),
            metadata: 0.into(),
            is_exhausted: false.into(),
        }
    }
}

impl SpaceLimit {
    /// Sets the limit and the measured usage, in bytes.
    pub fn update(&self, limit: Option<u64>, blocks: u64, metadata: u64) {
        self.blocks.store(blocks.saturating_add(self.in_flight.load(Relaxed)), Relaxed);
        self.metadata.store(metadata, Relaxed);
        self.limit.store(limit.unwrap_or(UNLIMITED), Relaxed);
        if limit.is_none_or(|limit| self.used() < limit.midpoint(large_data_limit(limit))) {
            self.is_exhausted.store(false, Relaxed);
        }
    }

    /// Whether new data that may use `allowance` of the space for small objects fits.
    fn admits_data(&self, limit: u64, allowance: u64) -> bool {
        // A measurement may count a block in flight twice, which must not take the allowance away for good.
        if self.used().saturating_sub(self.in_flight.load(Relaxed)) >= limit {
            self.is_exhausted.store(true, Relaxed);
        }
        !self.is_exhausted.load(Relaxed) && self.used() < large_data_limit(limit) + allowance
    }

    pub fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit != UNLIMITED)
    }

    pub fn used(&self) -> u64 {
        self.blocks.load(Relaxed).saturating_add(self.metadata.load(Relaxed))
    }

    /// The bytes that large data may still use, or `None` if there is no limit.
    pub fn free(&self) -> Option<u64> {
        self.limit().map(|limit| large_data_limit(limit).saturating_sub(self.used()))
    }

    pub fn is_reached(&self) -> bool {
        self.free() == Some(0)
    }

    pub(super) fn is_nearly_reached(&self) -> bool {
        self.limit().is_some_and(|limit| self.used() >= limit / 10 * 9)
    }

    /// Counts a new block, unless the limit is reached.
    pub(super) fn claim_block(&self, bytes: u64) -> Option<BlockClaim<'_>> {
        self.claim_block_of(u64::MAX, bytes)
    }

    /// As `claim_block`, for a block of an object whose size is known.
    pub(super) fn claim_block_of(&self, object_bytes: u64, bytes: u64) -> Option<BlockClaim<'_>> {
        let is_allowed = self.limit().is_none_or(|limit| {
            self.admits_data(limit, small_object_allowance(reserve_below(limit), object_bytes))
        });
        is_allowed.then(|| {
            self.in_flight.fetch_add(bytes, Relaxed);
            self.blocks.fetch_add(bytes, Relaxed);
            BlockClaim { in_flight: &self.in_flight, bytes }
        })
    }

    /// Runs the periodic check of a reserve file, and counts the file's growth at once. Large data would otherwise take the same space until the
    /// next measurement, and the two together the allowance.
    pub(crate) fn count_growth<T>(&self, held_bytes: impl Fn() -> u64, check: impl FnOnce() -> T) -> T {
        let (before, result) = (held_bytes(), check());
        self.metadata.fetch_add(held_bytes().saturating_sub(before), Relaxed);
        result
    }

    /// Counts new rows, unless the limit is reached. Returns whether they may be written.
    pub fn claim_rows(&self, bytes: u64) -> bool {
        self.claim_metadata(Priority::NewData, bytes)
    }

    /// Whether rows of this size may be written. The rest of the reserve lies above the limit, so that new data can use all that the host offers.
    pub(crate) fn admits_rows(&self, priority: Priority, bytes: u64) -> bool {
        let Some(limit) = self.limit() else { return true };
        match priority {
            Priority::NewData => {
                self.admits_data(limit, small_rows_allowance(reserve_below(limit), priority, bytes))
            }
            Priority::Maintenance => {
                self.used() < limit.saturating_add(reserve_of(limit) - priority.floor(reserve_of(limit)))
            }
            // The host may lower the limit to any value, so what frees space has no bound.
            Priority::Compaction | Priority::Deletion => true,
        }
    }

    /// As `claim_rows`, for any priority.
    pub(crate) fn claim_metadata(&self, priority: Priority, bytes: u64) -> bool {
        let is_allowed = self.admits_rows(priority, bytes);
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
        assert!(space.claim_block(1 << 50).is_some() && space.claim_rows(1 << 40));
        space.update(Some(1000), 0, 0);
        assert_eq!((0..100).filter(|_| space.claim_block(100).is_some()).count(), 10);
        assert_eq!((0..100).filter(|_| space.claim_rows(10)).count(), 0);
        space.update(Some(1000), 500, 60);
        assert!(space.claim_block(100).is_some() && space.claim_rows(10));
    }

    #[test]
    fn small_objects_continue_after_large_data_and_stop_at_the_limit() {
        let (space, limit) = (SpaceLimit::default(), 200_000_000);
        space.update(Some(limit), 0, 0);
        for bytes in [1 << 20, 500_000] {
            while space.claim_block_of(if bytes == 1 << 20 { 16 << 20 } else { bytes }, bytes).is_some() {}
            assert!(space.is_reached() && space.used() + 1_000_000 < limit);
        }
        while space.claim_block_of(50_000, 50_000).is_some() && space.claim_rows(200) {}
        assert!((limit..limit + 51_000).contains(&space.used()) && !space.claim_rows(1));
        space.update(Some(limit), limit - 100_000, 0);
        assert!(!space.claim_rows(1), "a lower measurement alone does not end the refusals");
        space.update(Some(limit), limit - 2_000_000, 0);
        assert!(space.claim_rows(1));
    }

    #[test]
    fn slow_writes_of_large_objects_leave_the_allowance_to_small_ones() {
        let (space, limit, block) = (SpaceLimit::default(), 200_000_000, 1 << 20);
        let mut claims = Vec::new();
        for _second in 0..10 {
            space.update(Some(limit), 190_000_000, 0);
            claims.extend((0..3).filter_map(|_| space.claim_block(block)));
        }
        let written = 190_000_000 + block * claims.len() as u64;
        drop(claims);
        space.update(Some(limit), written, 0);
        assert!(space.is_reached() && space.used() == written && space.claim_rows(200));
    }

    #[test]
    fn neither_a_growing_reserve_file_nor_a_block_counted_twice_takes_the_allowance() {
        let (space, limit, block) = (SpaceLimit::default(), 200_000_000, 1 << 20);
        let (held, mut written) = (std::cell::Cell::new(0), 190_000_000);
        space.update(Some(limit), written, 0);
        space.count_growth(|| held.get(), || held.set(3 << 20));
        let claims: Vec<_> = std::iter::from_fn(|| space.claim_block(block)).collect();
        written += block * claims.len() as u64;
        space.update(Some(limit), written, held.get());
        assert!(space.claim_block(block).is_none());
        drop(claims);
        space.update(Some(limit), written + block, held.get());
        assert!(space.claim_rows(200));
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
