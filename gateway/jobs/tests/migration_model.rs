//! Random client operations, fills, exports and restarts during a migration from a hostile store, checked against a plain model.
//!
//! `HAYLOFT_MIGRATION_SEEDS=100..2000` runs other seeds than the usual ones.

use crate::migration_support::World;
use crate::migration_support::store::Stored;
use hayloft_gateway_data::{
    Deletion, DomainError, Gateway, ListRequest, ListStart, Precondition, VersionEntry,
};
use hayloft_gateway_remote::migration::{Depth, MigrationError, origin, verify};
use hayloft_gateway_testing::fixtures::{body_of, md5_hex, noise, put_of, read};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const KEYS: [&str; 10] = ["a", "a-b/1", "a/1", "a/2", "ab", "b/1", "b/c/1", "c", "d", "e"];
const DAY_MS: i64 = 86_400_000;

/// What a bucket would hold had it never been migrated: each key's versions, newest first.
struct Model {
    world: World,
    is_versioned: bool,
    keys: BTreeMap<String, Vec<Stored>>,
}

/// The result of an operation, or `None` if it told the client to retry. Such an operation has had no effect.
fn unless_retry<T>(result: Result<T, DomainError>) -> Option<Result<T, DomainError>> {
    if result.as_ref().is_err_and(DomainError::is_retryable) { None } else { Some(result) }
}

impl Model {
    async fn new(seed: u64) -> Self {
        let (is_versioned, has_versions_there) = (!seed.is_multiple_of(3), seed % 3 == 2);
        let mut model =
            Self { world: World::new(seed, is_versioned).await, is_versioned, keys: BTreeMap::new() };
        let world = &model.world;
        let offset = [0, DAY_MS, -DAY_MS][world.random_below(3)];
        let mut date = world.env.wall_millis().saturating_add_signed(offset - DAY_MS / 2);
        for key in &KEYS[..8] {
            let mut versions = Vec::new();
            for _ in 0..=(if has_versions_there { world.random_below(5) } else { 0 }) {
                date += 10_000;
                let mut stored = Stored::of(model.content(), date);
                stored.metadata.insert("x-amz-meta-date".into(), date.to_string());
                (stored.tag, stored.is_public) =
                    ((world.random_below(2) == 0).then(|| date.to_string()), world.random_below(3) == 0);
                let is_marker = has_versions_there && world.random_below(4) == 0;
                versions.insert(
                    0,
                    if is_marker { Stored { modified_ms: date, ..Stored::default() } } else { stored },
                );
            }
            model.keys.insert((*key).to_owned(), versions);
        }
        let lists_in_reverse = world.random_below(2) == 0;
        for store in [&world.old, &world.other] {
            let state = &mut *store.state.lock();
            (state.lists_in_reverse, state.clock_offset_ms) = (lists_in_reverse, offset);
            state.download_time = Duration::from_millis([10, 3000, 8000][world.random_below(3)]);
        }
        world.old.state.lock().is_versioned = has_versions_there;
        world.old.state.lock().keys.clone_from(&model.keys);
        world.attach().await;
        model
    }

    fn content(&self) -> Vec<u8> {
        noise([20, 900, 4000][self.world.random_below(3)], self.world.env.random_u64())
    }

    fn gateway(&self) -> &Gateway {
        &self.world.gateways[self.world.random_below(2)]
    }

    fn object(&self, key: &str) -> Option<&Vec<u8>> {
        self.keys.get(key)?.first()?.body.as_ref()
    }

    fn objects(&self) -> BTreeMap<String, Vec<u8>> {
        KEYS.iter().filter_map(|key| Some(((*key).to_owned(), self.object(key)?.clone()))).collect()
    }

    fn push(&mut self, key: &str, stored: Stored) {
        let versions = self.keys.entry(key.to_owned()).or_default();
        versions.retain(|_| self.is_versioned);
        versions.insert(0, stored);
    }

    async fn step(&mut self) {
        let key = KEYS[self.world.random_below(KEYS.len())];
        match self.world.random_below(14) {
            0..3 => self.get(key).await,
            3 => self.put(key, false).await,
            4 => self.put(key, true).await,
            5 => self.delete(key).await,
            6..9 => self.delete_version(key).await,
            9 => self.list().await,
            10 => self.world.restart(self.world.random_below(2)),
            // Going back to the origin while it is still being copied changes nothing that clients see.
            11 => {
                let result = self.world.export(if self.is_versioned { "other" } else { "old" }).await;
                assert!(unless_retry(result.clone()).is_none_or(|done| done.is_ok()), "{result:?}");
            }
            _ => sleep(Duration::from_millis(self.world.random_below(6000) as u64)).await,
        }
        sleep(Duration::from_millis(2)).await;
    }

    async fn get(&self, key: &str) {
        let range = if self.world.random_below(2) == 0 { 0..u64::MAX } else { 3..17 };
        let get = async {
            let object =
                self.gateway().overlay.open(&self.world.bucket, key, None, Some(range.clone())).await?;
            read(object.read(range.clone())).await
        };
        let expected = self
            .object(key)
            .map(|body| body[range.start as usize..body.len().min(range.end as usize)].to_vec());
        match unless_retry(get.await) {
            Some(Err(DomainError::NoSuchKey { .. })) => assert!(expected.is_none(), "{key} is lost"),
            Some(got) => assert!(
                Some(got.unwrap()) == expected,
                "{key} has other content than {:?}",
                self.object(key).map(|body| md5_hex(body))
            ),
            None => {}
        }
    }

    async fn put(&mut self, key: &str, if_absent: bool) {
        let content = self.content();
        let (put, condition) =
            (put_of(&self.world.bucket, key, None), if_absent.then(|| Precondition::Absent.into()));
        match unless_retry(self.gateway().overlay.put_if(put, condition, false, body_of(&content, 700)).await)
        {
            Some(Err(DomainError::PreconditionFailed { .. })) => assert!(self.object(key).is_some(), "{key}"),
            Some(Err(DomainError::Conflict)) | None => {}
            Some(done) => {
                assert!(!if_absent || self.object(key).is_none(), "{key} was overwritten");
                self.push(key, Stored::of(content, done.unwrap().modified_ms));
            }
        }
    }

    async fn delete(&mut self, key: &str) {
        let deletion = Deletion { key: key.to_owned(), ..Deletion::default() };
        self.gateway().overlay.remove(&self.world.bucket, deletion).await.unwrap();
        let modified_ms = self.world.versions(key).await[0].version.modified_ms;
        self.push(key, Stored { modified_ms, ..Stored::default() });
    }

    async fn delete_version(&mut self, key: &str) {
        let versions = self.world.versions(key).await;
        let chosen = versions.get(self.world.random_below(versions.len().max(1)));
        let name = match chosen {
            Some(entry) => entry.name,
            None if self.is_versioned => return,
            None => "null".parse().unwrap(),
        };
        let deletion = Deletion { key: key.to_owned(), version: Some(name), ..Deletion::default() };
        let result =
            self.gateway().overlay.remove_many(&self.world.bucket, vec![deletion]).await.remove(0).result;
        if unless_retry(result).map(Result::unwrap).is_some() {
            let stays =
                |stored: &Stored| self.is_versioned && !chosen.is_some_and(|entry| is_same(entry, stored));
            self.keys.entry(key.to_owned()).or_default().retain(stays);
        }
    }

    async fn list(&self) {
        let (mut start, mut listed) = (ListStart::Beginning, Vec::new());
        loop {
            let list = ListRequest { start, max: 1 + self.world.random_below(5), ..ListRequest::default() };
            let Some(page) = unless_retry(self.gateway().overlay.list(&self.world.bucket, list).await) else {
                return;
            };
            let page = page.unwrap();
            listed.extend(page.items().map(|entry| entry.key.clone()));
            let Some(token) = page.next else { break };
            start = ListStart::Token(token);
        }
        let expected: Vec<String> = self.objects().into_keys().collect();
        if self.world.old.state.lock().lists_in_reverse {
            // A documented limit: keys may be missed until the gateway has seen the other order.
            assert!(listed.iter().all(|key| expected.contains(key)), "{listed:?} is not within {expected:?}");
        } else {
            assert_eq!(listed, expected);
        }
    }

    /// Every version is stored once, in its place, with its content and attributes.
    async fn check_stored(&self) {
        for (key, expected) in &self.keys {
            let mut stored = self.world.versions(key).await;
            stored.retain(|entry| self.is_versioned || !entry.version.is_marker());
            let expected: Vec<_> =
                expected.iter().filter(|stored| self.is_versioned || stored.body.is_some()).collect();
            let etags: Vec<_> = expected.iter().map(|stored| (&stored.etag, stored.modified_ms)).collect();
            let is_equal =
                stored.len() == expected.len() && stored.iter().zip(&expected).all(|(a, b)| is_same(a, b));
            assert!(is_equal, "{key}: {stored:#?} is not {etags:?}");
            for (entry, expected) in
                stored.iter().zip(expected).filter(|(_, expected)| expected.body.is_some())
            {
                let object = self
                    .gateway()
                    .objects
                    .open_version(&self.world.bucket, key, entry.name, None)
                    .await
                    .unwrap();
                let metadata = object.head.metadata();
                assert_eq!(
                    metadata.header("x-amz-meta-date"),
                    expected.metadata.get("x-amz-meta-date").map(String::as_str),
                    "{key}"
                );
                assert_eq!(
                    metadata.tags().to_header(),
                    expected.tag.as_ref().map(|tag| format!("t={tag}")),
                    "{key}"
                );
                assert_eq!(
                    metadata.acl().to_string(),
                    if expected.is_public { "public-read" } else { "private" },
                    "{key}"
                );
                assert!(Some(read(object.read(0..u64::MAX)).await.unwrap()) == expected.body, "{key}");
            }
        }
    }

    async fn passes(&self, depth: Depth) -> bool {
        verify::run(self.gateway(), &self.world.bucket, depth)
            .await
            .is_ok_and(|found| found.passed == Some(true))
    }

    /// Each change to an object that clients have not touched fails the verification, on a hostile store too.
    async fn check_tampering(&self) {
        let original = self.world.old.state.lock().keys.clone();
        let is_untouched = |(key, versions): &(&String, &Vec<Stored>)| {
            versions[0].body.is_some() && self.keys.get(*key) == Some(versions)
        };
        let Some((key, _)) = original.iter().find(is_untouched) else { return };
        let changes: [fn(&mut Vec<Stored>); 6] = [
            |versions| versions[0].body.as_mut().unwrap()[0] ^= 1,
            |versions| versions[0] = Stored::of(noise(versions[0].body.as_ref().unwrap().len(), 1), 1000),
            |versions| versions[0].tag = Some("other".into()),
            |versions| versions[0].is_public ^= true,
            |versions| versions[0].metadata.clear(),
            Vec::clear,
        ];
        for (number, change) in changes.into_iter().enumerate().rev() {
            change(self.world.old.state.lock().keys.get_mut(key).unwrap());
            self.world.old.state.lock().is_hostile = self.world.random_below(3) == 0;
            assert!(
                !self.passes(if number == 0 { Depth::Contents } else { Depth::Attributes }).await,
                "change {number} of {key} was not noticed"
            );
            self.world.old.state.lock().keys.clone_from(&original);
        }
        self.world.old.state.lock().is_hostile = false;
    }

    /// A version that disappears here without a client's deletion fails the verification, and the origin stays.
    async fn check_loss(&mut self) {
        let original = self.world.old.state.lock().keys.clone();
        let Some((key, versions)) =
            original.iter().find(|(key, versions)| self.keys.get(*key) == Some(versions))
        else {
            return;
        };
        let lost = self.world.versions(key).await.remove(self.world.random_below(versions.len()));
        let deletion = Deletion { key: key.clone(), version: Some(lost.name), ..Deletion::default() };
        self.gateway().objects.remove(&self.world.bucket, deletion).await.unwrap();
        assert!(!self.passes(Depth::Attributes).await, "the loss of {lost:?} was not noticed");
        let refused = origin::remove(self.gateway(), &self.world.bucket, false).await;
        assert!(matches!(refused, Err(MigrationError::NotVerified { .. })), "{refused:?}");
        self.keys.get_mut(key).unwrap().retain(|stored| !is_same(&lost, stored));
    }
}

/// Contents are unique, and so are the dates of delete markers.
fn is_same(entry: &VersionEntry, stored: &Stored) -> bool {
    entry.version.etag == stored.etag
        && (stored.body.is_some() || entry.version.modified_ms == stored.modified_ms)
}

async fn run(seed: u64) {
    let mut model = Model::new(seed).await;
    model.world.other.state.lock().keys.insert("stray".into(), vec![Stored::of(vec![1], 0)]);
    for store in [&model.world.old, &model.world.other] {
        store.state.lock().is_hostile = true;
    }
    (0..2).for_each(|index| model.world.restart(index));
    for _ in 0..5 + model.world.random_below(40) {
        model.step().await;
    }
    model.world.old.state.lock().is_hostile = false;
    model.world.until_filled().await;
    for _ in 0..model.world.random_below(6) {
        model.step().await;
    }
    model.check_stored().await;
    let found = verify::run(model.gateway(), &model.world.bucket, Depth::Contents).await.unwrap();
    assert_eq!(found.passed, Some(true), "{found:#?}");
    model.check_tampering().await;
    let loses_one = seed.is_multiple_of(2);
    if loses_one {
        model.check_loss().await;
    }
    origin::remove(model.gateway(), &model.world.bucket, loses_one).await.unwrap();
    sleep(Duration::from_secs(20)).await;
    model.check_stored().await;
    let mut rounds = 0;
    while !matches!(unless_retry(model.world.export("other").await).map(Result::unwrap), Some(0)) {
        rounds += 1;
        assert!(rounds < 100, "the export never ends");
    }
    assert!(model.world.other.objects() == model.objects(), "the export differs");
}

#[test]
fn both_sides_end_equal_to_the_model_and_verify_notices_tampering() {
    let seeds = std::env::var("HAYLOFT_MIGRATION_SEEDS").unwrap_or("0..36".into());
    let (first, end) = seeds.split_once("..").unwrap();
    // These lose a version, and a delete marker, of a key of which a client has deleted another.
    for seed in (first.parse::<u64>().unwrap()..end.parse().unwrap()).chain([80, 212]) {
        eprintln!("seed {seed}");
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(run(seed));
    }
}
