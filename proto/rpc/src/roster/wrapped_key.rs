//! Encrypts a key for one recipient: the cluster's keys for a gateway, so that they can travel in the roster, and a node's key for escrow.
//!
//! The construction is that of age's `ssh-ed25519` recipients: the recipient's Ed25519 key is mapped to X25519 (RFC 7748; Thormarker, "On using
//! the same key pair for Ed25519 and an X25519 based KEM", 2021), and ECDH with an ephemeral key yields a single-use key for ChaCha20-Poly1305. A
//! gateway therefore needs no second key, and need not be running when a key is wrapped for it.

use super::key::SigningKey;
use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use curve25519_dalek::edwards::CompressedEdwardsY;
use hayloft_common::env::Entropy;
use hayloft_common::id::NodeId;

/// A fixed nonce is safe, because each key encrypts only one message.
const NONCE: [u8; 12] = [0; 12];

fn cipher(private_key: &PrivateKey, peer: &[u8], ephemeral: &[u8], recipient: NodeId) -> Option<LessSafeKey> {
    let derive = |shared: &[u8]| {
        let key =
            blake3::derive_key("hayloft key share", &[shared, ephemeral, recipient.as_bytes()].concat());
        UnboundKey::new(&CHACHA20_POLY1305, &key).map_err(drop)
    };
    agree(private_key, UnparsedPublicKey::new(&X25519, peer), (), derive).ok().map(LessSafeKey::new)
}

/// The ephemeral public key, then the ciphertext. `None` if `recipient` is not a valid public key.
pub(super) fn wrap(secret: &[u8], recipient: NodeId, entropy: &dyn Entropy) -> Option<Vec<u8>> {
    let point = CompressedEdwardsY(recipient.0).decompress()?.to_montgomery();
    let mut random = [0; 32];
    entropy.fill(&mut random);
    let private_key = PrivateKey::from_private_key(&X25519, &random).ok()?;
    let ephemeral = private_key.compute_public_key().ok()?;
    let mut secret = secret.to_vec();
    cipher(&private_key, point.as_bytes(), ephemeral.as_ref(), recipient)?
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(NONCE), Aad::empty(), &mut secret)
        .ok()?;
    Some([ephemeral.as_ref(), &secret].concat())
}

pub(super) fn unwrap(wrapped: &[u8], recipient: &SigningKey) -> Option<[u8; 32]> {
    let (ephemeral, ciphertext) = wrapped.split_first_chunk::<32>()?;
    let mut buffer = ciphertext.to_vec();
    let secret = cipher(&recipient.agreement_key()?, ephemeral, ephemeral, recipient.id())?
        .open_in_place(Nonce::assume_unique_for_key(NONCE), Aad::empty(), &mut buffer)
        .ok()?;
    (&*secret).try_into().ok()
}
