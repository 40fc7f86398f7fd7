//! Remembers the blocks whose last read failed with an I/O error, until they are read or written again.

use super::index::Location;
use hayloft_common::hash::Hash;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The most blocks that are remembered.
const MAX_BLOCKS: usize = 1 << 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The copy may be intact, as after a denied permission.
    Unknown,
    /// A block may have further copies on the node, for its recovery points.
    BadSector(Location),
}

#[derive(Default)]
pub(super) struct ReadFailures(Mutex<BTreeMap<Hash, Cause>>);

impl ReadFailures {
    pub(super) fn record(&self, block: Hash) {
        let mut causes = self.0.lock();
        if causes.len() < MAX_BLOCKS {
            causes.entry(block).or_insert(Cause::Unknown);
        }
    }

    pub(super) fn record_bad_sector(&self, block: Hash, location: Location) {
        self.0.lock().entry(block).and_modify(|cause| *cause = Cause::BadSector(location));
    }

    /// Returns whether a failure was recorded.
    pub(super) fn clear(&self, block: &Hash) -> bool {
        self.0.lock().remove(block).is_some()
    }

    pub(super) fn contains(&self, block: &Hash) -> bool {
        self.0.lock().contains_key(block)
    }

    /// Whether the failure was confirmed to be a bad sector in the copy at `location`.
    pub(super) fn is_bad_sector(&self, block: &Hash, location: Location) -> bool {
        self.0.lock().get(block) == Some(&Cause::BadSector(location))
    }
}
