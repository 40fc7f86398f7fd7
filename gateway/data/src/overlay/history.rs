//! Imports all versions of a key from a migration origin into a versioned bucket. They are ordered as older than any version
//! written locally.
//!
//! Versions are imported newest first, and each gets a *position* (sort timestamp) from its date and from the newer versions. Two gateways
//! that import the same key therefore choose the same positions, and the second finds them taken.

use super::fetch::{body_of, outcome};
use super::local::versions_of;
use super::remote::{Download, RemoteBucket, RemoteVersion, Tokens, VersionMarker, unexpected};
use super::{Fetched, Origin, Overlay};
use crate::blocks::body::BodyChecks;
use crate::control::types::Bucket;
use crate::error::DomainResult;
use crate::objects::created_at;
use crate::objects::import::{ImportGuard, Noncurrent};
use crate::objects::types::{PutObject, VersionEntry};
use async_trait::async_trait;
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::limits::{MAX_LIST_PAGE, MAX_PUT_SIZE};
use hayloft_common::schema::ObjectVersion;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The versions and delete markers of one key in another store, newest first.
pub type History = Vec<RemoteVersion>;

/// Where a listing of histories continues.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HistoryCursor {
    marker: VersionMarker,
    /// A key to skip on the next page, because its full history was already returned.
    done: Option<String>,
}

/// Lists a page of keys with their complete version histories. Also returns the continuation cursor.
#[boxed]
pub async fn histories(
    remote: &dyn RemoteBucket,
    cursor: Option<HistoryCursor>,
) -> DomainResult<(BTreeMap<String, History>, Option<HistoryCursor>)> {
    let (marker, mut done) = cursor.map_or((None, None), |cursor| (Some(cursor.marker), cursor.done));
    let (mut page, next) = remote.versions("", marker.as_ref(), MAX_LIST_PAGE).await?;
    page.retain(|version| Some(&version.key) != done.as_ref());
    let split_key = page.last().filter(|_| next.is_some()).map(|version| version.key.clone());
    let mut found: BTreeMap<String, History> = BTreeMap::new();
    for version in page {
        found.entry(version.key.clone()).or_default().push(version);
    }
    if let Some(key) = split_key {
        let full_history = listed_history(remote, &key).await?;
        if full_history.is_empty() {
            return Err(unexpected(format!("it lists versions of {key}, but none when asked for that key")));
        }
        found.insert(key.clone(), full_history);
        done = Some(key);
    }
    Ok((found, next.map(|marker| HistoryCursor { marker, done })))
}

async fn listed_history(remote: &dyn RemoteBucket, key: &str) -> DomainResult<History> {
    let (mut history, mut start, mut markers) = (History::new(), None, Tokens::default());
    loop {
        let (page, next) = remote.versions(key, start.as_ref(), MAX_LIST_PAGE).await?;
        let is_past = page.last().is_some_and(|last| last.key != key);
        history.extend(page.into_iter().filter(|version| version.key == key));
        match next {
            Some(marker) if history.is_empty() || !is_past => start = Some(markers.follow(marker)?),
            _ => return Ok(history),
        }
    }
}

/// The history of one key, whether or not the store keeps versions.
#[boxed]
pub async fn history_of(remote: &dyn RemoteBucket, key: &str) -> DomainResult<History> {
    if remote.has_versioning().await? {
        return listed_history(remote, key).await;
    }
    Ok(remote
        .head(key, None)
        .await?
        .map_or_default(|remote_head| sole_version(key, remote_head.head.version)))
}

/// The history of an object in a store without versioning.
pub fn sole_version(key: &str, version: ObjectVersion) -> History {
    vec![RemoteVersion { key: key.to_owned(), id: None, is_latest: true, version }]
}

/// The local copy of each remote version, if any. Dates may be truncated or rounded to the second.
fn copies<'a>(history: &[RemoteVersion], local: &'a [VersionEntry]) -> Vec<Option<&'a VersionEntry>> {
    let mut unmatched: Vec<&VersionEntry> = local.iter().rev().collect();
    let copy_of = |remote_version: &RemoteVersion| {
        let ObjectVersion { etag, size, modified_ms, .. } = &remote_version.version;
        let is_copy = |local_entry: &&VersionEntry| {
            (&local_entry.version.etag, local_entry.version.size) == (etag, *size)
                && (local_entry.version.modified_ms / 1000).abs_diff(modified_ms / 1000) <= 1
        };
        unmatched.iter().rposition(is_copy).map(|index| unmatched.remove(index))
    };
    history.iter().map(copy_of).collect()
}

/// Whether a version is small enough to import as a noncurrent version. Only a current object can be imported in parts.
pub fn fits_as_noncurrent(version: &ObjectVersion) -> bool {
    version.size <= MAX_PUT_SIZE
}

/// Whether every remote version has a copy among `local`.
pub fn is_complete(history: &[RemoteVersion], local: &[VersionEntry]) -> bool {
    copies(history, local).iter().all(Option::is_some)
}

/// The versions without a local copy, each with its import position. All positions are below `ceiling`, whatever the versions' dates.
fn plan<'a>(
    history: &'a [RemoteVersion],
    local: &[VersionEntry],
    ceiling: u64,
) -> Vec<(&'a RemoteVersion, u64)> {
    let copies = copies(history, local);
    let position_of = |entry: &VersionEntry| created_at(&entry.version).micros;
    let copied: BTreeSet<_> = copies.iter().flatten().map(|copy| copy.version.id).collect();
    let local_writes = local.iter().filter(|entry| !copied.contains(&entry.version.id));
    let mut upper_bound = local_writes.map(position_of).fold(ceiling, u64::min);
    let mut missing = Vec::new();
    for (remote_version, copy) in history.iter().zip(copies) {
        if let Some(copy) = copy {
            upper_bound = upper_bound.min(position_of(copy));
        } else {
            upper_bound =
                remote_version.version.modified_ms.saturating_mul(1000).min(upper_bound.saturating_sub(1));
            missing.push((remote_version, upper_bound));
        }
    }
    missing
}

/// Refuses an import once the key has a whiteout: a record that one of its versions was permanently deleted locally.
struct NoWhiteout<'a> {
    overlay: &'a Overlay,
    bucket: BucketId,
    key: &'a str,
}

#[async_trait]
impl ImportGuard for NoWhiteout<'_> {
    async fn allows(&self) -> DomainResult<bool> {
        Ok(!self.overlay.whiteouts.contains(self.bucket, self.key).await?)
    }
}

impl Overlay {
    /// Imports the versions of a key that have no local copy, and reports each one's size to `stored`. Stops at the first that fails,
    /// with `Conflict` or `NotFound`; `Shadowed` means that nothing is left to do.
    #[boxed]
    pub async fn import_history(
        &self,
        bucket: &Arc<Bucket>,
        origin: &Origin,
        key: &str,
        mut history: History,
        stored: &(dyn Fn(u64) + Sync),
    ) -> DomainResult<Fetched> {
        let guard = NoWhiteout { overlay: self, bucket: bucket.id(), key };
        if !guard.allows().await? {
            return Ok(Fetched::Shadowed);
        }
        let has_object = history.first().is_some_and(|first| first.is_latest && !first.version.is_marker());
        if has_object {
            // Import the current object first, because importing an older delete marker would shadow the key.
            match self.fetch(bucket, origin, key).await? {
                Fetched::Stored(size) => stored(size),
                Fetched::Shadowed => {}
                failed => return Ok(failed),
            }
        }
        let local = versions_of(&self.objects, bucket, BTreeSet::from([key.to_owned()])).await?;
        let local = local.get(key).map_or(&[][..], Vec::as_slice);
        if has_object && !is_complete(&history[..1], local) {
            // Some stores report a different date or ETag in listings than in GET and HEAD. The current object was stored with the GET values.
            let Some(remote_head) = origin.remote.head(key, history[0].id.as_deref()).await? else {
                return Ok(Fetched::NotFound);
            };
            history[0].version = remote_head.head.version;
        }
        for (remote_version, position) in plan(&history, local, origin.since) {
            let at = Noncurrent { position, modified_ms: remote_version.version.modified_ms, guard: &guard };
            if fits_as_noncurrent(&remote_version.version) {
                match self.import_version(bucket, origin, remote_version, at).await? {
                    Fetched::Stored(size) => stored(size),
                    // Another gateway is importing this key too, so the plan is out of date.
                    Fetched::Shadowed if guard.allows().await? => return Ok(Fetched::Conflict),
                    result => return Ok(result),
                }
            }
        }
        Ok(Fetched::Shadowed)
    }

    async fn import_version(
        &self,
        bucket: &Arc<Bucket>,
        origin: &Origin,
        remote_version: &RemoteVersion,
        at: Noncurrent<'_>,
    ) -> DomainResult<Fetched> {
        let RemoteVersion { key, id, version, .. } = remote_version;
        if version.is_marker() {
            return outcome(self.objects.import_marker(bucket, key, at).await, 0);
        }
        let Some(Download { remote_head, body, .. }) = origin.remote.open(key, id.as_deref(), None).await?
        else {
            return Ok(Fetched::NotFound);
        };
        if id.is_none() && remote_head.head.version.etag != version.etag {
            // The object was overwritten in the origin after it was listed.
            return Ok(Fetched::Conflict);
        }
        let metadata = self.metadata_for_import(bucket, origin, key, id.as_deref(), &remote_head).await?;
        let checks = BodyChecks { length: Some(version.size), md5: remote_head.md5, ..BodyChecks::default() };
        let put = PutObject { bucket: bucket.clone(), key: key.clone(), metadata, checks, class: None };
        let stored = self.objects.import_noncurrent(put, version.etag.clone(), at, body_of(body)).await;
        outcome(stored, version.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::row::empty_version;
    use crate::objects::types::VersionName;
    use hayloft_common::id::VersionId;
    use hayloft_common::stamp::Stamp;

    fn version(etag: &str, modified_ms: u64, position: u64) -> ObjectVersion {
        let id = VersionId::versioned(Stamp { micros: position, writer: 0 });
        ObjectVersion { modified_ms, etag: etag.to_owned(), ..empty_version(id) }
    }

    fn entry(version: ObjectVersion) -> VersionEntry {
        let name = VersionName::of(version.id);
        VersionEntry { key: "k".into(), name, is_latest: false, stamp: Stamp::ZERO, version }
    }

    #[test]
    fn an_interrupted_import_continues_at_the_same_positions() {
        let dates = [("future", 9000), ("twin", 7000), ("twin", 7000), ("old", 3000)];
        let history: History =
            dates.iter().flat_map(|(etag, ms)| sole_version("k", version(etag, *ms, 0))).collect();
        let mut local = vec![entry(version("local write", 7500, 7_500_000))];
        let expected = [7_499_999, 7_000_000, 6_999_999, 3_000_000];
        for done in 0..=expected.len() {
            let planned = plan(&history, &local, 8_000_000);
            assert!(planned.iter().map(|(_, position)| position).eq(&expected[done..]), "{planned:?}");
            assert_eq!(is_complete(&history, &local), planned.is_empty());
            let next = planned.first().map(|(remote_version, at)| {
                version(&remote_version.version.etag, remote_version.version.modified_ms, *at)
            });
            local.extend(next.map(entry));
        }
    }
}
