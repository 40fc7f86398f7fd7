//! Remembers the copies whose last read failed, until they are read, overwritten or deleted.

use super::index::{DiskAddress, DiskId, Location};
use hayloft_common::hash::Hash;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The most copies that are remembered.
const MAX_COPIES: usize = 1 << 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The copy is corrupt or missing, and resync has yet to discard it.
    Lost,
    /// An I/O error after which the copy may be intact, such as a denied permission.
    Io,
    BadSector,
}

/// A block can have several copies on a node: for its recovery points, and while one replaces another.
type Key = (Hash, DiskId, DiskAddress);

fn key(block: &Hash, location: &Location) -> Key {
    (*block, location.disk, location.place)
}

fn keys_of(block: &Hash) -> RangeInclusive<Key> {
    let first = DiskAddress::Packed { segment: 0, offset: 0 };
    (*block, DiskId(0), first)..=(*block, DiskId(u32::MAX), DiskAddress::Plain)
}

#[derive(Default)]
pub(super) struct ReadFailures(Mutex<BTreeMap<Key, Cause>>);

impl ReadFailures {
    pub(super) fn record(&self, block: &Hash, location: &Location, cause: Cause) {
        let mut causes = self.0.lock();
        // Some failures are never cleared, such as those on a removed disk. They must not keep newer ones out.
        if causes.len() >= MAX_COPIES {
            causes.pop_first();
        }
        let known = causes.entry(key(block, location)).or_insert(cause);
        // A bad sector is confirmed separately, and each read of it fails with an I/O error.
        if (*known, cause) != (Cause::BadSector, Cause::Io) {
            *known = cause;
        }
    }

    pub(super) fn clear(&self, block: &Hash, location: &Location) {
        self.0.lock().remove(&key(block, location));
    }

    /// Returns whether there were any.
    pub(super) fn clear_io_errors(&self, block: &Hash) -> bool {
        self.0.lock().extract_if(keys_of(block), |_, cause| *cause != Cause::Lost).count() > 0
    }

    pub(super) fn cause(&self, block: &Hash, location: &Location) -> Option<Cause> {
        self.0.lock().get(&key(block, location)).copied()
    }

    pub(super) fn has_io_error(&self, block: &Hash) -> bool {
        self.0.lock().range(keys_of(block)).any(|(_, cause)| *cause != Cause::Lost)
    }
}
