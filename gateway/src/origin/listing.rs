//! Listings of other stores: loop detection, key order, and the lookup of listed keys in the local bucket.

use super::reply::{failed, name_of};
use crate::domain::{
    Bucket, DomainError, Gateway, ListVersions, Listed, ObjectEntry, VersionEntry, VersionStart,
};
use hayloft_common::limits::MAX_LIST_PAGE;
use std::collections::{BTreeMap, BTreeSet};

/// The continuation tokens of one listing, so that a store that repeats one cannot keep it running forever.
pub(super) struct Tokens<T>(BTreeSet<T>);

impl<T: Ord + Clone> Tokens<T> {
    pub(super) fn new() -> Self {
        Self(BTreeSet::new())
    }

    pub(super) fn follow(&mut self, token: T) -> Result<T, DomainError> {
        if self.0.insert(token.clone()) { Ok(token) } else { Err(repeated()) }
    }
}

pub(super) fn repeated() -> DomainError {
    failed("its listing repeats a continuation token and would never end")
}

/// Whether a page that was requested after `after` is in byte order. Keys and prefixes are separate sequences in a response.
pub(super) fn is_ordered(entries: &[Listed<ObjectEntry>], after: &str) -> bool {
    let is_key = |entry: &&Listed<ObjectEntry>| matches!(entry, Listed::Entry(_));
    // Stores differ in whether they repeat `after`, or a prefix that contains it.
    entries.iter().map(name_of).all(|name| name > after || after.starts_with(name))
        && entries.iter().filter(is_key).map(name_of).is_sorted()
        && entries.iter().filter(|entry| !is_key(entry)).map(name_of).is_sorted()
}

/// The objects of a page, without its prefixes.
pub(crate) fn objects(entries: Vec<Listed<ObjectEntry>>) -> Vec<ObjectEntry> {
    let objects = entries.into_iter().filter_map(|listed| match listed {
        Listed::Entry(entry) => Some(entry),
        Listed::Prefix(_) => None,
    });
    objects.collect()
}

/// A name that sorts before `key`, with hardly any possible key in between.
fn just_before(key: &str) -> String {
    let mut name = key.to_owned();
    if let Some(previous) = name.pop().and_then(|last| ('\0'..last).next_back()) {
        name.extend([previous, char::MAX]);
    }
    name
}

/// The local versions and delete markers of `keys`, which may come in any order. Keys that have none are left out.
///
/// It scans the local listing and skips the gaps between keys, so a page of neighbouring keys costs about one request.
pub(crate) async fn local_versions(
    gateway: &Gateway,
    bucket: &Bucket,
    keys: BTreeSet<String>,
) -> Result<BTreeMap<String, Vec<VersionEntry>>, DomainError> {
    let mut found: BTreeMap<String, Vec<VersionEntry>> = BTreeMap::new();
    let mut start = match keys.first().map(|key| just_before(key)) {
        None => return Ok(found),
        Some(name) if name.is_empty() => VersionStart::Beginning,
        Some(name) => VersionStart::AfterKey(name),
    };
    loop {
        let list = ListVersions { start, max: MAX_LIST_PAGE, ..ListVersions::default() };
        let page = gateway.objects.list_versions(bucket, list).await?;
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
pub(crate) fn current(versions: &[VersionEntry]) -> Option<&VersionEntry> {
    versions.iter().find(|entry| entry.is_latest && !entry.version.is_marker())
}
