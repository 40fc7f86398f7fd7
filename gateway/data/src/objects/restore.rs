//! Point-in-time restore: returning objects to the state that they had at a given time.
//!
//! Each object is restored as a new version that refers to the same blocks, and keeps its encryption mode and class. Data is
//! transferred only where a copy would need that ([`super::copy`]). No existing version changes, so a restore can itself be undone.

use super::Objects;
use super::types::{
    CopyObject, ListVersions, Listed, ObjectHead, RequestedEncryption, Restore, Restored, VersionEntry,
    VersionName, VersionStart,
};
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use crate::limits::FAN_OUT;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::boxed;
use hayloft_common::id::VersionId;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::{Lock, ObjectMetadata, Quotas};
use std::sync::Arc;

/// A key's latest version, and the version that was the latest at the requested time.
pub(super) struct KeyVersions {
    pub(super) key: String,
    latest: VersionEntry,
    pub(super) historical: Option<VersionEntry>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Revert(VersionName),
    /// The current version has the same bytes, but may have other metadata, tags or ACL. Listings do not show these.
    RevertIfMetadataDiffers(VersionName),
    Remove(VersionId),
}

/// What a restore did to an object, or would do.
enum Outcome {
    Restored,
    Removed,
    Unchanged,
}

/// The metadata to restore. Excludes Object Lock settings, which apply only to the version on which they were set.
fn restorable(head: &ObjectHead) -> ObjectMetadata {
    let mut metadata = head.metadata().clone();
    metadata.set_lock(Lock::default());
    metadata.clear_provenance();
    metadata
}

impl KeyVersions {
    /// Consumes the next entry of a version listing, which has each key's versions newest first. When the entry starts
    /// a new key, returns the previous key, which is then complete.
    fn observe(pending: &mut Option<Self>, entry: VersionEntry, at_ms: u64) -> Option<Self> {
        let existed = entry.version.modified_ms <= at_ms;
        match pending {
            Some(pending) if pending.key == entry.key => {
                if existed && pending.historical.is_none() {
                    pending.historical = Some(entry);
                }
                None
            }
            _ => {
                let (key, historical) = (entry.key.clone(), existed.then(|| entry.clone()));
                pending.replace(Self { key, latest: entry, historical })
            }
        }
    }

    /// What a restore has to do to this key. With `exact`, an object that did not exist at the requested time is
    /// deleted.
    fn change(&self, exact: bool) -> Option<Change> {
        let historical = self.historical.as_ref().filter(|historical| !historical.version.is_marker());
        match historical {
            Some(historical) => {
                let (old, new) = (&historical.version, &self.latest.version);
                if (&old.etag, old.size) != (&new.etag, new.size) {
                    return Some(Change::Revert(historical.name));
                }
                (historical.name != self.latest.name)
                    .then_some(Change::RevertIfMetadataDiffers(historical.name))
            }
            None => {
                (exact && !self.latest.version.is_marker()).then_some(Change::Remove(self.latest.version.id))
            }
        }
    }
}

impl Objects {
    /// Restores one batch of the objects under a prefix, from a listing of 1,000 versions or more, and returns where to
    /// continue.
    #[boxed]
    pub async fn restore(&self, bucket: &Arc<Bucket>, restore: &Restore) -> DomainResult<Restored> {
        if self.control.versioning_mode(bucket.id()).await? != VersioningMode::Enabled {
            let reason =
                "The bucket cannot be restored to an earlier time, because its versioning is not enabled.";
            return Err(DomainError::BucketState { reason });
        }
        let start = restore.after.clone().map_or(VersionStart::Beginning, VersionStart::AfterKey);
        let (keys, next) = self.keys_at(bucket, &restore.prefix, start, restore.at_ms).await?;
        let mut restored = Restored { next, ..Restored::default() };
        // Quotas do not apply: a restore stores no new blocks, and an attacker must not be able to prevent it by filling the bucket.
        let mut unlimited = Bucket::clone(bucket);
        unlimited.row.quotas.value = Quotas::default();
        let bucket = &Arc::new(unlimited);
        let mut changes = Vec::new();
        for key in keys {
            let Some(change) = key.change(restore.exact) else {
                let latest = &key.latest.version;
                restored.still_deleted_ms.extend(latest.is_marker().then_some(latest.modified_ms));
                continue;
            };
            changes.push(self.restore_key(bucket, key, change, restore.dry_run));
        }
        let mut changes = stream::iter(changes).buffer_unordered(FAN_OUT);
        while let Some(outcome) = changes.try_next().await? {
            match outcome {
                Outcome::Restored => restored.objects += 1,
                Outcome::Removed => restored.removed += 1,
                Outcome::Unchanged => {}
            }
        }
        Ok(restored)
    }

    /// Reads a batch of keys, each with its latest version and its version at `at_ms`. Also returns the key to continue after, if there
    /// are more.
    pub(super) async fn keys_at(
        &self,
        bucket: &Bucket,
        prefix: &str,
        mut start: VersionStart,
        at_ms: u64,
    ) -> DomainResult<(Vec<KeyVersions>, Option<String>)> {
        let (mut keys, mut pending) = (Vec::new(), None);
        loop {
            let list = ListVersions { prefix: prefix.to_owned(), start, delimiter: None, max: MAX_LIST_PAGE };
            let page = self.list_versions(bucket, list).await?;
            let mut last = None;
            for listed in page.entries {
                if let Listed::Entry(entry) = listed {
                    last = Some((entry.key.clone(), entry.name));
                    keys.extend(KeyVersions::observe(&mut pending, entry, at_ms));
                }
            }
            match last.filter(|_| page.next.is_some()) {
                None => {
                    keys.extend(pending);
                    return Ok((keys, None));
                }
                // The last key may continue on the next page, so it is left for the next batch to read from its start.
                Some(_) if !keys.is_empty() => {
                    let last = keys.last().map(|key: &KeyVersions| key.key.clone());
                    return Ok((keys, last));
                }
                Some((key, name)) => start = VersionStart::After(key, name),
            }
        }
    }

    async fn restore_key(
        &self,
        bucket: &Arc<Bucket>,
        KeyVersions { key, latest, .. }: KeyVersions,
        change: Change,
        dry_run: bool,
    ) -> DomainResult<Outcome> {
        let name = match change {
            Change::Remove(_) if dry_run => return Ok(Outcome::Removed),
            Change::Remove(version) => {
                let versioning = self.control.versioning_mode(bucket.id()).await?;
                let deleted = self.add_delete_marker(bucket, &key, None, versioning, Some(version)).await?;
                // No marker is written if the object was replaced or deleted after it was listed.
                return Ok(if deleted.marker.is_some() { Outcome::Removed } else { Outcome::Unchanged });
            }
            Change::Revert(_) if dry_run => return Ok(Outcome::Restored),
            Change::Revert(name) | Change::RevertIfMetadataDiffers(name) => name,
        };
        let Some(source) = self.listed_version(bucket, &key, name).await? else {
            return Ok(Outcome::Unchanged);
        };
        let metadata = restorable(&source);
        if matches!(change, Change::RevertIfMetadataDiffers(_))
            && let Some(current) = self.listed_version(bucket, &key, latest.name).await?
            && metadata.is_equivalent(&restorable(&current))
        {
            return Ok(Outcome::Unchanged);
        }
        if !dry_run {
            let (bucket, encryption) = (bucket.clone(), RequestedEncryption::default());
            let copy =
                CopyObject { bucket, key, metadata: Some(metadata), checksum: None, encryption, class: None };
            self.copy_as_stored(&source, copy).await?;
        }
        Ok(Outcome::Restored)
    }

    /// Reads a version that appeared in the listing. Returns `None` if it has since been deleted permanently.
    async fn listed_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
    ) -> DomainResult<Option<ObjectHead>> {
        match self.head_version(bucket, key, Some(name), None).await {
            Err(DomainError::NoSuchVersion { .. }) => Ok(None),
            head => head.map(Some),
        }
    }
}
