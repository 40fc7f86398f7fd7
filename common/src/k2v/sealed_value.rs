//! The storage format of an encrypted K2V value: a magic prefix, then the ciphertext ([`Sealed`]). The prefix is needed because rows
//! store values as opaque bytes, with no field that could mark them as encrypted.

use crate::crypt::{Generation, PLAINTEXT, Sealed};
use bytes::Bytes;

/// The prefix of encrypted values. It is random, so that no plaintext value begins with it by chance.
const MARKER: [u8; 16] = *b"\xf7\x1c\x8b\x02\xd9\x64\xae\x35\x90\x4f\xe3\x7a\x16\xc8\xb1\x5d";

pub fn wrap(sealed: &Sealed) -> Bytes {
    [&MARKER[..], &sealed.0].concat().into()
}

/// The bytes of the [`Sealed`] value, or `None` for plaintext.
pub fn unwrap(stored: &[u8]) -> Option<&[u8]> {
    // A client's plaintext may also start with the marker, so check the header too: a value stored as plaintext must be read as plaintext.
    let is_sealed =
        |bytes: &&[u8]| bytes.len() >= Sealed::OVERHEAD && Sealed::generation_in(bytes) != PLAINTEXT;
    stored.strip_prefix(&MARKER).filter(is_sealed)
}

pub fn generation(stored: &[u8]) -> Generation {
    unwrap(stored).map_or(PLAINTEXT, Sealed::generation_in)
}

/// The plaintext size, to which limits, counters and quotas refer.
pub fn plain_len(stored: &[u8]) -> usize {
    unwrap(stored).map_or(stored.len(), |sealed| sealed.len() - Sealed::OVERHEAD)
}
