//! Versions of an object, and where each has its row.
//!
//! The row in [`Slot::Null`] is the object, for all who name no version. Where a bucket keeps versions, each has a row of its
//! own as well, behind that one and newest first: a copy that is made by every node which stores the object's row, in the same
//! transaction. So nothing has to be moved when the object is replaced, and readers of the newest version read what they always
//! read.
//!
//! A version's id says whether it is kept, and where. References to blocks name just the id, so whoever asks whether one is still
//! wanted finds the row that decides. The id of a kept version begins with the place of its write among all others: the order of the
//! ids, and of the rows, is that of the writes.

use super::{ObjectRow, ObjectVersion, Slot};
use crate::id::VersionId;
use crate::stamp::Stamp;

/// What the ids of kept versions begin with. Others are random: one in four billion begins so too, which does no harm, as long
/// as a kept version is not told by its id alone ([`ObjectRow::is_kept_apart`]).
const KEPT: [u8; 4] = [0xff, b'v', b'e', b'r'];
/// The same for the version `null` while another one is the object.
const KEPT_NULL: [u8; 4] = [0xff, b'n', b'u', b'l'];
/// Bytes of the time, in microseconds: enough for 2,000 years.
const TIME: usize = 7;

/// Bytes of the writer's number that an id has room for.
const WRITER: usize = 12 - TIME;

fn id_of(mark: [u8; 4], born: Stamp) -> VersionId {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&mark);
    id[4..4 + TIME].copy_from_slice(&born.micros.to_be_bytes()[8 - TIME..]);
    id[4 + TIME..].copy_from_slice(&born.writer.to_be_bytes()[..WRITER]);
    VersionId(id)
}

impl VersionId {
    /// Of a version that is kept, written with this stamp or soon after.
    pub fn kept(born: Stamp) -> Self {
        id_of(KEPT, born)
    }

    /// The same of the version `null`.
    pub fn kept_null(born: Stamp) -> Self {
        id_of(KEPT_NULL, born)
    }

    /// The stamp that the id of a kept version was made of, as far as it fits; `None` of others.
    pub fn born(self) -> Option<Stamp> {
        let micros = self.born_micros()?;
        let writer = self.0[4 + TIME..].iter().fold(0, |writer, byte| writer << 8 | u64::from(*byte));
        Some(Stamp { micros, writer: writer << (64 - 8 * WRITER) })
    }

    /// Whether clients know the version by this id, and not as `null`.
    pub fn is_versioned(self) -> bool {
        self.0.starts_with(&KEPT)
    }

    /// When a kept version was born, in microseconds; `None` of others.
    pub fn born_micros(self) -> Option<u64> {
        let is_kept = self.is_versioned() || self.0.starts_with(&KEPT_NULL);
        let time = is_kept.then_some(&self.0[4..4 + TIME])?;
        Some(time.iter().fold(0, |micros, byte| micros << 8 | u64::from(*byte)))
    }

    /// Where a kept version has its row. `None`: it lives and ends with the object's.
    pub fn slot(self) -> Option<Slot> {
        let stamp = self.born()?;
        Some(if self.is_versioned() { Slot::Named { stamp, version: self } } else { Slot::KEPT_NULL })
    }
}

impl Slot {
    /// Of the version `null` while it is kept: behind all others.
    pub const KEPT_NULL: Self = Self::Named { stamp: Stamp::ZERO, version: VersionId([0; 16]) };
}

impl ObjectVersion {
    /// Whether it says that the object was deleted.
    pub fn is_marker(&self) -> bool {
        self.etag.is_empty()
    }
}

impl ObjectRow {
    /// The row of its own that the object's version has, if it is kept.
    pub fn kept(&self) -> Option<Self> {
        let slot = self.live().filter(|_| self.is_current())?.id.slot()?;
        Some(Self { slot, ..self.clone() })
    }

    /// Whether this is the object's row, and the blocks and bytes of its version belong to another.
    pub fn is_kept_apart(&self) -> bool {
        self.is_current() && self.live().is_some_and(|version| version.id.slot().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_tell_time_and_place() {
        let at = |micros, writer| Stamp { micros, writer };
        let (old, new) = (VersionId::kept(at(7, u64::MAX)), VersionId::kept(at(1_800_000_000_000_000, 3)));
        assert_eq!((old.born_micros(), new.born_micros()), (Some(7), Some(1_800_000_000_000_000)));
        let key = |id: VersionId| ObjectRow::sort_key_of("k", id.slot().unwrap());
        let null = VersionId::kept_null(at(1_900_000_000_000_000, 9));
        assert!(ObjectRow::current_key("k") < key(new) && key(new) < key(old) && key(old) < key(null));
        assert!(key(null) < ObjectRow::current_key("k\0"));
        // Two gateways may write in the same microsecond.
        let [first, second] = [1, 2].map(|n| VersionId::kept(at(9, n << 32)));
        assert!(first < second && key(second) < key(first) && first.born() < second.born());
        assert_eq!(second.born(), Some(at(9, 2 << 32)));
        assert_eq!(VersionId([7; 16]).slot(), None);
        assert!(new.is_versioned() && !null.is_versioned());
    }
}
