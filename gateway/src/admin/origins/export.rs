//! Makes a bucket of another store equal to one here: first uploads what differs, then deletes what was deleted here.
//!
//! Each phase follows one side's listing and looks the keys up on the other side, so key order does not matter.

use super::cursor::{Cursor, start};
use crate::domain::{
    Bucket, Departure, DomainError, Gateway, ListRequest, ListStart, ObjectEntry, ObjectHead, Origin,
};
use crate::limits::FAN_OUT;
use crate::origin::listing::{current, local_versions, objects};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::schema::{ObjectVersion, setting};
use hayloft_proto::admin::ExportedObjects;
use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Objects that one call handles, so that it ends while its client waits.
const PAGE: usize = 200;
/// Pages that are read to find one key in the other store. If it is not in them, the object is uploaded.
const LOOKUP_PAGES: usize = 4;

#[derive(Serialize, Deserialize)]
pub(super) enum Phase {
    Upload { after: Option<String> },
    Delete { token: Option<String> },
}

impl Default for Phase {
    fn default() -> Self {
        Self::Upload { after: None }
    }
}

enum Outcome {
    Same,
    /// It was uploaded, or would be, or changed during the upload. Another round must follow.
    Different {
        bytes: u64,
    },
    /// It was deleted here after it was listed.
    Gone,
}

pub(super) struct Export<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) bucket: &'a Arc<Bucket>,
    pub(super) other: &'a dyn Origin,
    pub(super) delete: bool,
    pub(super) dry_run: bool,
}

impl Export<'_> {
    /// Handles one page.
    pub(super) async fn step(&self, cursor: Cursor<Phase>) -> Result<ExportedObjects, DomainError> {
        let Cursor { from, phase } = cursor;
        let mut done = ExportedObjects::default();
        let next = match phase {
            Phase::Upload { after } => {
                match self.upload_page(start(None, after.as_ref().unwrap_or(&from)), &mut done).await? {
                    None => self.delete.then_some(Phase::Delete { token: None }),
                    after => Some(Phase::Upload { after }),
                }
            }
            Phase::Delete { token } => {
                let page = self.other.page("", &start(token, &from), PAGE).await?;
                done.deleted = self.delete_page(objects(page.entries)).await?;
                page.next.map(|token| Phase::Delete { token: Some(token) })
            }
        };
        Ok(ExportedObjects { next: Cursor::write(from, next)?, ..done })
    }

    /// Returns the last key of the page if there are more.
    async fn upload_page(
        &self,
        start: ListStart,
        done: &mut ExportedObjects,
    ) -> Result<Option<String>, DomainError> {
        let origin = self.gateway.control.read_settings(self.bucket.id()).await?.get::<setting::Origin>()?;
        let list = ListRequest { start: start.clone(), max: PAGE, ..ListRequest::default() };
        // Objects that have not arrived yet belong to the bucket too.
        let here = if origin.is_some_and(|origin| !origin.is_filled) {
            self.gateway.objects.list(self.bucket, list).await?
        } else {
            self.gateway.objects.list_stored_nonempty(self.bucket, list).await?
        };
        let next = here.last_name(|entry| &entry.key).filter(|_| here.next.is_some());
        // This page usually holds the same keys and saves their lookups. It proves a key absent only if it is the whole listing.
        let there = self.other.page("", &start, PAGE).await?;
        let is_complete = start == ListStart::Beginning && there.next.is_none();
        let mut there: BTreeMap<_, _> =
            objects(there.entries).into_iter().map(|entry| (entry.key, entry.version)).collect();
        let mut work = Vec::new();
        for entry in objects(here.entries) {
            let theirs = there.remove(&entry.key);
            work.push(self.update(entry, theirs, is_complete));
        }
        let mut work = stream::iter(work).buffer_unordered(FAN_OUT);
        while let Some(sent) = work.try_next().await? {
            match sent {
                Outcome::Different { bytes } => {
                    done.copied += 1;
                    done.bytes += bytes;
                }
                Outcome::Same => done.same += 1,
                Outcome::Gone => {}
            }
        }
        Ok(next)
    }

    /// Uploads an object unless the other store has the same content.
    async fn update(
        &self,
        ours: ObjectEntry,
        theirs: Option<ObjectVersion>,
        is_complete: bool,
    ) -> Result<Outcome, DomainError> {
        let theirs = match theirs {
            None if !is_complete => self.look_up(&ours.key).await?,
            theirs => theirs,
        };
        let update = async {
            if let Some(theirs) = &theirs
                && self.is_same(&ours, theirs).await?
            {
                return Ok(Outcome::Same);
            }
            if !self.dry_run {
                let Some(head) = self.head(&ours.key).await? else { return Ok(Outcome::Gone) };
                self.upload(&ours.key, &head).await?;
            }
            Ok(Outcome::Different { bytes: ours.version.size })
        };
        let done: Result<Outcome, DomainError> = update.await;
        let Err(error) = done else { return done };
        // A client's concurrent write or deletion is no failure of the export.
        match self.head(&ours.key).await? {
            None => Ok(Outcome::Gone),
            Some(head) if head.version.etag != ours.version.etag => Ok(Outcome::Different { bytes: 0 }),
            Some(_) => Err(error),
        }
    }

    /// Finds a key by listing, which needs no right to read objects.
    async fn look_up(&self, key: &str) -> Result<Option<ObjectVersion>, DomainError> {
        let mut start = ListStart::Beginning;
        for _ in 0..LOOKUP_PAGES {
            let page = self.other.page(key, &start, PAGE).await?;
            if let Some(entry) = objects(page.entries).into_iter().find(|entry| entry.key == key) {
                return Ok(Some(entry.version));
            }
            let Some(token) = page.next else { break };
            start = ListStart::Token(token);
        }
        Ok(None)
    }

    /// Dates play no part: the other store's date is that of the upload, by its own clock.
    async fn is_same(&self, ours: &ObjectEntry, theirs: &ObjectVersion) -> Result<bool, DomainError> {
        let ObjectEntry { key, version } = ours;
        if version.size != theirs.size {
            return Ok(false);
        }
        Ok(version.etag == theirs.etag
            || self.other.is_copy_of(key, &version.etag).await?
            || hex::encode(self.md5(key, version).await?) == theirs.etag)
    }

    async fn head(&self, key: &str) -> Result<Option<ObjectHead>, DomainError> {
        self.gateway.objects.have(self.bucket, key).await?;
        match self.gateway.objects.head(self.bucket, key, None).await {
            Err(DomainError::NoSuchKey { .. }) => Ok(None),
            head => head.map(Some),
        }
    }

    /// The content of an object. Fails if it is no longer `version`.
    fn content(&self, key: &str, version: &ObjectVersion) -> BoxStream<'static, Result<Bytes, DomainError>> {
        let (objects, bucket) = (self.gateway.objects.clone(), self.bucket.clone());
        let (key, etag) = (key.to_owned(), version.etag.clone());
        let open = async move {
            let object = objects.open(&bucket, &key, None).await?;
            if object.head.version.etag == etag {
                Ok(object.read(0..u64::MAX))
            } else {
                Err(DomainError::Conflict)
            }
        };
        stream::once(open).try_flatten().boxed()
    }

    /// Hashes the content, because the ETag of a multipart or migrated object is not its MD5.
    async fn md5(&self, key: &str, version: &ObjectVersion) -> Result<[u8; 16], DomainError> {
        let (mut content, mut md5) = (self.content(key, version), Md5::new());
        while let Some(piece) = content.try_next().await? {
            md5.update(&piece);
        }
        Ok(md5.finalize().into())
    }

    async fn upload(&self, key: &str, head: &ObjectHead) -> Result<(), DomainError> {
        let md5 = self.md5(key, &head.version).await?;
        let body = || self.content(key, &head.version);
        self.other.put(key, Departure { head, md5, body: &body }).await
    }

    /// Returns how many of the other store's objects were deleted, or would be.
    async fn delete_page(&self, there: Vec<ObjectEntry>) -> Result<u64, DomainError> {
        let keys = there.iter().map(|entry| entry.key.clone()).collect();
        let local = local_versions(self.gateway, self.bucket, keys).await?;
        let mut work = Vec::new();
        for ObjectEntry { key, .. } in there {
            if local.get(&key).and_then(|versions| current(versions)).is_none() {
                work.push(self.delete_key(key));
            }
        }
        let deleted: Vec<bool> = stream::iter(work).buffer_unordered(FAN_OUT).try_collect().await?;
        Ok(deleted.into_iter().map(u64::from).sum())
    }

    /// Checks the key right before deleting it: a client may have written it since the listing.
    async fn delete_key(&self, key: String) -> Result<bool, DomainError> {
        let is_deleted = self.gateway.objects.is_deleted(self.bucket, &key).await?;
        if is_deleted && !self.dry_run {
            self.other.delete(&key).await?;
        }
        Ok(is_deleted)
    }
}
