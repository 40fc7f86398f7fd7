//! Server-side encryption as requests see it: the mode of an object, its customer key (SSE-C), and its concealed ETag.
//!
//! The mode is an entry in the metadata of an object or upload. A request that reads or writes the bytes of an SSE-C object must present the
//! key that matches the entry's `KeyCheck`. Nothing else needs the key. [`crate::blocks`] does the encryption itself.

use super::Objects;
use super::types::{EncryptionStatus, ObjectHead};
use crate::error::{DomainError, DomainResult};
use hayloft_common::crypt::{CustomerKey, KeyCheck};
use hayloft_common::hash::Hash;
use hayloft_common::schema::{Encryption, ObjectData, ObjectMetadata, ObjectVersion};

/// A customer key that is verified to match an object or upload.
#[derive(Clone)]
pub struct VerifiedKey {
    pub(crate) key: CustomerKey,
    check: KeyCheck,
}

impl VerifiedKey {
    /// Compares a request's key with the mode in `metadata`. Returns `None` if neither has a customer key.
    pub(crate) fn of(metadata: &ObjectMetadata, key: Option<&CustomerKey>) -> DomainResult<Option<Self>> {
        match (metadata.encryption(), key) {
            (Some(Encryption::Customer(check)), Some(key)) if key.matches(&check) => {
                Ok(Some(Self { key: key.clone(), check }))
            }
            (Some(Encryption::Customer(_)), Some(_)) => Err(DomainError::CustomerKeyWrong),
            (Some(Encryption::Customer(_)), None) => Err(DomainError::CustomerKeyMissing),
            (_, Some(_)) => Err(DomainError::CustomerKeyUnexpected),
            (_, None) => Ok(None),
        }
    }

    pub(super) fn conceal_md5(&self, md5: &[u8; 16]) -> [u8; 16] {
        self.key.conceal_md5(&self.check, md5)
    }

    /// Converts an object's plaintext ETag to its concealed ETag under this key.
    pub(super) fn conceal_etag(&self, etag: &str) -> String {
        map_digest(etag, |md5| self.conceal_md5(md5))
    }

    /// Reverses [`VerifiedKey::conceal_etag`].
    pub(super) fn reveal_etag(&self, etag: &str) -> String {
        map_digest(etag, |concealed| self.key.reveal_md5(&self.check, concealed))
    }
}

/// Replaces the digest in an ETag, and keeps the `-N` of a multipart object. An imported ETag of any other form is hashed, and gets such a
/// suffix so that no client mistakes the result for an MD5.
fn map_digest(etag: &str, map: impl FnOnce(&[u8; 16]) -> [u8; 16]) -> String {
    let (text, mut suffix) = etag.split_at(etag.find('-').unwrap_or(etag.len()));
    let mut digest = [0; 16];
    if hex::decode_to_slice(text, &mut digest).is_err() {
        digest.copy_from_slice(&Hash::of(etag.as_bytes()).0[..16]);
        suffix = "-1";
    }
    hex::encode(map(&digest)) + suffix
}

impl ObjectHead {
    /// Checks a request's customer key against the object, and keeps it for reading or copying the object's bytes.
    pub fn unlock(&mut self, key: Option<&CustomerKey>) -> DomainResult<()> {
        VerifiedKey::of(self.metadata(), key)?;
        self.customer_key = key.cloned();
        Ok(())
    }

    pub fn encryption(&self) -> EncryptionStatus {
        EncryptionStatus { mode: self.metadata().encryption(), is_encrypted: self.is_encrypted }
    }

    /// The object's customer key. Fails if it has one and was not unlocked.
    pub fn verified_key(&self) -> DomainResult<Option<VerifiedKey>> {
        VerifiedKey::of(self.metadata(), self.customer_key.as_ref())
    }

    /// The ETag that the object would have without a customer key.
    pub(super) fn plain_etag(&self) -> DomainResult<String> {
        let etag = &self.version.etag;
        Ok(self.verified_key()?.map_or_else(|| etag.clone(), |key| key.reveal_etag(etag)))
    }
}

impl Objects {
    /// The mode for a new object or upload with this key.
    pub fn customer_encryption(&self, key: &CustomerKey) -> DomainResult<Encryption> {
        Ok(Encryption::Customer(key.check(self.rows.env.random_bytes())))
    }

    /// Whether everything that is written now is encrypted with the cluster's keys.
    pub fn is_encrypted(&self) -> bool {
        self.rows.store.is_encrypted()
    }

    /// The status of an object or part that is written now with this metadata.
    pub fn encryption_of_new(&self, metadata: &ObjectMetadata) -> EncryptionStatus {
        let mode = metadata.encryption();
        let is_encrypted = self.is_encrypted() || matches!(mode, Some(Encryption::Customer(_)));
        EncryptionStatus { mode, is_encrypted }
    }

    /// The status of a version that was read.
    pub(super) fn encryption_of_stored(&self, version: &ObjectVersion) -> EncryptionStatus {
        let Some(detail) = &version.detail else { return EncryptionStatus::default() };
        let mut status = self.encryption_of_new(&detail.metadata);
        status.is_encrypted &= match &detail.data {
            // A decoded row does not show whether it was stored encrypted. During a conversion, report encryption only if it was requested.
            ObjectData::Inline(_) => status.mode.is_some() || !self.rows.store.accepts_plaintext(),
            data => !data.has_plain_blocks(),
        };
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concealed_etag_keeps_its_format_and_round_trips() {
        let key = CustomerKey::new([1; 32]);
        let key = VerifiedKey { check: key.check([2; 16]), key };
        let md5 = "0123456789abcdef0123456789abcdef";
        for etag in [md5.to_owned(), format!("{md5}-12")] {
            let concealed = key.conceal_etag(&etag);
            assert_ne!(concealed[..32], etag[..32]);
            assert_eq!(concealed[32..], etag[32..]);
            assert_eq!(key.reveal_etag(&concealed), etag);
        }
        assert!(key.reveal_etag(&key.conceal_etag("0x8D-\u{e9}")).ends_with("-1"));
    }
}
