//! Counts the bytes that other sites send for each read, on a simulated cluster without faults (`common/docs/design.md`, "Bytes between sites").

use super::clients::SimContext;
use super::content::ContentSpec;
use super::knobs::Knobs;
use super::options::{Encryption, Members};
use super::quiet::{self, ONE_WAY, QuietCluster, SECOND};
use super::world::RunningGateway;
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::cache::CacheLimits;
use hayloft_common::k2v::{Context, KeyRange};
use hayloft_common::schema::ObjectMetadata;
use hayloft_gateway::data::{
    BodyChecks, Bucket, ClientRead, DomainError, ListRequest, ListVersions, PutObject,
};
use hayloft_gateway::limits::DomainConfig;
use hayloft_proto::quorum::k2v::{RangeQuery, insert_of};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

const MIB: u64 = 1 << 20;
const WHOLE: Range<u64> = 0..u64::MAX;
const CLIENT: ClientRead<'static> = ClientRead { customer_key: None, gets_body: &|_, _| true };

/// Runs `test` without and with encryption. The gateway is beside the first node, unless it is distant.
fn on_a_cluster<F: Future<Output = ()>>(is_distant: bool, test: impl Fn(SimContext) -> F) {
    for mode in [Encryption::Off, Encryption::On] {
        let configure = |knobs: &mut Knobs| {
            (knobs.members.kind, knobs.encryption.mode) = (Members::Roster, mode);
            knobs.domain = DomainConfig::default();
            knobs.domain.cache.bytes = 64 << 20;
            if is_distant {
                knobs.latency[0][0] = (ONE_WAY, Duration::ZERO);
            }
        };
        QuietCluster::with(configure).run(&test);
    }
}

/// The bytes that the nodes from `first` on send because of `action`, without their idle traffic in that time.
async fn cost(ctx: &SimContext, first: usize, action: impl Future<Output = ()>) -> u64 {
    const WINDOW: Duration = Duration::from_mins(2);
    let sent = || (first..3).map(|host| ctx.world.network.sent_by(host).1).sum::<u64>();
    // Both windows begin with the bucket in the gateway's cache, and so include the same refreshes of it.
    let resolve = || ctx.call_on_bucket(0, |_, _| async { Ok(()) });
    tokio::time::sleep(WINDOW).await;
    resolve().await.unwrap();
    let before = sent();
    tokio::time::sleep(WINDOW).await;
    let idle = sent() - before;
    resolve().await.unwrap();
    let (before, began) = (sent(), Instant::now());
    action.await;
    tokio::time::sleep_until(began + WINDOW).await;
    (sent() - before).saturating_sub(idle)
}

async fn put(ctx: &SimContext, key: String, bytes: Bytes) {
    let stored = ctx.call_on_bucket(0, move |gateway, bucket| async move {
        let put = PutObject {
            bucket,
            key,
            metadata: ObjectMetadata::default(),
            checks: BodyChecks::default(),
            class: None,
        };
        gateway.objects.put(put, futures::stream::iter([Ok(bytes)]).boxed()).await
    });
    stored.await.unwrap();
}

fn random(len: u64) -> Bytes {
    ContentSpec::fresh("random", 1, len).bytes(0..len)
}

async fn get(ctx: &SimContext, client: Option<ClientRead<'static>>, key: &str, range: Range<u64>) -> Bytes {
    let key = key.to_owned();
    let read = ctx.call_on_bucket(0, move |gateway, bucket| async move {
        let open = gateway.objects.open_for(client, &bucket, &key, None, Some(range.clone())).await?;
        if client.is_some_and(|client| !(client.gets_body)(&open.head.version, open.head.metadata())) {
            return Ok(Vec::new());
        }
        open.read(range).try_collect::<Vec<Bytes>>().await
    });
    read.await.unwrap().concat().into()
}

/// How long `action` takes, in round trips.
async fn round_trips(action: impl Future<Output = ()>) -> f64 {
    let began = Instant::now();
    action.await;
    began.elapsed().as_secs_f64() / (2 * ONE_WAY).as_secs_f64()
}

async fn list(ctx: &SimContext) -> usize {
    let listed = ctx.call_on_bucket(0, |gateway, bucket| async move {
        gateway.objects.list(&bucket, ListRequest { max: 1000, ..ListRequest::default() }).await
    });
    listed.await.unwrap().entries.len()
}

async fn put_small(ctx: &SimContext, keys: impl Iterator<Item = String>) {
    futures::stream::iter(keys).for_each_concurrent(50, |key| put(ctx, key, random(10))).await;
}

#[test]
fn a_distant_object_is_sent_once_however_many_read_it() {
    on_a_cluster(true, |ctx| async move {
        let (ctx, content) = (&ctx, &random(MIB));
        put(ctx, "hot".into(), content.clone()).await;
        let read = async |client| assert!(get(ctx, client, "hot", WHOLE).await == content);
        let unwanted = Some(ClientRead { gets_body: &|_, _| false, ..CLIENT });
        let refused = async { drop(join_all((0..10).map(|_| get(ctx, unwanted, "hot", WHOLE))).await) };
        assert_below(cost(ctx, 0, refused).await / 10, 2000, "a read that gets no body");
        let crowd = async { drop(join_all((0..32).map(|_| read(Some(CLIENT)))).await) };
        assert_below(cost(ctx, 0, crowd).await, 1_200_000, "32 readers at once");
        let again = async {
            for _ in 0..10 {
                assert!(round_trips(read(Some(CLIENT))).await < 1.2);
            }
        };
        assert_below(cost(ctx, 0, again).await / 10, 2000, "a repeated read");
        assert!(cost(ctx, 0, read(None)).await > MIB - 2000, "a check of the data must reach the nodes");
        put(ctx, "hot".into(), random(100_000)).await;
        assert!(get(ctx, Some(CLIENT), "hot", WHOLE).await == random(100_000));
    });
}

#[test]
fn ranges_of_a_compressed_object_cost_little_more_than_their_size() {
    on_a_cluster(true, |ctx| async move {
        // Like a Parquet file with Snappy, of which zstd saves an eighth.
        let mut content = random(20 * MIB).to_vec();
        content.chunks_mut(4096).for_each(|run| run[..512].fill(0));
        put(&ctx, "table".into(), content.clone().into()).await;
        let column = async {
            for start in (0..20).map(|group| group * 1_000_000 + 300_000) {
                let read = get(&ctx, Some(CLIENT), "table", start..start + 25_000).await;
                assert!(read == content[start as usize..][..25_000]);
            }
        };
        assert_below(cost(&ctx, 0, column).await, 1_000_000, "a column of 0.5 MB");
    });
}

#[test]
fn consecutive_ranges_take_one_round_trip_and_are_sent_once() {
    on_a_cluster(true, |ctx| async move {
        let (content, step) = (random(6 * MIB), 64 << 10);
        put(&ctx, "video".into(), content.clone()).await;
        let sequence = async {
            for start in (0..6 * MIB).step_by(step) {
                let read = async {
                    let bytes = get(&ctx, Some(CLIENT), "video", start..start + step as u64).await;
                    assert!(bytes == content[start as usize..][..step]);
                };
                let took = round_trips(read).await;
                assert!(took < 1.2 || start < 3 * step as u64, "{took:.1} round trips at {start}");
            }
        };
        assert_below(cost(&ctx, 0, sequence).await, 6 * MIB * 11 / 10, "consecutive ranges");
    });
}

#[test]
fn read_ahead_yields_when_the_cache_is_too_small_for_all_sequences() {
    on_a_cluster(true, |ctx| async move {
        let (ctx, len, step) = (&ctx, 12 * MIB, MIB / 4);
        let limits = CacheLimits { bytes: 16 << 20, ..CacheLimits::default() };
        ctx.world.running_gateway(0).unwrap().membership.cluster().pool().cache().reset(limits);
        for n in 0..6 {
            put(ctx, n.to_string(), ContentSpec::fresh("random", 3 * n + 1, len).bytes(0..len)).await;
        }
        let read = async |n: u64| {
            for start in (0..len).step_by(step as usize) {
                assert_eq!(
                    get(ctx, Some(CLIENT), &n.to_string(), start..start + step).await.len() as u64,
                    step
                );
            }
        };
        let sequences = async { drop(join_all((0..6).map(read)).await) };
        assert_below(cost(ctx, 0, sequences).await, 6 * len * 11 / 10, "six sequences");
    });
}

#[test]
fn other_sites_only_confirm_what_the_local_copy_has() {
    on_a_cluster(false, |ctx| async move {
        let ctx = &ctx;
        put_small(ctx, (0..980).map(|n| format!("library/IMG_2024_{n:07}.jpg"))).await;
        join_all((0..20).map(|n| put(ctx, format!("thumbnails/{n}"), random(16_000)))).await;
        let thumbnails = async {
            for n in 0..20 {
                let read = async {
                    assert!(
                        get(ctx, Some(CLIENT), &format!("thumbnails/{n}"), WHOLE).await == random(16_000)
                    );
                };
                assert!(round_trips(read).await < 1.2);
            }
        };
        assert_below(cost(ctx, 1, thumbnails).await / 20, 1000, "a read of 16 kB");
        let listing = async { assert!(round_trips(async { assert_eq!(list(ctx).await, 1000) }).await < 1.2) };
        assert_below(cost(ctx, 1, listing).await / 1000, 10, "a listed key");

        let on_items = |daemon: RunningGateway, bucket: &Bucket| (daemon.k2v, bucket.id());
        let insert = ctx.call(0, move |daemon| async move {
            let (k2v, bucket) =
                on_items(daemon.clone(), &*daemon.gateway.control.resolve(super::clients::BUCKET).await?);
            let item = |n: u32| insert_of("p", &n.to_string(), Context::new(), Some(random(1000)));
            k2v.insert(bucket, (0..200).map(item).collect())
                .await
                .map_err(|e| DomainError::Internal(e.to_string()))
        });
        insert.await.unwrap();
        let search = ctx.call(0, move |daemon| async move {
            let (k2v, bucket) =
                on_items(daemon.clone(), &*daemon.gateway.control.resolve(super::clients::BUCKET).await?);
            let query = RangeQuery {
                partition_key: "p".into(),
                range: KeyRange::all(),
                limit: None,
                conflicts_only: false,
                tombstones: false,
            };
            k2v.range(bucket, &query, false).await.map_err(|e| DomainError::Internal(e.to_string()))
        });
        let search = async { assert_eq!(search.await.unwrap().items.len(), 200) };
        assert_below(cost(ctx, 1, search).await / 200, 10, "a K2V item");
    });
}

#[test]
fn listings_take_one_round_trip_while_another_site_writes() {
    QuietCluster::new().gateways(&[Duration::ZERO; 2]).run(|ctx| async move {
        put_small(&ctx, (0..200).map(|n| format!("key{n}"))).await;
        let write = async {
            for n in (0..300).cycle() {
                quiet::put(&ctx, 1, &format!("key{}", n * 7 % 300), 10, None, Duration::ZERO).await.unwrap();
            }
        };
        let listings = async {
            tokio::time::sleep(SECOND).await;
            for _ in 0..30 {
                assert!(round_trips(async { assert!(list(&ctx).await >= 200) }).await < 1.2);
                tokio::time::sleep(ONE_WAY / 3).await;
            }
        };
        tokio::select! { biased; () = listings => {}, () = write => {} }
    });
}

#[test]
fn a_long_row_that_the_nearest_replica_lacks_or_has_outdated_is_read_from_the_others() {
    on_a_cluster(false, |ctx| async move {
        put(&ctx, "old".into(), random(10_000)).await;
        tokio::time::sleep(SECOND).await;
        ctx.world.crash(0, true, 0);
        for key in ["old", "new"] {
            put(&ctx, key.into(), random(12_000)).await;
        }
        tokio::time::sleep(10 * SECOND).await;
        assert!(get(&ctx, Some(CLIENT), "old", WHOLE).await == random(12_000), "without the nearest replica");
        ctx.world.start(0);
        for _ in 0..100 {
            assert_eq!(list(&ctx).await, 2);
            for key in ["old", "new"] {
                assert!(get(&ctx, Some(CLIENT), key, WHOLE).await == random(12_000), "{key}");
            }
        }
    });
}

#[test]
fn a_listing_of_versions_reads_one_version_of_each_folder() {
    on_a_cluster(true, |ctx| async move {
        quiet::enable_versioning(&ctx).await;
        put_small(&ctx, (0..600).map(|n| format!("folder{}/{n}", n % 20))).await;
        let folders = ctx.call_on_bucket(0, |gateway, bucket| async move {
            let list = ListVersions { delimiter: Some("/".into()), max: 1000, ..ListVersions::default() };
            gateway.objects.list_versions(&bucket, list).await
        });
        let listing = async {
            assert!(round_trips(async { assert_eq!(folders.await.unwrap().entries.len(), 20) }).await < 1.2);
        };
        assert_below(cost(&ctx, 0, listing).await / 20, 1000, "a folder");
    });
}

#[track_caller]
fn assert_below(bytes: u64, budget: u64, what: &str) {
    assert!(bytes < budget, "other sites sent {bytes} bytes for {what}, but its budget is {budget}");
}
