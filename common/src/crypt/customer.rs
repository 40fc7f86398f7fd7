//! Keys that clients send with their requests (S3's SSE-C). They are never stored.
//!
//! A customer key encrypts only the per-block keys, so SSE-C also works in a cluster without encryption. A block key is combined by XOR
//! with a keyed BLAKE3 hash of the block's hash. That pad is never reused, because each block hash belongs to exactly one block key.

use super::block::BlockKey;
use crate::hash::Hash;
use aws_lc_rs::cipher::{AES_256, DecryptingKey, DecryptionContext, EncryptingKey, UnboundCipherKey};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use std::fmt;

/// A client's 256-bit key.
#[derive(Clone)]
pub struct CustomerKey([u8; 32]);

/// A salted MAC that is stored with an object, to verify the customer key of later requests. The salt hides which objects share a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyCheck {
    pub salt: [u8; 16],
    pub mac: [u8; 16],
}

impl CustomerKey {
    pub fn new(key: [u8; 32]) -> Self {
        Self(key)
    }

    /// Computes the value that is stored to verify this key later. `salt` must be random.
    pub fn check(&self, salt: [u8; 16]) -> KeyCheck {
        KeyCheck { salt, mac: self.short_hash("hayloft customer key check", &salt) }
    }

    pub fn matches(&self, check: &KeyCheck) -> bool {
        verify_slices_are_equal(&self.check(check.salt).mac, &check.mac).is_ok()
    }

    /// Encrypts an MD5 digest for use as the `ETag`, because the plain digest would let anybody confirm a guess of the content. The
    /// encryption is reversible (one AES block), so that a copy to another encryption mode can recover the MD5 without reading the data.
    #[expect(clippy::expect_used, reason = "16 bytes are one AES block")]
    pub fn conceal_md5(&self, check: &KeyCheck, md5: &[u8; 16]) -> [u8; 16] {
        let mut block = *md5;
        let key = EncryptingKey::ecb(self.etag_key(check));
        key.and_then(|key| key.encrypt(&mut block).map(drop)).expect("one block");
        block
    }

    /// Reverses [`CustomerKey::conceal_md5`].
    #[expect(clippy::expect_used, reason = "16 bytes are one AES block")]
    pub fn reveal_md5(&self, check: &KeyCheck, concealed: &[u8; 16]) -> [u8; 16] {
        let mut block = *concealed;
        let key = DecryptingKey::ecb(self.etag_key(check));
        key.and_then(|key| key.decrypt(&mut block, DecryptionContext::None).map(drop)).expect("one block");
        block
    }

    /// Encrypts (masks) a block's key with this customer key. An already masked key is returned unchanged.
    pub fn mask(&self, block: &Hash, key: BlockKey) -> BlockKey {
        if key.is_masked() { key } else { key.toggle_mask(&self.pad(block)) }
    }

    /// Reverses [`CustomerKey::mask`]. A key without a mask is returned unchanged.
    pub fn unmask(&self, block: &Hash, key: BlockKey) -> BlockKey {
        if key.is_masked() { key.toggle_mask(&self.pad(block)) } else { key }
    }

    #[expect(clippy::expect_used, reason = "any 32 bytes are an AES-256 key")]
    fn etag_key(&self, check: &KeyCheck) -> UnboundCipherKey {
        UnboundCipherKey::new(&AES_256, &self.hash("hayloft customer etag", &check.salt))
            .expect("a key of 32 bytes")
    }

    fn pad(&self, block: &Hash) -> [u8; 32] {
        self.hash("hayloft customer block key", block.as_bytes())
    }

    fn hash(&self, purpose: &str, input: &[u8]) -> [u8; 32] {
        blake3::keyed_hash(&blake3::derive_key(purpose, &self.0), input).into()
    }

    fn short_hash(&self, purpose: &str, input: &[u8]) -> [u8; 16] {
        let hash = self.hash(purpose, input);
        std::array::from_fn(|at| hash[at])
    }
}

impl PartialEq for CustomerKey {
    fn eq(&self, other: &Self) -> bool {
        verify_slices_are_equal(&self.0, &other.0).is_ok()
    }
}

impl Eq for CustomerKey {}

impl fmt::Debug for CustomerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(customer key)")
    }
}
