//! The cluster's key ring: one secret for each key generation. Each key rotation starts a new generation.
//!
//! Each generation's secret is a hash of the next one's (key regression: Fu, Kamara and Kohno, NDSS 2006). A gateway therefore needs only the newest
//! secret to read everything, and cannot compute a later one. The chain starts from the recovery key, which therefore unlocks all past and future
//! generations.

use super::sealed::{Generation, PLAINTEXT};
use crate::hash::Hash;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The length of the key chain, enough for eleven years of daily rotation.
pub const MAX_GENERATION: Generation = 4096;

/// The key generations that are in use. A later state compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyState {
    /// Everything is written under this generation.
    pub newest: Generation,
    /// Rows of earlier generations are rejected. It is below `newest` until all rows have been re-encrypted.
    pub oldest: Generation,
}

impl KeyState {
    pub fn is_encrypted(self) -> bool {
        self.newest != PLAINTEXT
    }

    /// Whether the first encryption of the cluster, or a key rotation, is still in progress.
    pub fn is_changing(self) -> bool {
        self.oldest < self.newest
    }
}

/// The secret of one key generation, from which those of all earlier generations are derived.
#[derive(Clone)]
pub struct Ring {
    generation: Generation,
    secret: [u8; 32],
}

impl Ring {
    /// Creates the ring of [`MAX_GENERATION`], from which all other generations derive.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self { generation: MAX_GENERATION, secret: seed }
    }

    /// Rebuilds a ring from a received [`Ring::secret`]. The receiver verifies it with [`Ring::check`].
    pub fn new(generation: Generation, secret: [u8; 32]) -> Self {
        Self { generation, secret }
    }

    /// The ring of this or an earlier generation.
    pub fn at(&self, generation: Generation) -> Option<Self> {
        let earlier = |secret: [u8; 32], _| blake3::derive_key("hayloft previous key generation", &secret);
        let secret = || (generation..self.generation).fold(self.secret, earlier);
        (1..=self.generation).contains(&generation).then(|| Self { generation, secret: secret() })
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    pub fn secret(&self) -> &[u8; 32] {
        &self.secret
    }

    /// The key check value: a public hash that identifies the secret.
    pub fn check(&self) -> Hash {
        Hash(self.derive("hayloft key check"))
    }

    pub(super) fn derive(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.secret)
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "(keys of generation {})", self.generation)
    }
}
