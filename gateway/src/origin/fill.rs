//! Fetches what buckets still lack of their origins, and clears up when these are let go.
//!
//! Gateways share the work: each has its part of the keys, by their hashes, and says in a note among the bucket's settings that it is at
//! it. None remembers how far it came: whoever goes through the list again sees what is missing. A bucket is filled when all who were at it
//! have gone through it without finding anything.

use crate::domain::{
    Bucket, DomainError, Earlier, Gateway, Keeps, ListVersions, Listed, ObjectEntry, Origin, VersionStart,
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
use std::collections::BTreeMap;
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
            if round.run().await? {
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

    /// Goes through the whole list. True: the bucket is filled.
    async fn run(&mut self) -> Result<bool, DomainError> {
        let mut all = self.tell().await?;
        let (mut after, mut found, mut same) = (String::new(), 0_u64, true);
        self.note.failures.clear();
        loop {
            let (there, more) = self.from.list("", None, &after, MAX_LIST_PAGE).await?;
            let entries = there.into_iter().filter_map(|listed| match listed {
                Listed::Entry(entry) => Some(entry),
                Listed::Prefix(_) => None,
            });
            let entries: Vec<ObjectEntry> = entries.collect();
            let Some(last) = entries.last().map(|entry| entry.key.clone()) else { break };
            let here = known(self.gateway, &self.bucket, &after, &last).await?;
            let mine: Vec<ObjectEntry> =
                entries.into_iter().filter(|entry| self.is_mine(&all, &entry.key)).collect();
            let missing = mine.iter().filter(|entry| !here.contains_key(&entry.key));
            let missing: Vec<String> = missing.map(|entry| entry.key.clone()).collect();
            let is_stale = !missing.is_empty();
            found += self.fetch(missing).await;
            if self.gateway.control.keeps(self.bucket.id()).await? == Keeps::Versions {
                // A client's write may have won against one of those fetches.
                let here =
                    if is_stale { known(self.gateway, &self.bucket, &after, &last).await? } else { here };
                found += self.fetch_superseded(mine, &here).await?;
            }
            after = last;
            if self.env.now().saturating_sub(self.told) >= SIGN_OF_LIFE {
                let now = self.tell().await?;
                same &= now == all;
                all = now;
            }
            if !more {
                break;
            }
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
                    let head = from.head(&key).await?.filter(|head| !is_among(versions, &head.version));
                    let Some(head) = head else { return Ok(None) };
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
        let (mut found, mut end): (u64, Option<(String, String)>) = (0, None);
        let (mut here, mut order) = (BTreeMap::new(), Order::default());
        loop {
            let after = end.as_ref().map(|(key, name)| (key.as_str(), name.as_str()));
            let (page, more) = self.from.versions(after, MAX_LIST_PAGE).await?;
            let Some(last) = page.last().map(|last| (last.key.clone(), last.name.clone())) else { break };
            let before = end.take().map(|(key, _)| key).unwrap_or_default();
            // The key at which the page before ended may go on.
            here.retain(|key, _| *key == before);
            here.extend(known(self.gateway, &self.bucket, &before, &last.0).await?);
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
                        && self.is_mine(all, &earlier.key)
                })
                .collect();
            let (gateway, bucket, from) = (self.gateway, &self.bucket, &*self.from);
            let fetched = missing.into_iter().map(|(earlier, born)| async move {
                let done = gateway.objects.fetch_earlier(bucket, &earlier, born, from).await;
                (earlier.key, done.map(Some))
            });
            let done = stream::iter(fetched).buffer_unordered(AT_ONCE).collect::<Vec<_>>().await;
            found += self.count(stream::iter(done)).await;
            self.tell().await?;
            end = Some(last);
            if !more {
                break;
            }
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
        mut fetched: impl Stream<Item = (String, Result<Option<u64>, DomainError>)> + Unpin,
    ) -> u64 {
        let mut found = 0;
        while let Some((key, done)) = fetched.next().await {
            match done {
                Ok(Some(bytes)) => {
                    found += 1;
                    self.note.objects += 1;
                    self.note.bytes += bytes;
                }
                Ok(None) => {}
                Err(error) => {
                    found += 1;
                    if self.note.failures.len() < NAMED {
                        self.note.failures.push(format!("{key}: {error}"));
                    }
                }
            }
        }
        found
    }
}

/// By what a version is recognised in another store.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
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

    pub(crate) fn has_content_of(&self, version: &ObjectVersion) -> bool {
        (&self.etag, self.size) == (&version.etag, version.size)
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

/// The keys between the two that are or were here, with their versions and delete markers.
pub(crate) async fn known(
    gateway: &Gateway,
    bucket: &Bucket,
    after: &str,
    last: &str,
) -> Result<BTreeMap<String, Vec<Seen>>, DomainError> {
    let mut keys: BTreeMap<String, Vec<Seen>> = BTreeMap::new();
    let mut start =
        if after.is_empty() { VersionStart::Beginning } else { VersionStart::AfterKey(after.to_owned()) };
    loop {
        let list = ListVersions { start, max: MAX_LIST_PAGE, ..ListVersions::default() };
        let page = gateway.objects.list_versions(bucket, list).await?;
        let mut end = None;
        for listed in page.entries {
            if let Listed::Entry(entry) = listed {
                end = Some((entry.key.clone(), entry.name));
                keys.entry(entry.key).or_default().push(Seen::of(&entry.version));
            }
        }
        match end.filter(|(key, _)| page.next.is_some() && key.as_str() <= last) {
            Some((key, name)) => start = VersionStart::After(key, name),
            None => return Ok(keys),
        }
    }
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
            Earlier { key: key.to_owned(), name: String::new(), version }
        };
        let mut order = Order::default();
        let dates = [("a", 9000), ("a", 7000), ("a", 7000), ("a", 6000), ("b", 7000)];
        let born = dates.map(|(key, modified_ms)| order.place(&version(key, modified_ms), 8_000_000));
        assert_eq!(born, [7_999_999, 7_000_000, 6_999_999, 6_000_000, 7_000_000]);
    }
}
