//! The replicated tables, as one node keeps them (`common/docs/design.md`, "Tables").
//!
//! Incoming encoded rows are merged with the stored ones and written to one batch, together with their side effects: counters, fingerprints and
//! queued work. Nothing here waits or writes to the engine: `commit`, the single writer, calls [`Tables::apply`] for each request in turn over an
//! [`Overlay`] and commits the result. Reads are in [`read`] and [`list`], and work on any view.
//!
//! Guarantees, whatever the order and grouping in which rows arrive:
//! - the stored row is the merge of all rows applied; a tombstone is a row like any other;
//! - counters equal a recount of the live rows, fingerprints equal a recomputation over all rows;
//! - in mode `Put`, a row older than the stored one is rejected, and the reply carries the newer stamp; the same applies to a row
//!   whose stamp is below the Paxos promise of a conditional write ([`promise`]).
//!
//! This module does not depend on blocks, peers or layouts: the partition comes from the key's hash.

mod apply;
pub mod compare;
pub mod conditional;
pub mod counters;
mod decided;
pub(crate) mod digest;
pub mod feed;
pub mod fingerprint;
pub mod k2v;
pub mod key;
pub mod leaf_index;
pub mod list;
mod locks;
mod omit;
mod overlay;
mod priority;
pub mod promise;
pub mod queue;
pub mod reaction;
pub mod read;
pub mod recount;
mod references;
mod remove;
pub mod scan;
pub mod staged;
pub mod stored;

pub use apply::Applied;
pub use key::RowKey;
pub use overlay::Overlay;
pub use references::References;

use crate::limits::DEFAULT_LEAF_INDEX_ROWS;
use crate::meta::{Direction, KeyRange, MetaError, Space, Step, View};
use bytes::Bytes;
use hayloft_common::limits::MAX_PARTITION_BITS;
use hayloft_common::schema::{RowError, TableId};

/// Calls a generic function with the row type of a table: `with_row!(table, R => f::<R>(…))`.
macro_rules! with_row {
    ($table:expr, $row:ident => $call:expr) => {
        $crate::tables::with_row!(@match $table, $row, $call,
            Key KeyRow, Bucket BucketRow, Alias AliasRow, AdminToken AdminTokenRow, Object ObjectRow,
            Upload UploadRow, Part PartRow, Manifest ManifestRow, BlockRef BlockRefRow, Floor FloorRow,
            K2vItem K2vItemRow, Settings SettingsRow, Feed FeedRow)
    };
    (@match $table:expr, $row:ident, $call:expr, $($id:ident $type:ident),*) => {
        match $table {
            $(hayloft_common::schema::TableId::$id => {
                type $row = hayloft_common::schema::$type;
                $call
            })*
        }
    };
}
pub(crate) use with_row;

/// Why rows could not be applied or read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TablesError {
    /// The request contains an invalid row. None of its rows are written.
    #[error(transparent)]
    Row(#[from] RowError),
    #[error("{} row rejected: {len} bytes exceed the limit of {max}", table.name())]
    TooLarge { table: TableId, len: usize, max: usize },
    #[error(
        "{} row with key {key} is corrupt: {reason}; it must be restored from another replica",
        table.name()
    )]
    Damaged { table: TableId, key: String, reason: String },
    #[error("{what} is corrupt: {reason}")]
    DamagedEntry { what: &'static str, reason: String },
    #[error("{} rows do not support conditional writes", _0.name())]
    NotCasTable(TableId),
    #[error("an accept must begin with the row of its ballot")]
    MissingBallotRow,
    #[error("{why}")]
    Locked { why: String },
    #[error(
        "the bucket has a change feed, and this gateway is too old to record events: upgrade the gateway"
    )]
    EventsMissing,
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl TablesError {
    pub(crate) fn damaged(table: TableId, key: &[u8], reason: impl ToString) -> Self {
        Self::Damaged { table, key: hex::encode(key), reason: reason.to_string() }
    }
}

/// As [`View::scan`], with a visitor that can fail. Its first error ends the scan.
pub(crate) fn try_scan(
    view: &dyn View,
    space: Space,
    range: &KeyRange,
    direction: Direction,
    mut visit: impl FnMut(&Bytes, &Bytes) -> Result<Step, TablesError>,
) -> Result<(), TablesError> {
    let mut failed = None;
    view.scan(space, range, direction, &mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            failed = Some(error);
            Step::Stop
        })
    })?;
    failed.map_or(Ok(()), Err)
}

/// Table operations and key encoding for one node. Cheap to copy; holds no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tables {
    partition_bits: u8,
    leaf_index_rows: u64,
}

impl Tables {
    /// For a cluster of 2^`partition_bits` partitions (at most 16 bits; more are taken as 16).
    pub fn new(partition_bits: u8) -> Self {
        Self {
            partition_bits: partition_bits.min(MAX_PARTITION_BITS),
            leaf_index_rows: DEFAULT_LEAF_INDEX_ROWS,
        }
    }

    /// Sets the row count at which a fingerprint leaf is indexed.
    #[must_use]
    pub fn with_leaf_index_rows(self, leaf_index_rows: u64) -> Self {
        Self { leaf_index_rows, ..self }
    }

    /// The partition that a partition key belongs to.
    pub fn partition(&self, partition_key: &[u8]) -> u16 {
        key::partition(partition_key, self.partition_bits)
    }

    /// The key under which a row is stored.
    pub fn key(&self, partition_key: &[u8], sort_key: &[u8]) -> RowKey {
        RowKey::new(self.partition(partition_key), partition_key, sort_key)
    }
}
