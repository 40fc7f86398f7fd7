//! Encrypts blocks, each under a random key of its own.
//!
//! A block is compressed, as a whole or in frames ([`crate::frames`]), then encrypted in segments by the STREAM construction (Hoang, Reyhanitabar, Rogaway and Vizár, CRYPTO
//! 2015): the nonce is the segment's number and a last-segment flag. The result is stored as a raw block that is named by the hash of
//! the ciphertext, so storage nodes need no key to scrub it, repair it or serve ranges of it. Each encrypted segment is exactly one leaf
//! of the Merkle tree that verifies range reads ([`crate::slice`]).

use super::sealed::{MAC_LEN, NONCE_LEN};
use crate::buffers::Buffer;
use crate::frames::{self, FrameIndex};
use crate::hash::Hash;
use crate::limits::MAX_BLOCK_SIZE;
use crate::{block, slice};
use aws_lc_rs::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;

const STORED_SEGMENT: usize = slice::LEAF;
const SEGMENT: usize = STORED_SEGMENT - MAC_LEN;

/// The largest block whose encrypted form a storage node accepts.
pub const MAX_PLAIN_BLOCK: usize = MAX_BLOCK_SIZE / STORED_SEGMENT * SEGMENT;

const CHACHA: u8 = 1;
const COMPRESSED: u8 = 2;
const MASKED: u8 = 4;

/// The size of `len` bytes when they are encrypted.
pub fn encrypted_len(len: usize) -> usize {
    len + len.div_ceil(SEGMENT).max(1) * MAC_LEN
}

/// The cipher of a block. Every gateway can decrypt both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockCipher {
    Aes256Gcm,
    ChaCha20Poly1305,
}

impl BlockCipher {
    /// Picks the faster cipher for this CPU. Without AES instructions, as on a Raspberry Pi 4, ChaCha20 is several times faster.
    pub fn fastest() -> Self {
        #[cfg(target_arch = "x86_64")]
        let has_aes = std::arch::is_x86_feature_detected!("aes");
        #[cfg(target_arch = "aarch64")]
        let has_aes = std::arch::is_aarch64_feature_detected!("aes");
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let has_aes = false;
        if has_aes { Self::Aes256Gcm } else { Self::ChaCha20Poly1305 }
    }
}

/// Decryption failed: the ciphertext is corrupt or belongs to another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the block is corrupt: it cannot be decrypted")]
pub struct Undecryptable;

/// The key and parameters for decrypting a block. It is kept in the block lists of the versions that use the block.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockKey {
    #[serde(with = "serde_bytes")]
    secret: [u8; 32],
    stored_len: u32,
    flags: u8,
    /// Set if the block is compressed in frames. Releases before 0.6 cannot decode such a key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    frames: Option<FrameIndex>,
}

/// A block as it is sent to the storage nodes.
pub struct EncryptedBlock {
    /// The hash of the ciphertext.
    pub hash: Hash,
    pub key: BlockKey,
    /// The ciphertext, wrapped in an uncompressed block envelope ([`crate::block`]).
    pub envelope: Bytes,
}

impl EncryptedBlock {
    /// Compresses `plain` if that saves space, and encrypts it. `secret` must be random and never be used again.
    pub fn new(secret: [u8; 32], cipher: BlockCipher, plain: &[u8], level: Option<i32>) -> Self {
        Self::in_buffer(secret, cipher, plain, level, Buffer::default())
    }

    /// As [`EncryptedBlock::new`], but overwrites `buffer` instead of allocating one.
    pub fn in_buffer(
        secret: [u8; 32],
        cipher: BlockCipher,
        plain: &[u8],
        level: Option<i32>,
        buffer: Buffer,
    ) -> Self {
        match level.and_then(|level| block::compressed(plain, level)) {
            // A compressed block must not hold more memory than it needs, so it does not use `buffer`.
            Some(payload) => Self::encrypt(secret, cipher, &payload, (COMPRESSED, None), Buffer::default()),
            None => Self::encrypt(secret, cipher, plain, (0, None), buffer),
        }
    }

    /// As [`EncryptedBlock::in_buffer`], but compresses a large block in frames. Needs [`crate::capability::Capability::BlockFrames`].
    pub fn in_frames(
        secret: [u8; 32],
        cipher: BlockCipher,
        plain: &[u8],
        level: Option<i32>,
        buffer: Buffer,
    ) -> Self {
        if plain.len() <= frames::MAX_UNFRAMED {
            return Self::in_buffer(secret, cipher, plain, level, buffer);
        }
        match level.and_then(|level| frames::compress(plain, level)) {
            Some((payload, index)) => {
                Self::encrypt(secret, cipher, &payload, (0, Some(index)), Buffer::default())
            }
            None => Self::encrypt(secret, cipher, plain, (0, None), buffer),
        }
    }

    #[expect(clippy::expect_used, reason = "the cipher fails only beyond 64 GiB")]
    fn encrypt(
        secret: [u8; 32],
        cipher: BlockCipher,
        payload: &[u8],
        (flags, frames): (u8, Option<FrameIndex>),
        buffer: Buffer,
    ) -> Self {
        let flags = flags | if cipher == BlockCipher::ChaCha20Poly1305 { CHACHA } else { 0 };
        let key = BlockKey { secret, stored_len: encrypted_len(payload.len()) as u32, flags, frames };
        super::ledger::record(&secret, &[], &[payload]);
        let aead = key.aead();
        let len = block::OVERHEAD + key.stored_len();
        let mut envelope = if buffer.capacity() >= len { buffer } else { Vec::with_capacity(len).into() };
        envelope.resize(len, 0);
        envelope[0] = block::RAW;
        for (number, stored) in envelope[block::OVERHEAD..].chunks_mut(STORED_SEGMENT).enumerate() {
            let segment = &payload[number * SEGMENT..payload.len().min((number + 1) * SEGMENT)];
            let (ciphertext, mac) = stored.split_at_mut(segment.len());
            aead.seal_out_of_place_scatter(key.nonce(number), Aad::empty(), segment, ciphertext, &[], mac)
                .expect("a segment of bounded size");
        }
        Self { hash: Hash::of(&envelope[block::OVERHEAD..]), key, envelope: Bytes::from_owner(envelope) }
    }
}

impl BlockKey {
    /// The ciphertext length, in bytes.
    pub fn stored_len(&self) -> usize {
        self.stored_len as usize
    }

    /// Whether this key is itself encrypted (masked) with an SSE-C key, a [`super::CustomerKey`].
    pub fn is_masked(&self) -> bool {
        self.flags & MASKED != 0
    }

    /// Decrypts a block of `len` plain bytes, in place if the buffer is not shared. The caller must verify the block's hash, because
    /// anyone who has this key could forge a ciphertext that decrypts.
    pub fn decrypt(&self, stored: impl Into<BytesMut>, len: usize) -> Result<Bytes, Undecryptable> {
        let stored = stored.into();
        if stored.len() != self.stored_len() {
            return Err(Undecryptable);
        }
        let mut plain = self.decrypt_segments(0, stored)?;
        if let Some(index) = &self.frames {
            plain = index.decompress(&plain, &(0..len)).map_err(|_| Undecryptable)?.into();
        } else if self.flags & COMPRESSED != 0 {
            plain = block::plain(&plain, len).map_err(|_| Undecryptable)?;
        }
        if plain.len() == len { Ok(plain) } else { Err(Undecryptable) }
    }

    /// The part of the ciphertext that holds a range of the plain bytes. `None` for a block that was compressed as a whole.
    pub fn stored_range(&self, range: &Range<usize>) -> Option<Range<usize>> {
        let payload = self.payload_range(range);
        let end = (payload.end.div_ceil(SEGMENT) * STORED_SEGMENT).min(self.stored_len());
        (self.flags & COMPRESSED == 0).then_some((payload.start / SEGMENT * STORED_SEGMENT).min(end)..end)
    }

    /// Decrypts a plaintext range. `stored` is the ciphertext selected by [`BlockKey::stored_range`].
    pub fn decrypt_range(&self, stored: &[u8], range: &Range<usize>) -> Result<Bytes, Undecryptable> {
        if self.flags & COMPRESSED != 0 {
            return Err(Undecryptable);
        }
        let start = self.payload_range(range).start;
        let (segments, start) = (self.decrypt_segments(start / SEGMENT, stored.into())?, start % SEGMENT);
        match &self.frames {
            Some(index) => {
                let plain = index.decompress(segments.get(start..).ok_or(Undecryptable)?, range);
                plain.map(Bytes::from).map_err(|_| Undecryptable)
            }
            None if start + range.len() <= segments.len() => Ok(segments.slice(start..start + range.len())),
            None => Err(Undecryptable),
        }
    }

    /// The position of a plain range in the bytes that were encrypted.
    fn payload_range(&self, range: &Range<usize>) -> Range<usize> {
        self.frames.as_ref().map_or_else(|| range.clone(), |index| index.payload_range(range))
    }

    /// Whether this key is usable, and a range of the ciphertext consists of whole segments.
    pub fn can_authenticate(&self, range: &Range<usize>) -> bool {
        let is_boundary = |at: usize| at.is_multiple_of(STORED_SEGMENT) || at == self.stored_len();
        !self.is_masked() && is_boundary(range.start) && is_boundary(range.end)
    }

    /// Whether `stored` is that range of a ciphertext that was made with this key.
    pub fn authenticates(&self, stored: &[u8], range: &Range<usize>) -> bool {
        self.can_authenticate(range)
            && stored.len() == range.len()
            && self.decrypt_segments(range.start / STORED_SEGMENT, stored.into()).is_ok()
    }

    fn decrypt_segments(&self, first: usize, mut buffer: BytesMut) -> Result<Bytes, Undecryptable> {
        let (aead, stored_len, mut plain_len) = (self.aead(), buffer.len(), 0);
        for (number, start) in (first..).zip((0..stored_len).step_by(STORED_SEGMENT)) {
            let segment = &mut buffer[start..stored_len.min(start + STORED_SEGMENT)];
            let len = aead
                .open_in_place(self.nonce(number), Aad::empty(), segment)
                .map_err(|_| Undecryptable)?
                .len();
            buffer.copy_within(start..start + len, plain_len);
            plain_len += len;
        }
        buffer.truncate(plain_len);
        Ok(buffer.freeze())
    }

    /// Masks or unmasks the key: combines the secret with `pad` by XOR, and flips the `MASKED` flag.
    pub(super) fn toggle_mask(self, pad: &[u8; 32]) -> Self {
        Self {
            secret: std::array::from_fn(|at| self.secret[at] ^ pad[at]),
            flags: self.flags ^ MASKED,
            ..self
        }
    }

    fn segments(&self) -> usize {
        self.stored_len().div_ceil(STORED_SEGMENT)
    }

    fn nonce(&self, number: usize) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[3..11].copy_from_slice(&(number as u64).to_be_bytes());
        nonce[11] = u8::from(number + 1 == self.segments());
        Nonce::assume_unique_for_key(nonce)
    }

    #[expect(clippy::expect_used, reason = "any 32 bytes are a key of both ciphers")]
    fn aead(&self) -> LessSafeKey {
        let algorithm = if self.flags & CHACHA == 0 { &AES_256_GCM } else { &CHACHA20_POLY1305 };
        LessSafeKey::new(UnboundKey::new(algorithm, &self.secret).expect("a key of 32 bytes"))
    }
}

impl fmt::Debug for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(block key)")
    }
}
