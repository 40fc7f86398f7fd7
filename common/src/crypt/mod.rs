//! The cryptography of stored data: the cluster's keys, and the encryption of blocks (`common/docs/encryption.md`).
//!
//! Everything here is pure; callers supply the random bytes. [`crate::sealing`] applies the keys to rows.

mod block;
mod customer;
mod keys;
pub mod ledger;
mod ring;
mod sealed;
#[cfg(test)]
mod tests;

pub use block::{BlockCipher, BlockKey, EncryptedBlock, MAX_PLAIN_BLOCK, Undecryptable, encrypted_len};
pub use customer::{CustomerKey, KeyCheck};
pub use keys::{Keys, Rejection};
pub use ring::{KeyState, MAX_GENERATION, Ring};
pub use sealed::{Generation, PLAINTEXT, Sealed, Tag};
