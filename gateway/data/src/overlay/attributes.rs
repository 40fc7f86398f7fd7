//! Builds the attributes of a version that is imported from a migration origin: its metadata, tags, ACL and Object Lock settings.
//! An *import mark* also records the origin and a digest of the metadata that the version had there.

use super::remote::{RemoteHead, unexpected};
use super::{Origin, Overlay};
use crate::control::types::Bucket;
use crate::error::DomainError;
use hayloft_common::schema::setting::{AccessList, ObjectLock};
use hayloft_common::schema::{ImportMark, Lock, ObjectMetadata};

impl Origin {
    /// The mark for a version that has this metadata in the origin.
    pub fn mark(&self, metadata: &ObjectMetadata) -> ImportMark {
        ImportMark { origin: self.id.clone(), digest: metadata.digest() }
    }

    /// A local version's mark, if it was imported from this origin.
    pub fn mark_in(&self, metadata: &ObjectMetadata) -> Option<ImportMark> {
        metadata.import_mark().filter(|mark| mark.origin == self.id)
    }
}

impl Overlay {
    /// The metadata to store an imported version with.
    ///
    /// Fails if a lock would be lost. Tags that cannot be read are left out. An ACL that cannot be read, or that the bucket
    /// refuses, leaves the object private. Verifying the migration reports both cases.
    pub(super) async fn metadata_for_import(
        &self,
        bucket: &Bucket,
        origin: &Origin,
        key: &str,
        version: Option<&str>,
        remote_head: &RemoteHead,
    ) -> Result<ObjectMetadata, DomainError> {
        let tags = async {
            if remote_head.has_tags { origin.remote.readable_tags(key, version).await } else { Ok(None) }
        };
        let (tags, acl) = tokio::try_join!(tags, origin.remote.acl(key, version))?;
        let settings = self.control.settings(bucket.id()).await?;
        let mut metadata = remote_head.head.metadata().clone();
        metadata.set_tags(&tags.unwrap_or_default());
        let acl = acl.unwrap_or_default().list;
        if acl != AccessList::PRIVATE && settings.rules()?.check_acl(&acl).is_ok() {
            metadata.set_acl(&acl);
        }
        let mark = origin.mark(&metadata);
        let lock = imported_lock(metadata.lock(), settings.get::<ObjectLock>()?, self.env.wall_millis())
            .map_err(|why| {
                unexpected(format!(
                    "{key} is locked there ({why}), but this bucket has no Object Lock. Enable Object Lock on it"
                ))
            })?;
        metadata.set_lock(lock);
        metadata.set_import_mark(&mark);
        Ok(metadata)
    }
}

/// The Object Lock settings of an imported version. Without an active retention it gets the bucket's default, like any new version. If the version is
/// locked and the bucket has no Object Lock, fails with the reason for the lock.
fn imported_lock(remote: Lock, setting: Option<ObjectLock>, now_ms: u64) -> Result<Lock, String> {
    let Some(setting) = setting else {
        return remote.protection(now_ms, false).map_or(Ok(Lock::default()), Err);
    };
    let active = remote.retention.filter(|retention| retention.until_ms > now_ms);
    Ok(Lock { retention: active.or(setting.retention(now_ms)).or(remote.retention), ..remote })
}
