//! Object versions: their ids, and the rows that store them.
//!
//! The row in [`Slot::Null`] holds the current object, which requests without a version id read. In a versioned bucket each version also
//! has its own row, sorted after that one and newest first; such a version is called *retained*. Every node that stores the current row derives
//! the version's row from it in the same transaction. Replacing an object therefore moves nothing, and versioning adds no work to a read
//! of the current object.
//!
//! A version id encodes whether the version is retained, and in which slot. Block references hold only the id, and that is enough to find the
//! row that decides whether a reference is live. The id of a retained version contains the stamp of its write, so ids sort in write order.

use super::{ObjectRow, ObjectVersion, Slot};
use crate::id::VersionId;
use crate::stamp::{RestoreMark, Stamp};
use std::cmp::Reverse;

/// The prefix of the ids of retained versions. Other ids are random, so one in four billion has it by chance. That is harmless as long
/// as the id alone is not taken as proof that a version is retained ([`ObjectRow::has_version_row`]).
const VERSIONED_PREFIX: [u8; 4] = [0xff, b'v', b'e', b'r'];
/// The prefix for the `null` version while it is noncurrent.
const NULL_PREFIX: [u8; 4] = [0xff, b'n', b'u', b'l'];
/// The number of id bytes that hold the stamp's time in microseconds. Seven are enough for 2,000 years.
const TIME_BYTES: usize = 7;

/// The number of id bytes that remain for the stamp's writer number.
const WRITER_BYTES: usize = 12 - TIME_BYTES;

fn id_of(prefix: [u8; 4], created_at: Stamp) -> VersionId {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&prefix);
    id[4..4 + TIME_BYTES].copy_from_slice(&created_at.micros.to_be_bytes()[8 - TIME_BYTES..]);
    id[4 + TIME_BYTES..].copy_from_slice(&created_at.writer.to_be_bytes()[..WRITER_BYTES]);
    VersionId(id)
}

impl VersionId {
    /// The id of a retained version that is written with this stamp or soon after.
    pub fn versioned(created_at: Stamp) -> Self {
        id_of(VERSIONED_PREFIX, created_at)
    }

    /// As [`VersionId::versioned`], for the `null` version.
    pub fn null_version(created_at: Stamp) -> Self {
        id_of(NULL_PREFIX, created_at)
    }

    /// The stamp in the id of a retained version, with the writer truncated. `None` for other ids.
    pub fn created_at(self) -> Option<Stamp> {
        Some(Stamp { micros: self.created_micros()?, writer: self.writer() })
    }

    fn writer(self) -> u64 {
        let writer = self.0[4 + TIME_BYTES..].iter().fold(0, |writer, byte| writer << 8 | u64::from(*byte));
        writer << (64 - 8 * WRITER_BYTES)
    }

    /// The restore that wrote this version, if any.
    pub fn restore_mark(self) -> Option<RestoreMark> {
        RestoreMark::of(self.writer())
    }

    /// Marks a random id. The id of a retained version gets the mark from its stamp.
    #[must_use]
    pub fn with_restore_mark(mut self, mark: RestoreMark) -> Self {
        let writer = mark.embed_in(self.writer()).to_be_bytes();
        self.0[4 + TIME_BYTES..].copy_from_slice(&writer[..WRITER_BYTES]);
        self
    }

    /// Whether clients know the version by this id, and not as `null`.
    pub fn is_versioned(self) -> bool {
        self.0.starts_with(&VERSIONED_PREFIX)
    }

    /// When a retained version was written, in microseconds. `None` for other ids.
    pub fn created_micros(self) -> Option<u64> {
        let is_retained = self.is_versioned() || self.0.starts_with(&NULL_PREFIX);
        let time = is_retained.then_some(&self.0[4..4 + TIME_BYTES])?;
        Some(time.iter().fold(0, |micros, byte| micros << 8 | u64::from(*byte)))
    }

    /// The slot of a retained version's row. `None` if the version exists only in the current row.
    pub fn slot(self) -> Option<Slot> {
        let stamp = self.created_at()?;
        Some(if self.is_versioned() { Slot::Named { stamp, version: self } } else { Slot::NULL_VERSION })
    }
}

impl Slot {
    /// The slot of the retained `null` version. It sorts after all others.
    pub const NULL_VERSION: Self = Self::Named { stamp: Stamp::ZERO, version: VersionId([0; 16]) };
}

impl ObjectVersion {
    /// Whether this is a delete marker.
    pub fn is_marker(&self) -> bool {
        self.etag.is_empty()
    }
}

impl ObjectRow {
    /// Derives the version's own row from a current row. `None` if this row is not current or the version is not retained.
    pub fn to_version_row(&self) -> Option<Self> {
        let slot = self.live().filter(|_| self.is_current())?.id.slot()?;
        Some(Self { slot, ..self.clone() })
    }

    /// Whether this is a current row whose blocks and bytes are accounted to the version's own row.
    pub fn has_version_row(&self) -> bool {
        self.is_current() && self.live().is_some_and(|version| version.id.slot().is_some())
    }

    /// Reduces the rows of one key to one row for each version: the current version, then the others from newest to oldest. A retained version
    /// is represented by its own row.
    pub fn history(mut rows: Vec<Self>) -> Vec<Self> {
        let id_of = |row: &Self| row.live().map(|version| version.id);
        let current_row = rows.iter().find(|row| row.is_current());
        let current = current_row.and_then(id_of);
        // A row newer than the current object belongs to a write attempt that has not taken effect.
        let newest = current_row.map(|row| {
            current.and_then(VersionId::created_at).unwrap_or(Stamp { writer: u64::MAX, ..row.stamp })
        });
        let took_effect = |id: VersionId| newest.is_none_or(|newest| id.created_at() <= Some(newest));
        // The `null` version can briefly appear both in the current row and in its own version row. The current row takes precedence.
        let is_replaced_null = |id: VersionId| {
            !id.is_versioned() && current.is_some_and(|current| current != id && current.slot().is_none())
        };
        rows.retain(|row| {
            !row.has_version_row() && id_of(row).is_some_and(|id| took_effect(id) && !is_replaced_null(id))
        });
        rows.sort_by_key(|row| (id_of(row) != current, Reverse(id_of(row).and_then(VersionId::created_at))));
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_ids_encode_creation_time_and_sort_order() {
        let at = |micros, writer| Stamp { micros, writer };
        let (old, new) =
            (VersionId::versioned(at(7, u64::MAX)), VersionId::versioned(at(1_800_000_000_000_000, 3)));
        assert_eq!((old.created_micros(), new.created_micros()), (Some(7), Some(1_800_000_000_000_000)));
        let key = |id: VersionId| ObjectRow::sort_key_of("k", id.slot().unwrap());
        let null = VersionId::null_version(at(1_900_000_000_000_000, 9));
        assert!(ObjectRow::current_key("k") < key(new) && key(new) < key(old) && key(old) < key(null));
        assert!(key(null) < ObjectRow::current_key("k\0"));
        // Two gateways may write in the same microsecond.
        let [first, second] = [1, 2].map(|n| VersionId::versioned(at(9, n << 32)));
        assert!(first < second && key(second) < key(first) && first.created_at() < second.created_at());
        assert_eq!(second.created_at(), Some(at(9, 2 << 32)));
        assert_eq!(VersionId([7; 16]).slot(), None);
        assert!(new.is_versioned() && !null.is_versioned());
    }
}
