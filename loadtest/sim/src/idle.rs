//! Tests that an idle cluster lets its disks spin down, and exchanges few messages between sites.

use super::bridged::behind_nat;
use super::clients::SimContext;
use super::feed::Consumers;
use super::knobs::{FeedKnobs, Knobs, Trimming};
use super::net::Inbound;
use super::quiet::{BLOCK, MINUTE, QuietCluster, put};
use super::world::World;
use hayloft_common::stamp::HybridClock;
use hayloft_common::telemetry::metric::{Metrics, RpcMetrics};
use hayloft_common::worker;
use hayloft_gateway::admin::Announcer;
use hayloft_gateway::admin::health::Monitor;
use hayloft_gateway::jobs::delivery;
use hayloft_gateway::jobs::migration::Migration;
use hayloft_storage::workers::Settings;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The time after which all background work caused by requests has finished.
const SETTLE_TIME: Duration = Duration::from_hours(2);
const IDLE: Duration = Duration::from_hours(1);

/// Commits and syncs of all storage nodes so far.
fn writes(world: &World) -> u64 {
    (0..3).map(|host| world.metadata(host).counts().0 + world.disk(host, 0).syncs()).sum()
}

async fn assert_idle(world: &World) {
    tokio::time::sleep(SETTLE_TIME).await;
    let mut busy = 0;
    for _ in 0..IDLE.as_secs() / MINUTE.as_secs() {
        let before = writes(world);
        tokio::time::sleep(MINUTE).await;
        busy += u64::from(writes(world) > before);
    }
    assert_eq!(busy, 0, "minutes in which something was written");
}

#[test]
fn an_idle_cluster_writes_nothing() {
    let defaults = |knobs: &mut Knobs| knobs.workers = Settings::default();
    QuietCluster::with(defaults).run(|ctx| async move {
        for (n, len) in [100, BLOCK, 5 * BLOCK].into_iter().enumerate() {
            put(&ctx, 0, &format!("key{n}"), len, None, Duration::ZERO).await.unwrap();
        }
        assert_idle(&ctx.world).await;
    });
}

#[test]
fn an_idle_cluster_keeps_its_last_recovery_point_and_writes_nothing() {
    let with_points = |knobs: &mut Knobs| {
        knobs.workers = Settings {
            recovery_points: Some(true),
            recovery_point_interval: MINUTE,
            recovery_point_retention: 7 * MINUTE,
            ..Settings::default()
        };
    };
    QuietCluster::with(with_points).run(|ctx| async move {
        for key in ["first", "second"] {
            put(&ctx, 0, key, 2 * BLOCK, None, Duration::ZERO).await.unwrap();
            tokio::time::sleep(2 * MINUTE).await;
        }
        assert_idle(&ctx.world).await;
        assert_eq!(ctx.world.background(0).unwrap().recovery.status().points.len(), 1);
    });
}

/// No disk writes may occur, although consumers keep waiting and the gateway keeps trimming the feed.
#[test]
fn an_idle_feed_causes_no_writes() {
    let defaults = |knobs: &mut Knobs| knobs.workers = Settings::default();
    QuietCluster::with(defaults).run(|ctx| async move {
        let feed = FeedKnobs {
            readers: 1,
            trimming: Trimming::Beyond(2),
            has_webhook: true,
            has_replication: true,
            ..FeedKnobs::default()
        };
        let consumers = Consumers::start_with(&ctx, feed).await.unwrap();
        for n in 0..3 {
            assert!(ctx.put("t", 0, &format!("key{n}"), 100, 0).await);
        }
        assert_idle(&ctx.world).await;
        assert_eq!(consumers.received_events(), 3);
        let counts = ctx.counts.lock().clone();
        assert!(counts["webhook: event"] >= 3 && counts["replication: put"] >= 3, "{counts:?}");
    });
}

#[test]
fn an_idle_cluster_behind_nat_keeps_its_routes_and_does_not_rewrite_its_rosters() {
    behind_nat(Inbound::Dropped, &[0, 1], |ctx| async move {
        let world = &ctx.world;
        let state = || -> Vec<_> {
            world.hosts().map(|host| (world.roster_disk(host).saves(), world.bridges_of(host))).collect()
        };
        let before = state();
        // Observe for longer than one long poll at a bridge lasts.
        for _ in 0..12 {
            tokio::time::sleep(MINUTE).await;
            assert_eq!(state(), before);
        }
        put(&ctx, 0, "key", BLOCK, None, Duration::ZERO).await.unwrap();
    });
}

/// Starts the periodic jobs that a gateway's daemon runs in addition to those of the simulated gateway.
pub(super) fn start_jobs(ctx: &SimContext) -> Arc<Monitor> {
    let daemon = ctx.world.running_gateway(0).unwrap();
    let env = &daemon.env;
    env.spawn("announce", Announcer::new(env.clone(), daemon.membership.clone(), None, String::new()).run());
    worker::start(&daemon.gateway, Migration::new(""));
    delivery::start(&daemon.gateway, delivery::Options::default());
    let monitor = Monitor::new(daemon.membership.clone(), daemon.gateway.clone(), None, None);
    let polled = monitor.clone();
    env.spawn("health", async move {
        loop {
            polled.poll_nodes_if_due().await;
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
    });
    monitor
}

/// Counts the RPCs between zone 0 and the other zones during `period`, by message type. Can be called only once per [`World`].
async fn calls_of_first_zone(world: &World, period: Duration) -> BTreeMap<String, u64> {
    let observe = |host| {
        let metrics = Metrics::new("test").unwrap();
        world.membership(host).unwrap().cluster().observe(RpcMetrics::new(&metrics).unwrap());
        (host, metrics)
    };
    let observed: Vec<_> = world.hosts().map(observe).collect();
    tokio::time::sleep(period).await;
    let (local_node, mut calls) = (format!("to=\"{}\"", world.id(0)), BTreeMap::new());
    for (host, metrics) in observed {
        for line in metrics.render().unwrap().lines().filter(|line| line.starts_with("rpc_request_counter")) {
            if (world.zone(host) == 0) != line.contains(&local_node) {
                let message = line.split("rpc_endpoint=\"").nth(1).unwrap().split('"').next().unwrap();
                *calls.entry(message.to_owned()).or_default() +=
                    line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
            }
        }
    }
    calls
}

/// A call costs each side about 270 bytes with its TCP segments, so the limit of 40 calls per minute equals 0.5 GB per month.
#[test]
fn an_idle_site_with_a_gateway_exchanges_few_calls_with_the_others() {
    let defaults = |knobs: &mut Knobs| knobs.workers = Settings::default();
    QuietCluster::with(defaults).run(|ctx| async move {
        start_jobs(&ctx);
        put(&ctx, 0, "key", BLOCK, None, Duration::ZERO).await.unwrap();
        tokio::time::sleep(MINUTE).await;
        let calls = calls_of_first_zone(&ctx.world, 30 * MINUTE).await;
        assert!(calls["Exchange"] <= 30 * 10 && calls.values().sum::<u64>() <= 30 * 40, "{calls:?}");
    });
}

#[test]
fn an_idle_cluster_detects_updates_and_failures_within_seconds() {
    QuietCluster::new().run(|ctx| async move {
        let (world, monitor) = (&ctx.world, start_jobs(&ctx));
        let members: Vec<_> = world.hosts().filter_map(|host| world.membership(host)).collect();
        tokio::time::sleep(5 * MINUTE).await;
        let mut staged = members[2].staged();
        staged.stage_role(world.id(1), None, HybridClock::new(world.tester.clone()).above(staged.floor()));
        members[2].merge_staged(&staged);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert!(members.iter().all(|member| member.staged() == staged));

        // A node that gossips more often than its peers must not classify the links as one-way.
        for _ in 0..30 {
            members[1].gossip_now();
            tokio::time::sleep(Duration::from_secs(4)).await;
            assert!(members.iter().all(|member| (0..3).all(|node| member.one_way(world.id(node)).is_none())));
        }

        assert_eq!(monitor.last_health().storage_nodes_up, 3);
        world.crash(2, true, 0);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(monitor.last_health().storage_nodes_up, 2);
        tokio::time::sleep(5 * MINUTE).await;
        world.start(2);
        tokio::time::sleep(Duration::from_secs(25)).await;
        assert_eq!(monitor.last_health().storage_nodes_up, 3);
    });
}
