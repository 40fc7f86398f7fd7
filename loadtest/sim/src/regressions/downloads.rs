//! Regression test for a download that continues after its object was overwritten.

use super::{MINUTE, SECOND, scenario_with};
use crate::clients::BUCKET;
use crate::inspect;
use crate::knobs::Knobs;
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
