//! Row encryption: a gateway seals (encrypts and authenticates) outgoing rows and opens incoming ones (`common/docs/encryption.md`).
//!
//! A sealed row is still a row of its table. It leaves in plaintext the fields that storage nodes need to place, merge, count and garbage collect it,
//! and carries the rest encrypted. Opening verifies it and restores the plaintext row, so encryption is transparent to the rest of
//! the gateway.

mod control;
mod data;
mod feed;
#[cfg(test)]
mod tests;

use crate::codec::{self, CodecError};
use crate::crypt::{Generation, Keys, Rejection};
use crate::hash::Hash;
use crate::id::BucketId;
use crate::planted::PlantedBug;
use crate::schema::{
    AdminTokenRow, AliasRow, BlockRefRow, BucketRow, FeedRow, FloorRow, K2vItemRow, KeyRow, ManifestRow,
    ObjectRow, PartRow, Row, SettingsRow, TableId, UploadRow, placement_hash_of,
};
use serde::Serialize;

/// A row type that can be encrypted and authenticated.
pub trait Sealable: Row {
    /// The oldest key generation in the row. `None` if the row has nothing to seal, such as an object's tombstone.
    fn generation(&self) -> Option<Generation>;

    /// Encrypts and authenticates a plaintext row in place, for storage.
    fn seal(&mut self, keys: &Keys);

    /// Verifies a stored row and reverses [`Sealable::seal`]. After an error the row must not be used.
    fn open(&mut self, keys: &Keys) -> Result<(), Rejection>;

    /// Whether this is an object row that was sent without its detail (metadata and data), as in listings.
    fn lacks_detail(&self) -> bool {
        false
    }
}

/// Evaluates `$body` with `$row` as the row type of a table.
macro_rules! with_row {
    ($table:expr, $row:ident => $body:expr) => {
        with_row!(@match $table, $row, $body, Key KeyRow, Bucket BucketRow, Alias AliasRow, AdminToken AdminTokenRow,
            Object ObjectRow, Upload UploadRow, Part PartRow, Manifest ManifestRow, BlockRef BlockRefRow, K2vItem K2vItemRow,
            Floor FloorRow, Settings SettingsRow, Feed FeedRow)
    };
    (@match $table:expr, $row:ident, $body:expr, $($id:ident $type:ident),*) => {
        match $table {
            $(TableId::$id => {
                type $row = $type;
                $body
            })*
        }
    };
}

/// The associated data that a sealed value or a tag is bound to. `field` distinguishes the values of one row.
fn context<R: Row>(field: &str, identity: &impl Serialize) -> Vec<u8> {
    codec::msgpack(&[R::TABLE.into()], &(field, identity))
}

/// The rows that a request asked for.
#[derive(Clone, Copy, Debug)]
pub struct Requested<'a> {
    pub table: TableId,
    /// `None` matches any partition key.
    pub partition_key: Option<&'a [u8]>,
    /// The first sort key.
    pub from: &'a [u8],
    pub to: End<'a>,
    pub with_detail: bool,
}

/// The end of a range of sort keys.
#[derive(Clone, Copy, Debug)]
pub enum End<'a> {
    /// The range contains only its first key.
    First,
    Before(&'a [u8]),
    Unbounded,
}

impl<'a> Requested<'a> {
    /// One row, with its detail.
    pub fn row(table: TableId, partition_key: &'a [u8], sort_key: &'a [u8]) -> Self {
        Self { table, partition_key: Some(partition_key), from: sort_key, to: End::First, with_detail: true }
    }

    /// Any rows of a table, with their details.
    pub fn table(table: TableId) -> Self {
        Self { table, partition_key: None, from: &[], to: End::Unbounded, with_detail: true }
    }

    fn includes(&self, row: &impl Row) -> bool {
        let sort_key = row.sort_key();
        let is_in_range = match self.to {
            End::First => sort_key == self.from,
            End::Before(end) => (self.from..end).contains(&&sort_key[..]),
            End::Unbounded => &sort_key[..] >= self.from,
        };
        is_in_range && self.partition_key.is_none_or(|key| key == row.partition_key())
    }
}

/// A row from a storage node that failed verification at the gateway.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the {} row {name:?}{} was rejected because {reason}",
    table.name(),
    bucket.map_or_default(|bucket| format!(" of bucket {bucket}"))
)]
pub struct RejectedRow {
    pub table: TableId,
    /// The row's sort key in human-readable form, or the requested sort key if the row is undecodable or misplaced.
    pub name: String,
    /// Set only for tables whose rows belong to a bucket.
    pub bucket: Option<BucketId>,
    pub reason: Rejection,
}

impl RejectedRow {
    pub fn new(table: TableId, partition_key: &[u8], sort_key: &[u8], reason: Rejection) -> Self {
        let is_in_bucket = matches!(
            table,
            TableId::Object | TableId::Upload | TableId::Part | TableId::K2vItem | TableId::Feed
        );
        let bucket = partition_key.first_chunk().filter(|_| is_in_bucket).map(|id| BucketId(*id));
        let name = match table {
            TableId::Object | TableId::Upload | TableId::Part => {
                let key = crate::schema::sort_key::split(sort_key).map_or_default(|(key, _)| key);
                String::from_utf8_lossy(&key).into_owned()
            }
            TableId::Key | TableId::Alias | TableId::AdminToken | TableId::K2vItem => {
                String::from_utf8_lossy(sort_key).into_owned()
            }
            _ => hex::encode(sort_key),
        };
        Self { table, name, bucket, reason }
    }
}

/// Seals an encoded plaintext row for storage.
pub fn seal_row(keys: &Keys, table: TableId, row: &[u8]) -> Result<Vec<u8>, CodecError> {
    with_row!(table, R => {
        let mut row: R = codec::decode(row)?;
        row.seal(keys);
        Ok(codec::encode(&row))
    })
}

/// Verifies an encoded row from a storage node, and replaces it with the plaintext row.
pub fn open_row(keys: &Keys, requested: &Requested<'_>, bytes: &mut Vec<u8>) -> Result<(), RejectedRow> {
    let reject = |reason| {
        RejectedRow::new(requested.table, requested.partition_key.unwrap_or_default(), requested.from, reason)
    };
    with_row!(requested.table, R => {
        let mut row: R = codec::decode(bytes).map_err(|_| reject(Rejection::Altered))?;
        // A genuine row of another key or bucket would pass every other check.
        if !requested.includes(&row) && !keys.has_bug(PlantedBug::MisplacedAccepted) {
            return Err(reject(Rejection::Misplaced));
        }
        let opened = if requested.with_detail && row.lacks_detail() { Err(Rejection::Altered) } else { row.open(keys) };
        opened.map_err(|reason| RejectedRow::new(R::TABLE, &row.partition_key(), &row.sort_key(), reason))?;
        if keys.state().is_encrypted() {
            *bytes = codec::encode(&row);
        }
        Ok(())
    })
}

/// The hash by which the layout places an encoded row.
pub fn placement_hash_of_row(table: TableId, row: &[u8]) -> Result<Hash, CodecError> {
    with_row!(table, R => Ok(placement_hash_of(&codec::decode::<R>(row)?.partition_key())))
}

/// Verifies and decrypts the rows of one reply.
pub struct Opener<'a> {
    keys: &'a Keys,
    /// Rejected rows that were dropped from the reply, the rest of which is still usable.
    pub skipped: Vec<RejectedRow>,
}

impl<'a> Opener<'a> {
    pub fn new(keys: &'a Keys) -> Self {
        Self { keys, skipped: Vec::new() }
    }

    pub fn open(&self, requested: &Requested<'_>, row: &mut Vec<u8>) -> Result<(), RejectedRow> {
        open_row(self.keys, requested, row)
    }

    /// Opens a row, or records it as skipped and returns false.
    pub fn open_or_skip(&mut self, requested: &Requested<'_>, row: &mut Vec<u8>) -> bool {
        self.open(requested, row).map_err(|rejected| self.skipped.push(rejected)).is_ok()
    }
}

/// [`Sealable::generation`] of an encoded row.
pub fn generation_of(table: TableId, row: &[u8]) -> Result<Option<Generation>, CodecError> {
    with_row!(table, R => Ok(codec::decode::<R>(row)?.generation()))
}
