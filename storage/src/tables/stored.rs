//! The stored encoding of a row in format 1: 16 bytes of row hash, one byte of flags, then the encoded row without its detail. A row's *detail* is
//! its bulky part (inline data or a block list), which is stored in a separate keyspace.
//!
//! The hash is stored so that anti-entropy can update its hash sums (fingerprints) and compare rows without reading the detail. The hash depends on
//! the row's content alone, so replicas that hold equal rows hold equal hashes.

use super::{Overlay, RowKey, TablesError};
use crate::meta::{MetaError, Space, View};
use bytes::Bytes;
use hayloft_common::cas::{is_ballot, supports_cas};
use hayloft_common::codec;
use hayloft_common::schema::{Row, TableId};

const HASH_LEN: usize = 16;
const HEADER_LEN: usize = HASH_LEN + 1;
const HAS_DETAIL: u8 = 1;
const LIVE: u8 = 2;
/// The row came from its writer, not from another replica. Recorded only for events, buckets, and rows that are written conditionally. Earlier
/// releases did not set it, so a failed precondition on their rows costs one extra write.
const DIRECT: u8 = 4;
/// An object row that a proposer has reported as decided. Releases up to 0.4 ignore this flag and the next.
const DECIDED: u8 = 8;
/// An object row that came from its writer, and whose stamp is no ballot. It saves listings from decoding the row.
const PLAIN_WRITE: u8 = 16;

/// The parts of a stored row, not decoded.
#[derive(Clone, Debug)]
pub struct Stored {
    pub hash: u128,
    pub has_detail: bool,
    /// False for a tombstone.
    pub live: bool,
    /// Whether the row is known to have come from its writer, not from another replica.
    pub direct: bool,
    /// The encoded row without its detail.
    pub short: Bytes,
    flags: u8,
}

/// A row encoded for storage, with its detail split off.
pub(crate) struct EncodedRow {
    pub(crate) value: Vec<u8>,
    pub(crate) hash: u128,
    pub(crate) detail: Option<Vec<u8>>,
}

/// The hash of a row: its table, key, and content.
fn row_hash(table: TableId, key: &[u8], short: &[u8], detail: Option<&[u8]>) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[u8::from(table)]);
    for part in [key, short] {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.update(detail.unwrap_or_default());
    let mut out = [0; HASH_LEN];
    out.copy_from_slice(&hasher.finalize().as_bytes()[..HASH_LEN]);
    u128::from_le_bytes(out)
}

/// Splits a row into its stored value, hash and detail.
pub(crate) fn split_row<R: Row>(mut row: R, key: &RowKey, direct: bool) -> EncodedRow {
    let detail = row.detach();
    let bytes = codec::encode(&row);
    let hash = row_hash(R::TABLE, key.as_bytes(), &bytes, detail.as_deref());
    let flags = if detail.is_some() { HAS_DETAIL } else { 0 } | if row.is_live() { LIVE } else { 0 };
    let tracks_origin = supports_cas(R::TABLE) || matches!(R::TABLE, TableId::Feed | TableId::Bucket);
    let flags = flags | if direct && tracks_origin { DIRECT } else { 0 };
    let is_plain_write = direct && R::TABLE == TableId::Object && !row.stamp().is_some_and(is_ballot);
    let flags = flags | if is_plain_write { PLAIN_WRITE } else { 0 };
    EncodedRow { value: encode(hash, flags, &bytes), hash, detail }
}

fn encode(hash: u128, flags: u8, short: &[u8]) -> Vec<u8> {
    [&hash.to_le_bytes()[..], &[flags], short].concat()
}

/// The stored value of the same row, marked as decided.
pub(super) fn marked_decided(stored: &Stored) -> Vec<u8> {
    encode(stored.hash, stored.flags | DECIDED, &stored.short)
}

/// The stored value of the same row, as if it had come from another replica.
pub(super) fn marked_copy(stored: &Stored) -> Vec<u8> {
    encode(stored.hash, stored.flags & !(DIRECT | PLAIN_WRITE), &stored.short)
}

impl Stored {
    pub(super) fn is_decided(&self) -> bool {
        self.flags & DECIDED != 0
    }

    pub(super) fn is_plain_write(&self) -> bool {
        self.flags & PLAIN_WRITE != 0
    }

    /// Parses the header of a stored value.
    pub fn parse(table: TableId, key: &[u8], value: &Bytes) -> Result<Self, TablesError> {
        let (Some(hash), Some(&flags)) = (value.first_chunk::<HASH_LEN>(), value.get(HASH_LEN)) else {
            return Err(TablesError::damaged(table, key, "it is shorter than its header"));
        };
        Ok(Self {
            hash: u128::from_le_bytes(*hash),
            has_detail: flags & HAS_DETAIL != 0,
            live: flags & LIVE != 0,
            direct: flags & DIRECT != 0,
            short: value.slice(HEADER_LEN..),
            flags,
        })
    }

    /// The row without its detail.
    pub fn decode_short<R: Row>(&self, key: &[u8]) -> Result<R, TablesError> {
        codec::decode(&self.short).map_err(|e| TablesError::damaged(R::TABLE, key, e))
    }

    /// Decodes the full row. `detail` is required if the row has a detail record.
    fn decode<R: Row>(&self, key: &[u8], detail: Option<Bytes>) -> Result<R, TablesError> {
        let mut row: R = self.decode_short(key)?;
        if self.has_detail {
            let detail =
                detail.ok_or_else(|| TablesError::damaged(R::TABLE, key, "its detail record is missing"))?;
            if row_hash(R::TABLE, key, &self.short, Some(&detail)) != self.hash {
                return Err(TablesError::damaged(R::TABLE, key, "its detail record belongs to another row"));
            }
            row.attach(&detail).map_err(|e| TablesError::damaged(R::TABLE, key, e))?;
        }
        Ok(row)
    }
}

/// What a row can be loaded from.
pub(crate) trait Source {
    fn value(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError>;
}

impl Source for dyn View + '_ {
    fn value(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        self.get(space, key)
    }
}

impl Source for Overlay<'_> {
    fn value(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        self.get(space, key)
    }
}

/// The existing row at a key that is about to be written.
pub(crate) struct ExistingRow<R> {
    pub(crate) row: R,
    pub(crate) stored: Stored,
    /// The row's detail is missing or does not match. The row was loaded without it, and the same row from another replica replaces it.
    pub(crate) is_damaged: bool,
}

/// As [`load`], but tolerates a missing or mismatched detail.
pub(crate) fn load_old<R: Row>(
    source: &(impl Source + ?Sized),
    key: &[u8],
) -> Result<Option<ExistingRow<R>>, TablesError> {
    match load::<R>(source, key) {
        Ok(found) => Ok(found.map(|(row, stored)| ExistingRow { row, stored, is_damaged: false })),
        Err(error @ TablesError::Damaged { .. }) => {
            let Some(value) = source.value(Space::Table(R::TABLE), key)? else { return Ok(None) };
            let stored = Stored::parse(R::TABLE, key, &value)?;
            if !stored.has_detail {
                return Err(error);
            }
            Ok(Some(ExistingRow { row: stored.decode_short(key)?, stored, is_damaged: true }))
        }
        Err(error) => Err(error),
    }
}

/// Loads the row at `key` with its detail, and its stored parts. The detail is checked against the row's hash, so that a version is never returned
/// with another version's data.
pub(crate) fn load<R: Row>(
    source: &(impl Source + ?Sized),
    key: &[u8],
) -> Result<Option<(R, Stored)>, TablesError> {
    source.value(Space::Table(R::TABLE), key)?.map(|value| decode(source, key, &value)).transpose()
}

/// As [`load`], for an entry that a scan has already read.
pub(crate) fn decode<R: Row>(
    source: &(impl Source + ?Sized),
    key: &[u8],
    value: &Bytes,
) -> Result<(R, Stored), TablesError> {
    let stored = Stored::parse(R::TABLE, key, value)?;
    let detail = if stored.has_detail {
        source.value(Space::Detail, &super::key::detail_key(R::TABLE, key))?
    } else {
        None
    };
    Ok((stored.decode(key, detail)?, stored))
}
