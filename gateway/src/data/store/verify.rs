//! Decides how a whole block is verified.
//!
//! Decryption proves only that the writer knew the block's key, and rotations do not change block keys. So decryption replaces the hash
//! only while current gateways alone can know those keys. Slices and fragments are always checked against the hash.

use bytes::Bytes;
use hayloft_common::block::{self, EnvelopeError};
use hayloft_common::crypt::{BlockKey, KeyState, Undecryptable};
use hayloft_common::hash::Hash;
use hayloft_proto::roster::{Entry, Roster, Statement};
use parking_lot::Mutex;

/// The key state of a cluster that was encrypted from the start, and never rotated.
const FIRST_KEYS: KeyState = KeyState { newest: 1, oldest: 1 };

/// What a copy of a block must match.
#[derive(Clone, Copy)]
pub(super) struct ExpectedBlock {
    /// `None` if decryption verifies the block or, for an unencrypted block, the local node's checksum does.
    pub(super) hash: Option<Hash>,
    pub(super) key: Option<BlockKey>,
    /// The plain length: exact with a key, and otherwise the maximum.
    pub(super) len: usize,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum BadCopy {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Undecryptable(#[from] Undecryptable),
}

impl ExpectedBlock {
    pub(super) fn stored_len(&self) -> usize {
        self.key.map_or(self.len, |key| key.stored_len())
    }

    /// The plain bytes in an envelope.
    pub(super) fn open(&self, envelope: Bytes) -> Result<Bytes, BadCopy> {
        let stored = match &self.hash {
            Some(hash) => block::open(&envelope, hash, self.stored_len())?,
            None => block::plain(&envelope, self.stored_len())?,
        };
        // An unshared buffer is decrypted in place.
        drop(envelope);
        match self.key {
            Some(key) => Ok(key.decrypt(stored, self.len)?),
            None => Ok(stored),
        }
    }
}

/// Caches [`KeyExposure::is_possible`] by the roster's digest.
#[derive(Default)]
pub(super) struct KeyExposure(Mutex<Option<(Hash, bool)>>);

impl KeyExposure {
    /// Whether a removed gateway or an earlier generation may reveal block keys. The plaintext rows from before a conversion count too:
    /// in a copy of an SSE-C object that release 0.3 made, they held unmasked keys.
    pub(super) fn is_possible(&self, roster: &Roster) -> bool {
        let mut cached = self.0.lock();
        cached.take_if(|(digest, _)| *digest != roster.digest());
        let (_, is_possible) = cached.get_or_insert_with(|| {
            let replaces_keys =
                |entry: &Entry| matches!(entry.statement(), Some(Statement::NewKey(new)) if new.state != FIRST_KEYS);
            let has_removed_holder = roster.removed_gateways_with_key().next().is_some();
            (roster.digest(), has_removed_holder || roster.entries().any(replaces_keys))
        });
        *is_possible
    }
}
