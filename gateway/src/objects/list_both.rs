//! Listings of a bucket that is being filled: what is here and what is still elsewhere, as one.

use super::Objects;
use super::origin::Origin;
use super::types::{ListRequest, ListStart, ListVersions, Listed, Listing, ObjectEntry, VersionStart};
use crate::control::types::Bucket;
use crate::error::DomainError;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hayloft_common::limits::MAX_LIST_PAGE;
use std::collections::BTreeSet;
use std::sync::Arc;

/// In front of tokens that hold a name, not a place here.
const NAME: char = '.';

fn name_of(entry: &Listed<ObjectEntry>) -> &str {
    match entry {
        Listed::Entry(entry) => &entry.key,
        Listed::Prefix(prefix) => prefix,
    }
}

/// Where a token of a listing of both sides leads, also when the bucket has been filled meanwhile.
pub(super) fn start_of(start: ListStart) -> ListStart {
    let name = match &start {
        ListStart::Token(token) => token.strip_prefix(NAME).and_then(|text| BASE64.decode(text).ok()),
        _ => None,
    };
    name.and_then(|name| String::from_utf8(name).ok()).map_or(start, ListStart::After)
}

/// Both sides in order; what is in both stands once, as it is here. `ends`: behind which name a side may have more.
fn merge(
    here: Vec<Listed<ObjectEntry>>,
    there: Vec<Listed<ObjectEntry>>,
    end: Option<&str>,
) -> Vec<(Listed<ObjectEntry>, bool)> {
    let (mut here, mut there) = (here.into_iter().peekable(), there.into_iter().peekable());
    let mut out = Vec::new();
    loop {
        let (entry, is_here) = match (here.peek(), there.peek()) {
            (Some(a), Some(b)) if name_of(a) == name_of(b) => {
                there.next();
                (here.next(), true)
            }
            (Some(a), Some(b)) if name_of(a) > name_of(b) => (there.next(), false),
            (Some(_), _) => (here.next(), true),
            (None, Some(_)) => (there.next(), false),
            (None, None) => return out,
        };
        let Some(entry) = entry.filter(|entry| end.is_none_or(|end| name_of(entry) <= end)) else {
            return out;
        };
        out.push((entry, is_here));
    }
}

impl Objects {
    /// As [`Objects::list_stored`], but skips the empty pages that a run of tombstones causes, so the last name can serve as a cursor.
    pub async fn list_stored_nonempty(
        &self,
        bucket: &Bucket,
        mut list: ListRequest,
    ) -> Result<Listing<ObjectEntry>, DomainError> {
        loop {
            let page = self.list_stored(bucket, list.clone()).await?;
            match page.next {
                Some(token) if page.entries.is_empty() => list.start = ListStart::Token(token),
                _ => return Ok(page),
            }
        }
    }

    pub(super) async fn list_both(
        &self,
        bucket: &Bucket,
        origin: Arc<dyn Origin>,
        list: ListRequest,
    ) -> Result<Listing<ObjectEntry>, DomainError> {
        let max = list.max.min(MAX_LIST_PAGE);
        let mut out = Listing { entries: Vec::new(), next: None };
        if max == 0 {
            return Ok(out);
        }
        let mut after = match &list.start {
            ListStart::After(name) => name.clone(),
            _ => String::new(),
        };
        loop {
            let start = if after.is_empty() { ListStart::Beginning } else { ListStart::After(after.clone()) };
            let ours =
                ListRequest { start, max, prefix: list.prefix.clone(), delimiter: list.delimiter.clone() };
            let behind = behind(&after, &list.prefix, list.delimiter.as_deref());
            let (here, (there, more_there)) = tokio::try_join!(
                self.list_stored_nonempty(bucket, ours),
                origin.list(&list.prefix, list.delimiter.as_deref(), &behind, max)
            )?;
            let more_here = here.next.is_some();
            let last = |entries: &[Listed<ObjectEntry>], more: bool| {
                entries.last().filter(|_| more).map(|entry| name_of(entry).to_owned())
            };
            let ends = [last(&here.entries, more_here), last(&there, more_there)];
            let end = ends.into_iter().flatten().min();
            let merged = merge(here.entries, there, end.as_deref());
            let gone =
                self.gone(bucket, &list, &after, merged.last().map(|(entry, _)| name_of(entry))).await?;
            after = merged.last().map_or(after, |(entry, _)| name_of(entry).to_owned());
            let mut is_cut = false;
            for (entry, is_here) in merged {
                if !is_here && !self.is_left(bucket, &entry, &gone).await? {
                    continue;
                }
                if out.entries.len() == max {
                    is_cut = true;
                    break;
                }
                out.entries.push(entry);
            }
            if is_cut || (end.is_some() && out.entries.len() == max) {
                let last = out.entries.last().map(name_of).unwrap_or_default();
                out.next = Some(format!("{NAME}{}", BASE64.encode(last)));
                return Ok(out);
            }
            if end.is_none() {
                return Ok(out);
            }
        }
    }

    /// Names between the two under which something was deleted here.
    async fn gone(
        &self,
        bucket: &Bucket,
        list: &ListRequest,
        after: &str,
        last: Option<&str>,
    ) -> Result<BTreeSet<String>, DomainError> {
        let mut gone = BTreeSet::new();
        let Some(last) = last else { return Ok(gone) };
        let mut start =
            if after.is_empty() { VersionStart::Beginning } else { VersionStart::AfterKey(after.to_owned()) };
        loop {
            let versions = ListVersions {
                prefix: list.prefix.clone(),
                delimiter: list.delimiter.clone(),
                start,
                max: MAX_LIST_PAGE,
            };
            let page = self.list_versions(bucket, versions).await?;
            let next = match page.entries.last() {
                Some(Listed::Entry(entry)) if entry.key.as_str() <= last => {
                    VersionStart::After(entry.key.clone(), entry.name)
                }
                Some(Listed::Prefix(prefix)) if prefix.as_str() <= last => {
                    VersionStart::AfterPrefix(prefix.clone())
                }
                _ => VersionStart::Beginning,
            };
            gone.extend(page.entries.into_iter().filter_map(|listed| match listed {
                Listed::Entry(entry) => (entry.is_latest && entry.version.is_marker()).then_some(entry.key),
                Listed::Prefix(prefix) => Some(prefix),
            }));
            if page.next.is_none() || next == VersionStart::Beginning {
                return Ok(gone);
            }
            start = next;
        }
    }

    /// Whether what is only elsewhere counts still.
    async fn is_left(
        &self,
        bucket: &Bucket,
        entry: &Listed<ObjectEntry>,
        gone: &BTreeSet<String>,
    ) -> Result<bool, DomainError> {
        match entry {
            Listed::Entry(entry) => Ok(!gone.contains(&entry.key)),
            Listed::Prefix(prefix) if !gone.contains(prefix) => Ok(true),
            // Something below was deleted here: it has to be looked whether anything is left.
            Listed::Prefix(prefix) => {
                let below = ListRequest { prefix: prefix.clone(), max: 1, ..ListRequest::default() };
                Ok(!Box::pin(self.list(bucket, below)).await?.entries.is_empty())
            }
        }
    }
}

/// What another store is asked to list behind: all that a rolled-up prefix holds comes before it.
fn behind(after: &str, prefix: &str, delimiter: Option<&str>) -> String {
    let is_group = delimiter.is_some_and(|delimiter| after.starts_with(prefix) && after.ends_with(delimiter));
    if is_group { format!("{after}\u{10ffff}") } else { after.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::VersionId;
    use hayloft_common::schema::ObjectVersion;

    fn entries(names: &[&str], size: u64) -> Vec<Listed<ObjectEntry>> {
        let entry = |name: &&str| {
            if name.ends_with('/') {
                return Listed::Prefix((*name).to_owned());
            }
            let (id, etag) = (VersionId::default(), "e".to_owned());
            let version = ObjectVersion { id, modified_ms: 0, size, etag, checksum: None, detail: None };
            Listed::Entry(ObjectEntry { key: (*name).to_owned(), version })
        };
        names.iter().map(entry).collect()
    }

    #[test]
    fn two_sides_are_one_list_as_far_as_both_are_known() {
        let merged = merge(entries(&["a", "c/", "d"], 1), entries(&["a", "b", "c/", "e", "f"], 2), Some("e"));
        let names: Vec<(&str, bool)> = merged.iter().map(|(entry, here)| (name_of(entry), *here)).collect();
        assert_eq!(names, [("a", true), ("b", false), ("c/", true), ("d", true), ("e", false)]);
    }

    #[test]
    fn a_token_is_a_name_wherever_the_object_lies() {
        let token = format!("{NAME}{}", BASE64.encode("ä/b"));
        assert_eq!(start_of(ListStart::Token(token)), ListStart::After("ä/b".into()));
        let ours = ListStart::Token("abc".into());
        assert_eq!(start_of(ours.clone()), ours);
        assert_eq!(behind("a/", "", Some("/")), "a/\u{10ffff}");
        assert_eq!(behind("a/", "", None), "a/");
    }
}
