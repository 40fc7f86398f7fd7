//! Downloads: streams the verified blocks of a range in order, with prefetching.
//!
//! Each block is requested from the nearest node. If it is missing or corrupt there, another node is tried; a slow request is hedged. When less than
//! half of a block is needed, only that slice is transferred (`common::slice`). Separate tasks prefetch a window of blocks, sized by the link's
//! capacity and the client's speed (`proto::transport::flow_control`).
//!
//! `download` decides what to fetch and what to keep. A raw block is never copied for a fast client, a compressed one once; a block costs
//! about five allocations. A long block list is stored in separate manifest rows, which are read on demand, one per GiB, and cached.
//!
//! Clients read distant blocks through a cache (`cached`, `read_ahead`).
//!
//! An encrypted block is decrypted in place. If it was compressed as a whole, and not in frames, it must be fetched whole. A prefetch starts before the
//! request's customer key is known, so it fetches the ciphertext, which is decrypted when it is needed.

use super::Blocks;
use super::budget::{Claim, hold};
use super::cached::{Caching, Reader, Unit};
use super::piece::Piece;
use crate::error::{DomainError, DomainResult};
use bytes::Bytes;
use hayloft_common::crypt::CustomerKey;
use hayloft_common::env::TaskHandle;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::limits::MANIFEST_CHUNK;
use hayloft_common::schema::{BlockEntry, ManifestRow, ObjectData};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::Instrument as _;

/// The limit on attempts to fetch a block while too few nodes respond.
const FETCH_ATTEMPTS: u32 = 4;

/// A fetch in flight. Dropping it cancels the fetch.
pub(crate) struct Fetch {
    pub(crate) piece: Piece,
    result: oneshot::Receiver<DomainResult<(Bytes, Claim)>>,
    task: TaskHandle,
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Fetch {
    /// `claim` must cover [`Piece::memory`].
    pub(crate) fn start(blocks: &Arc<Blocks>, piece: Piece, claim: Claim, caching: Caching) -> Self {
        let (done, result) = oneshot::channel();
        let (fetcher, requested) = (blocks.clone(), piece.clone());
        let fetch = async move {
            let fetched = fetcher.fetch(requested, claim, caching).await;
            // The receiver is gone if the client has disconnected.
            let _ = done.send(fetched);
        };
        let task = blocks.rows.env.spawn("block fetch", fetch.in_current_span());
        Self { piece, result, task }
    }

    /// The plain bytes of the piece. `customer_key` is needed if the fetch was started with a masked key.
    pub(super) async fn wait(self, customer_key: Option<&CustomerKey>) -> DomainResult<Bytes> {
        let (bytes, claim) = self.wait_with_claim(customer_key).await?;
        Ok(hold(bytes, claim))
    }

    pub(super) async fn wait_with_claim(
        mut self,
        customer_key: Option<&CustomerKey>,
    ) -> DomainResult<(Bytes, Claim)> {
        let Ok(fetched) = (&mut self.result).await else {
            return Err(DomainError::Internal("a block fetch was cancelled".into()));
        };
        let (mut bytes, claim) = fetched?;
        if self.piece.is_masked() {
            let customer_key = customer_key.ok_or(DomainError::CustomerKeyMissing)?;
            bytes = self.piece.unmasked(Some(customer_key)).decrypt(bytes)?;
        }
        Ok((bytes, claim))
    }
}

impl Blocks {
    /// The plain bytes of a piece, or its stored bytes if its key is masked, with the memory that they take.
    async fn fetch(&self, piece: Piece, mut claim: Claim, caching: Caching) -> DomainResult<(Bytes, Claim)> {
        let stored = piece.stored();
        let requested = if piece.is_masked() { &stored } else { &piece };
        if caching == Caching::Use && self.is_distant(&piece.entry) {
            // Boxed, to keep the future of a nearby fetch small.
            let (bytes, claim) = Box::pin(self.fetch_cached(&piece, claim, Reader::Client)).await?;
            return Ok((requested.decrypt(bytes)?, claim));
        }
        if stored.is_small() {
            if let Some(slice) = self.fetch_slice(requested.entry, stored.from..stored.to).await {
                return Ok((requested.decrypt(slice)?, claim));
            }
            claim = self.claim_block(&piece, claim).await?;
        }
        let block = self.fetch_block(requested.entry).await?;
        Ok((block.slice(requested.from..requested.to), claim))
    }

    /// The stored bytes of a piece, through the cache.
    pub(super) async fn fetch_cached(
        &self,
        piece: &Piece,
        claim: Claim,
        reader: Reader,
    ) -> DomainResult<(Bytes, Claim)> {
        let stored = piece.stored();
        let read = |unit| self.read_cached(piece.entry, stored.from..stored.to, unit, reader);
        if let Some(bytes) = read(Unit::Slice).await? {
            return Ok((bytes, claim));
        }
        let claim = self.claim_block(piece, claim).await?;
        let bytes = read(Unit::Block).await?;
        Ok((bytes.ok_or_else(|| DomainError::Internal("a block fetch returned nothing".into()))?, claim))
    }

    /// Exchanges the claim for a piece for one that covers its whole block.
    async fn claim_block(&self, piece: &Piece, claim: Claim) -> DomainResult<Claim> {
        if claim.bytes() >= piece.block_memory() {
            return Ok(claim);
        }
        // Waiting while holding memory would deadlock with other fetches that do the same.
        drop(claim);
        self.memory.downloads.claim(piece.block_memory()).await
    }

    /// A range of a block's stored bytes. `None` if the whole block has to be fetched instead: older nodes do not support slices, and the
    /// fragment that has this one may be out of reach.
    pub(super) async fn fetch_slice(&self, entry: BlockEntry, range: Range<usize>) -> Option<Bytes> {
        let slice = self.rows.store.get_slice(entry, range).await;
        slice
            .inspect_err(|error| tracing::debug!(block = %entry.hash, %error, "fetching a whole block instead of a slice"))
            .ok()
    }

    /// Fetches a block's plain bytes. Retries while nodes are briefly unreachable.
    pub(super) async fn fetch_block(&self, entry: BlockEntry) -> DomainResult<Bytes> {
        let (len, mut retries) = (entry.len as usize, 0);
        loop {
            let fetched = match entry.key {
                None => self.rows.store.get_block(entry.hash, len).await,
                Some(key) => self.rows.store.get_decrypted(entry.hash, key, len).await,
            };
            match fetched.map_err(DomainError::from) {
                Ok(plain) if plain.len() == len => return Ok(plain),
                Ok(_) => {
                    let detail =
                        format!("block {} does not have the length recorded in its object", entry.hash);
                    return Err(DomainError::Damaged { detail });
                }
                Err(error) if error.is_retryable() && retries + 1 < FETCH_ATTEMPTS => {
                    retries += 1;
                    tokio::time::sleep(Duration::from_millis(50 << retries)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Iterates over the pieces of a range.
pub(super) struct Plan {
    version: VersionId,
    /// Loaded block entries that have not been yielded yet. The first starts at object offset `position`.
    blocks: VecDeque<BlockEntry>,
    position: u64,
    /// The next manifest row to read, and how many there are.
    chunk: u32,
    chunks: u32,
    digests: Vec<Hash>,
    range: Range<u64>,
}

impl Plan {
    pub(super) fn new(version: VersionId, data: &ObjectData, range: Range<u64>) -> Self {
        // Normalize an empty range, so that it yields no pieces instead of one empty piece.
        let range = if range.is_empty() { 0..0 } else { range };
        let digests = if let ObjectData::Manifest { digests, .. } = data { &digests[..] } else { &[] };
        let plan = |blocks: &[BlockEntry], position, chunk, chunks| Self {
            version,
            blocks: blocks.iter().copied().collect(),
            position,
            chunk,
            chunks,
            digests: digests.to_vec(),
            range: range.clone(),
        };
        match data {
            ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => plan(&[], 0, 0, 0),
            ObjectData::Blocks(blocks) => plan(blocks, 0, 0, 0),
            ObjectData::Manifest { chunk_offsets, first, .. } => {
                let chunks = chunk_offsets.len() as u32;
                let covered: u64 = first.iter().map(|b| u64::from(b.len)).sum();
                // The object's row repeats the first blocks. A range that starts after them needs a manifest row.
                if range.start < covered {
                    plan(first, 0, 0, chunks)
                } else {
                    let chunk = chunk_offsets.partition_point(|o| *o <= range.start).saturating_sub(1);
                    plan(&[], chunk_offsets.get(chunk).copied().unwrap_or(0), chunk as u32, chunks)
                }
            }
        }
    }

    /// One of the object's blocks, if any entry is loaded.
    pub(super) fn first_block(&self) -> Option<&BlockEntry> {
        self.blocks.front()
    }

    /// The next piece from the block entries already loaded.
    pub(super) fn pop(&mut self) -> Option<Piece> {
        while self.position < self.range.end {
            let entry = self.blocks.pop_front()?;
            let (start, len) = (self.position, u64::from(entry.len));
            self.position += len;
            if self.position > self.range.start {
                let from = self.range.start.saturating_sub(start).min(len) as usize;
                let to = (self.range.end - start).min(len) as usize;
                return Some(Piece { entry, from, to });
            }
        }
        None
    }

    pub(super) async fn next(&mut self, blocks: &Arc<Blocks>) -> DomainResult<Option<Piece>> {
        loop {
            if let Some(piece) = self.pop() {
                return Ok(Some(piece));
            }
            if self.position >= self.range.end {
                return Ok(None);
            }
            if self.chunk >= self.chunks {
                let detail = format!("the block list of version {} is truncated", self.version);
                return Err(DomainError::Damaged { detail });
            }
            let list = blocks.read_cached_manifest(self.version, self.chunk, &self.digests).await?;
            let mut blocks = VecDeque::from(Vec::clone(&list));
            if self.chunk == 0 {
                // `first` repeats the start of row 0, so skip the blocks already used.
                let mut skip = self.position;
                while let Some(block) = blocks.front().filter(|b| u64::from(b.len) <= skip) {
                    skip -= u64::from(block.len);
                    blocks.pop_front();
                }
            }
            self.blocks = blocks;
            self.chunk += 1;
        }
    }
}

/// All pieces of a range, for operations that work on block entries instead of a byte stream.
pub(crate) async fn pieces(
    blocks: &Arc<Blocks>,
    version: VersionId,
    data: &ObjectData,
    range: Range<u64>,
) -> DomainResult<Vec<Piece>> {
    let mut plan = Plan::new(version, data, range);
    let mut out = Vec::new();
    while let Some(piece) = plan.next(blocks).await? {
        out.push(piece);
    }
    Ok(out)
}

/// The first piece of a range, if it is known without a manifest row.
pub(crate) fn first_piece(data: &ObjectData, range: Range<u64>) -> Option<Piece> {
    Plan::new(VersionId::default(), data, range).pop()
}

/// Encodes a block list for an object's row. Any manifest rows must be written already.
pub(crate) fn data_of(blocks: Vec<BlockEntry>) -> ObjectData {
    /// Blocks repeated in the row: enough to start a download while the first manifest row is read.
    const ROW_PREFIX_BLOCKS: usize = 16;
    if blocks.len() <= hayloft_common::limits::MAX_ROW_BLOCKS {
        return ObjectData::Blocks(blocks);
    }
    let mut offset = 0u64;
    let chunk_offsets = blocks
        .chunks(MANIFEST_CHUNK)
        .map(|chunk| {
            let start = offset;
            offset += chunk.iter().map(|b| u64::from(b.len)).sum::<u64>();
            start
        })
        .collect();
    let digests = blocks.chunks(MANIFEST_CHUNK).filter_map(ManifestRow::digest).collect();
    ObjectData::Manifest { chunk_offsets, first: blocks[..ROW_PREFIX_BLOCKS].to_vec(), digests }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(i: u8, len: u32) -> BlockEntry {
        BlockEntry { hash: Hash([i; 32]), len, key: None }
    }

    proptest! {
        #[test]
        fn a_plan_covers_its_range_exactly(
            lens in prop::collection::vec(1u32..20, 1..12), a in 0u64..120, b in 0u64..120,
        ) {
            let total: u64 = lens.iter().map(|l| u64::from(*l)).sum();
            let (start, end) = (a.min(b).min(total), a.max(b).min(total));
            let blocks: Vec<_> = (0u8..).zip(&lens).map(|(i, l)| entry(i, *l)).collect();
            let data = ObjectData::Blocks(blocks.clone());
            let mut plan = Plan::new(VersionId::default(), &data, start..end);
            let mut found = Vec::new();
            while let Some(piece) = plan.pop() {
                prop_assert!(piece.from < piece.to);
                found.extend((piece.from..piece.to).map(|position| (piece.entry.hash, position)));
            }
            let all: Vec<_> = blocks.iter().flat_map(|b| (0..b.len as usize).map(|position| (b.hash, position))).collect();
            prop_assert_eq!(found, all[start as usize..end as usize].to_vec());
        }
    }
}
