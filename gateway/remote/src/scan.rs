//! Compares the listings of a local bucket and a bucket of another store, page by page. Used by export, replication, and the verification
//! of replicas and migrations.
//!
//! Each side's listing is followed in its own order, and its keys are looked up on the other side. So the key order of the other store
//! does not matter. The caller keeps the position, and decides what a difference means.

use hayloft_common::boxed;
use hayloft_common::schema::ObjectVersion;
use hayloft_gateway_data::overlay::local::{current, versions_of};
use hayloft_gateway_data::{
    Bucket, DomainError, ListRequest, ListStart, ObjectEntry, Objects, Overlay, RemoteBucket, VersionEntry,
};
use std::collections::BTreeMap;

#[derive(Clone, Copy)]
pub struct Scan<'a> {
    pub objects: &'a Objects,
    pub bucket: &'a Bucket,
    pub remote: &'a dyn RemoteBucket,
    pub page_size: usize,
    pub prefix: &'a str,
    /// Only keys after this one are listed.
    pub from: &'a str,
    /// If set, local pages include the objects that are not migrated yet.
    pub overlay: Option<&'a Overlay>,
}

/// The entries of a page, and where the listing continues unless it has ended.
pub(crate) type Page<T> = (T, Option<String>);

impl<'a> Scan<'a> {
    /// A scan of all keys.
    pub(crate) fn new(
        objects: &'a Objects,
        bucket: &'a Bucket,
        remote: &'a dyn RemoteBucket,
        page_size: usize,
    ) -> Self {
        Self { objects, bucket, remote, page_size, prefix: "", from: "", overlay: None }
    }

    fn start(&self, after: Option<&str>) -> ListStart {
        match after.unwrap_or(self.from) {
            "" => ListStart::Beginning,
            key => ListStart::After(key.to_owned()),
        }
    }

    /// Lists one page of remote objects from the continuation `token`, each with the local versions of its key.
    pub(crate) async fn remote(
        &self,
        token: Option<String>,
    ) -> Result<Page<Vec<(ObjectEntry, Vec<VersionEntry>)>>, DomainError> {
        let start = token.map_or_else(|| self.start(None), ListStart::Token);
        let page = self.remote.page(self.prefix, &start, self.page_size).await?;
        let keys = page.items().map(|entry| entry.key.clone()).collect();
        let local = versions_of(self.objects, self.bucket, keys).await?;
        let pairs =
            page.items().map(|theirs| (theirs.clone(), local.get(&theirs.key).cloned().unwrap_or_default()));
        Ok((pairs.collect(), page.next))
    }

    /// As `Scan::remote`, but only the keys that have no current object here.
    #[boxed]
    pub async fn only_remote(&self, token: Option<String>) -> Result<Page<Vec<ObjectEntry>>, DomainError> {
        let (mut pairs, next) = self.remote(token).await?;
        pairs.retain(|(_, versions)| current(versions).is_none());
        Ok((pairs.into_iter().map(|(theirs, _)| theirs).collect(), next))
    }

    /// Lists one page of local objects, starting after the key `after`.
    #[boxed]
    pub async fn local(&self, after: Option<&str>) -> Result<Page<Vec<ObjectEntry>>, DomainError> {
        let (prefix, start) = (self.prefix.to_owned(), self.start(after));
        let list = ListRequest { prefix, delimiter: None, start, max: self.page_size };
        let page = match self.overlay {
            Some(overlay) => overlay.list(self.bucket, list).await?,
            None => self.objects.list(self.bucket, list).await?,
        };
        let next = page.last_name(|entry| &entry.key).filter(|_| page.next.is_some());
        Ok((page.items().cloned().collect(), next))
    }

    /// Lists the remote page that starts at the same key as a [`Scan::local`] page. It usually holds the same keys, which saves lookups.
    /// A key missing from this page may still exist remotely, unless the page is the whole listing.
    #[boxed]
    pub async fn counterparts(
        &self,
        after: Option<&str>,
    ) -> Result<Page<BTreeMap<String, ObjectVersion>>, DomainError> {
        let page = self.remote.page(self.prefix, &self.start(after), self.page_size).await?;
        Ok((page.items().map(|entry| (entry.key.clone(), entry.version.clone())).collect(), page.next))
    }

    /// Searches the other store's first `max_pages` pages for `key`, or for any object if `key` is `None`. Needs only list permission.
    #[boxed]
    pub(crate) async fn find(
        &self,
        key: Option<&str>,
        max_pages: usize,
    ) -> Result<Option<ObjectEntry>, DomainError> {
        let mut start = ListStart::Beginning;
        for _ in 0..max_pages {
            let page = self.remote.page(key.unwrap_or(self.prefix), &start, self.page_size).await?;
            if let Some(entry) = page.items().find(|entry| key.is_none_or(|key| entry.key == key)) {
                return Ok(Some(entry.clone()));
            }
            let Some(token) = page.next else { break };
            start = ListStart::Token(token);
        }
        Ok(None)
    }
}
