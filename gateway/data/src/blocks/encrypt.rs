//! Decides which blocks are encrypted, generates their secrets, and applies customer keys (`common/docs/encryption.md`).
//!
//! A block is encrypted if the cluster is, or if the request has a customer key. With a customer key (SSE-C), each block's own key
//! is stored masked in the object's block list, so it is unusable without the customer key.

use super::Blocks;
use super::receive::EncodedBlock;
use crate::error::{DomainError, DomainResult};
use hayloft_common::block;
use hayloft_common::buffers::Buffer;
use hayloft_common::capability::Capability;
use hayloft_common::crypt::{BlockCipher, CustomerKey, EncryptedBlock, Undecryptable, encrypted_len};
use hayloft_common::frames::MAX_UNFRAMED;
use hayloft_common::hash::Hash;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{BlockEntry, ObjectData};
use std::borrow::Cow;

/// The secret for one block. Encrypting consumes it, so it cannot be used twice.
pub(super) struct BlockSecret {
    secret: [u8; 32],
    customer_key: Option<CustomerKey>,
    /// Receives the ciphertext.
    buffer: Buffer,
    /// All members can read a block that is compressed in frames.
    may_use_frames: bool,
}

impl BlockSecret {
    /// `plain` must not be longer than `MAX_PLAIN_BLOCK`.
    pub(super) fn encrypt(self, plain: &[u8], level: Option<i32>) -> EncodedBlock {
        let encrypt = if self.may_use_frames { EncryptedBlock::in_frames } else { EncryptedBlock::in_buffer };
        let EncryptedBlock { hash, key, envelope } =
            encrypt(self.secret, BlockCipher::fastest(), plain, level, self.buffer);
        let entry = BlockEntry { hash, len: plain.len() as u32, key: Some(key) };
        EncodedBlock { entry: masked(entry, self.customer_key.as_ref()), envelope }
    }
}

/// The entry as it is stored in an object with this customer key.
fn masked(entry: BlockEntry, customer_key: Option<&CustomerKey>) -> BlockEntry {
    let Some(customer_key) = customer_key else { return entry };
    BlockEntry { key: entry.key.map(|key| customer_key.mask(&entry.hash, key)), ..entry }
}

/// Reverses [`masked`]. The caller must have verified the customer key: a wrong one makes intact replicas look corrupt.
pub(super) fn unmasked(entry: BlockEntry, customer_key: Option<&CustomerKey>) -> BlockEntry {
    let Some(customer_key) = customer_key else { return entry };
    BlockEntry { key: entry.key.map(|key| customer_key.unmask(&entry.hash, key)), ..entry }
}

/// The error for ciphertext that matches its hash but fails decryption.
pub(super) fn undecryptable(entry: &BlockEntry, error: Undecryptable) -> DomainError {
    DomainError::Damaged { detail: format!("block {}: {error}", entry.hash) }
}

/// The plain bytes of an object that is stored in its row. `None` if it is stored in blocks.
pub(crate) fn inline_bytes<'a>(
    data: &'a ObjectData,
    customer_key: Option<&CustomerKey>,
) -> DomainResult<Option<Cow<'a, [u8]>>> {
    match data {
        ObjectData::Inline(bytes) => Ok(Some(Cow::Borrowed(bytes.as_slice()))),
        ObjectData::InlineBlock { entry, bytes } => {
            let key = unmasked(*entry, customer_key).key.filter(|key| !key.is_masked());
            let key = key.ok_or(DomainError::CustomerKeyMissing)?;
            let plain =
                key.decrypt(&bytes[..], entry.len as usize).map_err(|error| undecryptable(entry, error))?;
            Ok(Some(Cow::Owned(Vec::from(plain))))
        }
        ObjectData::Blocks(_) | ObjectData::Manifest { .. } => Ok(None),
    }
}

impl Blocks {
    /// Whether new blocks are encrypted: true for SSE-C requests, and for all requests in an encrypted cluster.
    pub(super) fn encrypts(&self, customer_key: Option<&CustomerKey>) -> bool {
        customer_key.is_some() || self.rows.store.is_encrypted()
    }

    /// Whether the list has plaintext blocks to encrypt before a new version can use them. A version never mixes both kinds.
    pub(crate) fn must_encrypt(&self, blocks: &[BlockEntry]) -> bool {
        blocks.iter().any(|block| block.key.is_none())
            && (self.rows.store.is_encrypted() || blocks.iter().any(|block| block.key.is_some()))
    }

    /// Generates the secret for the block of `len` bytes at `position` of a body.
    pub(super) fn new_secret(
        &self,
        position: usize,
        len: usize,
        customer_key: Option<&CustomerKey>,
    ) -> BlockSecret {
        let secret = if self.config.planted.has(PlantedBug::BlockKeyReused) {
            Hash::of(&(position as u64).to_be_bytes()).0
        } else {
            self.rows.env.random_bytes()
        };
        let buffer = self.buffers.take(block::OVERHEAD + encrypted_len(len));
        let may_use_frames = len > MAX_UNFRAMED && self.rows.store.require(Capability::BlockFrames).is_ok();
        BlockSecret { secret, customer_key: customer_key.cloned(), buffer, may_use_frames }
    }

    /// Encodes a small object for its row. Cluster encryption covers the whole row, so only SSE-C needs an encrypted inline block.
    pub(crate) fn inline(&self, bytes: Vec<u8>, customer_key: Option<&CustomerKey>) -> ObjectData {
        if customer_key.is_none() {
            return ObjectData::Inline(bytes);
        }
        let EncodedBlock { entry, envelope } =
            self.new_secret(0, bytes.len(), customer_key).encrypt(&bytes, None);
        ObjectData::InlineBlock { entry, bytes: envelope[block::OVERHEAD..].to_vec() }
    }
}
