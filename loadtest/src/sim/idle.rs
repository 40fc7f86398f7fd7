//! The disks of a cluster that nobody uses may sleep.

use super::bridged::behind_nat;
use super::feed::Consumers;
use super::knobs::{FeedKnobs, Knobs, Trimming};
use super::net::Inbound;
use super::quiet::{BLOCK, on_a_changed_cluster, put};
use super::world::World;
use hayloft_storage::workers::Settings;
use std::time::Duration;

/// What follows from use is done by then.
const SETTLED: Duration = Duration::from_hours(2);
const IDLE: Duration = Duration::from_hours(1);
const MINUTE: Duration = Duration::from_mins(1);

/// Commits and syncs of all storage nodes so far.
fn writes(world: &World) -> u64 {
    (0..3).map(|host| world.metadata(host).counts().0 + world.disk(host, 0).syncs()).sum()
}

async fn assert_idle(world: &World) {
    tokio::time::sleep(SETTLED).await;
    let mut busy = 0;
    for _ in 0..IDLE.as_secs() / MINUTE.as_secs() {
        let before = writes(world);
        tokio::time::sleep(MINUTE).await;
        busy += u64::from(writes(world) > before);
    }
    assert_eq!(busy, 0, "minutes in which something was written");
}

#[test]
fn a_cluster_that_nobody_uses_writes_nothing() {
    let defaults = |knobs: &mut Knobs| knobs.workers = Settings::default();
    on_a_changed_cluster((None, &[Duration::ZERO], true), defaults, |site| async move {
        for (n, len) in [100, BLOCK, 5 * BLOCK].into_iter().enumerate() {
            put(&site, 0, &format!("key{n}"), len, None, Duration::ZERO).await.unwrap();
        }
        assert_idle(&site.world).await;
    });
}

/// Readers and waiters keep waiting, and the gateway renews its leases and trims.
#[test]
fn a_feed_that_nobody_writes_to_causes_no_writes() {
    let defaults = |knobs: &mut Knobs| knobs.workers = Settings::default();
    on_a_changed_cluster((None, &[Duration::ZERO], true), defaults, |site| async move {
        let feed = FeedKnobs {
            readers: 1,
            trimming: Trimming::Beyond(2),
            has_webhook: true,
            has_replication: true,
            ..FeedKnobs::default()
        };
        let consumers = Consumers::start_with(&site, feed).await.unwrap();
        for n in 0..3 {
            assert!(site.put("t", 0, &format!("key{n}"), 100, 0).await);
        }
        assert_idle(&site.world).await;
        assert_eq!(consumers.received_events(), 3);
        let counts = site.counts.lock().clone();
        assert!(counts["webhook: event"] >= 3 && counts["replication: put"] >= 3, "{counts:?}");
    });
}

#[test]
fn an_idle_cluster_behind_nat_keeps_its_routes_and_does_not_rewrite_its_rosters() {
    behind_nat(Inbound::Dropped, &[0, 1], |site| async move {
        let world = &site.world;
        let state = || -> Vec<_> {
            world.hosts().map(|host| (world.roster_disk(host).saves(), world.bridges_of(host))).collect()
        };
        let before = state();
        // Longer than a poll at a bridge.
        for _ in 0..12 {
            tokio::time::sleep(MINUTE).await;
            assert_eq!(state(), before);
        }
        put(&site, 0, "key", BLOCK, None, Duration::ZERO).await.unwrap();
    });
}
