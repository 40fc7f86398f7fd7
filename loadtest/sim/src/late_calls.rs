//! Tests block writes that arrive after the deadline for row writes. They must not resurrect deleted data (`common/docs/garbage-collection.md`).
//!
//! A block write may carry the object's row, which the node stages on disk with the block. The checks of `time_bounds` also apply to these tests.

use super::faults::ledger::Ledger;
use super::knobs::Knobs;
use super::quiet::QuietCluster;
use super::time_bounds::is_staged;
use super::world::World;
use super::{inspect, settle};
use hayloft_common::config::BlockRelay;
use hayloft_common::limits::DEFAULT_BLOCK_SIZE;
use hayloft_common::schema::{BlockRefRow, ObjectRow, Row};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_gateway::data::store::row_bytes;
use hayloft_loadtest_core::history::State;
use hayloft_proto::message::block::{GetBlock, PutBlock};
use hayloft_proto::message::table::{WriteMode, WriteRows};
use hayloft_proto::transport::body::Body;
use hayloft_storage::tables::{Tables, key};
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[test]
fn a_block_that_outlasts_the_call_deadline_is_stored_without_staging_its_row() {
    let change = |knobs: &mut Knobs| {
        (knobs.victims, knobs.versions) = (None, false);
        (knobs.domain.block_size, knobs.domain.compression) = (DEFAULT_BLOCK_SIZE, None);
        knobs.domain.block_relay = BlockRelay::Never;
    };
    QuietCluster::with(change).run(|ctx| async move {
        let world = &ctx.world;
        // Search for the key with a leading space, which occurs only in the object's metadata.
        let staged =
            |key: &str| [1, 2].map(|host| is_staged(&[world.disk(host, 0)], format!(" {key}").as_bytes()));
        // Put twice, because a node stages rows only once it has a checkpoint, which the first put creates.
        for key in ["first", "prompt"] {
            assert!(ctx.put("t", 0, key, 10_000, 0).await);
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(staged("prompt"), [true; 2]);
        world.network.add_uplink(&world.tester, world.hosts().filter(|host| world.zone(*host) == 0), 10_000);
        let start = Instant::now();
        assert!(ctx.put("t", 0, "photo", 240_000, 0).await, "{}", world.log.text());
        assert!(start.elapsed() > CALL_DEADLINE);
        assert_eq!(staged("photo"), [false; 2]);
        ctx.get("t", 0, "photo", None).await.unwrap();
    });
}

/// Returns the single row of type `R` on node 0.
fn only_row<R: Row>(world: &World) -> R {
    let view = world.metadata_view(0).unwrap();
    let [(key, _)] = inspect::rows_of(&*view, R::TABLE).unwrap().try_into().unwrap();
    let (partition_key, sort_key) = key::split(&key).unwrap();
    Tables::new(world.knobs.partition_bits).row(&*view, partition_key, sort_key).unwrap().unwrap()
}

/// Counts the block references and block copies on all nodes.
async fn stored(world: &World) -> (usize, usize) {
    let nodes = inspect::cluster(world, false).await.unwrap().nodes;
    (nodes.iter().map(|node| node.references.len()).sum(), nodes.iter().map(|node| node.copies.len()).sum())
}

#[test]
fn a_reference_that_arrives_after_its_tombstone_was_collected_is_collected_again() {
    let change = |knobs: &mut Knobs| {
        (knobs.victims, knobs.versions, knobs.collects_uncommitted, knobs.partition_bits) =
            (None, false, true, 1);
        knobs.workers.anti_entropy_interval = Duration::from_mins(1);
    };
    QuietCluster::with(change).run(|ctx| async move {
        let (world, ledger) = (&ctx.world, Ledger::new(1));
        assert!(ctx.put("t", 0, "photo", 10_000, 0).await);
        let cluster = world.membership(world.gateway_hosts().start).unwrap().cluster().clone();
        let row = only_row::<BlockRefRow>(world);
        let get = GetBlock { block: row.block };
        let ((), body) = cluster.call(world.id(0), &get, Body::empty(), CALL_DEADLINE).await.unwrap();
        let envelope = body.collect(DEFAULT_BLOCK_SIZE).await.unwrap();
        assert!(ctx.delete("t", 0, "photo", false).await);
        settle::converge(world, &ledger, world.log.now()).await;
        assert_eq!(stored(world).await, (0, 0));

        let late = PutBlock::new(row.block, row_bytes(&row));
        cluster.call(world.id(1), &late, envelope.into(), CALL_DEADLINE).await.unwrap();
        sleep(Duration::from_mins(3)).await;
        assert_eq!(stored(world).await, (3, 3));
        assert_eq!(ctx.get("t", 0, "photo", None).await.unwrap(), State::Absent);
        settle::converge(world, &ledger, world.log.now()).await;
        assert_eq!(stored(world).await, (0, 0));
    });
}

#[test]
fn a_row_that_is_staged_after_its_tombstone_was_collected_stays_deleted() {
    let change = |knobs: &mut Knobs| (knobs.victims, knobs.versions, knobs.partition_bits) = (None, false, 1);
    QuietCluster::with(change).run(|ctx| async move {
        let world = &ctx.world;
        assert!(ctx.put("t", 0, "photo", 10_000, 0).await);
        sleep(Duration::from_secs(1)).await;
        let cluster = world.membership(world.gateway_hosts().start).unwrap().cluster().clone();
        let (reference, object) = (only_row::<BlockRefRow>(world), only_row::<ObjectRow>(world));
        let get = GetBlock { block: reference.block };
        let ((), body) = cluster.call(world.id(0), &get, Body::empty(), CALL_DEADLINE).await.unwrap();
        let envelope = body.collect(DEFAULT_BLOCK_SIZE).await.unwrap();
        assert!(ctx.delete("t", 0, "photo", false).await);
        settle::converge(world, &Ledger::new(1), world.log.now()).await;
        assert_eq!(stored(world).await, (0, 0));

        // A node stages rows only once it has a checkpoint.
        assert!(ctx.put("t", 0, "other", 9_000, 0).await);
        let write = WriteRows::new(WriteMode::Put, vec![row_bytes(&object)]);
        let late = PutBlock { write: Some(write), ..PutBlock::new(reference.block, row_bytes(&reference)) };
        cluster.call(world.id(1), &late, envelope.into(), CALL_DEADLINE).await.unwrap();
        assert!(is_staged(&[world.disk(1, 0)], &row_bytes(&object).bytes));
        // With a replica down, recovery cannot rule out that the row was acknowledged, and tries to apply it.
        world.crash(2, true, 0);
        world.crash(1, true, 0);
        world.start(1);
        sleep(Duration::from_mins(1)).await;
        assert_eq!(ctx.get("t", 0, "photo", None).await.unwrap(), State::Absent);
    });
}
