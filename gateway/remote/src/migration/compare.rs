//! Compares a version in the origin (the store being migrated from) with its local copy: metadata, tags, lock and ACL, and optionally the
//! content.
//!
//! Both sides are read again, rather than trusting the results of the background copy.

use super::probe::ACL_DENIED;
use crate::copier::{CONTENTS_DIFFER, are_equal, tags, user_headers};
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::setting::TagSet;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, Origin, VersionEntry};
use parking_lot::Mutex;
use std::collections::BTreeSet;

const TAGS_UNREADABLE: &str = "Some objects have tags that cannot be read, and so are neither copied nor compared: the key needs s3:GetObjectTagging and s3:GetObjectVersionTagging.";

/// How much of each version is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Only what listings show: that it exists, its size and its ETag.
    Listings,
    Attributes,
    Contents,
}

/// The result for one version in the origin.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Same,
    /// A client has overwritten, changed or deleted the local copy.
    ChangedLocally,
    Missing,
    Different(String),
}

pub(super) struct Comparer<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) bucket: &'a Bucket,
    pub(super) origin: &'a Origin,
    pub(super) depth: Depth,
    pub(super) now_ms: u64,
    pub(super) warnings: Mutex<BTreeSet<String>>,
}

/// Lists the differences. The local lock may be stronger, because the bucket's default retention applies to imported versions.
fn differences(ours: &ObjectMetadata, theirs: &ObjectMetadata, now_ms: u64) -> Vec<String> {
    let (local, remote) = (user_headers(ours), user_headers(theirs));
    let names: BTreeSet<&str> = local.symmetric_difference(&remote).map(|(name, _)| *name).collect();
    let mut mismatches: Vec<String> =
        names.into_iter().map(|name| format!("the header {name} differs")).collect();
    if tags(ours) != tags(theirs) {
        mismatches.push("the tags differ".into());
    }
    let (local, remote) = (ours.lock(), theirs.lock());
    if !remote.allows_retention(local.retention, now_ms, false) {
        mismatches.push("its retention here is missing, shorter or of another mode".into());
    }
    if remote.legal_hold == Some(true) && local.legal_hold != Some(true) {
        mismatches.push("its legal hold is missing here".into());
    }
    let (local, remote) = (ours.acl(), theirs.acl());
    if local != remote {
        mismatches.push(format!("its ACL is {local} here and {remote} there"));
    }
    mismatches
}

impl Comparer<'_> {
    /// The metadata of a local version. `None`: it was deleted after it was listed.
    async fn local_metadata(&self, entry: &VersionEntry) -> Result<Option<ObjectMetadata>, DomainError> {
        match self.gateway.objects.head_version(self.bucket, &entry.key, Some(entry.name), None).await {
            Ok(head) => Ok((head.version.id == entry.version.id).then(|| head.metadata().clone())),
            Err(DomainError::NoSuchVersion { .. } | DomainError::DeleteMarker { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a local version was copied from this origin, and not written by a client.
    pub(super) async fn is_imported(&self, entry: &VersionEntry) -> Result<bool, DomainError> {
        Ok(self.local_metadata(entry).await?.is_some_and(|local| self.origin.mark_in(&local).is_some()))
    }

    /// Whether a client wrote `ours` after the origin's version.
    pub(super) fn is_later(&self, ours: &VersionEntry, remote_date_ms: u64) -> bool {
        !self.gateway.overlay.is_newer_in_origin(remote_date_ms, ours.version.modified_ms)
    }

    /// Compares a version in the origin with a local one that has the same size and ETag.
    pub(super) async fn compare(
        &self,
        ours: &VersionEntry,
        version: Option<&str>,
    ) -> Result<Verdict, DomainError> {
        if self.depth == Depth::Listings {
            return Ok(Verdict::Same);
        }
        let (key, store) = (&ours.key, &self.origin.remote);
        let Some(local) = self.local_metadata(ours).await? else { return Ok(Verdict::ChangedLocally) };
        let Some(remote_head) = store.head(key, version).await? else {
            return Ok(Verdict::Different("the old store lists it, but says that it does not exist".into()));
        };
        let mut remote = remote_head.head.metadata().clone();
        let tags = if remote_head.has_tags {
            store.readable_tags(key, version).await?
        } else {
            Some(TagSet::default())
        };
        if let Some(tags) = &tags {
            remote.set_tags(tags);
        }
        let acl = store.acl(key, version).await?;
        let mut mismatches = Vec::new();
        if let Some(acl) = &acl {
            remote.set_acl(&acl.list);
            mismatches.extend(
                acl.untranslated.iter().map(|grant| format!("the ACL grant {grant} has no counterpart here")),
            );
        } else {
            self.warnings.lock().insert(ACL_DENIED.to_owned());
        }
        let changed_locally = match self.origin.mark_in(&local) {
            // The import mark records the origin's attributes at import time. If they are unchanged, any difference is a local change.
            Some(mark) => mark == self.origin.mark(&remote),
            None => self.is_later(ours, remote_head.head.version.modified_ms),
        };
        if tags.is_none() {
            remote.set_tags(&local.tags());
            self.warnings.lock().insert(TAGS_UNREADABLE.to_owned());
        }
        if acl.is_none() {
            remote.set_acl(&local.acl());
        }
        let attributes = differences(&local, &remote, self.now_ms);
        let verdict = if attributes.is_empty() { Verdict::Same } else { Verdict::ChangedLocally };
        if !changed_locally {
            mismatches.extend(attributes);
        }
        if self.depth == Depth::Contents && !self.has_same_content(ours, version).await? {
            mismatches.push(CONTENTS_DIFFER.into());
        }
        Ok(if mismatches.is_empty() { verdict } else { Verdict::Different(mismatches.join(", ")) })
    }

    /// Compares the local and remote bytes. Also returns true if the local version has been replaced since it was listed.
    async fn has_same_content(
        &self,
        ours: &VersionEntry,
        version: Option<&str>,
    ) -> Result<bool, DomainError> {
        let local = match self.gateway.objects.open_version(self.bucket, &ours.key, ours.name, None).await {
            Ok(local) if local.head.version.id == ours.version.id => local,
            Ok(_) | Err(DomainError::NoSuchVersion { .. } | DomainError::DeleteMarker { .. }) => {
                return Ok(true);
            }
            Err(error) => return Err(error),
        };
        let Some(remote) = self.origin.remote.open(&ours.key, version, None).await? else { return Ok(false) };
        are_equal(local.read(0..u64::MAX), remote.body).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::setting::{AccessList, CannedAcl};
    use hayloft_common::schema::{Lock, Retention, RetentionMode};

    fn tagged(tags: &str) -> ObjectMetadata {
        let mut metadata = ObjectMetadata::default();
        metadata.set_tags(&TagSet::from_header(tags).unwrap());
        metadata
    }

    #[test]
    fn every_lost_attribute_is_a_difference() {
        let mut all = tagged("a=1&b=2");
        all.set_header("content-type", Some("text/plain".into()));
        all.set_header("x-amz-meta-a", Some("1".into()));
        all.set_acl(&AccessList::Canned(CannedAcl::PublicRead));
        all.set_lock(Lock { retention: None, legal_hold: Some(true) });
        assert!(differences(&all, &all, 0).is_empty());
        let losses: [fn(&mut ObjectMetadata); 5] = [
            |ours| ours.set_header("content-type", None),
            |ours| ours.set_header("x-amz-meta-a", None),
            |ours| ours.set_tags(&TagSet::default()),
            |ours| ours.set_acl(&AccessList::PRIVATE),
            |ours| ours.set_lock(Lock::default()),
        ];
        for lose in losses {
            let mut ours = all.clone();
            lose(&mut ours);
            assert_eq!(differences(&ours, &all, 0).len(), 1, "{ours:?}");
        }
        assert!(differences(&tagged("b=2&a=1"), &tagged("a=1&b=2"), 0).is_empty());
    }

    #[test]
    fn a_retention_may_be_longer_here_but_not_shorter() {
        let until = |until_ms| {
            let mut metadata = ObjectMetadata::default();
            let retention = Some(Retention { mode: RetentionMode::Compliance, until_ms });
            metadata.set_lock(Lock { retention, legal_hold: None });
            metadata
        };
        let (short, long) = (until(1_900_000_000_000), until(2_200_000_000_000));
        assert!(
            differences(&long, &short, 0).is_empty()
                && differences(&long, ObjectMetadata::EMPTY, 0).is_empty()
        );
        assert!(
            !differences(&short, &long, 0).is_empty()
                && !differences(ObjectMetadata::EMPTY, &short, 0).is_empty()
        );
        assert!(differences(ObjectMetadata::EMPTY, &short, u64::MAX).is_empty(), "the lock has expired");
    }
}
