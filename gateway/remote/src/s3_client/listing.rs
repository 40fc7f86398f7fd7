//! Lists the objects of another S3 store, and sorts them if the store does not list in byte order.

use super::transport::Call;
use super::{S3Bucket, reply};
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_gateway_data::overlay::remote::{Tokens, repeated_token};
use hayloft_gateway_data::{DomainError, ListStart, Listed, Listing, ObjectEntry};
use std::collections::BTreeMap;

/// Entries in byte order, and whether there are more.
type Sorted = (Vec<Listed<ObjectEntry>>, bool);

/// Whether a page that was requested after `after` is in byte order. Keys and prefixes are separate sequences in a response.
fn is_ordered(entries: &[Listed<ObjectEntry>], after: &str) -> bool {
    let is_key = |entry: &&Listed<ObjectEntry>| matches!(entry, Listed::Entry(_));
    // Stores differ in whether they repeat `after`, or a prefix that contains it.
    entries.iter().map(Listed::name).all(|name| name > after || after.starts_with(name))
        && entries.iter().filter(is_key).map(Listed::name).is_sorted()
        && entries.iter().filter(|entry| !is_key(entry)).map(Listed::name).is_sorted()
}

impl S3Bucket {
    fn is_unordered(&self) -> bool {
        self.http.behavior.lock().is_unordered
    }

    pub(super) async fn list_page(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        start: &ListStart,
        max: usize,
    ) -> Result<Listing<ObjectEntry>, DomainError> {
        let max = max.to_string();
        let mut query =
            vec![("list-type", "2"), ("encoding-type", "url"), ("max-keys", &max), ("prefix", prefix)];
        query.extend(delimiter.map(|delimiter| ("delimiter", delimiter)));
        let mut after = "";
        match start {
            ListStart::After(name) if !name.is_empty() => {
                after = name;
                query.push(("start-after", name));
            }
            ListStart::Token(token) => query.push(("continuation-token", token)),
            ListStart::Beginning | ListStart::After(_) => {}
        }
        let page = reply::list(&self.http.success(self.http.request(&Call::get("", &query)).await?)?.body)?;
        if matches!(start, ListStart::Token(token) if page.next.as_ref() == Some(token)) {
            return Err(repeated_token());
        }
        if !is_ordered(&page.entries, after) {
            self.http.behavior.lock().is_unordered = true;
        }
        Ok(page)
    }

    /// See [`hayloft_gateway_data::RemoteBucket::list`].
    pub(super) async fn list_sorted(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        after: &str,
        max: usize,
    ) -> Result<Sorted, DomainError> {
        let (mut start, mut tokens) = (ListStart::After(after.to_owned()), Tokens::default());
        while !self.is_unordered() {
            // Request a full page even for few entries: a different order is detectable only within a page.
            let Listing { mut entries, next } =
                self.list_page(prefix, delimiter, &start, MAX_LIST_PAGE).await?;
            if self.is_unordered() {
                break;
            }
            entries.retain(|entry| entry.name() > after);
            entries.sort_by(|a, b| a.name().cmp(b.name()));
            match next {
                Some(token) if entries.is_empty() => start = ListStart::Token(tokens.follow(token)?),
                next => {
                    let has_more = next.is_some() || entries.len() > max;
                    entries.truncate(max);
                    return Ok((entries, has_more));
                }
            }
        }
        self.list_unordered(prefix, delimiter, after, max).await
    }

    /// Reads the whole listing to find the first `max` entries after `after`: in a store with another order, any page may hold them.
    async fn list_unordered(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        after: &str,
        max: usize,
    ) -> Result<Sorted, DomainError> {
        let (mut first, mut has_more) = (BTreeMap::new(), false);
        let (mut start, mut tokens) = (ListStart::Beginning, Tokens::default());
        loop {
            let page = self.list_page(prefix, delimiter, &start, MAX_LIST_PAGE).await?;
            for entry in page.entries.into_iter().filter(|entry| entry.name() > after) {
                first.insert(entry.name().to_owned(), entry);
                if first.len() > max {
                    first.pop_last();
                    has_more = true;
                }
            }
            let Some(token) = page.next else { return Ok((first.into_values().collect(), has_more)) };
            start = ListStart::Token(tokens.follow(token)?);
        }
    }
}
