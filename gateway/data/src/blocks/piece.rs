//! A byte range of a block, and the stored bytes that hold it.

use super::encrypt::{undecryptable, unmasked};
use crate::error::DomainResult;
use bytes::Bytes;
use hayloft_common::crypt::CustomerKey;
use hayloft_common::schema::BlockEntry;
use hayloft_common::slice;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) entry: BlockEntry,
    pub(crate) from: usize,
    pub(crate) to: usize,
}

impl Piece {
    pub(crate) fn whole(entry: BlockEntry) -> Self {
        Self { entry, from: 0, to: entry.len as usize }
    }

    pub(crate) fn unmasked(&self, customer_key: Option<&CustomerKey>) -> Self {
        Self { entry: unmasked(self.entry, customer_key), from: self.from, to: self.to }
    }

    pub(super) fn is_masked(&self) -> bool {
        self.entry.key.is_some_and(|key| key.is_masked())
    }

    /// Maps this piece to the range of stored bytes that contains it. The result has no key, so fetching it does not decrypt.
    pub(super) fn stored(&self) -> Self {
        let Some(key) = self.entry.key else { return self.clone() };
        let entry = BlockEntry { hash: self.entry.hash, len: key.stored_len() as u32, key: None };
        let range = key.stored_range(&(self.from..self.to)).unwrap_or(0..key.stored_len());
        Self { entry, from: range.start, to: range.end }
    }

    /// Decrypts this piece from the stored bytes that [`Piece::stored`] selects.
    pub(super) fn decrypt(&self, stored: Bytes) -> DomainResult<Bytes> {
        let Some(key) = self.entry.key else { return Ok(stored) };
        let range = self.from..self.to;
        let plain = if key.stored_range(&range).is_some() && !self.is_whole() {
            key.decrypt_range(&stored, &range)
        } else {
            key.decrypt(stored, self.entry.len as usize).map(|plain| plain.slice(range))
        };
        plain.map_err(|error| undecryptable(&self.entry, error))
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.from == 0 && self.to == self.entry.len as usize
    }

    /// Whether a [`Piece::stored`] is small enough to fetch as a slice.
    pub(super) fn is_small(&self) -> bool {
        let (len, range) = (self.entry.len as usize, self.from..self.to);
        2 * range.len() <= len && slice::exists(len, &range)
    }

    /// The memory needed to fetch this piece.
    pub(crate) fn memory(&self) -> usize {
        let stored = self.stored();
        if stored.is_small() {
            slice::max_size(&(stored.from..stored.to)).max(self.to - self.from)
        } else {
            self.block_memory()
        }
    }

    pub(super) fn block_memory(&self) -> usize {
        self.entry.stored_len().max(self.entry.len as usize)
    }
}
