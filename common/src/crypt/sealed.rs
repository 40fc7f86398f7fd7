//! The storage formats of encrypted and of authenticated values.
//!
//! Both begin with their key generation, so they sort by it. Merges rely on that: a value that is re-encrypted under a newer key
//! replaces the old ciphertext without a new stamp.

use serde::{Deserialize, Serialize};
use serde_bytes::{ByteArray, ByteBuf};

/// The number of a cluster key, counted from 1. Each key rotation starts the next generation.
pub type Generation = u16;
/// The generation of data that is neither encrypted nor authenticated.
pub const PLAINTEXT: Generation = 0;

pub(super) const NONCE_LEN: usize = 12;
pub(super) const MAC_LEN: usize = 16;
const GENERATION_LEN: usize = size_of::<Generation>();

/// An encrypted and authenticated value: generation, nonce, ciphertext and MAC.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sealed(pub ByteBuf);

impl Sealed {
    /// The bytes that sealing adds to a value.
    pub const OVERHEAD: usize = GENERATION_LEN + NONCE_LEN + MAC_LEN;

    /// The generation of an optional sealed value.
    pub fn generation_of(sealed: Option<&Self>) -> Generation {
        sealed.map_or(PLAINTEXT, |sealed| Self::generation_in(&sealed.0))
    }

    /// Reads the key generation from the header of a sealed value.
    pub fn generation_in(bytes: &[u8]) -> Generation {
        bytes.first_chunk().map_or(PLAINTEXT, |generation| Generation::from_be_bytes(*generation))
    }
}

/// The authentication tag of an unencrypted value: key generation and MAC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tag(ByteArray<{ GENERATION_LEN + MAC_LEN }>);

impl Tag {
    pub(super) fn new(generation: Generation, mac: &blake3::Hash) -> Self {
        let mut bytes = [0; GENERATION_LEN + MAC_LEN];
        bytes[..GENERATION_LEN].copy_from_slice(&generation.to_be_bytes());
        bytes[GENERATION_LEN..].copy_from_slice(&mac.as_bytes()[..MAC_LEN]);
        Self(ByteArray::new(bytes))
    }

    /// The generation of an optional tag.
    pub fn generation_of(tag: Option<Self>) -> Generation {
        tag.map_or(PLAINTEXT, |tag| Sealed::generation_in(tag.as_bytes()))
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0[..]
    }
}
