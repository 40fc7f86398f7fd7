//! Listings pass deleted keys in a logarithmic number of round trips, and omitting tombstones changes no result.

use hayloft_common::hash::Hash;
use hayloft_common::id::UploadId;
use hayloft_common::schema::setting::VersioningStatus;
use hayloft_common::schema::{ObjectRow, ObjectState, Slot, UploadRow, UploadState};
use hayloft_common::stamp::{MAX_MICROS, Stamp};
use hayloft_gateway_data::store::{Store as _, row_bytes};
use hayloft_gateway_data::{Bucket, Gateway, ListRequest, ListUploads, ListVersions, Listed, VersionEntry};
use hayloft_gateway_testing::fixtures::{bucket, gateway, monotonic, put, runtime};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::{deletion, keep};
use hayloft_proto::message::table::{RowBytes, WriteMode};
use proptest::prelude::*;
use std::sync::Arc;

const DELETED: usize = 20_000;
const LIVE: &str = "log/last";

struct World {
    store: Arc<Replicas>,
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
}

fn deleted_key(n: usize) -> String {
    format!("log/{n:06}")
}

impl World {
    fn new(shards: u16, seed: u64) -> Self {
        let store = Arc::new(Replicas::new(3, seed));
        store.set_page(1 << 20);
        Self { gateway: gateway(&store), bucket: bucket(shards), store }
    }

    /// One live key behind [`DELETED`] tombstones, with a replica down.
    async fn trimmed_log(shards: u16) -> Self {
        let world = Self::new(shards, 1);
        world.store.set_dead(2, true);
        world.delete((0..DELETED).map(deleted_key)).await;
        put(&world.gateway, &world.bucket, LIVE, b"x").await.unwrap();
        world
    }

    async fn write(&self, rows: Vec<RowBytes>) {
        self.store.write_rows(Hash::of(b""), WriteMode::Merge, rows).await.unwrap();
    }

    async fn delete(&self, keys: impl Iterator<Item = String>) {
        let (bucket, stamp) = (self.bucket.id(), Stamp { micros: MAX_MICROS / 2, writer: 0 });
        let row = |key: String| {
            let (shard, state) = (self.bucket.shard_of(&key), ObjectState::Tombstone);
            row_bytes(&ObjectRow { bucket, shard, key, slot: Slot::Null, stamp, state })
        };
        self.write(keys.map(row).collect()).await;
    }

    fn reads(&self) -> usize {
        self.store.count("list_keys") + self.store.count("read_range")
    }

    /// The names on a page, and the quorum reads that it took.
    async fn list(&self, bucket: &Bucket, delimiter: Option<&str>, max: usize) -> (Vec<String>, usize) {
        let list = ListRequest { delimiter: delimiter.map(Into::into), max, ..ListRequest::default() };
        let before = self.reads();
        let page = self.gateway.objects.list(bucket, list).await.unwrap();
        (page.entries.iter().map(|listed| listed.name().to_owned()).collect(), self.reads() - before)
    }

    async fn versions(
        &self,
        bucket: &Bucket,
        delimiter: Option<&str>,
        max: usize,
    ) -> (Vec<Listed<VersionEntry>>, usize) {
        let list = ListVersions { delimiter: delimiter.map(Into::into), max, ..ListVersions::default() };
        let before = self.reads();
        (self.gateway.objects.list_versions(bucket, list).await.unwrap().entries, self.reads() - before)
    }

    /// The most reads of each shard that any kind of listing takes to find the live key.
    async fn max_rounds(&self) -> usize {
        let mut max_reads = 0;
        for bucket in [self.bucket.clone(), monotonic(&self.bucket)] {
            for (delimiter, name, max) in [(None, LIVE, 1), (None, LIVE, 1000), (Some("/"), "log/", 1)] {
                let (names, reads) = self.list(&bucket, delimiter, max).await;
                assert_eq!(names, [name]);
                let (versions, version_reads) = self.versions(&bucket, delimiter, max).await;
                assert_eq!(versions.len(), 1);
                max_reads = max_reads.max(reads).max(version_reads);
            }
        }
        max_reads.div_ceil(usize::from(self.bucket.row.index_shards))
    }
}

#[tokio::test]
async fn deleted_keys_cost_few_round_trips_also_beside_an_old_node() {
    for (shards, with_new_nodes, with_an_old_node) in [(1, 3, 13), (16, 2, 11)] {
        let world = World::trimmed_log(shards).await;
        let rounds = world.max_rounds().await;
        assert!(rounds <= with_new_nodes, "{shards} shards: {rounds}");
        world.store.set_old(0, true);
        let rounds = world.max_rounds().await;
        assert!(rounds <= with_an_old_node, "{shards} shards, an old node: {rounds}");
    }
}

#[tokio::test]
async fn tombstones_between_live_keys_are_not_transferred() {
    let world = World::new(1, 1);
    world.delete((0..DELETED).filter(|n| n % 500 != 0).map(deleted_key)).await;
    let live: Vec<String> = (0..DELETED).step_by(500).map(deleted_key).collect();
    for key in &live {
        put(&world.gateway, &world.bucket, key, b"x").await.unwrap();
    }
    assert_eq!(world.list(&world.bucket, None, 50).await, (live, 3));
    assert!(world.store.listed_bytes() < 50_000, "{}", world.store.listed_bytes());
}

#[tokio::test]
async fn a_replica_that_missed_deletions_does_not_bring_keys_back() {
    let world = World::new(1, 1);
    for key in [deleted_key(5_000), deleted_key(15_000), LIVE.to_owned()] {
        put(&world.gateway, &world.bucket, &key, b"x").await.unwrap();
    }
    world.delete((0..DELETED).filter(|n| n % 10_000 != 5_000).map(deleted_key)).await;
    world.store.set_dead(2, true);
    world.delete([5_000, 15_000].into_iter().map(deleted_key)).await;
    world.store.set_dead(2, false);
    world.store.set_dead(0, true);
    let (names, reads) = world.list(&world.bucket, None, 1).await;
    assert_eq!(names, [LIVE]);
    assert!(reads <= 6, "{reads}");
    assert_eq!(world.versions(&world.bucket, None, 10).await.0.len(), 1);
    assert_eq!(world.list(&world.bucket, Some("/"), 10).await.0, ["log/"]);
}

#[tokio::test]
async fn a_monotonic_listing_writes_back_a_tombstone_that_only_one_replica_has() {
    let (world, torn) = (World::new(1, 1), deleted_key(9_000));
    world.delete((0..10_000).map(deleted_key).filter(|key| *key != torn)).await;
    // Only replica 2 has the object, and only replica 0 its tombstone. Neither write was acknowledged.
    let only = |alive: usize| (0..3).for_each(|replica| world.store.set_dead(replica, replica != alive));
    world.store.set_torn(255);
    only(2);
    put(&world.gateway, &world.bucket, &torn, b"x").await.unwrap_err();
    only(0);
    world.gateway.objects.delete(&world.bucket, &torn).await.unwrap_err();
    world.store.set_torn(0);
    world.store.set_dead(1, false);
    let bucket = monotonic(&world.bucket);
    assert!(world.list(&bucket, None, 1).await.0.is_empty());
    world.store.set_dead(0, true);
    world.store.set_dead(2, false);
    assert!(world.list(&bucket, None, 1).await.0.is_empty());
}

#[tokio::test]
async fn closed_uploads_cost_few_round_trips() {
    let world = World::new(1, 1);
    let closed = |n| UploadRow {
        bucket: world.bucket.id(),
        shard: 0,
        key: deleted_key(n),
        upload: UploadId([1; 16]),
        created_ms: 0,
        state: UploadState::Closed,
        completed: None,
        sealed: None,
    };
    world.write((0..DELETED).map(|n| row_bytes(&closed(n))).collect()).await;
    let list = ListUploads { max: 1, ..ListUploads::default() };
    assert!(world.gateway.objects.list_uploads(&world.bucket, list).await.unwrap().entries.is_empty());
    assert_eq!(world.reads(), 3);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn versions_are_the_same_with_and_without_omitted_tombstones(
        seed in any::<u64>(),
        ops in prop::collection::vec((prop::sample::select(vec!["a", "b/1", "b/2", "c", "d/1"]), 0..4_usize), 1..40),
        page in 1_usize..6,
        delimiter in prop::option::of(Just("/")),
    ) {
        runtime().block_on(async {
            let world = World::new(1, seed);
            let (objects, bucket) = (&world.gateway.objects, &world.bucket);
            keep(&world.gateway, bucket, VersioningStatus::Enabled).await;
            (0..3).for_each(|replica| world.store.set_stale(replica, 110));
            for (key, op) in ops {
                match op {
                    0 => drop(put(&world.gateway, bucket, key, b"x").await.unwrap()),
                    1 => objects.delete(bucket, key).await.unwrap(),
                    _ => {
                        let (all, _) = world.versions(bucket, None, 1000).await;
                        let of_key = all.into_iter().filter_map(|listed| match listed {
                            Listed::Entry(entry) if entry.key == key => Some(entry.name),
                            _ => None,
                        });
                        if let Some(name) = of_key.take(op - 1).last() {
                            objects.remove(bucket, deletion(key, Some(name))).await.unwrap();
                        }
                    }
                }
            }
            world.store.set_dead(seed as usize % 3, true);
            let (expected, _) = world.versions(bucket, delimiter, 1000).await;
            world.store.set_page(page);
            world.store.set_old(0, seed % 5 == 0);
            assert_eq!(world.versions(bucket, delimiter, 1000).await.0, expected);
        });
    }
}
