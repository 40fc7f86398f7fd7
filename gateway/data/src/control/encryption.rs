//! Checks which server-side encryption algorithms the cluster provides, and reads a bucket's default encryption.

use super::Control;
use crate::error::DomainResult;
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{BucketEncryption, EncryptionRule, SseAlgorithm};

/// The cluster cannot provide the algorithm that a client or a bucket setting asks for.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error(
    "Server-side encryption with `{}` is not available, because this cluster is not encrypted. An operator can encrypt it with \
     `hayloft encrypt`.",
    .0.name()
)]
pub struct NotEncrypted(SseAlgorithm);

impl Control {
    /// Fails unless new objects get the protection that `algorithm` promises. Encrypted disks count as `AES256`.
    pub fn check_algorithm(&self, algorithm: SseAlgorithm) -> Result<(), NotEncrypted> {
        let is_covered_by_disks = self.disks_are_encrypted && algorithm == SseAlgorithm::Aes256;
        if is_covered_by_disks || self.rows.store.is_encrypted() {
            Ok(())
        } else {
            Err(NotEncrypted(algorithm))
        }
    }

    /// False while this gateway waits for the cluster's keys, and can serve nothing.
    pub fn has_keys(&self) -> bool {
        self.rows.store.has_keys()
    }

    /// Whether the operator has declared that all disks are encrypted.
    pub fn disks_are_encrypted(&self) -> bool {
        self.disks_are_encrypted
    }

    /// The bucket's encryption rule, from the cache if possible.
    #[boxed]
    pub async fn encryption_rule(&self, bucket: BucketId) -> DomainResult<EncryptionRule> {
        let setting = self.settings(bucket).await?.get::<BucketEncryption>()?;
        Ok(setting.map_or_default(BucketEncryption::into_rule))
    }

    /// Fails if the cluster cannot provide the setting's default.
    pub fn check_default_encryption(&self, setting: &BucketEncryption) -> Result<(), NotEncrypted> {
        let mut algorithms = setting.rules.iter().filter_map(EncryptionRule::algorithm);
        algorithms.try_for_each(|algorithm| self.check_algorithm(algorithm))
    }
}
