//! Storage classes: the class of new versions and of their references, copies between classes, lifecycle transitions, and the
//! conversion of a bucket.

use hayloft_common::env::Env;
use hayloft_common::schema::ObjectVersion;
use hayloft_common::schema::StorageClass::{self, Coded, Standard};
use hayloft_common::schema::setting::VersioningStatus;
use hayloft_common::times::{COMMIT_MAX_AGE, HEARTBEAT};
use hayloft_common::worker::{Next, Report, Worker as _};
use hayloft_gateway_data::limits::BLOCK_REWRITE_CONCURRENCY;
use hayloft_gateway_data::{
    BodyChecks, Bucket, ClassConversion, CopyObject, CreateUpload, DomainError, Gateway, ListVersions,
    PutDone, PutObject, Restore,
};
use hayloft_gateway_jobs::lifecycle::{Converter, LifecycleRules, RequestCount};
use hayloft_gateway_testing::fixtures::stopping::Watch;
use hayloft_gateway_testing::fixtures::{
    begin_upload, body_of, complete_of, config, copy_of, create_bucket, gateway, get, noise, put_of,
    set_rules, upload_of,
};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::keep;
use std::sync::Arc;
use std::time::Duration;

const DAY: Duration = Duration::from_hours(24);

/// A cluster with erasure coding, and a bucket.
struct World {
    store: Arc<Replicas>,
    watch: Arc<Watch>,
    env: Env,
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
}

fn idle() -> RequestCount {
    Arc::new(|| 0)
}

impl World {
    async fn new() -> Self {
        let (store, watch) = (Arc::new(Replicas::new(3, 5)), Watch::new());
        store.set_coding(true);
        let env = watch.env();
        let gateway = Gateway::new(env.clone(), store.clone(), config());
        let bucket = create_bucket(&gateway, "box", Some(16)).await;
        Self { store, watch, env, gateway, bucket }
    }

    async fn put(&self, key: &str, data: &[u8], class: Option<StorageClass>) -> Result<PutDone, DomainError> {
        let put = PutObject { class, ..put_of(&self.bucket, key, Some(data.len() as u64)) };
        self.gateway.objects.put(put, body_of(data, 700)).await
    }

    async fn copy(&self, from: &str, to: &str, class: Option<StorageClass>) {
        let source = self.gateway.objects.head(&self.bucket, from, None).await.unwrap();
        self.gateway.objects.copy(&source, CopyObject { class, ..copy_of(&self.bucket, to) }).await.unwrap();
    }

    /// The classes of all versions as a listing shows them, after checking that their references have the same.
    async fn classes(&self) -> Vec<StorageClass> {
        let list = ListVersions { max: 1000, ..ListVersions::default() };
        let page = self.gateway.objects.list_versions(&self.bucket, list).await.unwrap();
        let class = |version: &ObjectVersion| {
            let has_blocks = version.size > config().inline_max as u64;
            let expected = has_blocks.then_some(version.class()).into_iter().collect();
            assert_eq!(self.store.classes(version.blocks_id()), expected);
            version.class()
        };
        page.items().filter(|entry| !entry.version.is_marker()).map(|entry| class(&entry.version)).collect()
    }

    async fn set_default(&self, class: StorageClass, existing: bool) -> Result<(), DomainError> {
        self.gateway.control.set_default_class(self.bucket.id(), class, existing).await
    }

    async fn conversion(&self) -> Option<ClassConversion> {
        self.gateway.control.read_settings(self.bucket.id()).await.unwrap().class_conversion().unwrap()
    }
}

#[tokio::test]
async fn the_request_overrides_the_default_which_needs_coding() {
    let world = World::new().await;
    world.put("a", &noise(3000, 1), None).await.unwrap();
    world.put("b", &noise(70_000, 2), Some(Coded)).await.unwrap();
    world.copy("b", "c", None).await;
    world.set_default(Coded, false).await.unwrap();
    world.put("d", b"inline", None).await.unwrap();
    world.put("e", &noise(3000, 3), Some(Standard)).await.unwrap();
    world.copy("a", "f", None).await;
    world.store.set_coding(false);
    world.put("g", &noise(3000, 4), None).await.unwrap();
    world.put("h", b"x", Some(Coded)).await.unwrap();
    assert!(matches!(world.set_default(Coded, true).await, Err(DomainError::CodingDisabled)));
    assert_eq!(
        world.classes().await,
        [Standard, Coded, Standard, Coded, Standard, Coded, Standard, Standard]
    );
    world.set_default(Standard, false).await.unwrap();
    assert!(matches!(world.set_default(Standard, true).await, Err(DomainError::InvalidArgument { .. })));
}

#[tokio::test]
async fn parts_are_standard_and_their_object_is_coded_through_any_gateway() {
    let world = World::new().await;
    for (key, completer) in [("here", world.gateway.clone()), ("there", gateway(&world.store))] {
        let create = CreateUpload { class: Some(Coded), ..upload_of(&world.bucket, key) };
        let target = begin_upload(&world.gateway, create).await;
        let (body, trimmed) = (body_of(&noise(3000, key.len() as u64), 700), world.store.trim());
        let part =
            world.gateway.objects.put_part(target.clone(), 1, BodyChecks::default(), body).await.unwrap();
        assert_eq!(world.store.trim(), trimmed, "a part's blocks stay whole");
        completer.objects.complete_upload(complete_of(target, &[part])).await.unwrap();
    }
    assert_eq!(world.classes().await, [Coded, Coded]);
}

#[tokio::test(start_paused = true)]
async fn a_displaced_null_version_and_a_restored_one_keep_their_class() {
    let world = World::new().await;
    world.put("k", &noise(3000, 1), Some(Coded)).await.unwrap();
    let at_ms = world.env.wall_millis();
    world.watch.forward(DAY, DAY);
    keep(&world.gateway, &world.bucket, VersioningStatus::Enabled).await;
    world.put("k", &noise(3000, 2), None).await.unwrap();
    world.gateway.objects.restore(&world.bucket, &Restore { at_ms, ..Restore::default() }).await.unwrap();
    assert_eq!(world.classes().await, [Coded, Standard, Coded]);
}

#[tokio::test]
async fn a_copy_moves_data_only_if_fragments_are_not_enough() {
    let (world, data) = (World::new().await, noise(5000, 1));
    world.put("a", &data, Some(Coded)).await.unwrap();
    assert_eq!(world.store.trim(), 5);
    world.copy("a", "b", Some(Coded)).await;
    assert_eq!((world.store.count("get_block"), world.store.count("put_block")), (0, 5));
    world.store.set_dead(2, true);
    world.copy("a", "c", Some(Coded)).await;
    assert_eq!((world.store.count("get_block"), world.store.count("put_block")), (5, 10));
    assert_eq!(get(&world.gateway, &world.bucket, "c").await.unwrap(), data);
}

#[tokio::test(start_paused = true)]
async fn a_slow_copy_back_to_standard_runs_in_parallel_and_renews_its_references() {
    let (world, data, delay) = (World::new().await, noise(60_000, 1), Duration::from_mins(4));
    world.put("k", &data, Some(Coded)).await.unwrap();
    assert_eq!(world.store.trim(), 60);
    world.store.set_block_delay(delay);
    let (began, free) = (world.env.now(), world.gateway.free_memory());
    world.copy("k", "k", Some(Standard)).await;
    let took = world.env.now().saturating_sub(began);
    assert!(
        took > COMMIT_MAX_AGE && took < delay * (60 / BLOCK_REWRITE_CONCURRENCY as u32) + HEARTBEAT,
        "{took:?}"
    );
    assert_eq!((world.store.count("get_block"), world.store.trim()), (60, 0));
    assert_eq!(world.store.referring_versions(), 1, "stale references would have needed a second version id");
    assert_eq!(world.gateway.free_memory(), free);
    assert_eq!(world.classes().await, [Standard]);
    world.store.set_block_delay(Duration::ZERO);
    assert_eq!(get(&world.gateway, &world.bucket, "k").await.unwrap(), data);
}

#[tokio::test(start_paused = true)]
async fn lifecycle_rules_transition_what_they_do_not_expire() {
    let world = World::new().await;
    keep(&world.gateway, &world.bucket, VersioningStatus::Enabled).await;
    for (seed, key) in (0..).zip(["a", "a", "gone", "gone"]) {
        world.put(key, &noise(3000, seed), None).await.unwrap();
    }
    world.put("tiny", b"inline", None).await.unwrap();
    let rules = r#"{"Filter": {"ObjectSizeGreaterThan": 0}, "Status": "Enabled",
            "Transition": [{"Days": 3, "StorageClass": "STANDARD_IA"}],
            "NoncurrentVersionTransition": [{"NoncurrentDays": 1, "StorageClass": "STANDARD_IA"}]},
        {"Filter": {"Prefix": "gone"}, "Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}"#;
    world.store.set_coding(false);
    let refused = set_rules(&world.gateway, &world.bucket, rules).await;
    assert!(matches!(refused, Err(DomainError::CodingDisabled)));
    world.store.set_coding(true);
    set_rules(&world.gateway, &world.bucket, rules).await.unwrap();
    for (has_coding, expected) in [
        (true, [Standard, Coded, Standard, Standard]),
        (false, [Standard, Coded, Standard, Standard]),
        (true, [Coded; 4]),
    ] {
        world.store.set_coding(has_coding);
        world.watch.forward(2 * DAY, 2 * DAY);
        LifecycleRules(idle()).step(&world.gateway, &Report::default()).await.unwrap();
        assert_eq!(world.classes().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_conversion_covers_existing_versions_and_is_resumed_by_another_worker() {
    let world = World::new().await;
    world.put("k0", &noise(3000, 0), None).await.unwrap();
    keep(&world.gateway, &world.bucket, VersioningStatus::Enabled).await;
    for n in 1..120 {
        world.put(&format!("k{}", n % 7), &noise(if n % 2 == 0 { 1500 } else { 50 }, n), None).await.unwrap();
    }
    world.gateway.objects.delete(&world.bucket, "k1").await.unwrap();
    world.set_default(Coded, true).await.unwrap();
    world.watch.forward(DAY, DAY);
    world.put("z", &noise(3000, 200), Some(Standard)).await.unwrap();
    let report = Report::default();
    let [first, second] = [(); 2].map(|()| Converter::new(&world.env, &idle()));
    // The clock ends the first turn after one batch.
    let referred = world.store.count("refer_blocks");
    let hurry = async {
        while world.store.count("refer_blocks") < referred + 10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        world.watch.forward(Duration::from_secs(10), Duration::from_secs(10));
    };
    assert_eq!(tokio::join!(first.step(&world.gateway, &report), hurry).0.unwrap(), Next::Again);
    let partial = world.conversion().await.unwrap();
    assert!(!partial.is_done && (1..120).contains(&partial.converted), "{partial:?}");
    assert_ne!(second.step(&world.gateway, &report).await.unwrap(), Next::Again, "the lease is live");
    world.watch.forward(DAY, DAY);
    while second.step(&world.gateway, &report).await.unwrap() == Next::Again {}
    let done = world.conversion().await.unwrap();
    assert_eq!((done.is_done, done.converted, done.failed), (true, 120, 0));
    assert_eq!(done.converted_bytes, 3000 + 59 * 1500 + 60 * 50);
    assert_eq!(world.classes().await, [vec![Coded; 120], vec![Standard]].concat());
    world.set_default(Standard, false).await.unwrap();
    assert_eq!(world.conversion().await, None);
}
