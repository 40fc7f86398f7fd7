//! Makes a bucket of another store equal to one here: first uploads what differs, then deletes what was deleted here.
//!
//! Each phase follows one side's listing and looks the keys up on the other side, so key order does not matter. After such a
//! round, `--follow` exports only the keys that the change feed names.

use super::copier::{Copier, Update, is_unchanged};
use super::cursor::{Cursor, start};
use super::follow;
use super::origin::setting_of;
use crate::data::overlay::local::{current, versions_of};
use crate::data::overlay::remote::unexpected;
use crate::data::{
    Bucket, DomainError, Gateway, ListRequest, ListStart, ObjectEntry, ObjectHead, VersioningMode,
};
use crate::limits::FAN_OUT;
use futures::stream::{self, StreamExt as _};
use hayloft_common::schema::{ObjectVersion, setting};
use hayloft_proto::admin::{ExportObjects, ExportedObjects, SentObject};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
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
    let ExportObjects { to, delete, dry_run, after, follow, changes_after, .. } = request;
    if dry_run && (follow || changes_after.is_some()) {
        return Err(DomainError::InvalidArgument { reason: "a dry run cannot follow changes".into() });
    }
    let to = setting_of(to)?;
    let other = gateway.overlay.connect(&to)?;
    let copier = Copier::new(gateway, bucket.clone(), to, other);
    let export = Export { gateway, bucket, copier, delete, dry_run, warnings: Mutex::default() };
    // This read also refreshes the cache from which the copier takes the bucket's origin.
    if gateway.control.read_settings(bucket.id()).await?.versioning_mode()? == VersioningMode::Enabled {
        export.warnings.lock().insert("Only current objects are exported, not their earlier versions.");
    }
    let done = if let Some(position) = changes_after {
        export.changes(&position).await?
    } else {
        // The position is taken before the listing, so that every write is in one of the two.
        let feed_position =
            if follow && after.is_none() { follow::open(gateway, bucket).await? } else { None };
        ExportedObjects { feed_position, ..export.page(Cursor::read(after)).await? }
    };
    Ok(ExportedObjects {
        warnings: export.warnings.into_inner().into_iter().map(str::to_owned).collect(),
        ..done
    })
}

struct Export<'a> {
    gateway: &'a Gateway,
    bucket: &'a Arc<Bucket>,
    copier: Copier,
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
                let page = self.copier.other.page("", &start(token, &from), PAGE).await?;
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

    /// Exports the keys that have changed after a position in the feed. After a gap, it returns no position.
    async fn changes(&self, position: &str) -> Result<ExportedObjects, DomainError> {
        let (mut done, mut failures, mut in_a_row) = (ExportedObjects::default(), Failures::default(), 0);
        let Some(changes) = follow::changes(self.gateway, self.bucket, position).await? else {
            return Ok(done);
        };
        let mut work = Vec::new();
        for key in &changes.keys {
            work.push(async move { (key, self.export_change(key).await) });
        }
        let mut work = stream::iter(work).buffer_unordered(FAN_OUT);
        while let Some((key, update)) = work.next().await {
            in_a_row = if is_store_well(&update) { 0 } else { in_a_row + 1 };
            match update {
                Ok(Update::Sent { bytes }) => {
                    done.copied += 1;
                    done.bytes += bytes;
                }
                Ok(Update::Deleted) => done.deleted += 1,
                Ok(Update::Nothing) => done.same += 1,
                Err(error) => failures.add(key, &error),
            }
            if in_a_row == MAX_FAILURES_IN_A_ROW {
                break;
            }
        }
        if failures.count > 0 {
            return Err(failures.error("The export was stopped"));
        }
        Ok(ExportedObjects { feed_position: Some(changes.position), ..done })
    }

    async fn export_change(&self, key: &str) -> Result<Update, DomainError> {
        let Some(head) = self.head(key).await? else {
            return if self.delete { self.copier.delete(key).await } else { Ok(Update::Nothing) };
        };
        self.note_omissions(&head);
        let update = self.copier.update(key, &head).await;
        // A client's concurrent write is not an export failure, and has its own event.
        if update.is_err() && !is_unchanged(Some(&head), self.head(key).await?.as_ref()) {
            return Ok(Update::Sent { bytes: 0 });
        }
        update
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
        // Include objects that are not migrated yet.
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
        let there = self.copier.other.page("", &start, PAGE).await?;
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
            in_a_row = if is_store_well(&outcome) { 0 } else { in_a_row + 1 };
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
                && self.copier.is_same(&ours.key, &ours.version, theirs).await?
            {
                return Ok(Outcome::Same);
            }
            let Some(head) = self.head(&ours.key).await? else { return Ok(Outcome::Gone) };
            // The gateway does not have the key of an SSE-C object. A dry run must report that too.
            head.verified_key()?;
            if theirs.is_some() {
                self.copier.check_overwrite(&head).await?;
            }
            self.note_omissions(&head);
            if !self.dry_run {
                self.copier.send(&ours.key, &head).await?;
            }
            Ok(Outcome::Different { bytes: ours.version.size })
        };
        let done: Result<Outcome, DomainError> = update.await;
        let Err(error) = done else { return done };
        // A client's concurrent write or deletion is not an export failure.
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
            let page = self.copier.other.page(key, &start, PAGE).await?;
            if let Some(entry) = page.items().find(|entry| entry.key == key) {
                return Ok(Some(entry.version.clone()));
            }
            let Some(token) = page.next else { break };
            start = ListStart::Token(token);
        }
        Ok(None)
    }

    async fn head(&self, key: &str) -> Result<Option<ObjectHead>, DomainError> {
        if self.dry_run { self.copier.head(key).await } else { self.copier.fetch(key).await }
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

    async fn delete_key(&self, theirs: &ObjectEntry) -> Result<bool, DomainError> {
        let is_deleted = self.copier.is_deleted(&theirs.key, &theirs.version).await?;
        if is_deleted && !self.dry_run {
            self.copier.other.delete(&theirs.key).await?;
        }
        Ok(is_deleted)
    }
}

fn is_store_well<T>(outcome: &Result<T, DomainError>) -> bool {
    matches!(outcome, Ok(_) | Err(DomainError::CustomerKeyMissing))
}
