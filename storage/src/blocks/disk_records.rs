//! The stored record of each disk that a node has used, and the count of the copies on it. [`super::inventory`] keeps them up to date.

use super::index::{DiskId, Location};
use hayloft_common::codec::Format;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskRecord {
    pub(crate) path: String,
    pub(crate) errors: u64,
    pub(crate) last_error: Option<String>,
    pub(crate) last_scrub_ms: Option<u64>,
    pub(crate) is_released: bool,
    /// The entry of `data_dir` that says whether it is read-only, if it has taken the mount point of a disk whose entry says otherwise.
    #[serde(default)]
    pub(crate) former_path: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskRecords {
    pub(crate) disks: BTreeMap<DiskId, DiskRecord>,
}

impl Format for DiskRecords {
    const NAME: &'static str = "record of data disks";
}

/// The indexed and retained copies on one disk. The figures may be negative until the initial count has finished.
#[derive(Clone, Copy, Default)]
pub(super) struct Copies {
    count: i64,
    pub(super) bytes: i64,
}

impl Copies {
    pub(super) fn change(&mut self, location: &Location, count: i64) {
        self.count += count;
        self.bytes += count * i64::from(location.len);
    }
}

#[derive(Default)]
pub(super) struct Inventory {
    pub(super) records: DiskRecords,
    pub(super) copies: BTreeMap<DiskId, Copies>,
}

impl Inventory {
    pub(super) fn reset_copies(&mut self) {
        self.copies.clear();
    }

    pub(super) fn add_copies(&mut self, counted: BTreeMap<DiskId, Copies>) {
        for (disk, Copies { count, bytes }) in counted {
            let copies = self.copies.entry(disk).or_default();
            *copies = Copies { count: copies.count + count, bytes: copies.bytes + bytes };
        }
    }

    pub(super) fn copy_changed(&mut self, old: Option<Location>, new: Option<Location>) {
        for (location, count) in [(new, 1), (old, -1)] {
            if let Some(location) = location {
                self.copies.entry(location.disk).or_default().change(&location, count);
            }
        }
    }

    pub(super) fn is_used(&self, disk: DiskId) -> bool {
        self.copies.get(&disk).is_some_and(|copies| copies.count > 0)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_encoding_of_the_records_is_stable() {
        crate::golden::check::<super::DiskRecords>();
    }
}
