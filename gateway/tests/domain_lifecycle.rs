//! Lifecycle rules, carried out by gateways whose clocks are days ahead.

use crate::domain_support::{YEARS_10_MS, body_of, bucket, config, gateway_with, get, put};
use crate::domain_versions::keep;
use crate::replicas::Replicas;
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{self, Lifecycle, Setting as _, TagSet, VersioningStatus};
use hayloft_common::schema::{Lock, ObjectMetadata, Retention, RetentionMode};
use hayloft_common::worker::{Report, Worker as _};
use hayloft_gateway::data::{
    BodyChecks, Bucket, CreateUpload, Deletion, Gateway, ListUploads, ListVersions, Listed, NewBucket,
    PutObject,
};
use hayloft_gateway::jobs::lifecycle::LifecycleRules;
use std::sync::Arc;

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

struct Yard {
    store: Arc<Replicas>,
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
}

impl Yard {
    async fn new(rules: &str) -> Self {
        let store = Arc::new(Replicas::new(3, 5));
        let gateway = Gateway::new(Env::real(), store.clone(), config());
        let new =
            NewBucket { global_alias: Some("box".into()), index_shards: Some(16), ..NewBucket::default() };
        let row = gateway.control.create_bucket(new).await.unwrap();
        let yard = Self { store, gateway, bucket: Arc::new(Bucket { name: "box".into(), row }) };
        yard.set(rules).await;
        yard
    }

    async fn set(&self, rules: &str) {
        let rules: Lifecycle = serde_json::from_str(&format!(r#"{{"Rule": [{rules}]}}"#)).unwrap();
        let document = setting::encode(&rules).unwrap();
        self.gateway.control.set_setting(self.bucket.id(), Lifecycle::NUMBER, Some(document)).await.unwrap();
    }

    /// What a gateway does that is so many days ahead.
    async fn after(&self, days: i64) {
        let env = Env::real_with_clock_offset(days * DAY_MS);
        let later = Gateway::new(env, self.store.clone(), config());
        LifecycleRules(Arc::new(|| 0)).step(&later, &Report::default()).await.unwrap();
    }

    async fn put(&self, key: &str) {
        put(&self.gateway, &self.bucket, key, key.as_bytes()).await.unwrap();
    }

    async fn has(&self, key: &str) -> bool {
        get(&self.gateway, &self.bucket, key).await.is_ok()
    }

    async fn versions(&self) -> Vec<String> {
        let list = ListVersions { max: 1000, ..ListVersions::default() };
        let page = self.gateway.objects.list_versions(&self.bucket, list).await.unwrap();
        let entries = page.entries.into_iter().map(|listed| match listed {
            Listed::Entry(entry) => {
                format!("{}{}", entry.key, if entry.version.is_marker() { " gone" } else { "" })
            }
            Listed::Prefix(prefix) => panic!("{prefix}"),
        });
        entries.collect()
    }
}

/// What is put while an old object is removed stays, however wrong the clocks are.
#[tokio::test]
async fn what_is_written_meanwhile_stays() {
    for seed in 0..200 {
        let store = Arc::new(Replicas::new(3, 300 + seed));
        (0..3).for_each(|node| store.set_stale(node, 100));
        let years = [-YEARS_10_MS, 0, YEARS_10_MS][seed as usize % 3];
        let (other, gateway, bucket) =
            (gateway_with(&store, years, config()), gateway_with(&store, 0, config()), bucket(2));
        for key in ["a", "b", "c", "d"] {
            put(&gateway, &bucket, key, b"old").await.unwrap();
        }
        let list = ListVersions { max: 1000, ..ListVersions::default() };
        let found = gateway.objects.list_versions(&bucket, list).await.unwrap().entries;
        let found = found.into_iter().filter_map(|listed| match listed {
            Listed::Entry(entry) => Some(entry),
            Listed::Prefix(_) => None,
        });
        let (removed, put_b, put_c) = tokio::join!(
            gateway.objects.expire(&bucket, found.collect(), 4),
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
async fn objects_go_when_their_time_has_come() {
    let rule = r#"{"Filter": {"Prefix": "log/"}, "Status": "Enabled", "Expiration": {"Days": 2}}"#;
    let yard = Yard::new(rule).await;
    for key in ["log/a", "log/b", "other"] {
        yard.put(key).await;
    }
    yard.after(1).await;
    assert!(yard.has("log/a").await);
    yard.after(3).await;
    assert!(!yard.has("log/a").await && !yard.has("log/b").await && yard.has("other").await);

    // Once a day, unless the rules change.
    yard.put("log/c").await;
    yard.after(3).await;
    let rule = |key: &str| {
        let date = write_iso(1_700_006_400_000);
        format!(
            r#"{{"Filter": {{"Prefix": "{key}"}}, "Status": "Enabled", "Expiration": {{"Date": "{date}"}}}}"#
        )
    };
    assert!(yard.has("log/c").await);
    yard.set(&rule("oth")).await;
    yard.after(3).await;
    assert!(!yard.has("other").await);
}

#[tokio::test]
async fn tags_and_uploads() {
    let yard = Yard::new(
        r#"{"Filter": {"Tag": [{"Key": "keep", "Value": "no"}]}, "Status": "Enabled", "Expiration": {"Days": 1}},
           {"Filter": {}, "Status": "Enabled", "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}"#,
    )
    .await;
    for (key, tags) in [("a", "keep=no"), ("b", "keep=yes")] {
        let mut metadata = ObjectMetadata::default();
        metadata.set_tags(&TagSet::from_header(tags).unwrap());
        let put = PutObject {
            bucket: yard.bucket.clone(),
            key: key.to_owned(),
            metadata,
            checks: BodyChecks::default(),
            class: None,
        };
        yard.gateway.objects.put(put, body_of(b"x", 1)).await.unwrap();
    }
    let create = CreateUpload {
        bucket: yard.bucket.clone(),
        key: "u".into(),
        metadata: ObjectMetadata::default(),
        checksum: None,
        class: None,
    };
    yard.gateway.objects.create_upload(create).await.unwrap();
    yard.after(3).await;
    assert!(!yard.has("a").await && yard.has("b").await);
    let list = ListUploads { max: 10, ..ListUploads::default() };
    assert!(yard.gateway.objects.list_uploads(&yard.bucket, list).await.unwrap().entries.is_empty());
}

#[tokio::test]
async fn old_versions_go_and_locked_ones_stay() {
    let yard = Yard::new(
        r#"{"Filter": {}, "Status": "Enabled", "Expiration": {"ExpiredObjectDeleteMarker": true},
            "NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 1}}"#,
    )
    .await;
    keep(&yard.gateway, &yard.bucket, VersioningStatus::Enabled).await;
    for _ in 0..4 {
        yard.put("k").await;
    }
    yard.put("gone").await;
    let mut metadata = ObjectMetadata::default();
    let retention = Some(Retention { mode: RetentionMode::Compliance, until_ms: YEARS_10_MS as u64 * 10 });
    metadata.set_lock(Lock { retention, legal_hold: None });
    let locked = PutObject {
        bucket: yard.bucket.clone(),
        key: "locked".into(),
        metadata,
        checks: BodyChecks::default(),
        class: None,
    };
    yard.gateway.objects.put(locked, body_of(b"x", 1)).await.unwrap();
    yard.put("locked").await;
    yard.put("locked").await;
    for key in ["gone", "k"] {
        let deletion = Deletion { key: key.into(), ..Deletion::default() };
        yard.gateway.objects.remove(&yard.bucket, deletion).await.unwrap();
    }
    assert_eq!(yard.versions().await.len(), 2 + 5 + 3);
    yard.after(3).await;
    assert_eq!(yard.versions().await, ["gone gone", "gone", "k gone", "k", "locked", "locked", "locked"]);
    yard.set(r#"{"Filter": {}, "Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}"#)
        .await;
    yard.after(3).await;
    assert_eq!(yard.versions().await, ["gone gone", "k gone", "locked", "locked"]);
    yard.set(r#"{"Filter": {}, "Status": "Enabled", "Expiration": {"Days": 1}}"#).await;
    yard.after(5).await;
    assert_eq!(yard.versions().await, ["locked gone", "locked", "locked"]);
}

#[tokio::test]
async fn failing_buckets_are_reported_and_stop_no_other() {
    let yard =
        Yard::new(r#"{"Prefix": "", "Status": "Enabled", "Expiration": {"Date": "2000-01-01T00:00:00Z"}}"#)
            .await;
    yard.put("old").await;
    let control = &yard.gateway.control;
    for n in 0..8 {
        let new = NewBucket { global_alias: Some(format!("damaged{n}")), ..NewBucket::default() };
        let id = control.create_bucket(new).await.unwrap().id;
        control.set_setting(id, Lifecycle::NUMBER, Some(b"{".to_vec())).await.unwrap();
    }
    let report = Report::default();
    let error = LifecycleRules(Arc::new(|| 0)).step(&yard.gateway, &report).await.unwrap_err();
    assert!(error.to_string().starts_with("bucket damaged"), "{error}");
    // The runner counts the eighth.
    assert_eq!((report.status().errors, report.status().items), (7, 1));
    assert!(!yard.has("old").await);
}
