//! Builds a new version from stored blocks: for copies, and for encrypting blocks that were stored in plaintext.
//!
//! A block that can be reused unchanged only gets a reference. Parts of blocks, plain blocks that must be encrypted, and blocks whose
//! customer key changes are read and stored again, under upload flow control. That can take hours, so the version's references are renewed
//! meanwhile.

use super::Blocks;
use super::budget::hold;
use super::cached::Caching;
use super::piece::Piece;
use super::read::Fetch;
use super::receive::EncodedBlock;
use super::references::{ReferencedBlocks, Referrer};
use super::renewals::Renewals;
use crate::error::{DomainError, DomainResult};
use crate::limits::{MIN_PUT_WINDOW, OFFLOAD_BYTES};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesOrdered;
use hayloft_common::block;
use hayloft_common::crypt::{CustomerKey, MAX_PLAIN_BLOCK, encrypted_len};
use hayloft_common::hash::Hash;
use hayloft_common::schema::BlockEntry;
use hayloft_proto::transport::flow_control::Direction::Upload;
use hayloft_proto::transport::flow_control::window::Transfer;
use std::sync::Arc;

/// The version that receives blocks.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    pub(crate) referrer: Referrer<'a>,
    pub(crate) customer_key: Option<&'a CustomerKey>,
}

/// The destination's block list, with a gap for each piece that must be stored again, and those pieces in order.
fn plan(pieces: &[Piece], can_share: impl Fn(&BlockEntry) -> bool) -> (Vec<Option<BlockEntry>>, Vec<Piece>) {
    let (mut list, mut gaps) = (Vec::with_capacity(pieces.len()), Vec::new());
    for piece in pieces {
        if piece.is_whole() && can_share(&piece.entry) {
            list.push(Some(piece.entry));
            continue;
        }
        for from in (piece.from..piece.to).step_by(MAX_PLAIN_BLOCK) {
            list.push(None);
            gaps.push(Piece { entry: piece.entry, from, to: piece.to.min(from + MAX_PLAIN_BLOCK) });
        }
    }
    (list, gaps)
}

impl Blocks {
    /// References existing blocks like [`Blocks::adopt`], but rewrites plaintext blocks as encrypted ones if [`Blocks::must_encrypt`] requires it.
    /// Blocks with a customer key keep that key.
    ///
    /// The destination gets no references to the plaintext blocks. It must not have any already, because they would never be
    /// deleted.
    pub(crate) async fn adopt_encrypted(
        self: &Arc<Self>,
        referrer: Referrer<'_>,
        blocks: Vec<BlockEntry>,
    ) -> DomainResult<ReferencedBlocks> {
        if self.must_encrypt(&blocks) {
            let pieces: Vec<Piece> = blocks.into_iter().map(Piece::whole).collect();
            let to = Destination { referrer, customer_key: None };
            return Box::pin(self.adopt_pieces(to, &pieces, None)).await;
        }
        self.adopt(referrer, blocks).await
    }

    /// Builds the destination's block list from `pieces`, with manifest rows if it needs them. `source_key` is their customer key.
    ///
    /// Versions with different customer keys share no block. Otherwise the row of one, even from an old snapshot, would decrypt the other.
    pub(crate) async fn adopt_pieces(
        self: &Arc<Self>,
        to: Destination<'_>,
        pieces: &[Piece],
        source_key: Option<&CustomerKey>,
    ) -> DomainResult<ReferencedBlocks> {
        let keeps_key = source_key == to.customer_key;
        let encrypt = self.encrypts(to.customer_key)
            || (keeps_key && pieces.iter().any(|piece| piece.entry.key.is_some()));
        let (list, gaps) = plan(pieces, |entry| keeps_key && entry.key.is_some() == encrypt);
        let gaps: Vec<Piece> = gaps.into_iter().map(|piece| piece.unmasked(source_key)).collect();
        let shared: Vec<BlockEntry> = list.iter().flatten().copied().collect();
        let renewals = Renewals::begin(&self.rows.env);
        let references = self.add_references(to.referrer, &shared);
        let (under_replicated, stored) =
            tokio::try_join!(references, self.rewrite_pieces(to, encrypt, &gaps, &shared, renewals))?;
        let mut new = stored.blocks.into_iter();
        let blocks: Vec<BlockEntry> =
            list.into_iter().filter_map(|shared| shared.or_else(|| new.next())).collect();
        self.write_manifest_if_long(to.referrer.version, &blocks).await?;
        let mut referenced = ReferencedBlocks { blocks, renewals: stored.renewals };
        self.re_replicate(to.referrer, &mut referenced, under_replicated).await?;
        Ok(referenced)
    }

    /// Stores bytes of an inline object in the destination, as one block (or none if they are empty).
    pub(crate) async fn adopt_bytes(
        &self,
        to: Destination<'_>,
        plain: Bytes,
    ) -> DomainResult<ReferencedBlocks> {
        if plain.is_empty() {
            return Ok(ReferencedBlocks { blocks: Vec::new(), renewals: Renewals::begin(&self.rows.env) });
        }
        let encoded = self.encode_block(to, self.encrypts(to.customer_key), 0, plain).await?;
        self.store_encoded(to.referrer, encoded).await
    }

    /// Stores each piece as a new block. Meanwhile renews the references to the new blocks and to `shared`.
    async fn rewrite_pieces(
        self: &Arc<Self>,
        to: Destination<'_>,
        encrypt: bool,
        pieces: &[Piece],
        shared: &[BlockEntry],
        mut renewals: Renewals,
    ) -> DomainResult<ReferencedBlocks> {
        let env = &self.rows.env;
        let mut blocks: Vec<BlockEntry> = Vec::with_capacity(pieces.len());
        let mut window = self.start_transfer(Upload, MIN_PUT_WINDOW);
        let mut calls = FuturesOrdered::new();
        while blocks.len() < pieces.len() {
            // Renew only with no transfers in flight: the renewal must cover every started block, and may need the transfers' memory.
            if calls.is_empty() && renewals.is_due(env) {
                let referenced = [shared, blocks.as_slice()].concat();
                self.renew(to.referrer, &referenced, None, &mut renewals).await?;
            }
            while let Some(piece) = pieces.get(blocks.len() + calls.len())
                && (calls.is_empty() || !renewals.is_due(env))
                && self.can_rewrite(&window, calls.len(), piece)
            {
                let position = blocks.len() + calls.len();
                // The new block has no hash yet, so estimate the round-trip time from the nodes that store the source block.
                window.record_round_trip(self.rows.store.round_trip(&piece.entry.hash, Upload));
                calls.push_back(async move {
                    let claim = self.memory.downloads.claim(piece.memory()).await?;
                    let plain = Fetch::start(self, piece.clone(), claim, Caching::Bypass).wait(None).await?;
                    let EncodedBlock { entry, envelope } =
                        self.encode_block(to, encrypt, position, plain).await?;
                    self.put_block(to.referrer, entry.hash, envelope).await?;
                    Ok::<_, DomainError>(entry)
                });
            }
            blocks.extend(calls.next().await.transpose()?);
        }
        Ok(ReferencedBlocks { blocks, renewals })
    }

    /// Whether another rewrite may start. Also requires spare memory for those in flight, which may not have claimed theirs yet.
    fn can_rewrite(&self, window: &Transfer, in_flight: usize, piece: &Piece) -> bool {
        let bytes = piece.memory();
        let total_bytes = (in_flight + 1) * bytes;
        let has_memory =
            self.memory.uploads.can_spare(total_bytes) && self.memory.downloads.can_spare(total_bytes);
        (in_flight < MIN_PUT_WINDOW || has_memory) && window.admits(in_flight, bytes)
    }

    async fn encode_block(
        &self,
        to: Destination<'_>,
        encrypt: bool,
        position: usize,
        plain: Bytes,
    ) -> DomainResult<EncodedBlock> {
        let (len, level) = (plain.len(), self.config.compression);
        let claim = self.memory.uploads.claim(encrypted_len(len) + block::OVERHEAD).await?;
        let secret = encrypt.then(|| self.new_secret(position, len, to.customer_key));
        let encode = move || match secret {
            Some(secret) => secret.encrypt(&plain, level),
            None => EncodedBlock {
                entry: BlockEntry { hash: Hash::of(&plain), len: len as u32, key: None },
                envelope: block::encode(&plain, level),
            },
        };
        let EncodedBlock { entry, envelope } =
            if len <= OFFLOAD_BYTES { encode() } else { self.rows.env.run_blocking(encode).await? };
        Ok(EncodedBlock { entry, envelope: hold(envelope, claim) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::limits::MAX_BLOCK_SIZE;

    #[test]
    fn the_largest_plain_block_becomes_two_encrypted_ones() {
        let entry = BlockEntry { hash: Hash::default(), len: MAX_BLOCK_SIZE as u32, key: None };
        assert_eq!(plan(&[Piece::whole(entry)], |_| true), (vec![Some(entry)], Vec::new()));
        let (list, gaps) = plan(&[Piece::whole(entry)], |_| false);
        let ranges: Vec<_> = gaps.iter().map(|piece| (piece.from, piece.to)).collect();
        assert_eq!(list, [None, None]);
        assert_eq!(ranges, [(0, MAX_PLAIN_BLOCK), (MAX_PLAIN_BLOCK, MAX_BLOCK_SIZE)]);
    }
}
