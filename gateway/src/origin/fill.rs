//! Fetches what buckets still lack of their origins, and clears up when these are let go.
//!
//! Gateways share the work: each has its part of the keys, by their hashes, and says in a note among the bucket's settings that it is at
//! it. None remembers how far it came: whoever goes through the list again sees what is missing. A bucket is filled when all who were at it
//! have gone through it without finding anything.

use super::listing::{Tokens, local_versions, objects};
use super::reply::failed;
use crate::domain::{
    Bucket, DomainError, Earlier, Fetched, Gateway, Keeps, ListStart, ListVersions, Listed, ObjectEntry,
    Origin, VersionStart,
};
use crate::limits::CONTROL_REFRESH;
use futures::stream;
use futures::{Stream, StreamExt as _};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::limits::{MAX_LIST_PAGE, MAX_PUT_SIZE};
use hayloft_common::schema::setting::{self, Setting as _, encode};
use hayloft_common::schema::{ObjectVersion, SettingsRow};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Between two looks for buckets that are to be filled; also the longest pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(10);
/// The shortest. Else as long as the last round took: it goes through a whole list.
const PAUSE: Duration = Duration::from_secs(1);
/// Objects that a gateway fetches at once. Memory for uploads is claimed for each, so that clients come first when it gets scarce.
const AT_ONCE: usize = 32;
/// Numbers of the notes among a bucket's settings: one for each gateway.
const NOTES: std::ops::Range<u16> = 20_000..30_000;
/// A gateway of which nothing was heard for so long has given up its part.
const SILENT_MS: u64 = 60_000;
const SIGN_OF_LIFE: Duration = Duration::from_secs(10);
/// Objects that could not be fetched, as far as they are named.
const NAMED: usize = 20;

/// What a gateway has done for a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    pub seen_ms: u64,
    pub objects: u64,
    pub bytes: u64,
    /// What could not be fetched in the last round, and why.
    pub failures: Vec<String>,
    /// With whom it shared a round in which it found nothing to do.
    idle_with: Option<Vec<u16>>,
}

/// What all gateways have done for a bucket.
pub fn notes(settings: &SettingsRow) -> BTreeMap<u16, Note> {
    let read =
        |number: &u16| serde_json::from_slice(settings.document(*number)?).ok().map(|note| (*number, note));
    settings.documents.keys().filter(|number| NOTES.contains(number)).filter_map(read).collect()
}

/// Works for as long as the gateway is there. `place` says where it runs, and is the same after a restart: so it goes on with its
/// own part, which would else lie untouched until it is given up. Two that draw the same number both do that part.
pub async fn watch(gateway: Weak<Gateway>, env: Env, place: String) {
    let hash = Hash::of(place.as_bytes());
    let me = NOTES.start
        + u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]) % (NOTES.end - NOTES.start);
    let mut pause = INTERVAL;
    while let Some(gateway) = Gateway::next_work(&gateway, pause).await {
        let began = env.now();
        pause = match work(&gateway, &env, me).await {
            Ok(true) => env.now().saturating_sub(began).clamp(PAUSE, INTERVAL),
            Ok(false) => INTERVAL,
            Err(error) => {
                tracing::warn!(%error, "buckets can't be filled now; it goes on later");
                INTERVAL
            }
        };
    }
}

/// One round for each bucket. True: one of them gets on, and is not filled yet.
async fn work(gateway: &Arc<Gateway>, env: &Env, me: u16) -> Result<bool, DomainError> {
    let mut goes_on = false;
    for settings in gateway.control.all_settings().await? {
        let Some(json) = settings.document(setting::Origin::NUMBER) else { continue };
        let Ok(origin) = serde_json::from_slice::<setting::Origin>(json) else { continue };
        let row = match gateway.control.bucket_row(settings.bucket).await {
            Err(DomainError::NoSuchBucket { .. }) => continue,
            row => row?,
        };
        let bucket = Arc::new(Bucket { name: row.id.to_string(), row });
        if origin.is_left {
            clear(gateway, &bucket, &settings).await?;
        } else if !origin.is_filled {
            let Some(from) = gateway.objects.origin(&bucket).await? else { continue };
            let mine = notes(&settings).remove(&me).unwrap_or_default();
            let mut round = Round { gateway, env, bucket, from, me, note: mine, told: Duration::ZERO };
            if round.run_and_report().await? {
                let filled = setting::Origin { is_filled: true, ..origin };
                let json = encode(&filled).map_err(|e| DomainError::Internal(e.to_string()))?;
                gateway.control.set_setting(round.bucket.id(), setting::Origin::NUMBER, Some(json)).await?;
                tracing::info!(bucket = %round.bucket.id(), "the bucket is filled from its origin");
            } else {
                goes_on |= round.note.failures.is_empty();
            }
        }
    }
    Ok(goes_on)
}

struct Round<'a> {
    gateway: &'a Arc<Gateway>,
    env: &'a Env,
    bucket: Arc<Bucket>,
    from: Arc<dyn Origin>,
    me: u16,
    note: Note,
    told: Duration,
}

impl Round<'_> {
    /// Writes the note, and says who is at it.
    async fn tell(&mut self) -> Result<Vec<u16>, DomainError> {
        self.note.seen_ms = self.env.wall_millis();
        self.told = self.env.now();
        let json = serde_json::to_vec(&self.note).map_err(|e| DomainError::Internal(e.to_string()))?;
        self.gateway.control.set_setting(self.bucket.id(), self.me, Some(json)).await?;
        Ok(self.alive().await?.into_keys().collect())
    }

    async fn alive(&self) -> Result<BTreeMap<u16, Note>, DomainError> {
        let settings = self.gateway.control.read_settings(self.bucket.id()).await?;
        let now_ms = self.env.wall_millis();
        let mut notes = notes(&settings.row);
        notes.retain(|_, note| note.seen_ms + SILENT_MS > now_ms);
        Ok(notes)
    }

    /// As [`Round::run`], but a failure of the origin appears in the bucket's status and does not hold up other buckets.
    async fn run_and_report(&mut self) -> Result<bool, DomainError> {
        match self.run().await {
            Err(error @ DomainError::Origin { .. }) => {
                tracing::warn!(bucket = %self.bucket.id(), %error, "the origin cannot be listed; the fill will retry");
                self.note.idle_with = None;
                self.note.failures.push(format!("listing: {error}"));
                self.tell().await.map(|_| false)
            }
            done => done,
        }
    }

    /// Goes through the whole list. True: the bucket is filled.
    async fn run(&mut self) -> Result<bool, DomainError> {
        let mut all = self.tell().await?;
        let (mut start, mut tokens) = (ListStart::Beginning, Tokens::new());
        let (mut found, mut same) = (0_u64, true);
        self.note.failures.clear();
        loop {
            let page = self.from.page("", &start, MAX_LIST_PAGE).await?;
            let mut mine = objects(page.entries);
            mine.retain(|entry| self.is_mine(&all, &entry.key));
            let keys: BTreeSet<String> = mine.iter().map(|entry| entry.key.clone()).collect();
            let here = known(self.gateway, &self.bucket, keys.clone()).await?;
            let missing = mine.iter().filter(|entry| !here.contains_key(&entry.key));
            let missing: Vec<String> = missing.map(|entry| entry.key.clone()).collect();
            let is_stale = !missing.is_empty();
            found += self.fetch(missing).await;
            if self.gateway.control.keeps(self.bucket.id()).await? == Keeps::Versions {
                // A client's write may have won against one of those fetches.
                let here = if is_stale { known(self.gateway, &self.bucket, keys).await? } else { here };
                found += self.fetch_superseded(mine, &here).await?;
            }
            if self.env.now().saturating_sub(self.told) >= SIGN_OF_LIFE {
                let now = self.tell().await?;
                same &= now == all;
                all = now;
            }
            let Some(token) = page.next else { break };
            start = ListStart::Token(tokens.follow(token)?);
        }
        if found == 0 {
            found = self.fetch_earlier(&all).await?;
        }
        self.note.idle_with = (found == 0 && same).then(|| all.clone());
        self.tell().await?;
        let alive = self.alive().await?;
        Ok(alive
            .values()
            .all(|note| note.idle_with.as_ref().is_some_and(|with| with.iter().eq(alive.keys()))))
    }

    /// Whether a key is in this gateway's part.
    fn is_mine(&self, all: &[u16], key: &str) -> bool {
        let place = all.iter().position(|one| *one == self.me).unwrap_or_default() as u64;
        u64::from(Hash::of(key.as_bytes()).as_bytes()[0]) % (all.len() as u64).max(1) == place
    }

    /// Keeps, as earlier versions, the objects that clients overwrote or deleted here before they arrived: a versioned bucket promises
    /// that both can be undone. Returns for how many there was something to do.
    async fn fetch_superseded(
        &mut self,
        entries: Vec<ObjectEntry>,
        here: &BTreeMap<String, Vec<Seen>>,
    ) -> Result<u64, DomainError> {
        let is_among = |versions: &[Seen], version: &ObjectVersion| {
            let wanted = Seen::of(version);
            versions.iter().any(|seen| seen.is(&wanted))
        };
        let mut superseded = Vec::new();
        for ObjectEntry { key, version, .. } in entries {
            if let Some(versions) = here.get(&key).filter(|versions| !is_among(versions, &version)) {
                superseded.push((key, versions));
            }
        }
        // From an origin with versions, `fetch_earlier` brings them.
        if superseded.is_empty() || self.from.keeps_versions().await? {
            return Ok(0);
        }
        let (gateway, bucket, from) = (self.gateway, self.bucket.clone(), self.from.clone());
        let mut fetches = Vec::new();
        for (key, versions) in superseded {
            let (bucket, from) = (&bucket, &*from);
            fetches.push(async move {
                let fetch = async {
                    // Some stores list another date or ETag than they send with the object, and it is stored with the latter.
                    let head = from.head(&key).await?.ok_or_else(listed_but_missing)?;
                    if is_among(versions, &head.version) {
                        return Ok(Fetched::AlreadyKnown);
                    }
                    // Behind all versions here, even if the origin's clock is ahead.
                    let before = versions.iter().map(|seen| seen.born.saturating_sub(1));
                    let born = before.fold(head.version.modified_ms.saturating_mul(1000), u64::min);
                    gateway.objects.fetch_superseded(bucket, &key, born, from).await
                };
                let done = fetch.await;
                (key, done)
            });
        }
        Ok(self.count(stream::iter(fetches).buffer_unordered(AT_ONCE)).await)
    }

    /// Brings over what was before the objects, where both sides keep versions. How many there was something to do for.
    async fn fetch_earlier(&mut self, all: &[u16]) -> Result<u64, DomainError> {
        let keeps = self.gateway.control.keeps(self.bucket.id()).await?;
        if keeps != Keeps::Versions || !self.from.keeps_versions().await? {
            return Ok(0);
        }
        let (mut found, mut start, mut markers) = (0, None, Tokens::new());
        let (mut here, mut order) = (BTreeMap::new(), Order::default());
        loop {
            let (mut page, next) = self.from.versions(start.as_ref(), MAX_LIST_PAGE).await?;
            page.retain(|earlier| self.is_mine(all, &earlier.key));
            // The versions of the previous page's last key may continue, and those already matched must not match again.
            here.retain(|key, _| *key == order.key);
            let keys =
                page.iter().map(|earlier| earlier.key.clone()).filter(|key| *key != order.key).collect();
            here.extend(known(self.gateway, &self.bucket, keys).await?);
            let now = self.env.wall_millis() * 1000;
            let missing: Vec<(Earlier, u64)> = page
                .into_iter()
                .map(|earlier| {
                    let born = order.place(&earlier, now);
                    (earlier, born)
                })
                .filter(|(earlier, _)| {
                    let versions: &mut Vec<Seen> = here.entry(earlier.key.clone()).or_default();
                    let place = versions.iter().position(|seen| seen.is(&Seen::of(&earlier.version)));
                    place.map(|place| versions.swap_remove(place)).is_none()
                        && earlier.version.size <= MAX_PUT_SIZE
                })
                .collect();
            let (gateway, bucket, from) = (self.gateway, &self.bucket, &*self.from);
            let fetched = missing.into_iter().map(|(earlier, born)| async move {
                let done = gateway.objects.fetch_earlier(bucket, &earlier, born, from).await;
                (earlier.key, done)
            });
            let done = stream::iter(fetched).buffer_unordered(AT_ONCE).collect::<Vec<_>>().await;
            found += self.count(stream::iter(done)).await;
            self.tell().await?;
            let Some(marker) = next else { break };
            start = Some(markers.follow(marker)?);
        }
        Ok(found)
    }

    /// Fetches objects. How many there was something to do for.
    async fn fetch(&mut self, keys: Vec<String>) -> u64 {
        let (gateway, bucket, from) = (self.gateway, self.bucket.clone(), self.from.clone());
        let fetched = keys.into_iter().map(|key| {
            let (bucket, from) = (&bucket, &*from);
            async move {
                let done = gateway.objects.fetch(bucket, &key, from).await;
                (key, done)
            }
        });
        self.count(stream::iter(fetched).buffer_unordered(AT_ONCE)).await
    }

    /// Notes what became of keys. Of how many there was something to do.
    async fn count(
        &mut self,
        mut fetched: impl Stream<Item = (String, Result<Fetched, DomainError>)> + Unpin,
    ) -> u64 {
        let mut found = 0;
        while let Some((key, done)) = fetched.next().await {
            match done {
                Ok(Fetched::Stored(bytes)) => {
                    found += 1;
                    self.note.objects += 1;
                    self.note.bytes += bytes;
                }
                Ok(Fetched::AlreadyKnown) => {}
                Ok(Fetched::Conflict) => found += 1,
                // Only a later listing without the key shows that it is really gone.
                Ok(Fetched::NotFound) => found += self.fail(&key, &listed_but_missing()),
                Err(error) => found += self.fail(&key, &error),
            }
        }
        found
    }

    /// Records a failure. Returns 1, because the key needs another round.
    fn fail(&mut self, key: &str, error: &DomainError) -> u64 {
        if self.note.failures.len() < NAMED {
            self.note.failures.push(format!("{key}: {error}"));
        }
        1
    }
}

fn listed_but_missing() -> DomainError {
    failed("it lists the object, but answers that the object does not exist")
}

/// By what a version is recognised in another store.
#[derive(Clone, Debug)]
struct Seen {
    etag: String,
    size: u64,
    modified_secs: u64,
    /// Its place among the versions of its key, in microseconds.
    born: u64,
}

impl Seen {
    fn of(version: &ObjectVersion) -> Self {
        let ObjectVersion { etag, size, modified_ms, .. } = version;
        let born = version.id.born().map_or(modified_ms.saturating_mul(1000), |stamp| stamp.micros);
        Self { etag: etag.clone(), size: *size, modified_secs: modified_ms / 1000, born }
    }

    /// Dates may be cut or rounded to the second, where they stand in a header.
    fn is(&self, other: &Self) -> bool {
        (&self.etag, self.size) == (&other.etag, other.size)
            && self.modified_secs.abs_diff(other.modified_secs) <= 1
    }
}

/// Gives the versions of a key, that come latest first, dates that leave them in this order.
#[derive(Default)]
struct Order {
    key: String,
    last: u64,
}

impl Order {
    /// When the next one was born, in microseconds: before now, and before the one that came last.
    fn place(&mut self, earlier: &Earlier, now: u64) -> u64 {
        if self.key != earlier.key {
            *self = Self { key: earlier.key.clone(), last: now };
        }
        self.last = (earlier.version.modified_ms * 1000).min(self.last.saturating_sub(1));
        self.last
    }
}

/// Those of `keys` that are or were here, with their versions and delete markers.
async fn known(
    gateway: &Gateway,
    bucket: &Bucket,
    keys: BTreeSet<String>,
) -> Result<BTreeMap<String, Vec<Seen>>, DomainError> {
    let local = local_versions(gateway, bucket, keys).await?.into_iter();
    Ok(local
        .map(|(key, versions)| (key, versions.iter().map(|entry| Seen::of(&entry.version)).collect()))
        .collect())
}

/// Takes away what an origin that was let go has left: delete markers, where no versions are kept; notes; and the setting itself.
async fn clear(gateway: &Gateway, bucket: &Arc<Bucket>, settings: &SettingsRow) -> Result<(), DomainError> {
    // A gateway that still asks the origin would take for missing what was deleted here.
    tokio::time::sleep(2 * CONTROL_REFRESH).await;
    if gateway.control.keeps(bucket.id()).await? == Keeps::Null
        && settings.document(setting::Versioning::NUMBER).is_none()
    {
        let mut start = VersionStart::Beginning;
        loop {
            let list = ListVersions { start, max: MAX_LIST_PAGE, ..ListVersions::default() };
            let page = gateway.objects.list_versions(bucket, list).await?;
            let mut end = None;
            for listed in page.entries {
                let Listed::Entry(entry) = listed else { continue };
                if entry.version.is_marker() {
                    gateway.objects.expire_version(bucket, &entry.key, entry.name, false).await?;
                }
                end = Some((entry.key, entry.name));
            }
            match end.filter(|_| page.next.is_some()) {
                Some((key, name)) => start = VersionStart::After(key, name),
                None => break,
            }
        }
    }
    for number in notes(settings).into_keys() {
        gateway.control.set_setting(bucket.id(), number, None).await?;
    }
    gateway.control.set_setting(bucket.id(), setting::Origin::NUMBER, None).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::VersionId;

    #[test]
    fn versions_of_one_second_stay_in_order() {
        let version = |key: &str, modified_ms| {
            let (id, etag) = (VersionId::default(), "e".to_owned());
            let version = ObjectVersion { id, modified_ms, size: 0, etag, checksum: None, detail: None };
            Earlier { key: key.to_owned(), name: String::new(), is_latest: false, version }
        };
        let mut order = Order::default();
        let dates = [("a", 9000), ("a", 7000), ("a", 7000), ("a", 6000), ("b", 7000)];
        let born = dates.map(|(key, modified_ms)| order.place(&version(key, modified_ms), 8_000_000));
        assert_eq!(born, [7_999_999, 7_000_000, 6_999_999, 6_000_000, 7_000_000]);
    }
}
