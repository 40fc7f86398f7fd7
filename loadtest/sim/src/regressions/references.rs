//! Regression tests for collecting the block references of uploads that never committed. A reference must be collected once `uncommitted_age` has
//! passed since its last renewal.

use super::{MINUTE, SECOND, reports_lost_blocks, scenario, scenario_with, wait_until};
use crate::clients::{BUCKET, SimContext};
use crate::health::status;
use crate::inspect;
use crate::knobs::Knobs;
use crate::net::HostId;
use crate::world::World;
use hayloft_common::block;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{BlockOwner, BlockRefRow, ObjectRow, ObjectState, Row, StorageClass};
use hayloft_common::stamp::Stamp;
use hayloft_gateway::data::store::row_bytes;
use hayloft_proto::admin::NodeState;
use hayloft_proto::message::table::{WriteMode, WriteRows};
use hayloft_storage::commit::Job;
use hayloft_storage::node::index_entry;
use hayloft_storage::tables::queue::{self, Kind};
use std::time::Duration;
use tokio::time::sleep;

const KEY: &str = "key";
const CONTENT: &[u8] = b"block";
const AGE_LIMIT: Duration = Duration::from_mins(1);
/// Extra time for the worker's poll interval and round trips. It is below [`AGE_LIMIT`], so a test fails if a reference's age is reset.
const MARGIN: Duration = Duration::from_secs(30);
const UNCOMMITTED: VersionId = VersionId([1; 16]);

fn short_age_limit(knobs: &mut Knobs) {
    knobs.workers.uncommitted_age = AGE_LIMIT;
    knobs.workers.takeover_delay = SECOND;
    // Disable tombstone collection, which copies tombstones to all replicas. One test needs a replica without the tombstone.
    knobs.workers.tombstone_delay = Duration::from_hours(10);
}

async fn store(world: &World, host: HostId, row: &impl Row) {
    let job = Job::rows(WriteRows::new(WriteMode::Merge, vec![row_bytes(row)]));
    world.node(host).unwrap().rows.plane().unwrap().commit.submit(job).await.unwrap();
}

/// Stores the block on all nodes. A node that finds it lost would read its version, and so repair that row.
async fn store_block(world: &World) {
    for host in world.storage_hosts() {
        let (node, hash) = (world.node(host).unwrap(), Hash::of(CONTENT));
        let location = node.blocks.store.put(hash, block::encode(CONTENT, None)).await.unwrap();
        node.rows.plane().unwrap().commit.submit(Job::entries(index_entry(hash, &location))).await.unwrap();
    }
}

/// Creates or renews a reference of `version` on these nodes.
async fn add_reference(ctx: &SimContext, hosts: &[HostId], version: VersionId) {
    let bucket = ctx.world.running_gateway(0).unwrap().gateway.control.resolve(BUCKET).await.unwrap();
    let owner = BlockOwner::Object { bucket: bucket.id(), shard: bucket.shard_of(KEY), key: KEY.into() };
    let (block, class) = (Hash::of(CONTENT), StorageClass::Standard);
    let row = BlockRefRow { block, version, created_ms: 0, owner, deleted: false, class };
    for host in hosts {
        store(&ctx.world, *host, &row).await;
    }
}

/// The time from which each node counts the reference's age, in milliseconds. Nodes that have finished checking it are left out.
fn queued_times(world: &World) -> Vec<u64> {
    let queued =
        |host| queue::read(&*world.metadata_view(host).unwrap(), &Kind::CheckRef.range(), 1).unwrap();
    world.storage_hosts().flat_map(queued).map(|(_, entry)| entry.queued_ms).collect()
}

async fn assert_collected_within(world: &World, timeout: Duration) {
    assert_eq!(queued_times(world).len(), 3, "every node has yet to check the reference");
    wait_until("all nodes have checked the reference", timeout, || queued_times(world).is_empty()).await;
    let view = inspect::cluster(world, false).await.unwrap();
    assert!(view.nodes.iter().all(|node| node.references.is_empty()));
}

#[test]
fn a_postponed_check_does_not_count_as_a_renewal() {
    scenario_with(short_age_limit, |ctx| async move {
        let world = &ctx.world;
        add_reference(&ctx, &[0, 1, 2], UNCOMMITTED).await;
        sleep(AGE_LIMIT / 2).await;
        add_reference(&ctx, &[1, 2], UNCOMMITTED).await;
        let before = queued_times(world);
        assert!(before[0] < before[1], "the first node has missed the renewal");
        wait_until("the first node postpones its check", AGE_LIMIT, || queued_times(world)[0] != before[0])
            .await;
        let difference = Duration::from_millis(queued_times(world)[0].abs_diff(before[1]));
        assert!(difference < 2 * SECOND, "its new date is {difference:?} from that of the renewal");
        assert_collected_within(world, AGE_LIMIT / 2 + MARGIN).await;
    });
}

#[test]
fn a_timestamp_in_the_future_is_corrected_without_waiting_for_the_age_limit() {
    const HOUR_MICROS: i64 = 3_600_000_000;
    scenario_with(short_age_limit, |ctx| async move {
        let world = &ctx.world;
        world.storage_hosts().for_each(|host| world.set_clock(host, HOUR_MICROS));
        add_reference(&ctx, &[0, 1, 2], UNCOMMITTED).await;
        // The workers have to see both jumps of the clock.
        sleep(AGE_LIMIT / 4).await;
        world.storage_hosts().for_each(|host| world.set_clock(host, 0));
        assert!(queued_times(world).iter().all(|date| date * 1000 > world.earliest_clock()));
        assert_collected_within(world, AGE_LIMIT + MARGIN).await;
    });
}

#[test]
fn a_references_age_is_not_reset_when_replicas_disagree_on_its_version() {
    scenario_with(short_age_limit, |ctx| async move {
        let world = &ctx.world;
        // The object is inline, so deleting it does not delete the reference.
        assert!(ctx.put("t", 0, KEY, 1, 0).await);
        let gateway = world.running_gateway(0).unwrap().gateway;
        let bucket = gateway.control.resolve(BUCKET).await.unwrap();
        let head = gateway.objects.head(&bucket, KEY, None).await.unwrap();
        store_block(world).await;
        add_reference(&ctx, &[0, 1, 2], head.version.id).await;
        let stamp = Stamp { micros: head.stamp.micros + 1, ..head.stamp };
        let tombstone = ObjectRow::current(
            bucket.id(),
            bucket.shard_of(KEY),
            KEY.to_owned(),
            stamp,
            ObjectState::Tombstone,
        );
        store(world, 1, &tombstone).await;
        store(world, 2, &tombstone).await;
        let before = queued_times(world);
        sleep(AGE_LIMIT + MARGIN).await;
        assert_eq!(queued_times(world), before, "the first node still holds the version");
        store(world, 0, &tombstone).await;
        assert_collected_within(world, MARGIN).await;
    });
}

#[test]
fn a_lost_block_of_a_failed_upload_is_reported_neither_as_lost_data_nor_as_lag() {
    scenario(|ctx| async move {
        let world = &ctx.world;
        add_reference(&ctx, &[0, 1, 2], UNCOMMITTED).await;
        let has_searched = |host| !world.background(host).unwrap().block_work.lost().is_empty();
        wait_until("all nodes search for the block", MARGIN, || world.storage_hosts().all(has_searched))
            .await;
        sleep(MARGIN).await;
        assert!(!reports_lost_blocks(&ctx).await);

        world.crash(2, true, 0);
        wait_until("the others cannot ask all replicas", 15 * MINUTE, || !(0..2).any(has_searched)).await;
        sleep(5 * MINUTE).await;
        let states: Vec<NodeState> =
            status(&ctx).await.unwrap().nodes.iter().map(|node| node.state).collect();
        assert_eq!(states.iter().filter(|state| **state == NodeState::Up).count(), 2, "{states:?}");
    });
}
