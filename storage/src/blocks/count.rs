//! Computes the usage of newly opened disks from the index, and detects segments that were deleted or truncated while they were closed.

use super::disk_records::Copies;
use super::index::{BlockIndex, DiskId};
use super::volume::Volume;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) struct Count {
    /// Whether the index has any block on these disks.
    pub(super) has_entries: bool,
    pub(super) has_lost_segments: bool,
    /// For all disks, also those that are not open.
    pub(super) copies: BTreeMap<DiskId, Copies>,
}

/// Adds the indexed blocks to the usage of their volumes, and retires the segments that are too short. Call this once for each volume.
pub(super) fn count_usage(volumes: &BTreeMap<DiskId, Arc<Volume>>, index: &dyn BlockIndex) -> Count {
    let mut has_entries = false;
    let mut short_segments: BTreeMap<DiskId, BTreeSet<u32>> = BTreeMap::new();
    let mut copies: BTreeMap<DiskId, Copies> = BTreeMap::new();
    index.for_each(&mut |_, location| {
        copies.entry(location.disk).or_default().change(&location, 1);
        let Some(volume) = volumes.get(&location.disk) else { return };
        has_entries = true;
        let short_segment = {
            let mut usage = volume.usage.lock();
            usage.add(&location);
            usage.segment_too_short_for(&location)
        };
        if let Some(segment) = short_segment.filter(|_| volume.health().accepts_reads())
            && short_segments.entry(volume.id).or_default().insert(segment)
        {
            volume.retire_segment(segment);
        }
    });
    for (disk, segments) in &short_segments {
        let (disk, segments) = (&volumes[disk].name, segments.len());
        tracing::error!(
            disk,
            segments,
            "segment files are missing or truncated; fetching their blocks from other nodes"
        );
    }
    index.for_each_retained(&mut |location| {
        copies.entry(location.disk).or_default().change(&location, 1);
        if let Some(volume) = volumes.get(&location.disk) {
            volume.usage.lock().change_retained(&location, 1);
        }
    });
    Count { has_entries, has_lost_segments: !short_segments.is_empty(), copies }
}
