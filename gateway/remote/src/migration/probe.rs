//! Finds out, from the bucket's settings and one sample object, what a migration will not be able to copy.

use crate::scan::Scan;
use hayloft_common::schema::setting::ObjectLock;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, ObjectPermission, RemoteBucket, VersioningMode};

/// The maximum number of listing pages read to find a sample object. Pages can be empty.
const SAMPLE_PAGES: usize = 8;

/// Returns a sentence for each finding. Fails if the bucket cannot even be listed.
pub(super) async fn warnings(
    gateway: &Gateway,
    bucket: &Bucket,
    remote: &dyn RemoteBucket,
) -> Result<Vec<String>, DomainError> {
    let sample = Scan::new(&gateway.objects, bucket, remote, 1).find(None, SAMPLE_PAGES).await?;
    let settings = gateway.control.read_settings(bucket.id()).await?;
    let (is_versioned, has_lock) =
        (settings.versioning_mode()? == VersioningMode::Enabled, settings.get::<ObjectLock>()?.is_some());
    let denies = async |permission| match &sample {
        Some(sample) => remote.denies(permission, &sample.key).await,
        None => Ok(false),
    };
    let when_denied = async |permission, text: &'static str| Ok(denies(permission).await?.then_some(text));
    let versions = async {
        if !remote.has_versioning().await? {
            return Ok(None);
        }
        if !is_versioned {
            return Ok(Some(
                "Earlier versions are not copied, because this bucket has no versioning. Enable it, then set the origin again.",
            ));
        }
        remote.versions("", None, 1).await.map(|_| None)
    };
    let locks = async {
        let remote_has_lock = remote.has_object_lock().await?;
        if remote_has_lock == Some(false) {
            return Ok(None);
        }
        if denies(ObjectPermission::Retention).await? || denies(ObjectPermission::LegalHold).await? {
            return Ok(Some(
                "Retention and legal holds, if there are any, are neither copied nor compared: the key needs s3:GetObjectRetention and s3:GetObjectLegalHold.",
            ));
        }
        let text = "Locked objects cannot be copied, because this bucket has no Object Lock. Enable it.";
        Ok((remote_has_lock == Some(true) && !has_lock).then_some(text))
    };
    let (content, versions, tags, acls, locks) = tokio::join!(
        when_denied(ObjectPermission::Content, "Objects cannot be copied: the key needs s3:GetObject."),
        versions,
        when_denied(
            ObjectPermission::Tags,
            "Tags cannot be read, so objects arrive without them: the key needs s3:GetObjectTagging."
        ),
        when_denied(ObjectPermission::Acl, ACL_DENIED),
        locks,
    );
    let findings =
        [("objects", content), ("versions", versions), ("tags", tags), ("ACLs", acls), ("locks", locks)];
    let sentence = |(what, found): (&str, Result<Option<&str>, DomainError>)| match found {
        Ok(text) => text.map(str::to_owned),
        Err(error) => Some(format!("It is unknown whether {what} can be copied: {error}.")),
    };
    Ok(findings.into_iter().filter_map(sentence).collect())
}

pub(super) const ACL_DENIED: &str = "Object ACLs, if there are any, are neither copied nor compared, so objects arrive private: the store has ACLs disabled, or the key needs s3:GetObjectAcl.";
