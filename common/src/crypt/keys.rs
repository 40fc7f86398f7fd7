//! Encrypts and authenticates small values with the cluster's keys.
//!
//! Values are encrypted with AES-256-GCM-SIV (RFC 8452). The nonce is a keyed hash of the value and its context, so sealing is
//! deterministic: every gateway gives a row the same bytes, and retries and read repair leave replicas equal. Tags are keyed BLAKE3.

use super::ring::{KeyState, Ring};
use super::sealed::{Generation, MAC_LEN, NONCE_LEN, PLAINTEXT, Sealed, Tag};
use crate::planted::{PlantedBug, PlantedBugs};
use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use std::collections::BTreeMap;

/// Why a gateway rejects a row from a storage node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("it was altered or forged")]
    Altered,
    #[error("it is not authenticated")]
    Unauthenticated,
    #[error("it is not the row that was requested")]
    Misplaced,
    #[error("it uses the retired key generation {0}")]
    Retired(Generation),
    #[error("it uses the unknown key generation {0}")]
    UnknownGeneration(Generation),
}

struct GenerationKeys {
    cipher: LessSafeKey,
    nonce_key: [u8; 32],
    tag_key: [u8; 32],
}

impl GenerationKeys {
    #[expect(clippy::expect_used, reason = "any 32 bytes are an AES-256 key")]
    fn of(ring: &Ring) -> Self {
        let key = UnboundKey::new(&AES_256_GCM_SIV, &ring.derive("hayloft row encryption"));
        Self {
            cipher: LessSafeKey::new(key.expect("a key of 32 bytes")),
            nonce_key: ring.derive("hayloft row nonce"),
            tag_key: ring.derive("hayloft row tag"),
        }
    }
}

/// The keys of all key generations in use. Each key rotation starts a generation. The default value has no keys, as in a cluster without encryption.
#[derive(Default)]
pub struct Keys {
    state: KeyState,
    generations: BTreeMap<Generation, GenerationKeys>,
    injected_bugs: PlantedBugs,
}

impl Keys {
    /// Derives keys that encrypt with the generation of `ring`, and decrypt every generation from `oldest` up to it.
    pub fn new(ring: &Ring, oldest: Generation) -> Self {
        let previous = |ring: &Ring| ring.at(ring.generation().checked_sub(1)?);
        let generations = std::iter::successors(Some(ring.clone()), previous)
            .take_while(|ring| ring.generation() >= oldest)
            .map(|ring| (ring.generation(), GenerationKeys::of(&ring)))
            .collect();
        let state = KeyState { newest: ring.generation(), oldest };
        Self { state, generations, injected_bugs: PlantedBugs::default() }
    }

    #[must_use]
    pub fn with_bugs(self, injected_bugs: PlantedBugs) -> Self {
        Self { injected_bugs, ..self }
    }

    pub fn has_bug(&self, bug: PlantedBug) -> bool {
        self.injected_bugs.has(bug)
    }

    pub fn state(&self) -> KeyState {
        self.state
    }

    /// Encrypts `value` and binds it to `context`, which must say what the value is and where it belongs. `None` without encryption.
    #[expect(clippy::expect_used, clippy::missing_panics_doc, reason = "the cipher fails only beyond 64 GiB")]
    pub fn seal(&self, context: &[u8], value: &[u8]) -> Option<Sealed> {
        let keys = self.generations.get(&self.state.newest)?;
        let mut hasher = blake3::Hasher::new_keyed(&keys.nonce_key);
        let digest =
            hasher.update(&(context.len() as u64).to_be_bytes()).update(context).update(value).finalize();
        let nonce: [u8; NONCE_LEN] = std::array::from_fn(|at| digest.as_bytes()[at]);
        super::ledger::record(&keys.nonce_key, &nonce, &[context, value]);
        let mut bytes = Vec::with_capacity(value.len() + Sealed::OVERHEAD);
        bytes.extend_from_slice(&self.state.newest.to_be_bytes());
        bytes.extend_from_slice(&nonce);
        let start = bytes.len();
        bytes.extend_from_slice(value);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let mac = keys.cipher.seal_in_place_separate_tag(nonce, Aad::from(context), &mut bytes[start..]);
        bytes.extend_from_slice(mac.expect("a value of bounded size").as_ref());
        Some(Sealed(bytes.into()))
    }

    /// Decrypts and authenticates the bytes of a [`Sealed`].
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Rejection> {
        let keys = self.keys_for(Sealed::generation_in(sealed))?;
        let rest = sealed.get(size_of::<Generation>()..).and_then(<[u8]>::split_first_chunk::<NONCE_LEN>);
        let (nonce, ciphertext) = rest.ok_or(Rejection::Altered)?;
        let mut value = ciphertext.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        keys.cipher.open_in_place(nonce, Aad::from(context), &mut value).map_err(|_| Rejection::Altered)?;
        value.truncate(value.len() - MAC_LEN);
        Ok(value)
    }

    /// Authenticates `message`. `None` without encryption.
    pub fn tag(&self, message: &[u8]) -> Option<Tag> {
        let keys = self.generations.get(&self.state.newest)?;
        Some(Tag::new(self.state.newest, &blake3::keyed_hash(&keys.tag_key, message)))
    }

    pub fn verify(&self, message: &[u8], tag: Option<Tag>) -> Result<(), Rejection> {
        let generation = Tag::generation_of(tag);
        let Some(tag) = tag else { return self.accept_plaintext() };
        let expected =
            Tag::new(generation, &blake3::keyed_hash(&self.keys_for(generation)?.tag_key, message));
        verify_slices_are_equal(expected.as_bytes(), tag.as_bytes()).map_err(|_| Rejection::Altered)
    }

    /// Checks that unauthenticated values are still allowed. Fails once the cluster is fully encrypted, because a storage node could
    /// have forged them.
    pub fn accept_plaintext(&self) -> Result<(), Rejection> {
        if self.state.oldest == PLAINTEXT || self.has_bug(PlantedBug::PlaintextAccepted) {
            Ok(())
        } else {
            Err(Rejection::Unauthenticated)
        }
    }

    fn keys_for(&self, generation: Generation) -> Result<&GenerationKeys, Rejection> {
        self.generations.get(&generation).ok_or(match generation {
            PLAINTEXT => Rejection::Altered,
            _ if generation > self.state.newest => Rejection::UnknownGeneration(generation),
            _ => Rejection::Retired(generation),
        })
    }
}
