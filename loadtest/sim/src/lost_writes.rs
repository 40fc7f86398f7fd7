//! Scripted scenarios in which an acknowledged write could be lost.

use super::admin::AdminClient;
use super::clients::{BUCKET, SimContext};
use super::knobs::Knobs;
use super::options::Bug;
use super::quiet::{BLOCK, MINUTE, QuietCluster};
use hayloft_common::schema::{ObjectRow, ObjectState};
use hayloft_common::stamp::Stamp;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_gateway::data::DomainError;
use hayloft_gateway::data::store::row_bytes;
use hayloft_loadtest_core::history::State;
use hayloft_proto::admin::Endpoint;
use hayloft_proto::message::table::{WriteMode, WriteRows};
use hayloft_proto::transport::body::Body;
use serde_json::json;
use tokio::time::sleep;

const KEY: &str = "key";

fn with_nodes<T, F: Future<Output = T>>(
    bug: Option<Bug>,
    nodes: usize,
    test: impl FnOnce(SimContext) -> F,
) -> T {
    let change = |knobs: &mut Knobs| {
        (knobs.victims, knobs.versions, knobs.partition_bits) = (None, false, 1);
        knobs.domain.index_shards = 1;
        for host in 3..nodes {
            knobs.add_node(host % 3, 0);
        }
    };
    QuietCluster::with(change).bug(bug).run(test)
}

fn survives_a_power_cut(bug: Option<Bug>, len: u64) -> bool {
    with_nodes(bug, 3, |ctx| async move {
        let world = &ctx.world;
        let gateway = world.running_gateway(0).unwrap().gateway;
        let bucket = gateway.control.resolve(BUCKET).await.unwrap();
        assert!(ctx.put("t", 0, KEY, len, 0).await);
        for host in world.storage_hosts() {
            world.disk(host, 0).lose_power();
            world.crash(host, true, 0);
            world.start(host);
        }
        sleep(MINUTE).await;
        match gateway.objects.head(&bucket, KEY, None).await {
            Err(DomainError::NoSuchKey { .. }) => false,
            head => head.unwrap().version.size == len && ctx.get("t", 0, KEY, None).await.is_ok(),
        }
    })
}

#[test]
fn without_syncs_a_power_cut_loses_acknowledged_objects() {
    for len in [100, 2 * BLOCK as u64] {
        assert!(survives_a_power_cut(None, len));
        assert!(!survives_a_power_cut(Some(Bug::NoFsync), len));
    }
}

/// Only nodes 0 and 1 acknowledge the writes. Node 0 has the last rows only in write-ahead records, which the rollback removes.
#[test]
fn a_data_disk_that_is_rolled_back_after_a_crash_causes_no_stale_read() {
    with_nodes(None, 3, |ctx| async move {
        let (world, image) = (&ctx.world, ctx.world.image(0));
        world.crash(2, true, 0);
        assert!(ctx.put("t", 0, "earlier", 100, 0).await);
        world.background(0).unwrap().recovery.enable().await.unwrap();
        sleep(MINUTE).await;
        for key in ["first", "second", KEY] {
            assert!(ctx.put("t", 0, key, BLOCK as u64 / 2, 0).await);
        }
        world.crash(0, true, 0);
        world.crash(1, true, 0);
        (0..world.disks(0).len()).for_each(|disk| world.restore_data_disk(0, &image, disk));
        world.start(0);
        world.start(2);
        sleep(MINUTE).await;
        assert!(world.is_refilling(0));
        assert!(!matches!(ctx.get("t", 0, KEY, None).await, Ok(State::Absent)));
        world.start(1);
        sleep(3 * MINUTE).await;
        assert_ne!(ctx.get("t", 0, KEY, None).await.unwrap(), State::Absent);
    });
}

/// Raises the replication factor from three to five. Then sends a deletion with the old epoch to two nodes, and returns how many acknowledge it. Two
/// nodes were a write quorum in the old layout, but a read quorum of the new layout can miss both.
fn acknowledgements_of_a_late_deletion(bug: Option<Bug>) -> usize {
    with_nodes(bug, 5, |ctx| async move {
        let (world, daemon) = (&ctx.world, ctx.world.running_gateway(0).unwrap());
        let (admin, cluster) = (AdminClient { world, gateway: 0 }, daemon.membership.cluster());
        assert!(ctx.put("t", 0, KEY, 100, 0).await);
        let old_epoch = cluster.layout().epoch;
        let roles = [3, 4].map(|host| {
            json!({ "id": world.id(host), "zone": format!("z{}", world.zone(host)), "capacity": 1_u64 << 40, "tags": [] })
        });
        let change = json!({ "roles": roles, "parameters": { "replicationFactor": 5 } });
        admin.post(Endpoint::UpdateClusterLayout, change).await.unwrap();
        admin.post(Endpoint::ApplyClusterLayout, json!({ "version": 2 })).await.unwrap();
        sleep(3 * MINUTE).await;
        assert!(cluster.layout().epoch > old_epoch && !cluster.layout().is_changing());

        let bucket = daemon.gateway.control.resolve(BUCKET).await.unwrap().id();
        let stamp = Stamp { micros: world.earliest_clock(), writer: 1 };
        let row = ObjectRow::current(bucket, 0, KEY.into(), stamp, ObjectState::Tombstone);
        let write = WriteRows::new(WriteMode::Put, vec![row_bytes(&row)]);
        let mut acknowledged = 0;
        for host in [0, 1] {
            let reply =
                cluster.call_at(old_epoch, world.id(host), &write, Body::empty(), CALL_DEADLINE).await;
            acknowledged += usize::from(reply.is_ok());
            world.crash(host, true, 0);
        }
        assert_ne!(ctx.get("t", 0, KEY, None).await.unwrap(), State::Absent);
        acknowledged
    })
}

#[test]
fn without_the_epoch_check_an_old_quorum_acknowledges_a_write_that_reads_miss() {
    assert_eq!(acknowledgements_of_a_late_deletion(None), 0);
    assert_eq!(acknowledgements_of_a_late_deletion(Some(Bug::SkipEpochCheck)), 2);
}
