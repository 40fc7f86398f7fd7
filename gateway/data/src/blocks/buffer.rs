//! The buffer in which an upload collects a block, and the memory that it claims.
//!
//! A fast client gets a whole block from the pool, together with the memory for its encoded form. The buffer of a slow client grows as bytes
//! arrive, within the slow share ([`super::budget`]), and the encoded form is claimed when the block ends. If that buffer cannot grow, the
//! block ends early. An upload therefore never waits for a slow client, and is never aborted for its memory.

use super::Blocks;
use super::budget::{Budget, Claim};
use super::client_speed::ClientSpeed;
use crate::error::DomainResult;
use bytes::{Buf as _, Bytes};
use hayloft_common::block;
use hayloft_common::buffers::Buffer;
use hayloft_common::crypt::{MAX_PLAIN_BLOCK, encrypted_len};

/// A block being filled. Sizes count plain bytes.
pub(super) struct BlockBuffer<'a> {
    blocks: &'a Blocks,
    memory: &'a Budget,
    encrypts: bool,
    /// The kind byte of a raw envelope, then plain bytes.
    envelope: Buffer,
    capacity: usize,
    /// The size of the block, unless it ends early.
    max_len: usize,
    claim: Option<Claim>,
    /// Covers `claim`, unless the buffer is whole.
    slow_claim: Option<Claim>,
    /// Whether `claim` covers the whole block and its encoded form.
    is_whole: bool,
}

impl<'a> BlockBuffer<'a> {
    /// A buffer without capacity. `remaining`: the bytes still to come, if known.
    pub(super) fn new(blocks: &'a Blocks, encrypts: bool, remaining: Option<u64>) -> Self {
        let config = &blocks.config;
        let block_size = if encrypts { config.block_size.min(MAX_PLAIN_BLOCK) } else { config.block_size };
        let max_len =
            remaining.map_or(block_size, |remaining| remaining.clamp(1, block_size as u64) as usize);
        let memory = match remaining {
            Some(remaining) if remaining <= config.inline_max as u64 => &blocks.memory.small,
            _ => &blocks.memory.uploads,
        };
        let envelope = Buffer::default();
        Self {
            blocks,
            memory,
            encrypts,
            envelope,
            capacity: 0,
            max_len,
            claim: None,
            slow_claim: None,
            is_whole: false,
        }
    }

    fn len(&self) -> usize {
        self.envelope.len().saturating_sub(block::OVERHEAD)
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() == self.capacity
    }

    pub(super) fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// The capacity that needs no claim. A body that belongs in its row fits, so it is never split into blocks.
    fn unclaimed(&self) -> usize {
        self.blocks.unclaimed_bytes().max(self.blocks.config.inline_max).min(self.max_len)
    }

    /// The memory for a block of `len` bytes and its encoded form.
    fn cost(&self, len: usize) -> usize {
        len + if self.encrypts { encrypted_len(len) + block::OVERHEAD } else { len }
    }

    /// Moves as much of `piece` as fits.
    pub(super) fn take(&mut self, piece: &mut Bytes) {
        let n = (self.capacity - self.len()).min(piece.len());
        self.envelope.extend_from_slice(&piece[..n]);
        piece.advance(n);
    }

    fn reallocate(&mut self, capacity: usize) {
        let mut envelope = if self.is_whole {
            self.blocks.buffers.take(block::OVERHEAD + capacity)
        } else {
            Vec::with_capacity(block::OVERHEAD + capacity).into()
        };
        envelope.clear();
        envelope.push(block::RAW);
        envelope.extend_from_slice(self.envelope.get(block::OVERHEAD..).unwrap_or_default());
        (self.envelope, self.capacity) = (envelope, capacity);
    }

    /// Adds capacity to a full buffer. It stays full if the block has to end. `may_be_small`: the body's size is unknown, and
    /// this is its first block.
    pub(super) async fn grow(&mut self, speed: &ClientSpeed, may_be_small: bool) -> DomainResult<()> {
        if self.capacity == self.max_len {
            return Ok(());
        }
        // Memory that others need is not claimed for a client that has sent next to nothing, and may turn out to be slow.
        let starts_whole =
            !may_be_small && !speed.is_slow() && self.memory.can_spare(self.cost(self.max_len));
        if self.capacity == 0 && !starts_whole {
            self.reallocate(self.unclaimed());
        } else if let Some(allowance) = speed.allowance() {
            let capacity = (2 * self.capacity).min(self.max_len);
            let added = capacity.saturating_sub(self.slow_claim.as_ref().map_or(0, Claim::bytes));
            if capacity <= allowance
                && let Some(slow_claim) = self.memory.try_claim_slow(added)
            {
                slow_claim.add_to(&mut self.slow_claim);
                self.claim_up_to(capacity).await?;
                self.reallocate(capacity);
            }
        } else {
            self.claim_up_to(self.cost(self.max_len)).await?;
            (self.is_whole, self.slow_claim) = (true, None);
            self.reallocate(self.max_len);
        }
        Ok(())
    }

    /// Waiting with a claim is safe, because the slow share covers it.
    async fn claim_up_to(&mut self, bytes: usize) -> DomainResult<()> {
        let missing = bytes.saturating_sub(self.claim.as_ref().map_or(0, Claim::bytes));
        if missing > 0 {
            self.memory.claim(missing).await?.add_to(&mut self.claim);
        }
        Ok(())
    }

    /// Reduces a whole buffer to what a slow client may hold. It stays whole if the block has to end.
    pub(super) fn shrink(&mut self, allowance: usize) {
        let capacity = if self.len() <= self.unclaimed() {
            self.claim = None;
            self.unclaimed()
        } else {
            let capacity = self.len().next_power_of_two().min(self.max_len);
            let Some(slow_claim) = self.memory.try_claim_slow(capacity).filter(|_| capacity <= allowance)
            else {
                return;
            };
            self.slow_claim = Some(slow_claim);
            self.claim = self.claim.take().map(|mut claim| claim.split(capacity).unwrap_or(claim));
            capacity
        };
        self.is_whole = false;
        self.reallocate(capacity);
    }

    /// Ends the block. Returns its raw envelope, and a claim for that and for its encoded form.
    pub(super) async fn finish(mut self) -> DomainResult<(Buffer, Claim)> {
        if !self.is_whole {
            self.claim_up_to(self.cost(self.len())).await?;
        }
        let claim = match self.claim {
            Some(claim) => claim,
            None => self.memory.claim(0).await?,
        };
        Ok((self.envelope, claim))
    }

    /// The plain bytes of a body that is stored in its row.
    pub(super) fn into_plain(mut self) -> Vec<u8> {
        let mut plain = std::mem::take(&mut *self.envelope);
        plain.drain(..block::OVERHEAD.min(plain.len()));
        plain
    }
}
