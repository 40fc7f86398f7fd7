//! Object versions on lagging replicas, checked against a simple model.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{self, Setting as _, Versioning, VersioningStatus};
use hayloft_common::schema::{Lock, Retention, RetentionMode};
use hayloft_gateway_data::{
    Bucket, Deletion, DomainError, Gateway, ListRequest, ListStart, Restore, VersionName,
};
use hayloft_gateway_testing::fixtures::{
    YEARS_10_MS, body_of, bucket, config, gateway, gateway_with, get, noise, put, put_of, read, setup,
};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::{deletion, keep, list};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A key's expected versions, newest first. `None` is a delete marker.
type ExpectedVersions = Vec<(VersionName, Option<Vec<u8>>)>;

struct Model {
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
    keys: BTreeMap<String, ExpectedVersions>,
    status: Option<VersioningStatus>,
    /// The time of each snapshot, and the objects at that time.
    snapshots: Vec<(u64, BTreeMap<String, Vec<u8>>)>,
}

impl Model {
    async fn step(&mut self, rng: &mut u64) {
        let mut roll = |below: usize| {
            *rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (*rng >> 33) as usize % below
        };
        let key = ["a", "a/b", "c"][roll(3)].to_owned();
        let kept = self.keys.entry(key.clone()).or_default();
        match roll(12) {
            0..=4 => {
                let data = noise([50, 90, 2500, 5000][roll(4)], *rng);
                let done = put(&self.gateway, &self.bucket, &key, &data).await.unwrap();
                if done.version == VersionName::Null {
                    kept.retain(|(name, _)| *name != VersionName::Null);
                }
                kept.insert(0, (done.version, Some(data)));
            }
            5..=6 => {
                let done = self.gateway.objects.remove(&self.bucket, deletion(&key, None)).await.unwrap();
                if self.status != Some(VersioningStatus::Enabled) {
                    kept.retain(|(name, _)| *name != VersionName::Null);
                }
                kept.splice(0..0, done.marker.map(|name| (name, None)));
            }
            7..=9 if !kept.is_empty() => {
                let at = roll(kept.len());
                let (name, data) = kept.remove(at);
                match self.gateway.objects.remove(&self.bucket, deletion(&key, Some(name))).await {
                    Err(DomainError::Locked { .. }) if !self.snapshots.is_empty() => {
                        kept.insert(at, (name, data));
                    }
                    done => assert_eq!(done.unwrap().marker, data.is_none().then_some(name)),
                }
            }
            10 if self.snapshots.is_empty() && (self.status.is_some() || roll(3) == 0) => {
                let status = [VersioningStatus::Enabled, VersioningStatus::Suspended][roll(2)];
                self.status = Some(status);
                keep(&self.gateway, &self.bucket, status).await;
            }
            _ => {}
        }
    }

    async fn snapshot(&mut self) {
        let taken = self.gateway.control.take_snapshot(self.bucket.id(), None, None).await.unwrap();
        let object =
            |(key, kept): (&String, &ExpectedVersions)| Some((key.clone(), kept.first()?.1.clone()?));
        self.snapshots.push((taken.at_ms(), self.keys.iter().filter_map(object).collect()));
    }

    async fn check_snapshots(&self, page: usize) {
        for (at_ms, objects) in &self.snapshots {
            for delimiter in [None, Some("/".to_owned())] {
                let (mut found, mut start) = (Vec::new(), ListStart::Beginning);
                loop {
                    let (delimiter, prefix) = (delimiter.clone(), String::new());
                    let list = ListRequest { prefix, delimiter, start, max: page };
                    let part = self.gateway.objects.list_at(&self.bucket, list, *at_ms).await.unwrap();
                    found.extend(part.entries.iter().map(|listed| listed.name().to_owned()));
                    match part.next {
                        Some(token) => start = ListStart::Token(token),
                        None => break,
                    }
                }
                let rolled_up = |key: &String| match (&delimiter, key.split_once('/')) {
                    (Some(_), Some((folder, _))) => format!("{folder}/"),
                    _ => key.clone(),
                };
                let mut wanted: Vec<String> = objects.keys().map(rolled_up).collect();
                wanted.dedup();
                assert_eq!(found, wanted, "at {at_ms}");
            }
            for (key, data) in objects {
                let name = self.gateway.objects.version_at(&self.bucket, key, *at_ms).await.unwrap();
                let open = self.gateway.objects.open_version(&self.bucket, key, name, None).await.unwrap();
                assert_eq!(&read(open.read(0..u64::MAX)).await.unwrap(), data, "{key} at {at_ms}");
            }
        }
    }

    async fn check(&self, page: usize) {
        let listed = list(&self.gateway, &self.bucket, page).await;
        let show = |key: &str, name: &VersionName, latest: bool, marker: bool| {
            format!("{key} {name} {latest} {marker}")
        };
        let found: Vec<String> =
            listed.iter().map(|e| show(&e.key, &e.name, e.is_latest, e.version.is_marker())).collect();
        let wanted = self.keys.iter().flat_map(|(key, kept)| {
            kept.iter().enumerate().map(|(n, (name, data))| show(key, name, n == 0, data.is_none()))
        });
        assert_eq!(found, wanted.collect::<Vec<_>>());
        for (key, kept) in &self.keys {
            let current = get(&self.gateway, &self.bucket, key).await;
            match kept.first() {
                Some((_, Some(data))) => assert_eq!(&current.unwrap(), data, "{key}"),
                _ => assert!(matches!(current, Err(DomainError::NoSuchKey { .. })), "{key}"),
            }
            for (name, data) in kept {
                let open = self.gateway.objects.open_version(&self.bucket, key, *name, None).await;
                match (open, data) {
                    (Ok(open), Some(data)) => assert_eq!(&read(open.read(0..u64::MAX)).await.unwrap(), data),
                    (Err(DomainError::DeleteMarker { .. }), None) => {}
                    (open, data) => panic!("{key} {name}: {:?}, {}", open.map(|o| o.head), data.is_some()),
                }
            }
        }
    }
}

#[tokio::test]
async fn stored_versions_match_the_model() {
    for seed in 1..25_u64 {
        let (store, gateway, bucket) = setup(seed, [4, 1, 16, 1][seed as usize % 4]);
        store.set_stale(seed as usize % 3, 120);
        let status = None;
        let mut model = Model { gateway, bucket, keys: BTreeMap::new(), status, snapshots: Vec::new() };
        let mut rng = seed;
        for step in 0..60 {
            model.step(&mut rng).await;
            if step % 10 == 9 {
                store.collect_all();
            }
            if step % 4 == 3 {
                println!("seed {seed}, step {step}");
                model.check([1, 2, 1000][step % 3]).await;
            }
        }
    }
}

/// A partial write may or may not leave a version. Acknowledged versions and their blocks always survive.
#[tokio::test]
async fn torn_writes_lose_no_acknowledged_version() {
    for seed in 0..20 {
        let (store, gateway, bucket) = setup(50 + seed, 1);
        put(&gateway, &bucket, "k", &noise(3000, seed)).await.unwrap();
        keep(&gateway, &bucket, VersioningStatus::Enabled).await;
        let mut kept = vec![(VersionName::Null, noise(3000, seed))];
        for n in 0..6 {
            let data = noise(3000 + n, seed);
            store.set_torn(if n % 2 == 0 { 0 } else { 60 });
            if let Ok(done) = put(&gateway, &bucket, "k", &data).await {
                kept.push((done.version, data));
            }
        }
        store.set_torn(0);
        store.collect_all();
        let names: Vec<VersionName> = list(&gateway, &bucket, 1000).await.iter().map(|e| e.name).collect();
        for (name, data) in kept {
            assert!(names.contains(&name), "seed {seed}: {name} is not in {names:?}");
            let open = gateway.objects.open_version(&bucket, "k", name, None).await.unwrap();
            assert_eq!(read(open.read(0..u64::MAX)).await.unwrap(), data, "seed {seed}, {name}");
        }
    }
}

/// Five gateways concurrently put, delete and update versions of one key while messages are delayed. The final versions must match the responses, and
/// the newest must be the current object.
#[tokio::test]
async fn concurrent_version_operations_are_consistent() {
    let mut whole = 0;
    for seed in 0..400_u64 {
        let store = Arc::new(Replicas::new(3, 800 + seed));
        (0..3).for_each(|node| store.set_stale(node, 130));
        // Writes through a single gateway would be serialized.
        let (gateways, bucket) = ([0; 5].map(|_| gateway(&store)), bucket(1));
        for gateway in &gateways {
            keep(gateway, &bucket, VersioningStatus::Enabled).await;
        }
        let mut names: Vec<VersionName> = Vec::new();
        for n in 0..3 {
            names.push(put(&gateways[0], &bucket, "k", &noise(100 + n, seed)).await.unwrap().version);
        }
        if seed % 2 == 0 {
            names.extend(gateways[0].objects.remove(&bucket, deletion("k", None)).await.unwrap().marker);
        }
        // Returns the version that was created or removed.
        let act = async |n: usize| {
            let (gateway, name) = (&gateways[n], names[(seed as usize / 7 + n % 2) % names.len()]);
            match (seed as usize / 3 + n * n) % 5 {
                0 => put(gateway, &bucket, "k", &noise(50 + n, seed))
                    .await
                    .map(|done| (Some(done.version), None)),
                1 => {
                    let deleted = gateway.objects.remove(&bucket, deletion("k", None)).await;
                    deleted.map(|deleted| (deleted.marker, None))
                }
                2 | 3 => {
                    let deleted = gateway.objects.remove(&bucket, deletion("k", Some(name))).await;
                    deleted.map(|_| (None, Some(name)))
                }
                _ => {
                    let changed =
                        gateway.objects.update_metadata(&bucket, "k", Some(name), |_| Ok(())).await.map(drop);
                    let is_no_object = |e: &DomainError| {
                        matches!(e, DomainError::NoSuchVersion { .. } | DomainError::DeleteMarker { .. })
                    };
                    changed.or_else(|e| if is_no_object(&e) { Ok(()) } else { Err(e) }).map(|()| (None, None))
                }
            }
        };
        let results = join_all((0..5).map(act)).await;
        let listed = list(&gateways[0], &bucket, 1000).await;
        let left: BTreeSet<String> = listed.iter().map(|entry| entry.name.to_string()).collect();
        let mut there: BTreeSet<String> = names.iter().map(ToString::to_string).collect();
        let (created, gone): (Vec<_>, Vec<_>) = results.iter().flatten().copied().unzip();
        for name in gone.into_iter().flatten().map(|name| name.to_string()) {
            assert!(!left.contains(&name), "seed {seed}: {name} is back");
            there.remove(&name);
        }
        for name in created.into_iter().flatten().map(|name| name.to_string()) {
            assert!(left.contains(&name), "seed {seed}: {name} is lost");
            there.insert(name);
        }
        if results.iter().all(Result::is_ok) {
            whole += 1;
            assert_eq!(left, there, "seed {seed}");
            let object = listed.first().filter(|entry| !entry.version.is_marker());
            let found = gateways[1].objects.head(&bucket, "k", None).await.ok().map(|head| head.version.id);
            assert_eq!(found, object.map(|entry| entry.version.id), "seed {seed}");
        }
    }
    assert!(whole > 300, "only {whole} runs had a known outcome for every request");
}

#[tokio::test]
async fn an_upload_that_began_before_versioning_keeps_what_it_replaces() {
    for (copies, len) in [(3, 50), (3, 2500), (1, 500)] {
        let store = Arc::new(Replicas::new(copies, 5));
        let (gateway, bucket) = (gateway(&store), bucket(1));
        put(&gateway, &bucket, "k", b"old").await.unwrap();
        let (at, of) = (gateway.clone(), bucket.clone());
        let body = futures::stream::once(async move {
            keep(&at, &of, VersioningStatus::Enabled).await;
            Ok(Bytes::from(noise(len, 1)))
        });
        let done = gateway.objects.put(put_of(&bucket, "k", Some(len as u64)), body.boxed()).await.unwrap();
        let names: Vec<_> = list(&gateway, &bucket, 10).await.iter().map(|entry| entry.name).collect();
        assert_eq!(names, [done.version, VersionName::Null]);
        store.collect();
        assert_eq!(get(&gateway, &bucket, "k").await.unwrap(), noise(len, 1));
    }
}

#[tokio::test]
async fn nodes_keep_a_version_null_that_no_gateway_expects() {
    let store = Arc::new(Replicas::new(3, 6));
    let (unaware, gateway, bucket) = (gateway(&store), gateway(&store), bucket(1));
    unaware.control.versioning_mode(bucket.id()).await.unwrap();
    keep(&gateway, &bucket, VersioningStatus::Enabled).await;
    for key in ["deleted", "replaced"] {
        assert_eq!(put(&unaware, &bucket, key, b"old").await.unwrap().version, VersionName::Null);
    }
    let marker = gateway.objects.remove(&bucket, deletion("deleted", None)).await.unwrap().marker.unwrap();
    let version = put(&gateway, &bucket, "replaced", b"new").await.unwrap().version;
    let names: Vec<_> = list(&gateway, &bucket, 10).await.iter().map(|entry| entry.name).collect();
    assert_eq!(names, [marker, VersionName::Null, version, VersionName::Null]);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_writes_a_key_twice_does_not_wait_for_itself() {
    let (_, gateway, bucket) = setup(7, 1);
    keep(&gateway, &bucket, VersioningStatus::Enabled).await;
    let mut governed = put_of(&bucket, "k", Some(1));
    let retention =
        Retention { mode: RetentionMode::Governance, until_ms: Env::real().wall_millis() + 600_000 };
    governed.metadata.set_lock(Lock { retention: Some(retention), legal_hold: None });
    let version = gateway.objects.put(governed, body_of(b"x", 1)).await.unwrap().version;
    let began = tokio::time::Instant::now();
    gateway.objects.remove(&bucket, Deletion { bypass: true, ..deletion("k", Some(version)) }).await.unwrap();
    assert_eq!((began.elapsed(), list(&gateway, &bucket, 10).await.len()), (Duration::ZERO, 0));
}

#[tokio::test]
async fn the_nodes_enforce_retention_against_a_gateway_whose_clock_is_ahead() {
    let (store, gateway, bucket) = setup(8, 1);
    keep(&gateway, &bucket, VersioningStatus::Enabled).await;
    let mut locked = put_of(&bucket, "k", Some(1));
    let retention =
        Retention { mode: RetentionMode::Compliance, until_ms: Env::real().wall_millis() + 600_000 };
    locked.metadata.set_lock(Lock { retention: Some(retention), legal_hold: None });
    let version = gateway.objects.put(locked, body_of(b"x", 1)).await.unwrap().version;
    let ahead = gateway_with(&store, YEARS_10_MS, config());
    let refused = ahead.objects.remove(&bucket, deletion("k", Some(version))).await;
    assert!(matches!(refused, Err(DomainError::Locked { .. })), "{refused:?}");
    assert_eq!(get(&gateway, &bucket, "k").await.unwrap(), b"x");
    store.set_clock(&Env::real_with_clock_offset(YEARS_10_MS));
    ahead.objects.remove(&bucket, deletion("k", Some(version))).await.unwrap();
    assert!(list(&gateway, &bucket, 10).await.is_empty());
}

#[tokio::test]
async fn a_restore_returns_objects_to_their_earlier_state() {
    let (_, gateway, bucket) = setup(9, 16);
    let restore = |at_ms, exact, dry_run| Restore { at_ms, exact, dry_run, ..Restore::default() };
    let refused = gateway.objects.restore(&bucket, &restore(0, false, false)).await;
    assert!(matches!(refused, Err(DomainError::BucketState { .. })));
    keep(&gateway, &bucket, VersioningStatus::Enabled).await;
    let keys: Vec<String> = (0..30).map(|n| format!("folder/{n}")).collect();
    for key in &keys {
        put(&gateway, &bucket, key, &noise(3000, 1)).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(5)).await;
    let then = Env::real().wall_millis();
    tokio::time::sleep(Duration::from_millis(5)).await;
    for (n, key) in keys.iter().enumerate() {
        match n % 3 {
            0 => drop(gateway.objects.remove(&bucket, deletion(key, None)).await.unwrap()),
            1 => drop(put(&gateway, &bucket, key, &noise(3000, 2)).await.unwrap()),
            _ => {}
        }
    }
    put(&gateway, &bucket, "later", b"x").await.unwrap();
    let done = gateway.objects.restore(&bucket, &restore(then, false, true)).await.unwrap();
    assert_eq!((done.objects, done.removed, done.next), (20, 0, None));
    assert!(get(&gateway, &bucket, &keys[0]).await.is_err(), "a dry run must not restore objects");
    for wanted in [(20, 1), (0, 0)] {
        let done = gateway.objects.restore(&bucket, &restore(then, true, false)).await.unwrap();
        assert_eq!((done.objects, done.removed), wanted);
    }
    for key in &keys {
        assert_eq!(get(&gateway, &bucket, key).await.unwrap(), noise(3000, 1), "{key}");
    }
    assert!(get(&gateway, &bucket, "later").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_restore_counts_only_the_removals_that_it_made() {
    let (_, gateway, bucket) = setup(9, 2);
    keep(&gateway, &bucket, VersioningStatus::Enabled).await;
    for n in 0..40 {
        put(&gateway, &bucket, &n.to_string(), b"x").await.unwrap();
    }
    // Both restores list the same objects, and each object is removed by only one of them.
    let request = Restore { at_ms: 0, exact: true, ..Restore::default() };
    let restore = || gateway.objects.restore(&bucket, &request);
    let (first, second) = tokio::try_join!(restore(), restore()).unwrap();
    let markers = list(&gateway, &bucket, 100).await.iter().filter(|entry| entry.version.is_marker()).count();
    assert_eq!((first.removed + second.removed, markers), (40, 40));
}

#[tokio::test]
async fn a_snapshot_is_immutable() {
    for seed in 1..7_u64 {
        let (store, gateway, bucket) = setup(70 + seed, [16, 1, 4, 1][seed as usize % 4]);
        store.set_stale(seed as usize % 3, 120);
        let status = Some(VersioningStatus::Enabled);
        let mut model = Model { gateway, bucket, keys: BTreeMap::new(), status, snapshots: Vec::new() };
        let mut rng = seed;
        if seed % 3 == 0 {
            // Written before versioning was enabled.
            for key in ["a", "c"] {
                let data = noise(2500, seed);
                put(&model.gateway, &model.bucket, key, &data).await.unwrap();
                model.keys.insert(key.to_owned(), vec![(VersionName::Null, Some(data))]);
            }
        }
        keep(&model.gateway, &model.bucket, VersioningStatus::Enabled).await;
        model.snapshot().await;
        for step in 0..45 {
            model.step(&mut rng).await;
            if step % 15 == 14 {
                println!("seed {seed}, step {step}");
                model.snapshot().await;
                store.collect_all();
                model.check_snapshots([1, 2, 1000][step / 15]).await;
                model.check(1000).await;
            }
        }
        let off =
            setting::encode(&Versioning { status: VersioningStatus::Suspended, mfa_delete: None }).unwrap();
        let refused =
            model.gateway.control.set_setting(model.bucket.id(), Versioning::NUMBER, Some(off)).await;
        assert!(matches!(refused, Err(DomainError::BucketState { .. })));
    }
}
