//! Lifecycle rules, carried out by gateways whose clocks are days ahead.

use hayloft_common::date::write_iso;
use hayloft_common::schema::setting::{Lifecycle, Setting as _, TagSet, VersioningStatus};
use hayloft_common::schema::{Lock, ObjectMetadata, Retention, RetentionMode};
use hayloft_common::worker::{Report, Worker as _};
use hayloft_gateway_data::{Bucket, Gateway, ListUploads, PutObject};
use hayloft_gateway_jobs::lifecycle::LifecycleRules;
use hayloft_gateway_testing::fixtures::{
    YEARS_10_MS, begin_upload, body_of, bucket, config, create_bucket, gateway, gateway_with, get, put,
    put_of, set_rules, upload_of,
};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::{deletion, keep, list};
use std::sync::Arc;

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

struct World {
    store: Arc<Replicas>,
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
}

impl World {
    async fn new(rules: &str) -> Self {
        let store = Arc::new(Replicas::new(3, 5));
        let gateway = gateway(&store);
        let bucket = create_bucket(&gateway, "box", Some(16)).await;
        set_rules(&gateway, &bucket, rules).await.unwrap();
        Self { store, gateway, bucket }
    }

    async fn set(&self, rules: &str) {
        set_rules(&self.gateway, &self.bucket, rules).await.unwrap();
    }

    /// Applies the rules on a gateway whose clock is `days` ahead.
    async fn after(&self, days: i64) {
        let later = gateway_with(&self.store, days * DAY_MS, config());
        LifecycleRules(Arc::new(|| 0)).step(&later, &Report::default()).await.unwrap();
    }

    async fn put(&self, key: &str) {
        put(&self.gateway, &self.bucket, key, key.as_bytes()).await.unwrap();
    }

    async fn has(&self, key: &str) -> bool {
        get(&self.gateway, &self.bucket, key).await.is_ok()
    }

    async fn versions(&self) -> Vec<String> {
        let entries = list(&self.gateway, &self.bucket, 1000).await.into_iter();
        entries.map(|entry| if entry.version.is_marker() { entry.key + " gone" } else { entry.key }).collect()
    }
}

/// An object that is put while its predecessor expires survives, whatever the clock skew.
#[tokio::test]
async fn an_object_written_during_expiration_survives() {
    for seed in 0..200 {
        let store = Arc::new(Replicas::new(3, 300 + seed));
        (0..3).for_each(|node| store.set_stale(node, 100));
        let years = [-YEARS_10_MS, 0, YEARS_10_MS][seed as usize % 3];
        let (other, gateway, bucket) =
            (gateway_with(&store, years, config()), gateway_with(&store, 0, config()), bucket(2));
        for key in ["a", "b", "c", "d"] {
            put(&gateway, &bucket, key, b"old").await.unwrap();
        }
        let found = list(&gateway, &bucket, 1000).await;
        let (removed, put_b, put_c) = tokio::join!(
            gateway.objects.expire(&bucket, found, 4),
            put(&other, &bucket, "b", b"new"),
            async {
                get(&other, &bucket, "a").await.ok();
                put(&gateway, &bucket, "c", b"new").await
            },
        );
        assert!(put_b.is_ok() && put_c.is_ok() && removed.unwrap() >= 2, "seed {seed}");
        for (key, left) in [("a", None), ("b", Some(b"new")), ("c", Some(b"new")), ("d", None)] {
            let data = get(&other, &bucket, key).await.ok();
            assert_eq!(data.as_deref(), left.map(|data| &data[..]), "seed {seed}: {key}");
        }
    }
}

#[tokio::test]
async fn objects_expire_when_they_are_due() {
    let rule = r#"{"Filter": {"Prefix": "log/"}, "Status": "Enabled", "Expiration": {"Days": 2}}"#;
    let world = World::new(rule).await;
    for key in ["log/a", "log/b", "other"] {
        world.put(key).await;
    }
    world.after(1).await;
    assert!(world.has("log/a").await);
    world.after(3).await;
    assert!(!world.has("log/a").await && !world.has("log/b").await && world.has("other").await);

    // Once a day, unless the rules change.
    world.put("log/c").await;
    world.after(3).await;
    let rule = |key: &str| {
        let date = write_iso(1_700_006_400_000);
        format!(
            r#"{{"Filter": {{"Prefix": "{key}"}}, "Status": "Enabled", "Expiration": {{"Date": "{date}"}}}}"#
        )
    };
    assert!(world.has("log/c").await);
    world.set(&rule("oth")).await;
    world.after(3).await;
    assert!(!world.has("other").await);
}

#[tokio::test]
async fn tags_and_uploads() {
    let world = World::new(
        r#"{"Filter": {"Tag": [{"Key": "keep", "Value": "no"}]}, "Status": "Enabled", "Expiration": {"Days": 1}},
           {"Filter": {}, "Status": "Enabled", "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}"#,
    )
    .await;
    for (key, tags) in [("a", "keep=no"), ("b", "keep=yes")] {
        let mut metadata = ObjectMetadata::default();
        metadata.set_tags(&TagSet::from_header(tags).unwrap());
        let put = PutObject { metadata, ..put_of(&world.bucket, key, None) };
        world.gateway.objects.put(put, body_of(b"x", 1)).await.unwrap();
    }
    begin_upload(&world.gateway, upload_of(&world.bucket, "u")).await;
    world.after(3).await;
    assert!(!world.has("a").await && world.has("b").await);
    let list = ListUploads { max: 10, ..ListUploads::default() };
    assert!(world.gateway.objects.list_uploads(&world.bucket, list).await.unwrap().entries.is_empty());
}

#[tokio::test]
async fn noncurrent_versions_expire_unless_locked() {
    let world = World::new(
        r#"{"Filter": {}, "Status": "Enabled", "Expiration": {"ExpiredObjectDeleteMarker": true},
            "NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 1}}"#,
    )
    .await;
    keep(&world.gateway, &world.bucket, VersioningStatus::Enabled).await;
    for _ in 0..4 {
        world.put("k").await;
    }
    world.put("gone").await;
    let mut metadata = ObjectMetadata::default();
    let retention = Some(Retention { mode: RetentionMode::Compliance, until_ms: YEARS_10_MS as u64 * 10 });
    metadata.set_lock(Lock { retention, legal_hold: None });
    let locked = PutObject { metadata, ..put_of(&world.bucket, "locked", None) };
    world.gateway.objects.put(locked, body_of(b"x", 1)).await.unwrap();
    world.put("locked").await;
    world.put("locked").await;
    for key in ["gone", "k"] {
        world.gateway.objects.remove(&world.bucket, deletion(key, None)).await.unwrap();
    }
    assert_eq!(world.versions().await.len(), 2 + 5 + 3);
    world.after(3).await;
    assert_eq!(world.versions().await, ["gone gone", "gone", "k gone", "k", "locked", "locked", "locked"]);
    world
        .set(r#"{"Filter": {}, "Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}"#)
        .await;
    world.after(3).await;
    assert_eq!(world.versions().await, ["gone gone", "k gone", "locked", "locked"]);
    world.set(r#"{"Filter": {}, "Status": "Enabled", "Expiration": {"Days": 1}}"#).await;
    world.after(5).await;
    assert_eq!(world.versions().await, ["locked gone", "locked", "locked"]);
}

#[tokio::test]
async fn failing_buckets_are_reported_and_stop_no_other() {
    let world =
        World::new(r#"{"Prefix": "", "Status": "Enabled", "Expiration": {"Date": "2000-01-01T00:00:00Z"}}"#)
            .await;
    world.put("old").await;
    let control = &world.gateway.control;
    for n in 0..8 {
        let id = create_bucket(&world.gateway, &format!("damaged{n}"), None).await.id();
        control.set_setting(id, Lifecycle::NUMBER, Some(b"{".to_vec())).await.unwrap();
    }
    let report = Report::default();
    let error = LifecycleRules(Arc::new(|| 0)).step(&world.gateway, &report).await.unwrap_err();
    assert!(error.to_string().starts_with("bucket damaged"), "{error}");
    // The runner counts the eighth.
    assert_eq!((report.status().errors, report.status().items), (7, 1));
    assert!(!world.has("old").await);
}
