//! Quotas: which writes are refused at the limit, and the cost of enforcement.
use crate::domain_control::authorize;
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::k2v::Context;
use hayloft_common::schema::setting::{self, Setting as _, Versioning, VersioningStatus};
use hayloft_common::schema::{KeyId, Quotas};
use hayloft_gateway_data::limits::DomainConfig;
use hayloft_gateway_data::{
    BodyChecks, BodyError, BodyFault, Bucket, DomainError, Gateway, Right, UploadRef,
};
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_proto::quorum::k2v::insert_of;
use std::sync::Arc;
use std::time::Duration;

const MIB: usize = 1 << 20;

struct World {
    store: Arc<Replicas>,
    gateway: Arc<Gateway>,
    key: KeyId,
}

impl World {
    async fn new(
        index_shards: u16,
        max_bytes: Option<usize>,
        max_objects: Option<u64>,
    ) -> (Self, Arc<Bucket>) {
        let store = Arc::new(Replicas::new(3, 1));
        let gateway = gateway_with(&store, 0, DomainConfig { index_shards, ..DomainConfig::default() });
        let key = create_key(&gateway, true).await;
        gateway.control.create_bucket_as(&key, "bucket").await.unwrap();
        let world = Self { store, gateway, key };
        let bucket = world.limited(max_bytes, max_objects).await;
        (world, bucket)
    }

    async fn limited(&self, max_bytes: Option<usize>, max_objects: Option<u64>) -> Arc<Bucket> {
        let bucket = self.bucket().await;
        let quotas = Quotas { max_bytes: max_bytes.map(|most| most as u64), max_objects };
        self.gateway.control.set_quotas(bucket.id(), quotas).await.unwrap();
        self.bucket().await
    }

    async fn bucket(&self) -> Arc<Bucket> {
        authorize(&self.gateway, &self.key, "bucket", Right::Write).await.unwrap()
    }
}

/// The usage, limit and requested amount of a `QuotaExceeded` error.
#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<T, DomainError>) -> (u64, u64, u64) {
    match result {
        Err(DomainError::QuotaExceeded { used, limit, added, .. }) => (used, limit, added),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_bucket_takes_just_what_its_quotas_allow() {
    let (world, bucket) = World::new(16, Some(1000), Some(3)).await;
    let g = &world.gateway;
    put(g, &bucket, "a", &[1; 700]).await.unwrap();
    assert_eq!(refused(put(g, &bucket, "b", &[1; 301]).await), (700, 1000, 301));
    put(g, &bucket, "b", &[1; 300]).await.unwrap();
    assert_eq!(refused(put(g, &bucket, "c", &[1]).await), (1000, 1000, 1));
    // An empty object uses no bytes, but counts as an object.
    put(g, &bucket, "c", b"").await.unwrap();
    assert_eq!(refused(put(g, &bucket, "d", b"").await), (3, 3, 1));
    // An overwrite is charged the difference in size.
    put(g, &bucket, "a", &[2; 700]).await.unwrap();
    assert_eq!(refused(put(g, &bucket, "a", &[2; 701]).await), (1000, 1000, 1));
    put(g, &bucket, "a", &[2; 600]).await.unwrap();
    let head = g.objects.head(&bucket, "b", None).await.unwrap();
    assert_eq!(refused(g.objects.copy(&head, copy_of(&bucket, "d")).await), (3, 3, 1));
    assert_eq!(refused(g.objects.copy(&head, copy_of(&bucket, "c")).await), (900, 1000, 300));
    assert_eq!(get(g, &bucket, "c").await.unwrap(), b"");
    // Deletions succeed even when the bucket is over its quota.
    world.limited(Some(10), Some(1)).await;
    g.objects.delete(&bucket, "b").await.unwrap();
    g.objects.delete(&bucket, "c").await.unwrap();
    let full = world.bucket().await;
    put(g, &full, "a", &[3; 599]).await.unwrap();
    // A limit that was raised counts at once, though the request still knows the old one.
    world.limited(None, Some(2)).await;
    put(g, &full, "b", &[1; 5000]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn items_and_objects_share_a_quota() {
    let (world, bucket) = World::new(1, Some(100), Some(3)).await;
    let g = &world.gateway;
    let value = |len: usize| Some(Bytes::from(vec![7; len]));
    let insert = async |sort_key: &str, seen: &Context, len: usize| {
        let result = g.items.insert(&bucket, "p", sort_key, seen.clone(), value(len)).await;
        result.map_err(|error| match error {
            hayloft_gateway_data::ItemError::Domain(error) => error,
            other => panic!("{other}"),
        })
    };
    let (blind, token) =
        (Context::new(), async |key: &str| g.items.read(&bucket, "p", key).await.unwrap().get().context());
    put(g, &bucket, "a", &[1; 50]).await.unwrap();
    insert("s", &blind, 50).await.unwrap();
    assert_eq!(refused(insert("t", &blind, 1).await), (100, 100, 1));
    // A concurrent value grows the item. A value that replaces or equals the first one does not.
    assert_eq!(refused(insert("s", &blind, 1).await), (100, 100, 1));
    insert("s", &blind, 50).await.unwrap();
    insert("s", &token("s").await, 40).await.unwrap();
    insert("t", &blind, 10).await.unwrap();
    assert_eq!(refused(put(g, &bucket, "b", b"").await), (3, 3, 1));
    let batch = |entries: &[(&str, &Context, Option<usize>)]| {
        let insert = |(key, seen, len): &(&str, &Context, Option<usize>)| {
            insert_of("p", key, (*seen).clone(), len.and_then(value))
        };
        g.items.insert_batch(&bucket, entries.iter().map(insert).collect())
    };
    // A batch is charged its net change, so a deletion offsets an insertion.
    let (s, t) = (token("s").await, token("t").await);
    assert!(batch(&[("u", &blind, Some(1)), ("v", &blind, None)]).await.is_err());
    assert!(g.items.read(&bucket, "p", "u").await.is_err(), "nothing of a refused batch is written");
    batch(&[("s", &s, None), ("u", &blind, Some(40)), ("t", &t, Some(10))]).await.unwrap();
    batch(&[("t", &token("t").await, None)]).await.unwrap();
    put(g, &bucket, "b", &[1; 10]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_quota_costs_nothing_far_below_its_limit() {
    let (world, bucket) = World::new(1, None, None).await;
    for n in 0..10 {
        put(&world.gateway, &bucket, &n.to_string(), &[1; 100]).await.unwrap();
    }
    let counter_reads = || (world.store.count("read_counters"), world.store.items.calls("totals"));
    assert_eq!(counter_reads(), (0, 0), "without quotas");
    let bucket = world.limited(Some(MIB), Some(10_000)).await;
    for n in 0..500 {
        put(&world.gateway, &bucket, &n.to_string(), &[1; 100]).await.unwrap();
    }
    assert_eq!(counter_reads(), (1, 1), "for 500 writes");
}

#[tokio::test(start_paused = true)]
async fn several_gateways_find_out_that_a_bucket_is_full() {
    let (world, bucket) = World::new(32, None, Some(100)).await;
    let others = [gateway(&world.store), gateway(&world.store)];
    let mut written = 0;
    for n in 0..200 {
        for (i, gateway) in others.iter().enumerate() {
            written += u32::from(put(gateway, &bucket, &format!("{n}-{i}"), b"x").await.is_ok());
        }
    }
    // Each gateway trusts its cached usage for at most an eighth of the remaining quota.
    assert!((100..=112).contains(&written), "{written} of 100");
}

#[tokio::test(start_paused = true)]
async fn quota_is_reserved_for_writes_in_progress() {
    let (world, bucket) = World::new(1, Some(1000), None).await;
    let (fail, failed) = tokio::sync::oneshot::channel::<()>();
    let failing = futures::stream::once(async move {
        failed.await.unwrap();
        Err(BodyError { fault: BodyFault::Incomplete, reason: "gone".into() })
    });
    let first = world.gateway.objects.put(put_of(&bucket, "a", Some(600)), failing.boxed());
    let second = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let late = refused(put(&world.gateway, &bucket, "b", &[1; 600]).await);
        assert_eq!(late, (600, 1000, 600), "the first upload's quota must stay reserved");
        fail.send(()).unwrap();
        put(&world.gateway, &bucket, "b", &[1; 600]).await.unwrap();
    };
    assert!(tokio::join!(first, second).0.is_err());
    assert_eq!(refused(put(&world.gateway, &bucket, "c", &[1; 600]).await), (600, 1000, 600));
}

#[tokio::test(start_paused = true)]
async fn multipart_uploads_over_the_quota_are_refused_early() {
    let part = 5 * MIB;
    let (world, bucket) = World::new(1, Some(2 * part + 10), Some(1)).await;
    let g = &world.gateway;
    let put_part = async |upload: &UploadRef, number: u32, len: usize| {
        let checks = BodyChecks { length: Some(len as u64), ..BodyChecks::default() };
        let data = noise(len, number.into());
        g.objects.put_part(upload.clone(), number, checks, body_of(&data, MIB)).await
    };
    // The second time the object replaces the first one.
    for _ in 0..2 {
        let upload = begin_upload(g, upload_of(&bucket, "a")).await;
        let mut parts = vec![put_part(&upload, 1, part).await.unwrap()];
        put_part(&upload, 2, part).await.unwrap();
        // A part that is sent again takes the place of the earlier one.
        parts.push(put_part(&upload, 2, part).await.unwrap());
        assert_eq!(refused(put_part(&upload, 3, 11).await).1, 2 * part as u64 + 10);
        parts.push(put_part(&upload, 3, 10).await.unwrap());
        g.objects.complete_upload(complete_of(upload, &parts)).await.unwrap();
    }
    assert_eq!(refused(g.objects.create_upload(upload_of(&bucket, "b")).await), (1, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn an_object_that_becomes_a_noncurrent_version_still_counts() {
    let (world, bucket) = World::new(1, Some(1000), None).await;
    let g = &world.gateway;
    let set_versioning = async |status: VersioningStatus| {
        let document = setting::encode(&Versioning { status, mfa_delete: None }).unwrap();
        g.control.set_setting(bucket.id(), Versioning::NUMBER, Some(document)).await.unwrap();
    };
    set_versioning(VersioningStatus::Enabled).await;
    put(g, &bucket, "a", &[1; 700]).await.unwrap();
    for status in [VersioningStatus::Enabled, VersioningStatus::Suspended] {
        set_versioning(status).await;
        assert_eq!(refused(put(g, &bucket, "a", &[2; 400]).await), (700, 1000, 400));
        let upload = begin_upload(g, upload_of(&bucket, "a")).await;
        let checks = BodyChecks { length: Some(400), ..BodyChecks::default() };
        let part = g.objects.put_part(upload, 1, checks, body_of(&[2; 400], 400)).await;
        assert_eq!(refused(part), (700, 1000, 400));
    }
    // While versioning is suspended, the version `null` is replaced.
    for _ in 0..2 {
        put(g, &bucket, "a", &[3; 300]).await.unwrap();
    }
}
