//! Listings of a bucket during a migration: the local objects, merged with the objects in the origin store that were not deleted
//! locally.

use super::Overlay;
use super::remote::RemoteBucket;
use crate::control::types::Bucket;
use crate::error::DomainResult;
use crate::objects::types::{
    ListRequest, ListStart, ListVersions, Listed, Listing, ObjectEntry, VersionStart,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use std::collections::BTreeSet;

/// Marks the continuation tokens of merged listings, which encode a key or common prefix instead of a local position.
const TOKEN_PREFIX: char = '.';

/// Decodes the token of a merged listing. It stays valid after the origin is removed.
fn start_of(start: ListStart) -> ListStart {
    let name = match &start {
        ListStart::Token(token) => token.strip_prefix(TOKEN_PREFIX).and_then(|text| BASE64.decode(text).ok()),
        _ => None,
    };
    name.and_then(|name| String::from_utf8(name).ok()).map_or(start, ListStart::After)
}

/// Merges both listings up to `end`, flagging local entries. A local entry hides an origin entry of the same name.
fn merge(
    local_page: Vec<Listed<ObjectEntry>>,
    origin_page: Vec<Listed<ObjectEntry>>,
    end: Option<&str>,
) -> Vec<(Listed<ObjectEntry>, bool)> {
    let (mut local_page, mut origin_page) =
        (local_page.into_iter().peekable(), origin_page.into_iter().peekable());
    let mut out = Vec::new();
    loop {
        let (entry, is_local) = match (local_page.peek(), origin_page.peek()) {
            (Some(a), Some(b)) if a.name() == b.name() => {
                origin_page.next();
                (local_page.next(), true)
            }
            (Some(a), Some(b)) if a.name() > b.name() => (origin_page.next(), false),
            (Some(_), _) => (local_page.next(), true),
            (None, Some(_)) => (origin_page.next(), false),
            (None, None) => return out,
        };
        let Some(entry) = entry.filter(|entry| end.is_none_or(|end| entry.name() <= end)) else {
            return out;
        };
        out.push((entry, is_local));
    }
}

impl Overlay {
    /// Lists one page of objects, in the byte order of their keys.
    #[boxed]
    pub async fn list(&self, bucket: &Bucket, list: ListRequest) -> DomainResult<Listing<ObjectEntry>> {
        let list = ListRequest { start: start_of(list.start), ..list };
        match self.origin(bucket).await? {
            Some(origin) => Box::pin(self.list_merged(bucket, &*origin.remote, list)).await,
            None => self.objects.list(bucket, list).await,
        }
    }

    async fn list_merged(
        &self,
        bucket: &Bucket,
        origin: &dyn RemoteBucket,
        list: ListRequest,
    ) -> DomainResult<Listing<ObjectEntry>> {
        let max = list.max.min(MAX_LIST_PAGE);
        let mut out = Listing { entries: Vec::new(), next: None };
        if max == 0 {
            return Ok(out);
        }
        let mut after = match &list.start {
            ListStart::After(name) => name.clone(),
            ListStart::Beginning => String::new(),
            // The listing began before the origin was set, so it stays local.
            ListStart::Token(_) => return self.objects.list(bucket, list).await,
        };
        loop {
            let start = if after.is_empty() { ListStart::Beginning } else { ListStart::After(after.clone()) };
            let request =
                ListRequest { start, max, prefix: list.prefix.clone(), delimiter: list.delimiter.clone() };
            let start_after = start_after(&after, &list.prefix, list.delimiter.as_deref());
            let (local_page, (origin_page, origin_has_more)) = tokio::try_join!(
                self.objects.list(bucket, request),
                origin.list(&list.prefix, list.delimiter.as_deref(), &start_after, max)
            )?;
            let local_has_more = local_page.next.is_some();
            let last = |entries: &[Listed<ObjectEntry>], is_partial: bool| {
                entries.last().filter(|_| is_partial).map(|entry| entry.name().to_owned())
            };
            let ends = [last(&local_page.entries, local_has_more), last(&origin_page, origin_has_more)];
            let end = ends.into_iter().flatten().min();
            let merged = merge(local_page.entries, origin_page, end.as_deref());
            let last_remote = merged.iter().rfind(|(_, is_local)| !is_local).map(|(entry, _)| entry.name());
            let deleted = self.deleted_names(bucket, &list, &after, last_remote).await?;
            after = merged.last().map_or(after, |(entry, _)| entry.name().to_owned());
            let mut is_truncated = false;
            for (entry, is_local) in merged {
                if !is_local && !self.is_visible(bucket, &entry, &deleted).await? {
                    continue;
                }
                if out.entries.len() == max {
                    is_truncated = true;
                    break;
                }
                out.entries.push(entry);
            }
            if is_truncated || (end.is_some() && out.entries.len() == max) {
                let last = out.entries.last().map_or_default(Listed::name);
                out.next = Some(format!("{TOKEN_PREFIX}{}", BASE64.encode(last)));
                return Ok(out);
            }
            if end.is_none() {
                return Ok(out);
            }
        }
    }

    /// The keys up to `last` that were deleted locally, and the common prefixes that may hold such keys.
    async fn deleted_names(
        &self,
        bucket: &Bucket,
        list: &ListRequest,
        after: &str,
        last: Option<&str>,
    ) -> DomainResult<BTreeSet<String>> {
        let mut deleted = BTreeSet::new();
        let Some(last) = last else { return Ok(deleted) };
        let mut start =
            if after.is_empty() { VersionStart::Beginning } else { VersionStart::AfterKey(after.to_owned()) };
        loop {
            let versions = ListVersions {
                prefix: list.prefix.clone(),
                delimiter: list.delimiter.clone(),
                start,
                max: MAX_LIST_PAGE,
            };
            let page = self.objects.list_versions(bucket, versions).await?;
            let next = match page.entries.last() {
                Some(Listed::Entry(entry)) if entry.key.as_str() <= last => {
                    VersionStart::After(entry.key.clone(), entry.name)
                }
                Some(Listed::Prefix(prefix)) if prefix.as_str() <= last => {
                    VersionStart::AfterPrefix(prefix.clone())
                }
                _ => VersionStart::Beginning,
            };
            deleted.extend(page.entries.into_iter().filter_map(|listed| match listed {
                Listed::Entry(entry) => (entry.is_latest && entry.version.is_marker()).then_some(entry.key),
                Listed::Prefix(prefix) => Some(prefix),
            }));
            if page.next.is_none() || next == VersionStart::Beginning {
                break;
            }
            start = next;
        }
        // Read whiteouts after delete markers, so that no deletion is missed: a marker is removed only once the whiteout is written.
        let in_page = |key: &str| key <= last || key.starts_with(last);
        for mut name in self.whiteouts.list(bucket.id(), &list.prefix, after, in_page).await? {
            let rest = name.get(list.prefix.len()..).unwrap_or_default();
            let group =
                list.delimiter.as_deref().and_then(|delimiter| Some(rest.find(delimiter)? + delimiter.len()));
            if let Some(len) = group {
                name.truncate(list.prefix.len() + len);
            }
            deleted.insert(name);
        }
        Ok(deleted)
    }

    /// Whether an entry that only the origin has belongs in the listing.
    async fn is_visible(
        &self,
        bucket: &Bucket,
        entry: &Listed<ObjectEntry>,
        deleted: &BTreeSet<String>,
    ) -> DomainResult<bool> {
        match entry {
            Listed::Entry(entry) => Ok(!deleted.contains(&entry.key)),
            Listed::Prefix(prefix) if !deleted.contains(prefix) => Ok(true),
            // Keys under the prefix were deleted locally, perhaps all of them.
            Listed::Prefix(prefix) => {
                let below = ListRequest { prefix: prefix.clone(), max: 1, ..ListRequest::default() };
                Ok(!Box::pin(self.list(bucket, below)).await?.entries.is_empty())
            }
        }
    }
}

/// The `start-after` for the origin. After a common prefix it lies beyond all keys under that prefix.
fn start_after(after: &str, prefix: &str, delimiter: Option<&str>) -> String {
    let is_group = delimiter.is_some_and(|delimiter| after.starts_with(prefix) && after.ends_with(delimiter));
    if is_group { format!("{after}\u{10ffff}") } else { after.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::row::empty_version;
    use hayloft_common::id::VersionId;
    use hayloft_common::schema::ObjectVersion;

    fn entries(names: &[&str], size: u64) -> Vec<Listed<ObjectEntry>> {
        let entry = |name: &&str| {
            if name.ends_with('/') {
                return Listed::Prefix((*name).to_owned());
            }
            let version = ObjectVersion { size, etag: "e".into(), ..empty_version(VersionId::default()) };
            Listed::Entry(ObjectEntry { key: (*name).to_owned(), version })
        };
        names.iter().map(entry).collect()
    }

    #[test]
    fn merge_prefers_local_entries_and_stops_at_the_end_key() {
        let merged = merge(entries(&["a", "c/", "d"], 1), entries(&["a", "b", "c/", "e", "f"], 2), Some("e"));
        let names: Vec<(&str, bool)> =
            merged.iter().map(|(entry, is_local)| (entry.name(), *is_local)).collect();
        assert_eq!(names, [("a", true), ("b", false), ("c/", true), ("d", true), ("e", false)]);
    }

    #[test]
    fn merged_listing_token_decodes_to_a_key() {
        let token = format!("{TOKEN_PREFIX}{}", BASE64.encode("ä/b"));
        assert_eq!(start_of(ListStart::Token(token)), ListStart::After("ä/b".into()));
        let request = ListStart::Token("abc".into());
        assert_eq!(start_of(request.clone()), request);
        assert_eq!(start_after("a/", "", Some("/")), "a/\u{10ffff}");
        assert_eq!(start_after("a/", "", None), "a/");
    }
}
