//! Finds the local versions of keys that another S3 store has listed, so that the two buckets can be compared.

use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::objects::Objects;
use crate::objects::types::{ListVersions, Listed, VersionEntry, VersionStart};
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use std::collections::{BTreeMap, BTreeSet};

/// A name that sorts before `key`, with hardly any possible key in between.
fn just_before(key: &str) -> String {
    let mut name = key.to_owned();
    if let Some(previous) = name.pop().and_then(|last| ('\0'..last).next_back()) {
        name.extend([previous, char::MAX]);
    }
    name
}

/// The local versions and delete markers of `keys`, newest first. Keys that have none are left out.
///
/// It scans the local listing and skips the gaps between keys, so a page of neighbouring keys costs about one request.
#[boxed]
pub async fn versions_of(
    objects: &Objects,
    bucket: &Bucket,
    keys: BTreeSet<String>,
) -> DomainResult<BTreeMap<String, Vec<VersionEntry>>> {
    let mut found: BTreeMap<String, Vec<VersionEntry>> = BTreeMap::new();
    let mut start = match keys.first().map(|key| just_before(key)) {
        None => return Ok(found),
        Some(name) if name.is_empty() => VersionStart::Beginning,
        Some(name) => VersionStart::AfterKey(name),
    };
    let prefix = keys.first().filter(|_| keys.len() == 1).cloned().unwrap_or_default();
    loop {
        let list = ListVersions { prefix: prefix.clone(), delimiter: None, start, max: MAX_LIST_PAGE };
        let page = objects.list_versions(bucket, list).await?;
        let mut end = None;
        for listed in page.entries {
            let Listed::Entry(entry) = listed else { continue };
            end = Some((entry.key.clone(), entry.name));
            if keys.contains(&entry.key) {
                found.entry(entry.key.clone()).or_default().push(entry);
            }
        }
        if page.next.is_none() {
            return Ok(found);
        }
        let (last, name) =
            end.ok_or_else(|| DomainError::Internal("a truncated listing of versions is empty".into()))?;
        start = match keys.range(last.clone()..).next() {
            None => return Ok(found),
            Some(key) if *key == last => VersionStart::After(last, name),
            Some(key) => VersionStart::AfterKey(just_before(key).max(last)),
        };
    }
}

/// The current object among the versions of a key.
pub fn current(versions: &[VersionEntry]) -> Option<&VersionEntry> {
    versions.iter().find(|entry| entry.is_latest && !entry.version.is_marker())
}
