//! Counts a disk's errors, and tells a bad sector from a disk that no longer reads.

use super::Location;
use super::disk_health::Event;
use super::format::{HEADER, record_position, segment_path};
use super::marker::MARKER;
use super::volume::Volume;
use crate::disk::Access;
use hayloft_common::hash::Hash;
use hayloft_common::process::is_shortage;
use std::fmt::Display;
use std::io;

/// Failed reads within this many bytes of a file count as one place.
const PLACE_BYTES: u64 = 1 << 20;
/// The most places that are remembered. Further ones are not counted.
const MAX_PLACES: usize = 10_000;
/// The number of segments that are tried before a disk counts as unreadable.
const PROBED_SEGMENTS: usize = 8;
const PROBE_BYTES: usize = 16 << 10;

impl Volume {
    pub(super) fn count_error(&self, action: &str, error: &dyn Display) {
        let unrecorded = &mut self.faults.lock().unrecorded;
        let before = unrecorded.as_ref().map_or(0, |(count, _)| *count);
        *unrecorded = Some((before + 1, format!("{action}: {error}")));
    }

    /// Counts a failed write or sync, unless its cause is not the disk.
    pub(super) fn count_write_error(&self, error: &io::Error) {
        use io::ErrorKind::{NotFound, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        if !is_shortage(error)
            && !matches!(error.kind(), NotFound | QuotaExceeded | ReadOnlyFilesystem | StorageFull)
        {
            self.count_error("a write failed", error);
        }
    }

    /// Records a read that failed at `offset` of the file `path`.
    pub(super) fn read_failed(&self, path: &str, offset: u64, error: &io::Error) {
        if is_shortage(error) {
            return;
        }
        let is_new = {
            let places = &mut self.faults.lock().places;
            places.len() < MAX_PLACES && places.insert((path.to_owned(), offset / PLACE_BYTES))
        };
        if is_new {
            tracing::warn!(disk = self.name, path, offset, %error, "cannot read a part of a data disk");
            self.count_error("a read failed", error);
        }
        let is_about_to_fail = self.monitor.lock().is_about_to_fail();
        self.event(if is_about_to_fail && self.reads_elsewhere() {
            Event::ReadSucceeded
        } else {
            Event::ReadFailed(error)
        });
    }

    /// Whether a block's file opens but its record cannot be read, both before and after the device has proved to work. A disk that is
    /// failing or was briefly away must not pass, because an operator may purge a block that no node can read.
    pub(super) fn has_bad_sector(&self, hash: &Hash, location: &Location) -> bool {
        let (path, offset) = record_position(hash, location.place);
        let fails = || {
            let Ok(file) = self.disk.open(&path, Access::Read) else { return false };
            file.read_range(offset, HEADER + location.len as usize).is_err_and(|error| !is_shortage(&error))
        };
        fails() && self.write_and_read_back().is_ok() && fails()
    }

    /// Reading a small file proves nothing, because btrfs keeps its contents in cached metadata.
    fn write_and_read_back(&self) -> io::Result<()> {
        let (path, bytes) = (self.plain.temporary_path(), [0xa5; PROBE_BYTES]);
        let result = self.disk.create_filled(&path, &[&bytes], true).and_then(|file| {
            file.sync()?;
            file.evict(0..PROBE_BYTES as u64);
            file.read_range(0, PROBE_BYTES).map(drop)
        });
        result.and(self.disk.remove(&path))
    }

    /// Whether the device returns the start of some segment, or else a new file. A disk that has no space for one is judged by its marker.
    fn reads_elsewhere(&self) -> bool {
        let segments: Vec<u32> = self.usage.lock().segments().into_keys().collect();
        let mut spread = segments.iter().step_by(segments.len().div_ceil(PROBED_SEGMENTS).max(1));
        let is_readable = |path: &str| {
            let read = self.disk.open(path, Access::Read).and_then(|file| {
                file.evict(0..PLACE_BYTES);
                file.read_range(0, HEADER)
            });
            read.is_ok()
        };
        spread.any(|segment| is_readable(&segment_path(*segment)))
            || match self.write_and_read_back().map_err(|error| error.kind()) {
                Err(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => is_readable(MARKER),
                probe => probe.is_ok(),
            }
    }
}
