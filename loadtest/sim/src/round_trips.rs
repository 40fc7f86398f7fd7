//! Counts the cross-zone round trips of each request on a simulated cluster with equidistant zones and no faults (`common/docs/design.md`, "Round
//! trips"). Time spent within a zone is negligible.

use super::bridged::behind_nat;
use super::clients::{Failure, SimContext};
use super::feed::Consumers;
use super::knobs::{FeedKnobs, Knobs};
use super::net::Inbound;
use super::options::{Encryption, Members};
use super::quiet::{self, BLOCK, ONE_WAY, QuietCluster};
use hayloft_gateway::data::{DomainError, ListRequest, ListVersions, Precondition, PutDone};
use std::time::Duration;
use tokio::time::Instant;

async fn put(
    ctx: &SimContext,
    key: &str,
    len: usize,
    condition: Option<Precondition>,
    pause: Duration,
) -> (Duration, Result<PutDone, Failure>) {
    let start = Instant::now();
    let done = quiet::put(ctx, 0, key, len, condition, pause).await;
    (start.elapsed(), done)
}

/// Rounds a duration to whole round trips, and asserts that the remainder is small.
fn round_trips(took: Duration) -> u32 {
    let trips = took.as_secs_f64() / (2.0 * ONE_WAY.as_secs_f64());
    assert!((trips - trips.round()).abs() < 0.2, "{trips:.2} round trips is not a whole number");
    trips.round() as u32
}

/// Runs `test` without and with encryption, which must not cost a round trip.
fn on_a_cluster<F: Future<Output = ()>>(test: impl Fn(SimContext) -> F) {
    QuietCluster::new().run(&test);
    let encrypt =
        |knobs: &mut Knobs| (knobs.members.kind, knobs.encryption.mode) = (Members::Roster, Encryption::On);
    QuietCluster::with(encrypt).run(&test);
}

#[test]
fn a_plain_put_takes_one_round_trip_and_a_conditional_one_two() {
    on_a_cluster(|ctx| async move {
        let no_delay = Duration::ZERO;
        put(&ctx, "warm", 100, None, no_delay).await.1.unwrap();
        let (took, done) = put(&ctx, "key", 100, None, no_delay).await;
        done.unwrap();
        assert_eq!(round_trips(took), 1, "plain put");
        let (took, done) = put(&ctx, "lock", 100, Some(Precondition::Absent), no_delay).await;
        let etag = done.unwrap().etag;
        assert_eq!(round_trips(took), 2, "create");
        let (took, done) = put(&ctx, "lock", 101, Some(Precondition::Etag(etag.clone())), no_delay).await;
        let etag = done.unwrap().etag;
        assert_eq!(round_trips(took), 2, "compare and swap");
        let (took, done) = put(&ctx, "lock", 100, Some(Precondition::Absent), no_delay).await;
        let refused = matches!(done, Err(Failure::Domain(DomainError::PreconditionFailed { .. })));
        assert!(refused, "{done:?}");
        assert_eq!(round_trips(took), 1, "a condition that fails");
        let start = Instant::now();
        let delete = ctx.call_on_bucket(0, move |gateway, bucket| async move {
            gateway.objects.delete_if(&bucket, "lock", Some(Precondition::Etag(etag))).await
        });
        delete.await.unwrap();
        assert_eq!(round_trips(start.elapsed()), 2, "conditional delete");
    });
}

#[test]
fn a_decided_row_is_read_in_one_round_trip_with_a_replica_down_or_lagging() {
    on_a_cluster(|ctx| async move {
        let read = async || {
            let start = Instant::now();
            let requests = ctx.call_on_bucket(0, |gateway, bucket| async move {
                gateway.objects.open(&bucket, "log/1", None).await?;
                let list = ListRequest { max: 10, ..ListRequest::default() };
                assert_eq!(gateway.objects.list(&bucket, list).await?.entries.len(), 1);
                gateway
                    .objects
                    .list_versions(&bucket, ListVersions { max: 10, ..ListVersions::default() })
                    .await
            });
            assert_eq!(requests.await.unwrap().entries.len(), 1);
            round_trips(start.elapsed())
        };
        quiet::enable_versioning(&ctx).await;
        ctx.world.crash(1, true, 0);
        tokio::time::sleep(quiet::MINUTE).await;
        put(&ctx, "log/1", 100, Some(Precondition::Absent), Duration::ZERO).await.1.unwrap();
        assert_eq!(read().await, 3, "get and two listings, with a replica down");
        ctx.world.start(1);
        tokio::time::sleep(10 * quiet::SECOND).await;
        ctx.world.crash(2, true, 0);
        tokio::time::sleep(15 * quiet::SECOND).await;
        assert_eq!(read().await, 3, "from a replica that missed the write");
    });
}

#[test]
fn an_object_of_one_block_takes_one_round_trip() {
    on_a_cluster(|ctx| async move {
        put(&ctx, "warm", 100, None, Duration::ZERO).await.1.unwrap();
        for len in [BLOCK / 4, BLOCK / 2, BLOCK] {
            let (took, done) = put(&ctx, "key", len, None, Duration::ZERO).await;
            done.unwrap();
            assert_eq!(round_trips(took), 1, "put of {len} bytes");
        }
    });
}

/// A gateway learns that the feed is open from the reply to its first write, so that write's event needs a separate round trip.
#[test]
fn a_feed_costs_a_round_trip_only_in_the_first_write_of_a_gateway() {
    on_a_cluster(|ctx| async move {
        let no_delay = Duration::ZERO;
        put(&ctx, "key", 100, None, no_delay).await.1.unwrap();
        let feed = FeedKnobs { readers: 1, fence_delay: Duration::from_secs(1), ..FeedKnobs::default() };
        let consumers = Consumers::start_with(&ctx, feed).await.unwrap();
        let trips = async |len, condition| {
            let (took, done) = put(&ctx, "key", len, condition, no_delay).await;
            done.unwrap();
            round_trips(took)
        };
        assert_eq!(trips(100, None).await, 2, "first put");
        // Keep writing for longer than `fence_delay`, so that the reader advances between the writes.
        for _ in 0..10 {
            assert_eq!(trips(100, None).await, 1, "plain put");
            assert_eq!(trips(100, Some(Precondition::Present)).await, 2, "conditional put");
            assert_eq!(trips(3 * BLOCK, None).await, 2, "put of blocks");
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(consumers.received_events(), 31);
    });
}

#[test]
fn versions_cost_no_round_trip() {
    on_a_cluster(|ctx| async move {
        quiet::enable_versioning(&ctx).await;
        for _ in 0..3 {
            let (took, done) = put(&ctx, "key", 100, None, Duration::ZERO).await;
            let version = done.unwrap().version;
            assert_eq!(round_trips(took), 1, "put");
            let start = Instant::now();
            let requests = ctx.call_on_bucket(0, move |gateway, bucket| async move {
                gateway.objects.open(&bucket, "key", None).await?;
                gateway.objects.list(&bucket, ListRequest { max: 10, ..ListRequest::default() }).await?;
                gateway.objects.delete(&bucket, "key").await?;
                gateway.objects.open_version(&bucket, "key", version, None).await?;
                let versions = ListVersions { max: 10, ..ListVersions::default() };
                gateway.objects.list_versions(&bucket, versions).await
            });
            requests.await.unwrap();
            assert_eq!(
                round_trips(start.elapsed()),
                5,
                "get, list, delete, get by version, list of versions"
            );
        }
    });
}

#[test]
fn listings_and_counts_ask_all_index_shards_at_once() {
    let shard = |knobs: &mut Knobs| knobs.domain.index_shards = 32;
    QuietCluster::with(shard).run(|ctx| async move {
        for n in 0..20 {
            put(&ctx, &format!("key{n}"), 100, None, Duration::ZERO).await.1.unwrap();
        }
        let start = Instant::now();
        let requests = ctx.call_on_bucket(0, |gateway, bucket| async move {
            gateway.objects.list(&bucket, ListRequest { max: 1000, ..ListRequest::default() }).await?;
            let versions = ListVersions { max: 1000, ..ListVersions::default() };
            gateway.objects.list_versions(&bucket, versions).await?;
            gateway.control.counters(&bucket.row).await
        });
        assert_eq!(requests.await.unwrap().objects, 20);
        assert_eq!(round_trips(start.elapsed()), 3, "list, list of versions, count");
    });
}

#[test]
fn a_condition_adds_no_round_trip_to_a_put_of_blocks() {
    on_a_cluster(|ctx| async move {
        put(&ctx, "warm", 3 * BLOCK, None, Duration::ZERO).await.1.unwrap();
        for pause in [Duration::ZERO, ONE_WAY * 3] {
            let (plain, done) = put(&ctx, "plain", 3 * BLOCK, None, pause).await;
            done.unwrap();
            let (conditional, done) = put(&ctx, "key", 3 * BLOCK, Some(Precondition::Absent), pause).await;
            done.unwrap();
            let upload_time = 3 * pause;
            assert_eq!(round_trips(plain.saturating_sub(upload_time)), 2, "plain put of blocks");
            assert_eq!(round_trips(conditional.saturating_sub(upload_time)), 2, "create of blocks");
            quiet::delete(&ctx, "key").await;
        }
    });
}

/// All writers read the row before the first write, which makes the other reads stale. Each writer may retry its read and write at most once.
#[test]
fn writers_at_one_gateway_do_not_preempt_each_other() {
    on_a_cluster(|ctx| async move {
        put(&ctx, "hot", 100, None, Duration::ZERO).await.1.unwrap();
        let (writers, upload_time) = (4usize, Duration::from_secs(3));
        let write = |n| put(&ctx, "hot", 100 + n, Some(Precondition::Present), upload_time);
        let took =
            futures::future::join_all((1..=writers).map(write)).await.into_iter().map(|(took, done)| {
                done.unwrap();
                took.saturating_sub(upload_time)
            });
        let upper_bound = 3 * 2 * ONE_WAY * writers as u32;
        assert!(took.max().unwrap() < upper_bound + ONE_WAY, "more than {upper_bound:?}");
    });
}

/// The bridge is in the gateway's zone, so the route through it is as long as the direct one.
#[test]
fn small_operations_take_one_round_trip_through_a_bridge() {
    behind_nat(Inbound::Dropped, &[0], |ctx| async move {
        let (bridge, gateway) = (3, 4);
        assert_eq!(ctx.world.bridges_of(gateway), [bridge]);
        put(&ctx, "warm", 100, None, Duration::ZERO).await.1.unwrap();
        let (took, done) = put(&ctx, "key", 100, None, Duration::ZERO).await;
        done.unwrap();
        assert_eq!(round_trips(took), 1, "put");
        let start = Instant::now();
        let requests = ctx.call_on_bucket(0, |gateway, bucket| async move {
            gateway.objects.open(&bucket, "key", None).await?;
            gateway.objects.list(&bucket, ListRequest { max: 10, ..ListRequest::default() }).await?;
            gateway.objects.delete(&bucket, "key").await
        });
        requests.await.unwrap();
        assert_eq!(round_trips(start.elapsed()), 3, "get, list, delete");
    });
}
