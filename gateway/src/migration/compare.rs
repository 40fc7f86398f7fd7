//! Compares a version in the origin with its local copy: metadata, tags, lock and ACL, and on request the content.
//!
//! Both sides are read anew. Nothing that the fill concluded is taken as evidence that something arrived.

use super::probe::ACL_DENIED;
use crate::access::{ACL, acl_of};
use crate::authorize::tags_of;
use crate::domain::{Bucket, Content, DomainError, Gateway, Origin, TAGS, VersionEntry};
use crate::s3::headers::DEFAULT_TYPE;
use crate::s3_client::SOURCE;
use futures::TryStreamExt as _;
use hayloft_common::schema::setting::AccessList;
use hayloft_common::schema::{Headers, Lock};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;

pub(super) const CONTENTS_DIFFER: &str = "the contents differ";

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
    /// A client has overwritten, changed or deleted it here.
    ChangedHere,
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

/// The headers that clients get back with an object.
fn metadata(headers: &Headers) -> BTreeSet<(&str, &str)> {
    let pairs = headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let is_internal = |name: &str| name.contains(':') || name.starts_with("hayloft");
    let is_apart = |name: &str| [TAGS, ACL, SOURCE].contains(&name) || name.starts_with("x-amz-object-lock-");
    pairs
        .filter(|pair| !is_internal(pair.0) && !is_apart(pair.0) && *pair != ("content-type", DEFAULT_TYPE))
        .collect()
}

fn tags(headers: &Headers) -> BTreeSet<(String, String)> {
    tags_of(headers).into_iter().collect()
}

/// What differs. A lock here may be stronger, because the bucket's default retention applies to imported versions.
fn differences(ours: &Headers, theirs: &Headers, now_ms: u64) -> Vec<String> {
    let (here, there) = (metadata(ours), metadata(theirs));
    let names: BTreeSet<&str> = here.symmetric_difference(&there).map(|(name, _)| *name).collect();
    let mut found: Vec<String> = names.into_iter().map(|name| format!("the header {name} differs")).collect();
    if tags(ours) != tags(theirs) {
        found.push("the tags differ".into());
    }
    let (here, there) = (Lock::of(ours), Lock::of(theirs));
    if !there.allows_retention(here.retention, now_ms, false) {
        found.push("its retention here is missing, shorter or of another mode".into());
    }
    if there.legal_hold == Some(true) && here.legal_hold != Some(true) {
        found.push("its legal hold is missing here".into());
    }
    let (here, there) = (acl_of(ours), acl_of(theirs));
    if here != there {
        found.push(format!("its ACL is {here} here and {there} there"));
    }
    found
}

async fn digest(mut content: Content) -> Result<[u8; 32], DomainError> {
    let mut hash = Sha256::new();
    while let Some(piece) = content.try_next().await? {
        hash.update(&piece);
    }
    Ok(hash.finalize().into())
}

impl Comparer<'_> {
    /// The stored headers of a local version. `None`: it was deleted after it was listed.
    async fn local_headers(&self, entry: &VersionEntry) -> Result<Option<Headers>, DomainError> {
        match self.gateway.objects.head_version(self.bucket, &entry.key, Some(entry.name), None).await {
            Ok(head) => Ok((head.version.id == entry.version.id).then(|| head.headers().to_vec())),
            Err(DomainError::NoSuchVersion { .. } | DomainError::DeleteMarker { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a local version was copied from this origin, and not written by a client.
    pub(super) async fn is_imported(&self, entry: &VersionEntry) -> Result<bool, DomainError> {
        Ok(self.local_headers(entry).await?.is_some_and(|headers| self.origin.mark_in(&headers).is_some()))
    }

    /// Whether a client wrote `ours` after the origin's version.
    pub(super) fn is_later(&self, ours: &VersionEntry, their_date_ms: u64) -> bool {
        !self.gateway.overlay.is_later_there(their_date_ms, ours.version.modified_ms)
    }

    /// Compares a version there with a local one that has the same size and ETag.
    pub(super) async fn compare(
        &self,
        ours: &VersionEntry,
        version: Option<&str>,
    ) -> Result<Verdict, DomainError> {
        if self.depth == Depth::Listings {
            return Ok(Verdict::Same);
        }
        let (key, remote) = (&ours.key, &self.origin.remote);
        let Some(here) = self.local_headers(ours).await? else { return Ok(Verdict::ChangedHere) };
        let Some(about) = remote.head(key, version).await? else {
            return Ok(Verdict::Different("the old store lists it, but says that it does not exist".into()));
        };
        let mut there = about.head.headers().to_vec();
        if about.has_tags {
            there.extend(remote.tags(key, version).await?.map(|tags| (TAGS.to_owned(), tags)));
        }
        let acl = remote.acl(key, version).await?;
        let mut found = Vec::new();
        if let Some(acl) = &acl {
            there.extend((acl.list != AccessList::PRIVATE).then(|| (ACL.to_owned(), acl.list.to_string())));
            found.extend(
                acl.untranslated.iter().map(|grant| format!("the ACL grant {grant} has no counterpart here")),
            );
        } else {
            self.warnings.lock().insert(ACL_DENIED.to_owned());
        }
        let changed_here = match self.origin.mark_in(&here) {
            // If the origin still has what arrived, any difference was made here afterwards.
            Some(mark) => mark == self.origin.mark(&there),
            None => self.is_later(ours, about.head.version.modified_ms),
        };
        if acl.is_none() {
            there.extend(here.iter().find(|(name, _)| name == ACL).cloned());
        }
        let attributes = differences(&here, &there, self.now_ms);
        let verdict = if attributes.is_empty() { Verdict::Same } else { Verdict::ChangedHere };
        if !changed_here {
            found.extend(attributes);
        }
        if self.depth == Depth::Contents && !self.has_same_content(ours, version).await? {
            found.push(CONTENTS_DIFFER.into());
        }
        Ok(if found.is_empty() { verdict } else { Verdict::Different(found.join(", ")) })
    }

    /// True also if the local version has been replaced since it was listed.
    async fn has_same_content(
        &self,
        ours: &VersionEntry,
        version: Option<&str>,
    ) -> Result<bool, DomainError> {
        let here = match self.gateway.objects.open_version(self.bucket, &ours.key, ours.name, None).await {
            Ok(here) if here.head.version.id == ours.version.id => here,
            Ok(_) | Err(DomainError::NoSuchVersion { .. } | DomainError::DeleteMarker { .. }) => {
                return Ok(true);
            }
            Err(error) => return Err(error),
        };
        let Some(there) = self.origin.remote.open(&ours.key, version, None).await? else { return Ok(false) };
        let (here, there) = tokio::try_join!(digest(here.read(0..u64::MAX)), digest(there.body))?;
        Ok(here == there)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> Headers {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn every_lost_attribute_is_a_difference() {
        let all = headers(&[
            ("content-type", "text/plain"),
            ("x-amz-meta-a", "1"),
            (TAGS, "a=1&b=2"),
            (ACL, "public-read"),
            ("x-amz-object-lock-legal-hold", "ON"),
        ]);
        assert!(differences(&all, &all, 0).is_empty());
        for lost in 0..all.len() {
            let mut ours = all.clone();
            ours.remove(lost);
            assert_eq!(differences(&ours, &all, 0).len(), 1, "{:?}", all[lost]);
        }
        assert!(differences(&headers(&[(TAGS, "b=2&a=1")]), &headers(&[(TAGS, "a=1&b=2")]), 0).is_empty());
    }

    #[test]
    fn a_retention_may_be_longer_here_but_not_shorter() {
        let until = |date| {
            headers(&[
                ("x-amz-object-lock-mode", "COMPLIANCE"),
                ("x-amz-object-lock-retain-until-date", date),
            ])
        };
        let (short, long) = (until("2030-01-01T00:00:00.000Z"), until("2040-01-01T00:00:00.000Z"));
        assert!(
            differences(&long, &short, 0).is_empty() && differences(&long, &Headers::new(), 0).is_empty()
        );
        assert!(
            !differences(&short, &long, 0).is_empty() && !differences(&Headers::new(), &short, 0).is_empty()
        );
        assert!(differences(&Headers::new(), &short, u64::MAX).is_empty(), "it has expired");
    }
}
