//! Ed25519 keys that sign roster entries. A public key has the form of a node ID.

use aws_lc_rs::agreement::{PrivateKey, X25519};
use aws_lc_rs::digest::{SHA512, digest};
use aws_lc_rs::encoding::AsBigEndian as _;
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use hayloft_common::id::NodeId;
use std::fmt;
use std::sync::Arc;

/// A private key; cheap to clone.
#[derive(Clone)]
pub struct SigningKey {
    id: NodeId,
    pair: Arc<Ed25519KeyPair>,
}

impl SigningKey {
    #[expect(clippy::expect_used, reason = "any 32 bytes are an Ed25519 seed")]
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Ed25519KeyPair::from_seed_unchecked(seed).ok().and_then(Self::new).expect("a seed of 32 bytes")
    }

    /// `None` if it is not an Ed25519 key.
    pub(crate) fn from_pkcs8(der: &[u8]) -> Option<Self> {
        Self::new(Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?)
    }

    fn new(pair: Ed25519KeyPair) -> Option<Self> {
        Some(Self { id: NodeId::try_from(pair.public_key().as_ref()).ok()?, pair: Arc::new(pair) })
    }

    /// The public key.
    pub fn id(&self) -> NodeId {
        self.id
    }

    pub(super) fn seed(&self) -> Option<[u8; 32]> {
        self.pair.seed().ok()?.as_be_bytes().ok()?.as_ref().try_into().ok()
    }

    /// The X25519 key with the same secret scalar (RFC 8032, section 5.1.5).
    pub(super) fn agreement_key(&self) -> Option<PrivateKey> {
        PrivateKey::from_private_key(&X25519, digest(&SHA512, &self.seed()?).as_ref().get(..32)?).ok()
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.pair.sign(message).as_ref().to_vec()
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "(private key of {})", self.id.short())
    }
}

pub(crate) fn verify(key: NodeId, message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, key.0).verify(message, signature).is_ok()
}
