//! Removes what has come of age by the rules of its bucket: objects, old versions, delete markers, unfinished uploads. Also takes the
//! snapshots that are due.
//!
//! Once a day, and when the rules change, one gateway goes through each bucket that has rules; a note among the bucket's settings
//! tells the others. If two go at once they do nothing wrong, only more: everything is removed on the condition that it still
//! is what it was when it was found, and locks hold here as for anybody. It takes its time (`pace`).

mod ages;
mod pace;

pub use pace::Answered;

use crate::domain::{
    Bucket, DomainError, Gateway, ListUploads, ListVersions, Listed, UploadEntry, UploadRef, UploadStart,
    VersionEntry, VersionKind, VersionStart,
};
use ages::{Ages, Place};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::{Aged, Lifecycle, Setting as _, Tag};
use pace::Pace;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Names the note among a bucket's settings. No setting has such a number.
const NOTE: u16 = 10_000;
/// How often a gateway looks for buckets to go through, unless it is told of one.
const INTERVAL: Duration = Duration::from_mins(10);
/// A round of which nothing was heard for so long is begun again.
const GIVEN_UP_MS: u64 = 60 * 60 * 1000;
/// How often who goes through a bucket says so.
const SIGN_OF_LIFE_MS: u64 = GIVEN_UP_MS / 4;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// Removals between two rests.
const STRETCH: usize = 50;

/// What was done of a bucket, and by which rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    day: u64,
    /// Their hash.
    rules: String,
    seen_ms: u64,
    done: bool,
}

/// What a round has removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    pub objects: u64,
    pub versions: u64,
    pub uploads: u64,
}

/// Goes through the buckets for as long as the gateway is there. `answered`: what others ask of it.
pub async fn watch(gateway: Weak<Gateway>, env: Env, answered: Answered) {
    // Not all gateways in the same moment.
    let mut pause = Duration::from_millis(env.random_u64() % INTERVAL.as_millis() as u64);
    while let Some(gateway) = Gateway::next_work(&gateway, pause).await {
        if let Err(error) = gateway.control.keep_schedules().await {
            tracing::warn!(%error, "snapshots that are due could not be taken; they will be");
        }
        if let Err(error) = run_due(&gateway, &env, &answered).await {
            tracing::warn!(%error, "the lifecycle rules of buckets could not be read");
        }
        pause = INTERVAL;
    }
}

/// Goes through each bucket that is due.
pub async fn run_due(gateway: &Arc<Gateway>, env: &Env, answered: &Answered) -> Result<(), DomainError> {
    for settings in gateway.control.all_settings().await? {
        let Some(document) = settings.document(Lifecycle::NUMBER) else { continue };
        let now_ms = env.wall_millis();
        let note = Note {
            day: now_ms / DAY_MS,
            rules: Hash::of(document).to_string(),
            seen_ms: now_ms,
            done: false,
        };
        if !is_due(&settings, &note) {
            continue;
        }
        match run(gateway, (env, Pace::new(env, answered)), &settings, note).await {
            Ok(removed) => {
                tracing::info!(bucket = %settings.bucket, ?removed, "lifecycle rules were carried out");
            }
            Err(error) => {
                tracing::warn!(bucket = %settings.bucket, %error, "lifecycle rules could not be carried out; they will be tried again");
            }
        }
    }
    Ok(())
}

fn is_due(settings: &SettingsRow, next: &Note) -> bool {
    let last = settings.document(NOTE).and_then(|json| serde_json::from_slice::<Note>(json).ok());
    last.is_none_or(|last| {
        let is_over = last.done || next.seen_ms < last.seen_ms.saturating_add(GIVEN_UP_MS);
        !(is_over && (last.day, &last.rules) == (next.day, &next.rules))
    })
}

/// What was found, and where it stands among the versions of its key.
type Seen = (VersionEntry, Place);

/// A round through one bucket.
struct Round<'a> {
    gateway: &'a Arc<Gateway>,
    env: &'a Env,
    bucket: Arc<Bucket>,
    rules: Lifecycle,
    note: Note,
    pace: Pace,
    removed: Removed,
}

async fn run(
    gateway: &Arc<Gateway>,
    (env, pace): (&Env, Pace),
    settings: &SettingsRow,
    note: Note,
) -> Result<Removed, DomainError> {
    let row = match gateway.control.bucket_row(settings.bucket).await {
        Err(DomainError::NoSuchBucket { .. }) => return Ok(Removed::default()),
        row => row?,
    };
    let Some(rules) = gateway.control.settings(row.id).await?.get::<Lifecycle>()? else {
        return Ok(Removed::default());
    };
    let bucket = Arc::new(Bucket { name: row.id.to_string(), row });
    let mut round = Round { gateway, env, bucket, rules, note, pace, removed: Removed::default() };
    round.tell().await?;
    round.versions().await?;
    if round.rules.has_uploads() {
        round.uploads().await?;
    }
    round.note.done = true;
    round.tell().await?;
    Ok(round.removed)
}

impl Round<'_> {
    /// Writes the note for the others.
    async fn tell(&mut self) -> Result<(), DomainError> {
        self.note.seen_ms = self.env.wall_millis();
        let json = serde_json::to_vec(&self.note).map_err(|e| DomainError::Internal(e.to_string()))?;
        self.gateway.control.set_setting(self.bucket.id(), NOTE, Some(json)).await
    }

    async fn rest(&mut self) -> Result<(), DomainError> {
        self.pace.rest().await;
        if self.env.wall_millis() > self.note.seen_ms + SIGN_OF_LIFE_MS { self.tell().await } else { Ok(()) }
    }

    async fn versions(&mut self) -> Result<(), DomainError> {
        let (mut ages, mut start) = (Ages::default(), VersionStart::Beginning);
        loop {
            let list = ListVersions { start, max: MAX_LIST_PAGE, ..ListVersions::default() };
            let page = self.gateway.objects.list_versions(&self.bucket, list).await?;
            let (mut seen, mut last) = (Vec::new(), None);
            for listed in page.entries {
                if let Listed::Entry(entry) = listed {
                    last = Some((entry.key.clone(), entry.name));
                    seen.extend(ages.see(entry));
                }
            }
            let next = last.filter(|_| page.next.is_some());
            if next.is_none() {
                seen.extend(ages.end());
            }
            self.judge(seen).await?;
            match next {
                Some((key, name)) => start = VersionStart::After(key, name),
                None => return Ok(()),
            }
            self.rest().await?;
        }
    }

    async fn judge(&mut self, seen: Vec<Seen>) -> Result<(), DomainError> {
        let now_ms = self.env.wall_millis();
        let mut due = seen;
        due.retain(|(entry, place)| self.is_due(entry, *place, None, now_ms));
        while !due.is_empty() {
            let stretch = due.drain(..due.len().min(STRETCH)).collect();
            self.remove(stretch, now_ms).await?;
            self.rest().await?;
        }
        Ok(())
    }

    /// Removes what is due, once its tags say so too, and if nothing keeps it.
    async fn remove(&mut self, due: Vec<Seen>, now_ms: u64) -> Result<(), DomainError> {
        let (round, at_once) = (&*self, self.pace.at_once());
        let confirmed = due.into_iter().map(|seen| round.with_tags(seen, now_ms));
        let due: Vec<Option<Seen>> = stream::iter(confirmed).buffered(at_once).try_collect().await?;
        let (latest, old): (Vec<Seen>, Vec<Seen>) =
            due.into_iter().flatten().partition(|(_, place)| *place == Place::Latest);
        let latest = latest.into_iter().map(|(entry, _)| entry).collect();
        let objects = self.gateway.objects.expire(&self.bucket, latest, at_once).await?;
        let removals = old.into_iter().map(|seen| round.remove_old(seen));
        let removed: Vec<bool> = stream::iter(removals).buffered(at_once).try_collect().await?;
        self.removed.objects += objects;
        self.removed.versions += removed.into_iter().filter(|removed| *removed).count() as u64;
        Ok(())
    }

    /// False if something keeps it.
    async fn remove_old(&self, (entry, place): Seen) -> Result<bool, DomainError> {
        let only =
            if place == Place::LoneMarker { VersionKind::DeleteMarker } else { VersionKind::Noncurrent };
        match self.gateway.overlay.expire_version(&self.bucket, &entry.key, entry.name, only).await {
            Err(DomainError::Locked { .. }) => Ok(false),
            done => done.map(|()| true),
        }
    }

    /// What is due by its tags, too, if the rules ask for any.
    async fn with_tags(&self, (entry, place): Seen, now_ms: u64) -> Result<Option<Seen>, DomainError> {
        if !self.rules.has_tags() {
            return Ok(Some((entry, place)));
        }
        let name = Some(entry.name);
        let tags = match self.gateway.objects.head_version(&self.bucket, &entry.key, name, None).await {
            Ok(head) => head.metadata().tags().tags,
            Err(DomainError::DeleteMarker { .. }) => Vec::new(),
            Err(DomainError::NoSuchVersion { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        Ok(self.is_due(&entry, place, Some(&tags), now_ms).then_some((entry, place)))
    }

    fn is_due(&self, entry: &VersionEntry, place: Place, tags: Option<&[Tag]>, now_ms: u64) -> bool {
        let aged = |since_ms| Aged { key: &entry.key, size: entry.version.size, tags, since_ms };
        match place {
            Place::Latest => self.rules.expires(&aged(entry.version.modified_ms), now_ms),
            Place::Old { since_ms, newer } => self.rules.drops_old(&aged(since_ms), newer, now_ms),
            Place::LoneMarker => self.rules.drops_marker(&aged(entry.version.modified_ms), now_ms),
        }
    }

    async fn uploads(&mut self) -> Result<(), DomainError> {
        let mut start = UploadStart::Beginning;
        loop {
            let now_ms = self.env.wall_millis();
            let list = ListUploads { start, max: MAX_LIST_PAGE, ..ListUploads::default() };
            let page = self.gateway.objects.list_uploads(&self.bucket, list).await?;
            let mut last = None;
            for listed in page.entries {
                let Listed::Entry(UploadEntry { key, upload, created_ms, .. }) = listed else { continue };
                last = Some((key.clone(), upload));
                let aged = Aged { key: &key, size: 0, tags: None, since_ms: created_ms };
                if self.rules.aborts(&aged, now_ms) {
                    let upload = UploadRef { bucket: self.bucket.clone(), key, upload };
                    match self.gateway.objects.abort_upload(&upload).await {
                        Ok(()) => self.removed.uploads += 1,
                        Err(DomainError::NoSuchUpload { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            match last.filter(|_| page.next.is_some()) {
                Some((key, upload)) => start = UploadStart::After(key, upload),
                None => return Ok(()),
            }
            self.rest().await?;
        }
    }
}
