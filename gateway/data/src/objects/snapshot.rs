//! Reading a bucket as of a point in time, and protecting the versions that snapshots need.
//!
//! A key's object at a given time is its newest version written by then. If that is a delete marker, the key had no
//! object.

use super::Objects;
use super::list::{Query, position_of, token_of};
use super::types::{
    ListRequest, ListStart, ListVersions, Listed, Listing, ObjectEntry, VersionEntry, VersionName,
    VersionStart,
};
use super::version::created_at;
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::rows::read::Consistency;
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::{ObjectRow, ObjectVersion};
use hayloft_common::stamp::Stamp;

/// The number of rows per range read.
const PAGE: usize = 1000;

/// A key's latest version, and the version that was the latest at the requested time.
#[derive(Clone)]
pub(super) struct KeyVersions {
    pub(super) key: String,
    pub(super) latest: VersionEntry,
    pub(super) historical: Option<VersionEntry>,
}

impl KeyVersions {
    /// Consumes the next entry of a version listing, which has each key's versions newest first. When the entry starts
    /// a new key, returns the previous key, which is then complete.
    fn observe(pending: &mut Option<Self>, entry: VersionEntry, existed: bool) -> Option<Self> {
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
}

impl Objects {
    /// Reads a batch of keys, each with its latest version and the newest that `existed`. Also returns the key to continue after, if there
    /// are more.
    pub(super) async fn keys_at(
        &self,
        bucket: &Bucket,
        prefix: &str,
        mut start: VersionStart,
        last_key: Option<&str>,
        existed: &(dyn Fn(&ObjectVersion) -> bool + Sync),
    ) -> DomainResult<(Vec<KeyVersions>, Option<String>)> {
        let (mut keys, mut pending) = (Vec::new(), None);
        loop {
            let list = ListVersions { prefix: prefix.to_owned(), start, delimiter: None, max: MAX_LIST_PAGE };
            let page = self.list_versions_until(bucket, list, last_key).await?;
            let mut last = None;
            for listed in page.entries {
                if let Listed::Entry(entry) = listed {
                    last = Some((entry.key.clone(), entry.name));
                    let existed = existed(&entry.version);
                    keys.extend(KeyVersions::observe(&mut pending, entry, existed));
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

    /// The version that was current at `at_ms`. One round trip if it still is, otherwise three.
    #[boxed]
    pub async fn version_at(&self, bucket: &Bucket, key: &str, at_ms: u64) -> DomainResult<VersionName> {
        let existed = |row: &ObjectRow| row.live().is_some_and(|version| version.modified_ms <= at_ms);
        let row = match self.row(Consistency::of(&bucket.row), bucket, key).await?.filter(existed) {
            None => self.newest_version(bucket, key, existed).await?,
            row => row,
        };
        let version = row.as_ref().and_then(ObjectRow::live).filter(|version| !version.is_marker());
        version
            .map(|version| VersionName::of(version.id))
            .ok_or_else(|| DomainError::NoSuchKey { key: key.to_owned() })
    }

    /// As [`Objects::list`], for the objects that were current at `at_ms`.
    #[boxed]
    pub async fn list_at(
        &self,
        bucket: &Bucket,
        list: ListRequest,
        at_ms: u64,
    ) -> DomainResult<Listing<ObjectEntry>> {
        let query = Query::new(list.prefix, list.delimiter);
        let max = list.max.min(MAX_LIST_PAGE);
        let mut out = Listing { entries: Vec::new(), next: None };
        let start_after = |name: String| match query.group_of(&name) {
            Some(group) => VersionStart::AfterPrefix(group),
            None => VersionStart::AfterKey(name),
        };
        let mut start = match list.start {
            ListStart::Beginning => VersionStart::Beginning,
            ListStart::After(name) => start_after(name),
            ListStart::Token(token) => {
                let reason = "the continuation token is invalid".to_owned();
                let name = String::from_utf8(position_of(&token)?);
                start_after(name.map_err(|_| DomainError::InvalidArgument { reason })?)
            }
        };
        let mut last = String::new();
        if max == 0 {
            return Ok(out);
        }
        'pages: loop {
            let (keys, next) = self
                .keys_at(bucket, query.prefix(), start, None, &|version| version.modified_ms <= at_ms)
                .await?;
            for KeyVersions { key, historical, .. } in keys {
                let Some(historical) = historical.filter(|historical| !historical.version.is_marker()) else {
                    continue;
                };
                if out.entries.len() == max {
                    out.next = Some(token_of(last.as_bytes()));
                    return Ok(out);
                }
                if let Some(group) = query.group_of(&key) {
                    last.clone_from(&group);
                    out.entries.push(Listed::Prefix(group.clone()));
                    start = VersionStart::AfterPrefix(group);
                    continue 'pages;
                }
                last.clone_from(&key);
                out.entries.push(Listed::Entry(ObjectEntry { key, version: historical.version }));
            }
            match next {
                Some(key) => start = VersionStart::AfterKey(key),
                None => return Ok(out),
            }
        }
    }

    /// Fails with `Locked` if the version in `row` belongs to a snapshot.
    pub(super) async fn check_snapshots(
        &self,
        bucket: &Bucket,
        row: &ObjectRow,
        current: Option<&ObjectRow>,
    ) -> DomainResult<()> {
        let snapshots = self.control.read_snapshots(bucket.id()).await?;
        let Some(version) = row.live().filter(|_| !snapshots.snapshots.is_empty()) else { return Ok(()) };
        let replaced_ms = self.replaced_ms(bucket, &row.key, version, current).await?;
        match snapshots.containing(version.modified_ms, replaced_ms) {
            None => Ok(()),
            Some(snapshot) => {
                let why = format!("it belongs to the snapshot `{}`", snapshot.name);
                Err(DomainError::Locked { key: row.key.clone(), why })
            }
        }
    }

    /// When the next version or delete marker replaced this version. `None` if it is the latest.
    async fn replaced_ms(
        &self,
        bucket: &Bucket,
        key: &str,
        version: &ObjectVersion,
        current: Option<&ObjectRow>,
    ) -> DomainResult<Option<u64>> {
        let mut next: Option<(Stamp, u64)> = None;
        let mut consider = |row: &ObjectRow| {
            let other =
                row.live().filter(|other| other.id != version.id && created_at(other) > created_at(version));
            let found = other.map(|other| (created_at(other), other.modified_ms));
            next = next.into_iter().chain(found).min();
        };
        current.into_iter().for_each(&mut consider);
        let mut from = None;
        loop {
            let (rows, next_page) = self.version_page(bucket, key, from, PAGE).await?;
            rows.iter().for_each(&mut consider);
            match next_page {
                None => return Ok(next.map(|(_, modified_ms)| modified_ms)),
                next_page => from = next_page,
            }
        }
    }
}
