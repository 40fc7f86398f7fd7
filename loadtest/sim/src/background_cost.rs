//! Tests that background work costs what has changed and not what exists, and that batches take few round trips
//! (`common/docs/design.md`, "Invalidation").

use super::clients::{BUCKET, SimContext};
use super::feed::Consumers;
use super::idle::start_jobs;
use super::knobs::{FeedKnobs, Knobs};
use super::options::{Encryption, Members};
use super::quiet::{self, GATEWAY, MINUTE, ONE_WAY, QuietCluster, SECOND};
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::Context;
use hayloft_common::schema::setting::number::{LIFECYCLE, LIFECYCLE_LEASE, NOTIFICATION, VERSIONING};
use hayloft_common::schema::setting::{self, Destination, Notification, Target, Webhook};
use hayloft_common::schema::{KeyId, Permissions};
use hayloft_common::worker::{self, Report, Worker as _};
use hayloft_gateway::data::{
    Bucket, Deletion, Freshness, Gateway, K2vSearch, ListVersions, NewBucket, NewKey,
};
use hayloft_gateway::jobs::lifecycle::LifecycleRules;
use hayloft_gateway::jobs::snapshots::ScheduledSnapshots;
use hayloft_proto::quorum::k2v::insert_of;
use hayloft_storage::workers::Settings;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const DAY_MICROS: i64 = 86_400_000_000;
/// 1 GB a month, less the share of packet headers.
const IDLE_BYTES_PER_HOUR: u64 = 700_000;

fn gateway(ctx: &SimContext, number: usize) -> Arc<Gateway> {
    ctx.world.running_gateway(number).unwrap().gateway
}

fn two_gateways(mode: Encryption) -> QuietCluster<'static> {
    let configure = move |knobs: &mut Knobs| {
        (knobs.members.kind, knobs.encryption.mode, knobs.workers) =
            (Members::Roster, mode, Settings::default());
    };
    QuietCluster::with(configure).gateways(&[Duration::ZERO; 2])
}

async fn round_trips<T>(action: impl Future<Output = T>) -> (T, f64) {
    let began = Instant::now();
    (action.await, began.elapsed().as_secs_f64() / (2 * ONE_WAY).as_secs_f64())
}

/// What the nodes of the other sites send during `action`.
async fn bytes_from_other_sites(ctx: &SimContext, action: impl Future<Output = ()>) -> u64 {
    let sent = || (1..3).map(|host| ctx.world.network.sent_by(host).1).sum::<u64>();
    let before = sent();
    action.await;
    sent() - before
}

async fn each<F: Future<Output = ()>>(count: usize, action: impl Fn(usize) -> F) {
    futures::stream::iter(0..count).for_each_concurrent(50, action).await;
}

async fn set_rule(gateway: &Gateway, bucket: BucketId, mut rule: Value) {
    rule["Status"] = "Enabled".into();
    let rules = json!({ "Rule": [rule] }).to_string().into_bytes();
    gateway.control.set_setting(bucket, LIFECYCLE, Some(rules)).await.unwrap();
}

async fn apply_rules(gateway: &Arc<Gateway>) {
    // Two requests a second.
    let began = Instant::now();
    let rules = LifecycleRules(Arc::new(move || 2 * began.elapsed().as_secs()));
    rules.step(gateway, &Report::default()).await.unwrap();
}

async fn skip_to_day(ctx: &SimContext, day: i64) {
    ctx.world.hosts().for_each(|host| ctx.world.set_clock(host, day * DAY_MICROS));
    sleep(5 * MINUTE).await;
}

async fn versions(gateway: &Gateway, bucket: &Bucket) -> usize {
    let list = ListVersions { max: 1000, ..ListVersions::default() };
    gateway.objects.list_versions(bucket, list).await.unwrap().entries.len()
}

/// The bytes of an idle hour in which a new day begins, with a scrape of the metrics every minute.
fn idle_hour(buckets: usize) -> u64 {
    two_gateways(Encryption::On).run(|ctx| async move {
        let (ctx, first) = (&ctx, &gateway(&ctx, 0));
        let feed = FeedKnobs { readers: 1, has_webhook: true, has_replication: true, ..FeedKnobs::default() };
        let _consumers = Consumers::start_with(ctx, feed).await.unwrap();
        let destination =
            Destination::Webhook(Webhook { url: "http://idle.invalid/".into(), ..Webhook::default() });
        let target = Target { destination, buckets: [].into(), all_buckets: true, alerts: false };
        first.control.set_target("idle", Some(target)).await.unwrap();
        let mut events = Notification::default();
        events.add("idle", vec!["s3:ObjectCreated:*".into()], "", "");
        let events = &setting::encode(&events).unwrap();
        let create = async |n| {
            let key = first.control.create_key(NewKey::default()).await.unwrap().id;
            let (global_alias, allow) = (Some(format!("user-{n}")), Some((key, Permissions::ALL)));
            let id = first
                .control
                .create_bucket(NewBucket { global_alias, allow, ..NewBucket::default() })
                .await
                .unwrap()
                .id;
            first
                .control
                .set_setting(id, VERSIONING, Some(br#"{"Status":"Enabled"}"#.to_vec()))
                .await
                .unwrap();
            first.control.set_setting(id, NOTIFICATION, Some(events.clone())).await.unwrap();
            set_rule(
                first,
                id,
                json!({ "Prefix": "", "NoncurrentVersionExpiration": { "NoncurrentDays": 30 } }),
            )
            .await;
        };
        each(buckets, create).await;
        assert!(ctx.put("t", 0, "key", 100, 0).await);
        let monitor = start_jobs(ctx);
        for gateway in [0, 1].map(|number| gateway(ctx, number)) {
            worker::start(&gateway, LifecycleRules(Arc::new(|| 0)));
            worker::start(&gateway, ScheduledSnapshots);
        }
        let scrape_for = async |minutes| {
            for _ in 0..minutes {
                monitor.refresh_for_metrics();
                sleep(MINUTE).await;
            }
        };
        scrape_for(45).await;
        let hour = async {
            skip_to_day(ctx, 1).await;
            scrape_for(55).await;
        };
        let bytes = bytes_from_other_sites(ctx, hour).await;
        let facts = monitor.facts();
        assert_eq!((facts.stored.unwrap().buckets, facts.feeds.unwrap().len()), (buckets + 1, buckets + 1));
        bytes
    })
}

#[test]
fn idle_traffic_does_not_grow_with_the_buckets() {
    let (few, many) = (idle_hour(2), idle_hour(200));
    assert!(
        many < IDLE_BYTES_PER_HOUR && many < few + few / 20,
        "{few} bytes with few buckets, and {many} with many"
    );
}

#[test]
fn idle_subscribers_wake_for_an_event_also_after_an_outage() {
    two_gateways(Encryption::Off).run(|ctx| async move {
        let feed = FeedKnobs { readers: 1, has_webhook: true, has_replication: true, ..FeedKnobs::default() };
        let (world, consumers) = (&ctx.world, Consumers::start_with(&ctx, feed).await.unwrap());
        for (events, restarted) in (1..).zip([None, Some(0), Some(1), None]) {
            sleep(5 * MINUTE).await;
            if let Some(host) = restarted {
                world.crash(host, true, 0);
            }
            assert!(ctx.put("t", 0, &format!("key{events}"), 100, 0).await);
            sleep(15 * SECOND).await;
            let counts = ctx.counts.lock().clone();
            assert!(counts["webhook: event"] >= events && counts["replication: put"] >= events, "{counts:?}");
            assert_eq!(consumers.received_events() as u64, events);
            if let Some(host) = restarted {
                world.start(host);
            }
        }
    });
}

/// Uses a key at the first gateway until the second one's revocation applies there. Returns how long that took.
async fn revocation_time(ctx: &SimContext, idle: Duration, fault: impl FnOnce()) -> Duration {
    let (first, second) = (gateway(ctx, 0), gateway(ctx, 1));
    let key = second.control.create_key(NewKey::default()).await.unwrap().id;
    first.control.key(&key).await.unwrap();
    sleep(idle).await;
    fault();
    second.control.delete_key(&key).await.unwrap();
    let began = Instant::now();
    while first.control.key(&key).await.is_ok() {
        sleep(SECOND / 20).await;
    }
    began.elapsed()
}

#[test]
fn a_revocation_applies_within_a_second_and_without_a_quorum_within_the_maximum_age() {
    two_gateways(Encryption::Off).run(|ctx| async move {
        let (ctx, network) = (&ctx, &ctx.world.network);
        for idle in [SECOND, 20 * SECOND, 10 * MINUTE] {
            assert!(revocation_time(ctx, idle, || ()).await < SECOND, "after {idle:?}");
        }
        for node in 0..3 {
            let slow_link = || network.set_extra_delay(GATEWAY, node, 8 * SECOND);
            assert!(
                revocation_time(ctx, 5 * SECOND, slow_link).await < 3 * SECOND,
                "beside slow node {node}"
            );
            network.set_extra_delay(GATEWAY, node, Duration::ZERO);
            sleep(MINUTE).await;
        }
        for idle in [5 * SECOND, 10 * MINUTE] {
            let cut = || network.cut(&[0, 1, 2].map(|node| [(GATEWAY, node), (node, GATEWAY)]).concat());
            assert!(revocation_time(ctx, idle, cut).await <= 30 * SECOND, "cut off after {idle:?}");
            network.heal_all();
            sleep(MINUTE).await;
        }
    });
}

#[test]
fn a_bucket_in_use_is_not_read_again() {
    two_gateways(Encryption::Off).run(|ctx| async move {
        let first = gateway(&ctx, 0);
        first.control.resolve(BUCKET).await.unwrap();
        sleep(10 * MINUTE).await;
        let idle = bytes_from_other_sites(&ctx, sleep(10 * MINUTE)).await;
        let use_often = async {
            for _ in 0..600 {
                assert!(round_trips(first.control.resolve(BUCKET)).await.1 < 0.1);
                sleep(SECOND).await;
            }
        };
        let used = bytes_from_other_sites(&ctx, use_often).await;
        assert!(used < idle + idle / 5, "{used} bytes in use, and {idle} idle");
    });
}

async fn listed(gateway: &Gateway, key: &KeyId) -> (usize, f64) {
    let key = gateway.control.key(key).await.unwrap();
    round_trips(async { gateway.control.list_buckets_of(&key).await.unwrap().len() }).await
}

#[test]
fn deleted_buckets_leave_nothing_in_their_key() {
    two_gateways(Encryption::On).run(|ctx| async move {
        let (first, second) = (&gateway(&ctx, 0), &gateway(&ctx, 1));
        let key =
            &first.control.create_key(NewKey { create_bucket: true, ..NewKey::default() }).await.unwrap().id;
        let create = async |n| {
            let bucket = first.control.create_bucket_as(key, &format!("test-{n}")).await.unwrap();
            if n >= 40 {
                first.objects.delete_bucket(&bucket).await.unwrap();
            }
        };
        each(300, create).await;
        sleep(MINUTE).await;
        for gateway in [first, second] {
            assert!(matches!(listed(gateway, key).await, (40, ..1.2)));
            let row = gateway.control.key_info(key).await.unwrap();
            assert!(row.grants().count() == 40 && row.buckets.len() < 80, "{} entries", row.buckets.len());
        }
        first.objects.delete_bucket(&first.control.resolve("test-0").await.unwrap()).await.unwrap();
        assert_eq!(listed(second, key).await.0, 39, "a listing shows a deletion at once");
        let cached = second.control.key(key).await.unwrap();
        first.control.create_bucket_as(key, "new").await.unwrap();
        assert_eq!(second.control.list_buckets_of(&cached).await.unwrap().len(), 40, "and a creation");
        assert_eq!(second.control.bucket_listing(Freshness::Latest).await.unwrap().len(), 41);
    });
}

#[test]
fn lifecycle_reads_only_its_prefix_and_sleeps_until_something_is_due() {
    two_gateways(Encryption::Off).run(|ctx| async move {
        let (ctx, first) = (&ctx, &gateway(&ctx, 0));
        let bucket = &first.control.resolve(BUCKET).await.unwrap();
        let put = async |key: String| drop(quiet::put(ctx, 1, &key, 10, None, Duration::ZERO).await.unwrap());
        each(900, |n| put(format!("library/{n}"))).await;
        set_rule(first, bucket.id(), json!({ "Filter": { "Prefix": "tmp/" }, "Expiration": { "Days": 3 } }))
            .await;
        let ((), took) =
            round_trips(async { assert!(bytes_from_other_sites(ctx, apply_rules(first)).await < 5000) })
                .await;
        let settings = first.control.read_settings(bucket.id()).await.unwrap();
        assert!(took < 6.0 && settings.row.document(LIFECYCLE_LEASE).is_none(), "{took:.1} round trips");
        put("tmp/file".into()).await;
        for (day, left, is_listed) in [(1, 901, true), (2, 901, false), (4, 900, true)] {
            skip_to_day(ctx, day).await;
            let ((), took) = round_trips(apply_rules(first)).await;
            assert_eq!(
                (versions(first, bucket).await, took > 1.5),
                (left, is_listed),
                "day {day}: {took:.1} round trips"
            );
        }
    });
}

#[test]
fn versions_are_deleted_in_few_round_trips() {
    two_gateways(Encryption::Off).run(|ctx| async move {
        let (ctx, first) = (&ctx, &gateway(&ctx, 0));
        quiet::enable_versioning(ctx).await;
        let bucket = &first.control.resolve(BUCKET).await.unwrap();
        each(1000, async |n| {
            drop(quiet::put(ctx, 0, &n.to_string(), 10, None, Duration::ZERO).await.unwrap());
        })
        .await;
        let keys = (0..1000).map(|n| Deletion { key: n.to_string(), ..Deletion::default() }).collect();
        let (outcomes, took) = round_trips(first.objects.remove_many(bucket, keys)).await;
        assert!(
            took <= 6.0 && outcomes.iter().all(|outcome| outcome.result.is_ok()),
            "{took:.1} round trips"
        );

        for _ in 0..201 {
            quiet::put(ctx, 0, "log", 10, None, Duration::ZERO).await.unwrap();
        }
        set_rule(
            first,
            bucket.id(),
            json!({ "Prefix": "", "NoncurrentVersionExpiration": { "NoncurrentDays": 1 } }),
        )
        .await;
        skip_to_day(ctx, 3).await;
        // At 30 ms, 1,200 versions in 40 round trips are 1,000 a second.
        let ((), took) = round_trips(apply_rules(first)).await;
        assert!(took < 40.0, "{took:.1} round trips");
        let list = ListVersions { prefix: "log".into(), max: 1000, ..ListVersions::default() };
        assert_eq!(first.objects.list_versions(bucket, list).await.unwrap().entries.len(), 1);
        let all = first
            .objects
            .list_versions(bucket, ListVersions { max: 1000, ..ListVersions::default() })
            .await
            .unwrap();
        assert!(all.items().all(|entry| entry.is_latest));
    });
}

#[test]
fn a_batch_of_searches_takes_one_round_trip_and_another_for_large_items() {
    two_gateways(Encryption::On).run(|ctx| async move {
        let first = gateway(&ctx, 0);
        let bucket = first.control.resolve(BUCKET).await.unwrap();
        let value = |n: usize| Bytes::from(vec![n as u8; if n < 2 { 100_000 } else { 100 }]);
        let inserts = (0..200).map(|n| insert_of(&n.to_string(), "key", Context::new(), Some(value(n))));
        first.items.insert_batch(&bucket, inserts.collect()).await.unwrap();
        sleep(MINUTE).await;
        for (from, single_item, limit) in [(2, false, 1.2), (2, true, 1.2), (0, false, 2.2), (0, true, 2.2)] {
            let search = |n: usize| K2vSearch {
                partition_key: n.to_string(),
                start: Some("key".into()),
                single_item,
                ..K2vSearch::default()
            };
            let searches: Vec<_> = (from..200).map(search).collect();
            let (pages, took) = round_trips(first.items.read_batch(&bucket, &searches)).await;
            assert!(took < limit, "{took:.1} round trips");
            for (n, page) in (from..200).zip(pages.unwrap().get()) {
                assert!(
                    page.next.is_none()
                        && page.items.len() == 1
                        && page.items[0].1.values() == [Some(&value(n))],
                    "{n}"
                );
            }
        }
    });
}

#[test]
fn following_a_node_does_not_delay_its_stop() {
    two_gateways(Encryption::Off).run(|ctx| async move {
        for host in 0..3 {
            let ((), took) = round_trips(ctx.world.stop(host)).await;
            assert!(took < 3.0, "{took:.1} round trips");
        }
    });
}
