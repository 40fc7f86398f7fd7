//! Regression test for the garbage collection of deleted versions.

use super::{MINUTE, SECOND, scenario_with};
use crate::clients::BUCKET;
use crate::inspect;
use crate::knobs::Knobs;
use crate::quiet::put;
use hayloft_gateway::data::Deletion;
use hayloft_storage::workers::gc::drop_versions;
use std::time::Duration;
use tokio::time::sleep;

/// Collection must progress under contention: each version needs a conditional write of the same row, and all replicas attempt these at once.
#[test]
fn many_deleted_versions_of_one_key_are_collected() {
    let change = |knobs: &mut Knobs| (knobs.versions, knobs.workers.takeover_delay) = (true, SECOND);
    scenario_with(change, |ctx| async move {
        let world = &ctx.world;
        let pause_collection = |is_paused| {
            for host in world.storage_hosts() {
                world.background(host).unwrap().workers.get(drop_versions::NAME).unwrap().pause(is_paused);
            }
        };
        let gateway = world.running_gateway(0).unwrap().gateway;
        let bucket = gateway.control.resolve(BUCKET).await.unwrap();
        pause_collection(true);
        for len in 5_000..5_032 {
            let version = Some(put(&ctx, 0, "key", len, None, Duration::ZERO).await.unwrap().version);
            let deletion = Deletion { key: "key".into(), version, condition: None, bypass: false };
            gateway.objects.remove(&bucket, deletion).await.unwrap();
        }
        sleep(MINUTE).await;
        let copies = async || {
            inspect::cluster(world, false)
                .await
                .unwrap()
                .nodes
                .iter()
                .map(|node| node.copies.len())
                .sum::<usize>()
        };
        assert_eq!(copies().await, 3 * 32);
        pause_collection(false);
        sleep(10 * MINUTE).await;
        assert_eq!(copies().await, 0);
    });
}
