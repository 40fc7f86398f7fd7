//! Defines the metadata entries in which crash recovery keeps staged rows until it has applied or discarded them (`common/docs/single-block.md`).
//!
//! A *staged row* is an object's row that was saved in the redo record of the object's only block, before being applied to the tables.

use super::{Overlay, Tables, TablesError};
use crate::meta::{KeyRange, Space, View};
use hayloft_common::codec;
use hayloft_common::crypt::Generation;
use hayloft_common::schema::{ObjectRow, Row as _, RowError, TableId};
use hayloft_common::sealing::Sealable as _;
use hayloft_proto_rpc::message::table::{ReadRow, WriteRows};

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
pub(crate) fn read_request_for(row: &ObjectRow) -> ReadRow {
    ReadRow { table: TableId::Object, partition_key: row.partition_key(), sort_key: row.sort_key() }
}

impl Tables {
    /// Whether the stored row of an object is at least as new as `row`. False if the stored row is corrupt.
    pub(crate) fn supersedes(self, view: &dyn View, row: &ObjectRow) -> bool {
        let stored = self.read_short(view, &read_request_for(row)).ok().flatten();
        let stored = stored.and_then(|bytes| codec::decode::<ObjectRow>(&bytes).ok());
        stored.is_some_and(|stored| stored.stamp >= row.stamp)
    }

    /// The key of the entry for `write`. Keys sort by the write's timestamp within a partition.
    ///
    /// Returns `None` if the write needs no recovery, for one of these reasons:
    /// - the stored row is at least as new;
    /// - the tables would refuse the write as outdated;
    /// - its key generation is older than [`SCANNED_GENERATION`], so it is already durable if it was applied.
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
