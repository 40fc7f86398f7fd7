//! Regression tests for downloads.

use super::{MINUTE, SECOND, scenario_with};
use crate::clients::BUCKET;
use crate::inspect;
use crate::knobs::Knobs;
use crate::options::Redundancy;
use futures::TryStreamExt as _;
use hayloft_common::limits::MAX_ROW_BLOCKS;
use tokio::time::sleep;

const BLOCK: usize = 4 << 10;

#[test]
fn a_download_of_an_overwritten_object_can_finish_within_the_grace_whatever_its_size() {
    for blocks in [MAX_ROW_BLOCKS, MAX_ROW_BLOCKS + 1] {
        let change = |knobs: &mut Knobs| {
            (knobs.versions, knobs.domain.block_size) = (false, BLOCK);
            (knobs.workers.drop_delay, knobs.workers.takeover_delay) = (SECOND, SECOND);
            knobs.workers.block_grace = 2 * MINUTE;
        };
        scenario_with(change, |ctx| async move {
            let (world, size) = (&ctx.world, blocks * BLOCK);
            let gateway = world.running_gateway(0).unwrap().gateway;
            let bucket = gateway.control.resolve(BUCKET).await.unwrap();
            assert!(ctx.put("t", 0, "key", size as u64, 0).await);
            let object = gateway.objects.open_at(&bucket, "key", None, None).await.unwrap();
            assert!(ctx.put("t", 0, "key", 1, 0).await);
            sleep(110 * SECOND).await;
            let pieces: Vec<_> = object.read(0..u64::MAX).try_collect().await.unwrap();
            assert_eq!(pieces.concat().len(), size);

            sleep(4 * MINUTE).await;
            let view = inspect::cluster(world, false).await.unwrap();
            assert!(view.nodes.iter().all(|node| node.copies.is_empty() && node.manifests.is_empty()));
        });
    }
}

#[test]
fn a_small_range_of_a_coded_block_does_not_wait_for_a_silent_node() {
    let change =
        |knobs: &mut Knobs| (knobs.redundancy, knobs.workers.block_grace) = (Redundancy::Coding, SECOND);
    scenario_with(change, |ctx| async move {
        let world = &ctx.world;
        assert!(ctx.put("t", 0, "key", world.knobs.domain.block_size as u64, 0).await);
        for host in world.storage_hosts() {
            sleep(MINUTE).await;
            world.crash(host, false, 0);
            // Before and after the gateway notices the loss.
            for _ in 0..2 {
                let began = world.log.now();
                ctx.get("t", 0, "key", Some(0.9)).await.unwrap();
                assert!(world.log.now() < began + 5 * SECOND, "without node {host}");
                sleep(15 * SECOND).await;
            }
            world.start(host);
        }
    });
}
