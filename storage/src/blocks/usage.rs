//! In-memory accounting of a disk's usage. It starts from a count of the block index when the store is opened, and follows every later change of an
//! index entry. The initial count runs concurrently with these changes, so counters may be negative until it has finished. Sizes are on-disk sizes,
//! including headers and padding.
//!
//! Puts and deletes do not change the live counts. A put may be cancelled, refused or repeated, so only the index knows what is live.

use super::format::{HEADER, record_size};
use super::index::{DiskAddress, Location};
use std::collections::BTreeMap;
use std::ops::AddAssign;

/// The size of a segment file, and how much of it the index still refers to. The rest is dead space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SegmentUsage {
    pub file_bytes: u64,
    pub live_bytes: u64,
    pub live_blocks: u64,
    /// The part of the file that takes no space.
    pub hole_bytes: u64,
}

impl SegmentUsage {
    /// The part of the file that no block needs, including holes.
    pub fn dead_bytes(&self) -> u64 {
        self.file_bytes.saturating_sub(self.live_bytes)
    }

    /// The dead bytes that still take space, which compaction would free.
    pub fn reclaimable_bytes(&self) -> u64 {
        self.dead_bytes().saturating_sub(self.hole_bytes)
    }
}

/// Blocks in the index, and their bytes.
#[derive(Debug, Clone, Copy, Default)]
struct LiveCounts {
    blocks: i64,
    bytes: i64,
}

impl LiveCounts {
    fn of(location: &Location, blocks: i64) -> Self {
        let len = location.len as usize;
        let size =
            if location.place == DiskAddress::Plain { (HEADER + len) as u64 } else { record_size(len) };
        Self { blocks, bytes: blocks * size as i64 }
    }
}

impl AddAssign for LiveCounts {
    fn add_assign(&mut self, other: Self) {
        self.blocks += other.blocks;
        self.bytes += other.bytes;
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Segment {
    file_bytes: u64,
    /// The part of the file that takes no space.
    hole_bytes: u64,
    live: LiveCounts,
}

/// The counts of one disk.
#[derive(Debug, Default)]
pub(super) struct Usage {
    plain: LiveCounts,
    /// Erasure-coded fragments. They are also counted in their segments.
    fragments: LiveCounts,
    /// Copies that are kept for recovery points. Also counted in `plain` or in their segments, so that compaction keeps them.
    retained: LiveCounts,
    segments: BTreeMap<u32, Segment>,
    /// The sum of `segments`, cached because every write and deletion reads it, and a full disk has tens of thousands of segments.
    total: Segment,
}

fn clamp_to_zero(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(0)
}

impl Usage {
    pub(super) fn set_file_bytes(&mut self, segment: u32, bytes: u64) {
        let before = std::mem::replace(&mut self.segments.entry(segment).or_default().file_bytes, bytes);
        self.total.file_bytes = self.total.file_bytes - before + bytes;
    }

    pub(super) fn hole_bytes_of(&self, segment: u32) -> u64 {
        self.segments.get(&segment).map_or(0, |usage| usage.hole_bytes)
    }

    pub(super) fn set_hole_bytes(&mut self, segment: u32, bytes: u64) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            self.total.hole_bytes =
                self.total.hole_bytes - std::mem::replace(&mut segment.hole_bytes, bytes) + bytes;
        }
    }

    /// Length of a segment's file; `None` if there is no such segment.
    pub(super) fn file_bytes_of(&self, segment: u32) -> Option<u64> {
        self.segments.get(&segment).map(|usage| usage.file_bytes)
    }

    /// The segment of a packed record, if its file is missing or ends before the record does.
    pub(super) fn segment_too_short_for(&self, location: &Location) -> Option<u32> {
        let DiskAddress::Packed { segment, offset } = location.place else { return None };
        let end = u64::from(offset) + HEADER as u64 + u64::from(location.len);
        self.file_bytes_of(segment).is_none_or(|bytes| end > bytes).then_some(segment)
    }

    pub(super) fn forget_segment(&mut self, segment: u32) {
        if let Some(Segment { file_bytes, hole_bytes, live }) = self.segments.remove(&segment) {
            self.total.file_bytes -= file_bytes;
            self.total.hole_bytes -= hole_bytes;
            self.total.live += LiveCounts { blocks: -live.blocks, bytes: -live.bytes };
        }
    }

    /// Resets the live counts before a recount.
    pub(super) fn reset_live(&mut self) {
        (self.plain, self.fragments, self.retained, self.total.live) = Default::default();
        for segment in self.segments.values_mut() {
            segment.live = LiveCounts::default();
        }
    }

    pub(super) fn add(&mut self, location: &Location) {
        self.change(location, 1);
    }

    pub(super) fn remove(&mut self, location: &Location) {
        self.change(location, -1);
    }

    pub(super) fn change_retained(&mut self, location: &Location, blocks: i64) {
        self.retained += LiveCounts::of(location, blocks);
        self.change(&Location { fragment: None, ..*location }, blocks);
    }

    pub(super) fn retained_bytes(&self) -> u64 {
        clamp_to_zero(self.retained.bytes)
    }

    fn change(&mut self, location: &Location, blocks: i64) {
        let change = LiveCounts::of(location, blocks);
        match location.place {
            DiskAddress::Plain => self.plain += change,
            DiskAddress::Packed { segment, .. } => {
                if location.fragment.is_some() {
                    self.fragments += change;
                }
                match self.segments.get_mut(&segment) {
                    Some(segment) => segment.live += change,
                    // The segment has been removed, so there is nothing to subtract from.
                    None if blocks < 0 => return,
                    None => self.segments.entry(segment).or_default().live += change,
                }
                self.total.live += change;
            }
        }
    }

    pub(super) fn blocks(&self) -> u64 {
        clamp_to_zero(self.plain.blocks - self.retained.blocks + self.total.live.blocks)
    }

    /// The number of fragments in the index, and their bytes.
    pub(super) fn fragments(&self) -> (u64, u64) {
        (clamp_to_zero(self.fragments.blocks), clamp_to_zero(self.fragments.bytes))
    }

    /// Bytes of blocks in the index.
    pub(super) fn live_bytes(&self) -> u64 {
        clamp_to_zero(self.plain.bytes - self.retained.bytes + self.total.live.bytes)
    }

    /// Bytes the blocks take on the disk, including dead ones that are still allocated.
    pub(super) fn allocated_bytes(&self) -> u64 {
        // A file system that compresses data, or allocates it late, reports live bytes as holes too.
        let dead = self.total.file_bytes.saturating_sub(clamp_to_zero(self.total.live.bytes));
        clamp_to_zero(self.plain.bytes) + self.total.file_bytes - self.total.hole_bytes.min(dead)
    }

    pub(super) fn reclaimable_bytes(&self) -> u64 {
        self.allocated_bytes().saturating_sub(self.live_bytes() + self.retained_bytes())
    }

    pub(super) fn segments(&self) -> BTreeMap<u32, SegmentUsage> {
        let usage = |segment: &Segment| SegmentUsage {
            file_bytes: segment.file_bytes,
            live_bytes: clamp_to_zero(segment.live.bytes),
            live_blocks: clamp_to_zero(segment.live.blocks),
            hole_bytes: segment.hole_bytes,
        };
        self.segments.iter().map(|(number, segment)| (*number, usage(segment))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::DiskId;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn totals_equal_the_sum_of_the_segments(steps in prop::collection::vec((0..7, 0..3u32, 0..9000u32), 0..40)) {
            let mut usage = Usage::default();
            for (operation, segment, len) in steps {
                let place = DiskAddress::Packed { segment, offset: 0 };
                let location = Location { disk: DiskId(1), place, len, fragment: None };
                match operation {
                    0 => usage.set_file_bytes(segment, len.into()),
                    1 => usage.add(&location),
                    2 => usage.remove(&location),
                    3 => usage.change_retained(&location, 1),
                    4 => usage.forget_segment(segment),
                    5 => usage.set_hole_bytes(segment, len.into()),
                    _ => usage.reset_live(),
                }
                let segments = || usage.segments.values();
                prop_assert_eq!(usage.total.file_bytes, segments().map(|s| s.file_bytes).sum::<u64>());
                prop_assert_eq!(usage.total.hole_bytes, segments().map(|s| s.hole_bytes).sum::<u64>());
                prop_assert_eq!(usage.total.live.blocks, segments().map(|s| s.live.blocks).sum::<i64>());
                prop_assert_eq!(usage.total.live.bytes, segments().map(|s| s.live.bytes).sum::<i64>());
            }
        }
    }
}
