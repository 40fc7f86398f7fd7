//! The entries of staged rows that were found in redo records after a crash and are not applied yet (`common/docs/single-block.md`).

use super::{Overlay, Tables, TablesError};
use crate::meta::{KeyRange, Space, View};
use hayloft_common::codec;
use hayloft_common::crypt::Generation;
use hayloft_common::schema::{ObjectRow, Row as _, RowError, TableId};
use hayloft_common::sealing::Sealable as _;
use hayloft_proto::message::table::{ReadRow, WriteRows};

const PREFIX: &[u8] = b"staged rows:";
/// Stores the newest key generation for which a rotation scan ran on this node. Every row applied before that scan is durable.
pub const SCANNED_GENERATION: &[u8] = b"scanned generation";

/// The entries of all partitions.
pub fn all() -> KeyRange {
    KeyRange::prefix(PREFIX)
}

pub(super) fn of_partition(partition: u16) -> KeyRange {
    KeyRange::prefix(&[PREFIX, &partition.to_be_bytes()].concat())
}

/// The partition of an entry.
pub fn partition_of(key: &[u8]) -> Option<u16> {
    key.strip_prefix(PREFIX)?.first_chunk().copied().map(u16::from_be_bytes)
}

/// The request for the stored row that `row` would replace.
pub(crate) fn read_of(row: &ObjectRow) -> ReadRow {
    ReadRow { table: TableId::Object, partition_key: row.partition_key(), sort_key: row.sort_key() }
}

impl Tables {
    /// Whether the stored row of an object is at least as new as `row`. False if the stored row is corrupt.
    pub(crate) fn supersedes(self, view: &dyn View, row: &ObjectRow) -> bool {
        let stored = self.read_short(view, &read_of(row)).ok().flatten();
        let stored = stored.and_then(|bytes| codec::decode::<ObjectRow>(&bytes).ok());
        stored.is_some_and(|stored| stored.stamp >= row.stamp)
    }

    /// The key of the entry for `write`, which sorts by stamp within a partition. `None` if the crash cannot have lost these rows: the
    /// stored row is at least as new, a promise or floor refuses them, or they are of a key generation whose rows were durable already.
    pub fn staged_key(&self, view: &dyn View, write: &WriteRows) -> Result<Option<Vec<u8>>, TablesError> {
        let Some(first) = write.rows.first() else { return Ok(None) };
        let row: ObjectRow = codec::decode(&first.bytes).map_err(RowError::from)?;
        let scanned = view.get(Space::Node, SCANNED_GENERATION)?;
        let scanned = scanned.and_then(|bytes| bytes.first_chunk().copied()).map(Generation::from_be_bytes);
        if row.generation() < scanned {
            return Ok(None);
        }
        // A dry run: the overlay is not committed.
        let trial = self.apply(&mut Overlay::new(view), write.mode, &write.rows, 0);
        if self.supersedes(view, &row) || trial.is_ok_and(|applied| !applied.kept) {
            return Ok(None);
        }
        let partition = self.partition(&row.partition_key()).to_be_bytes();
        Ok(Some([PREFIX, &partition, &row.stamp.micros.to_be_bytes(), &write.digest().0].concat()))
    }
}
