//! Makes a bucket of another store equal to one here: first uploads what differs, then deletes what was deleted here.
//!
//! Each phase follows one side's listing and looks the keys up on the other side, so key order does not matter.

use super::cursor::{Cursor, start};
use super::origin::setting_of;
use crate::domain::{
    Bucket, Content, DomainError, Gateway, ListRequest, ListStart, ObjectEntry, ObjectHead, Origin,
    RemoteBucket, Upload, VersioningMode,
};
use crate::limits::FAN_OUT;
use crate::overlay::local::{current, versions_of};
use crate::overlay::remote::unexpected;
use futures::stream;
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::schema::{ObjectVersion, setting};
use hayloft_proto::admin::{ExportObjects, ExportedObjects, SentObject};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Objects that one call handles.
const PAGE: usize = 200;
/// A call ends with the object that reaches this many bytes, so that the command can show progress.
const PAGE_BYTES: u64 = 1 << 30;
/// Pages that are read to find one key in the other store. If it is not in them, the object is uploaded.
const LOOKUP_PAGES: usize = 4;

const NAMED_FAILURES: usize = 20;
/// After this many failures in a row the store is taken to be down, or the key to be wrong.
const MAX_FAILURES_IN_A_ROW: usize = 50;

#[derive(Serialize, Deserialize)]
enum Phase {
    Upload { after: Option<String> },
    Delete { token: Option<String> },
}

impl Default for Phase {
    fn default() -> Self {
        Self::Upload { after: None }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    phase: Phase,
    failures: Failures,
}

/// Keys that could not be exported. They do not hold up the others, and fail the last page.
#[derive(Default, Serialize, Deserialize)]
struct Failures {
    count: u64,
    named: Vec<String>,
}

impl Failures {
    fn add(&mut self, key: &str, error: &DomainError) {
        self.count += 1;
        if self.named.len() < NAMED_FAILURES {
            let why =
                if let DomainError::Origin { reason } = error { reason.clone() } else { error.to_string() };
            self.named.push(format!("{key}: {why}"));
        }
    }

    fn error(&self, ending: &str) -> DomainError {
        unexpected(format!(
            "keys that were not exported: {}. {ending}. {}",
            self.count,
            self.named.join("; ")
        ))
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

/// Exports one page. `request.after` is the `next` of the previous page.
pub async fn step(
    gateway: &Gateway,
    bucket: &Arc<Bucket>,
    request: ExportObjects,
) -> Result<ExportedObjects, DomainError> {
    let ExportObjects { to, delete, dry_run, after, .. } = request;
    let to = setting_of(to)?;
    let other = gateway.overlay.connect(&to)?;
    let origin = gateway.overlay.origin_in(&*gateway.control.read_settings(bucket.id()).await?)?;
    let origin = origin.filter(|origin| origin.is_at(&to));
    let export =
        Export { gateway, bucket, other: &*other, origin, delete, dry_run, warnings: Mutex::default() };
    if gateway.control.versioning_mode(bucket.id()).await? == VersioningMode::Enabled {
        export.warnings.lock().insert("Only current objects are exported, not their earlier versions.");
    }
    let done = export.page(Cursor::read(after)).await?;
    Ok(ExportedObjects {
        warnings: export.warnings.into_inner().into_iter().map(str::to_owned).collect(),
        ..done
    })
}

struct Export<'a> {
    gateway: &'a Gateway,
    bucket: &'a Arc<Bucket>,
    other: &'a dyn RemoteBucket,
    /// Set if the other store is the bucket's origin. Later writes there are then in no other place.
    origin: Option<Origin>,
    delete: bool,
    dry_run: bool,
    warnings: Mutex<BTreeSet<&'static str>>,
}

impl Export<'_> {
    async fn page(&self, cursor: Cursor<State>) -> Result<ExportedObjects, DomainError> {
        let Cursor { from, state: State { phase, mut failures } } = cursor;
        let mut done = ExportedObjects::default();
        let next = match phase {
            Phase::Upload { after } => {
                match self
                    .upload_page(start(None, after.as_ref().unwrap_or(&from)), &mut done, &mut failures)
                    .await?
                {
                    None => self.delete.then_some(Phase::Delete { token: None }),
                    after => Some(Phase::Upload { after }),
                }
            }
            Phase::Delete { token } => {
                let page = self.other.page("", &start(token, &from), PAGE).await?;
                done.deleted = self.delete_page(page.items().collect(), &mut failures).await?;
                page.next.map(|token| Phase::Delete { token: Some(token) })
            }
        };
        if next.is_none() && failures.count > 0 {
            return Err(failures.error("All others were handled"));
        }
        Ok(ExportedObjects {
            next: Cursor::write(from, next.map(|phase| State { phase, failures }))?,
            ..done
        })
    }

    /// Returns the last key of the page if there are more.
    async fn upload_page(
        &self,
        start: ListStart,
        done: &mut ExportedObjects,
        failures: &mut Failures,
    ) -> Result<Option<String>, DomainError> {
        let origin = self.gateway.control.read_settings(self.bucket.id()).await?.get::<setting::Origin>()?;
        let list = ListRequest { start: start.clone(), max: PAGE, ..ListRequest::default() };
        // Objects that have not arrived yet belong to the bucket too.
        let mut here = if origin.is_some_and(|origin| !origin.is_filled) {
            self.gateway.overlay.list(self.bucket, list).await?
        } else {
            self.gateway.objects.list(self.bucket, list).await?
        };
        let mut bytes = 0;
        let last = here.items().position(|entry| {
            bytes += entry.version.size;
            bytes >= PAGE_BYTES
        });
        let listed = here.entries.len();
        here.entries.truncate(last.map_or(listed, |last| last + 1));
        let next =
            here.last_name(|entry| &entry.key).filter(|_| here.next.is_some() || here.entries.len() < listed);
        // This page usually holds the same keys and saves their lookups. It proves a key absent only if it is the whole listing.
        let there = self.other.page("", &start, PAGE).await?;
        let is_complete = start == ListStart::Beginning && there.next.is_none();
        let mut there: BTreeMap<_, _> =
            there.items().map(|entry| (entry.key.clone(), entry.version.clone())).collect();
        let mut work = Vec::new();
        for entry in here.items().cloned() {
            let theirs = there.remove(&entry.key);
            work.push(async move {
                let sent = SentObject { key: entry.key.clone(), etag: entry.version.etag.clone() };
                (sent, self.update(entry, theirs, is_complete).await)
            });
        }
        let (mut work, mut in_a_row) = (stream::iter(work).buffer_unordered(FAN_OUT), 0);
        while let Some((object, outcome)) = work.next().await {
            let is_store_well = matches!(outcome, Ok(_) | Err(DomainError::CustomerKeyMissing));
            in_a_row = if is_store_well { 0 } else { in_a_row + 1 };
            match outcome {
                Ok(Outcome::Different { bytes }) => {
                    done.copied += 1;
                    done.bytes += bytes;
                    done.first_sent = done.first_sent.take().into_iter().chain([object]).min();
                }
                Ok(Outcome::Same) => done.same += 1,
                Ok(Outcome::Gone) => {}
                Err(error) => failures.add(&object.key, &error),
            }
            if in_a_row == MAX_FAILURES_IN_A_ROW {
                return Err(failures.error("The export was stopped"));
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
            let Some(head) = self.head(&ours.key).await? else { return Ok(Outcome::Gone) };
            // The gateway does not have the key of an SSE-C object. A dry run must report that too.
            head.verified_key()?;
            if theirs.is_some()
                && self.origin.as_ref().is_some_and(|origin| origin.mark_in(head.metadata()).is_some())
            {
                return Err(conflict("copied"));
            }
            self.note_omissions(&head);
            if !self.dry_run {
                let content = |range| self.content(&ours.key, &head.version, range);
                self.other.put(&ours.key, Upload { head: &head, content: &content }).await?;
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
            if let Some(entry) = page.items().find(|entry| entry.key == key) {
                return Ok(Some(entry.version.clone()));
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
        if !self.dry_run {
            self.gateway.overlay.copy_up(self.bucket, key).await?;
        }
        match self.gateway.overlay.head(self.bucket, key, None, None).await {
            Err(DomainError::NoSuchKey { .. }) => Ok(None),
            head => head.map(Some),
        }
    }

    fn note_omissions(&self, head: &ObjectHead) {
        let lock = head.metadata().lock();
        if lock.retention.is_some() || lock.legal_hold == Some(true) {
            self.warnings
                .lock()
                .insert("Some objects have a retention or a legal hold. Those are not exported.");
        }
        if head.metadata().acl() != setting::AccessList::PRIVATE {
            self.warnings.lock().insert("Some objects have an ACL. ACLs are not exported.");
        }
    }

    /// A range of an object. Fails if it is no longer `version`.
    fn content(&self, key: &str, version: &ObjectVersion, range: Range<u64>) -> Content {
        let (overlay, bucket) = (self.gateway.overlay.clone(), self.bucket.clone());
        let (key, etag) = (key.to_owned(), version.etag.clone());
        let open = async move {
            let object = overlay.open(&bucket, &key, None, Some(range.clone())).await?;
            if object.head.version.etag == etag { Ok(object.read(range)) } else { Err(DomainError::Conflict) }
        };
        stream::once(open).try_flatten().boxed()
    }

    /// Hashes the content, because the ETag of a multipart or migrated object is not its MD5.
    async fn md5(&self, key: &str, version: &ObjectVersion) -> Result<[u8; 16], DomainError> {
        let (mut content, mut md5) = (self.content(key, version, 0..u64::MAX), Md5::new());
        while let Some(piece) = content.try_next().await? {
            md5.update(&piece);
        }
        Ok(md5.finalize().into())
    }

    /// Returns how many of the other store's objects were deleted, or would be.
    async fn delete_page(
        &self,
        there: Vec<&ObjectEntry>,
        failures: &mut Failures,
    ) -> Result<u64, DomainError> {
        let keys = there.iter().map(|entry| entry.key.clone()).collect();
        let local = versions_of(&self.gateway.objects, self.bucket, keys).await?;
        let mut work = Vec::new();
        for theirs in there {
            if local.get(&theirs.key).and_then(|versions| current(versions)).is_none() {
                work.push(async move { (theirs, self.delete_key(theirs).await) });
            }
        }
        let (mut work, mut deleted) = (stream::iter(work).buffer_unordered(FAN_OUT), 0);
        while let Some((theirs, done)) = work.next().await {
            match done {
                Ok(was_deleted) => deleted += u64::from(was_deleted),
                Err(error) => failures.add(&theirs.key, &error),
            }
        }
        Ok(deleted)
    }

    /// Checks the key right before deleting it: a client may have written it since the listing.
    async fn delete_key(&self, theirs: &ObjectEntry) -> Result<bool, DomainError> {
        let (overlay, key) = (&self.gateway.overlay, &theirs.key);
        if self.origin.is_some()
            && let Some(date) = overlay.deletion_date(self.bucket, key).await?
            && overlay.is_later_there(theirs.version.modified_ms, date)
        {
            return Err(conflict("deleted"));
        }
        let is_deleted = overlay.is_deleted(self.bucket, key).await?;
        if is_deleted && !self.dry_run {
            self.other.delete(key).await?;
        }
        Ok(is_deleted)
    }
}

fn conflict(event_here: &str) -> DomainError {
    unexpected(format!("it was written there after it was {event_here} here, and is left as it is"))
}
