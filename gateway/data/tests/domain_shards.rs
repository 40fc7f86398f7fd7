//! Buckets with several index shards: their creation, and what their listings return and cost.

use hayloft_common::schema::setting::VersioningStatus;
use hayloft_gateway_data::{
    Bucket, DomainError, Gateway, ListRequest, ListStart, ListVersions, Listed, NewBucket, VersionStart,
};
use hayloft_gateway_testing::fixtures::{bucket, gateway, put};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::keep;
use std::sync::Arc;

struct World {
    store: Arc<Replicas>,
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
}

impl World {
    fn new(shards: u16) -> Self {
        let store = Arc::new(Replicas::new(3, 1));
        store.set_page(2000);
        Self { gateway: gateway(&store), bucket: bucket(shards), store }
    }

    async fn put_all(&self, keys: &[String]) {
        for key in keys {
            put(&self.gateway, &self.bucket, key, b"x").await.unwrap();
        }
    }

    fn list_calls(&self) -> usize {
        self.store.count("list_keys")
    }

    /// The names on one full page.
    async fn page(&self, start: ListStart, delimiter: Option<&str>) -> Vec<String> {
        let delimiter = delimiter.map(str::to_owned);
        let list = ListRequest { start, delimiter, max: 1000, ..ListRequest::default() };
        let page = self.gateway.objects.list(&self.bucket, list).await.unwrap();
        page.entries.iter().map(|listed| listed.name().to_owned()).collect()
    }

    /// The names on the first full page of versions.
    async fn versions(&self, delimiter: Option<&str>) -> Vec<String> {
        let (start, delimiter) = (VersionStart::Beginning, delimiter.map(str::to_owned));
        let list = ListVersions { start, delimiter, max: 1000, ..ListVersions::default() };
        let page = self.gateway.objects.list_versions(&self.bucket, list).await.unwrap();
        let names = page.entries.into_iter().map(|listed| match listed {
            Listed::Entry(version) => version.key,
            Listed::Prefix(prefix) => prefix,
        });
        names.collect()
    }
}

fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{n:05}")).collect()
}

#[tokio::test]
async fn a_bucket_gets_the_shards_that_were_requested() {
    let gateway = World::new(1).gateway;
    let new = |index_shards| NewBucket { index_shards, ..NewBucket::default() };
    for refused in [0, 3, 512] {
        let result = gateway.control.create_bucket(new(Some(refused))).await;
        assert!(matches!(result, Err(DomainError::InvalidArgument { .. })), "{refused}");
    }
    assert!(gateway.control.list_buckets().await.unwrap().is_empty());
    for (requested, shards) in [(None, 1), (Some(1), 1), (Some(256), 256)] {
        assert_eq!(gateway.control.create_bucket(new(requested)).await.unwrap().index_shards, shards);
    }
}

#[tokio::test]
async fn a_page_of_sixteen_shards_asks_each_once_for_at_most_twice_the_bytes_of_one() {
    let (keys, one, sixteen) = (numbered(2500), World::new(1), World::new(16));
    one.put_all(&keys[..1100]).await;
    assert_eq!(one.page(ListStart::Beginning, None).await, keys[..1000]);
    sixteen.put_all(&keys).await;
    for after in (0..1500).step_by(150) {
        let (calls, bytes) = (sixteen.list_calls(), sixteen.store.listed_bytes());
        let page = sixteen.page(ListStart::After(keys[after].clone()), None).await;
        assert_eq!(page, keys[after + 1..][..1000]);
        assert_eq!(sixteen.list_calls() - calls, 16, "after {after}");
        assert!(sixteen.store.listed_bytes() - bytes <= 2 * one.store.listed_bytes(), "after {after}");
    }
}

#[tokio::test]
async fn keys_that_crowd_into_one_shard_are_listed_in_order() {
    let world = World::new(16);
    let mut keys = numbered(12_000);
    keys.retain(|key| world.bucket.shard_of(key) == 3 || key.ends_with("00"));
    world.put_all(&keys).await;
    assert_eq!(world.page(ListStart::Beginning, None).await, keys);
    assert!(world.list_calls() <= 16 + 3, "{}", world.list_calls());
    assert_eq!(world.versions(None).await, keys);
}

#[tokio::test]
async fn tombstones_do_not_shorten_a_page() {
    let (world, keys) = (World::new(16), numbered(2200));
    world.put_all(&keys).await;
    let (kept, deleted): (Vec<String>, Vec<String>) =
        keys.into_iter().partition(|key| key.ends_with(['0', '2', '4', '6', '8']));
    for key in &deleted {
        world.gateway.objects.delete(&world.bucket, key).await.unwrap();
    }
    assert_eq!(world.page(ListStart::Beginning, None).await, kept[..1000]);
    assert!(world.list_calls() <= 3 * 16, "{}", world.list_calls());
    assert_eq!(world.versions(None).await, kept[..1000]);
}

#[tokio::test]
async fn folders_that_span_shards_are_listed_once() {
    let world = World::new(16);
    let folders: Vec<String> = (0..250).map(|n| format!("{n:03}/")).collect();
    for folder in &folders {
        let keys: Vec<String> = (0..10).map(|n| format!("{folder}{n}")).collect();
        world.put_all(&keys).await;
    }
    assert_eq!(world.page(ListStart::Beginning, Some("/")).await, folders);
    assert_eq!(world.versions(Some("/")).await, folders);
}

#[tokio::test]
async fn a_key_with_more_versions_than_its_shard_was_asked_for_is_listed_whole() {
    let world = World::new(64);
    keep(&world.gateway, &world.bucket, VersioningStatus::Enabled).await;
    let mut keys = numbered(30);
    keys.extend(vec![keys[7].clone(); 80]);
    world.put_all(&keys).await;
    keys.sort();
    assert_eq!(world.versions(None).await, keys);
}
