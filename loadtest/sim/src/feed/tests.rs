//! Change feed tests for races that random runs seldom reach. Most run both with and without a planted bug.
//!
//! An event's date is its position in the feed. Before a reader passes a date, it fences that date on a write quorum, so that no earlier event can be
//! added unnoticed.

use super::{Consumers, stored};
use crate::clients::{BUCKET, SimContext};
use crate::knobs::{FeedKnobs, Knobs};
use crate::net::Link;
use crate::options::Bug;
use crate::quiet::{QuietCluster, SECOND};
use crate::world::{World, role};
use hayloft_common::layout::{Phase, StagedChanges};
use hayloft_common::schema::feed::FeedRow;
use hayloft_gateway::data::{Reader, Shard};
use std::time::Duration;

const KEY: &str = "key";

/// Runs `test` on a quiet cluster with two gateways and these consumers.
fn with_consumers<T>(
    bug: Option<Bug>,
    feed: FeedKnobs,
    test: impl AsyncFnOnce(&SimContext, &Consumers) -> T,
) -> T {
    let change = |knobs: &mut Knobs| {
        (knobs.feed, knobs.versions) = (Some(feed), false);
        knobs.domain.planted = bug.map_or_default(crate::options::planted);
    };
    QuietCluster::with(change).bug(bug).gateways(&[Duration::ZERO; 2]).run(|ctx| async move {
        let consumers = Consumers::start(&ctx).await.unwrap().unwrap();
        test(&ctx, &consumers).await
    })
}

/// Overwrites an object while replication is uploading it, and returns the replica's final size. The second write's event is held back by a long
/// fence delay, so only rereading the source can correct the replica.
async fn replaced_during_its_upload(ctx: &SimContext, consumers: &Consumers) -> Option<u64> {
    let store = &consumers.targets.store;
    tokio::time::sleep(30 * SECOND).await;
    store.delay_next_upload(20 * SECOND);
    assert!(ctx.put("t", 0, KEY, 10, 0).await);
    tokio::time::sleep(10 * SECOND).await;
    assert_eq!(store.current(KEY), None);
    ctx.world.on_gateway_start(|daemon| daemon.gateway.feed.set_fence_delay(Duration::from_hours(1)));
    assert!(ctx.put("t", 0, KEY, 20, 0).await);
    tokio::time::sleep(40 * SECOND).await;
    store.current(KEY).map(|(size, _)| size)
}

#[test]
fn replication_reads_an_object_again_after_it_has_sent_it() {
    let feed = FeedKnobs { has_replication: true, ..FeedKnobs::default() };
    assert_eq!(with_consumers(None, feed, replaced_during_its_upload), Some(20));
    assert_eq!(with_consumers(Some(Bug::NoSecondRead), feed, replaced_during_its_upload), Some(10));
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(10), wait).await.unwrap();
}

/// Reads events until one has the key `last`, and returns their keys.
async fn keys_until(reader: &mut Reader, last: &str) -> Vec<String> {
    let mut keys = Vec::new();
    while !keys.iter().any(|key| key == last) {
        let batch = tokio::time::timeout(Duration::from_mins(2), reader.next()).await.unwrap().unwrap();
        assert_eq!(batch.gap, None);
        keys.extend(batch.events.into_iter().map(|event| event.change.key));
    }
    keys
}

/// Starts replacing nodes 0 to 2 with nodes 3 to 5. Once the new nodes have synced, cuts all links between nodes, so that the layout change stays in
/// its first phase. Returns the cut links.
async fn stall_layout_change(world: &World) -> Vec<Link> {
    let manager = world.running_gateway(0).unwrap().layout;
    let replace = |staged: &mut StagedChanges, stamp| {
        for zone in 0..3 {
            staged.stage_role(world.id(zone), None, stamp);
            staged.stage_role(world.id(zone + 3), Some(role(zone, 1 << 40)), stamp);
        }
    };
    manager.stage(replace).await.unwrap();
    manager.apply(2).await.unwrap();
    wait_until(|| (3..6).all(|host| world.node(host).unwrap().control.layout_store.synced() == 2)).await;
    let links: Vec<Link> = (0..6).flat_map(|a| (0..6).map(move |b| (a, b))).filter(|(a, b)| a != b).collect();
    world.network.cut(&links);
    links
}

/// After the new nodes have copied the feed, a reader fences a date far in the future. Once the layout change is complete, a gateway whose clock is
/// behind that date writes. Returns how many new nodes received the fence, and the keys that the reader sees afterwards.
async fn fenced_during_a_layout_change(ctx: SimContext) -> (usize, Vec<String>) {
    let (world, daemon) = (&ctx.world, ctx.world.running_gateway(0).unwrap());
    let phase = || daemon.membership.cluster().layout().phase;
    let bucket = daemon.gateway.control.resolve(BUCKET).await.unwrap();
    let shard = Shard { bucket: bucket.id(), index: 0 };
    let mut reader = daemon.gateway.feed.reader(shard, daemon.gateway.feed.open(shard).await.unwrap());
    let links = stall_layout_change(world).await;
    assert!(ctx.put("t", 0, "ahead", 1, 0).await);
    keys_until(&mut reader, "ahead").await;
    assert_eq!(phase(), Phase::Introduced);
    let rows: Vec<FeedRow> =
        (3..6).flat_map(|host| stored::rows(world, bucket.id(), host).unwrap()).collect();
    let fenced = rows.iter().filter_map(FeedRow::watermarks).filter(|marks| marks.fence > 0).count();
    world.network.heal(&links);
    wait_until(|| phase() == Phase::Stable).await;
    tokio::time::sleep(5 * SECOND).await;
    assert!(ctx.put("t", 1, "behind", 1, 0).await);
    tokio::time::sleep(5 * SECOND).await;
    assert!(ctx.put("t", 0, "last", 1, 0).await);
    (fenced, keys_until(&mut reader, "last").await)
}

#[test]
fn a_fence_must_reach_the_new_nodes_of_a_layout_change() {
    let run = |bug| {
        let change = |knobs: &mut Knobs| {
            knobs.storage.extend_from_within(..);
            (knobs.partition_bits, knobs.domain.index_shards) = (1, 1);
        };
        let clocks = [Duration::from_hours(1), Duration::ZERO];
        QuietCluster::with(change).bug(bug).gateways(&clocks).run(fenced_during_a_layout_change)
    };
    let (fenced, keys) = run(None);
    assert!(fenced >= 2, "only {fenced} new nodes have the fence");
    assert_eq!(keys, ["behind", "last"]);
    // Check only that the fence is missing. Whether the bug also loses an event depends on whether the nodes copy the fence before the write.
    assert_eq!(run(Some(Bug::FenceOldSetOnly)).0, 0);
}

/// The writer's events reach node 0 long before the other nodes. In the first case node 0 is in the reader's quorum. In the second it only notifies
/// the reader of new events.
#[test]
fn reader_fences_do_not_starve_a_distant_writer() {
    for reader_latency_ms in [1, 20] {
        let cluster =
            QuietCluster::with(|knobs| knobs.domain.index_shards = 1).gateways(&[Duration::ZERO; 2]);
        cluster.run(|ctx| async move {
            let world = &ctx.world;
            for (gateway, delays) in world.gateway_hosts().zip([[1, 400, 400], [reader_latency_ms, 5, 5]]) {
                for (node, delay) in delays.into_iter().enumerate() {
                    world.network.set_latency(gateway, node, Duration::from_millis(delay), Duration::ZERO);
                }
            }
            let gateway = world.running_gateway(1).unwrap().gateway;
            let shard = Shard { bucket: gateway.control.resolve(BUCKET).await.unwrap().id(), index: 0 };
            gateway.feed.set_fence_delay(Duration::ZERO);
            let mut reader = gateway.feed.reader(shard, gateway.feed.open(shard).await.unwrap());
            let write = async {
                for key in ["first", "last"] {
                    assert!(ctx.put("t", 0, key, 1, 0).await, "{key}");
                }
            };
            let ((), keys) = tokio::join!(write, keys_until(&mut reader, "last"));
            assert_eq!(keys[0], "first");
        });
    }
}
