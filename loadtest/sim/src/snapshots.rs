//! Tests that a bucket snapshot separates earlier from later writes, even if no time passes between them.

use super::knobs::Knobs;
use super::quiet::{QuietCluster, enable_versioning, put};
use std::time::Duration;

#[test]
fn a_write_right_after_a_snapshot_is_not_in_it() {
    let no_latency =
        |knobs: &mut Knobs| knobs.latency.iter_mut().for_each(|row| row.fill(Default::default()));
    QuietCluster::with(no_latency).run(|ctx| async move {
        enable_versioning(&ctx).await;
        let before = put(&ctx, 0, "key", 0, None, Duration::ZERO).await.unwrap();
        let taken = ctx.call_on_bucket(0, |gateway, bucket| async move {
            gateway.control.take_snapshot(bucket.id(), None, None).await
        });
        let at_ms = taken.await.unwrap().at_ms();
        let after = put(&ctx, 0, "key", 0, None, Duration::ZERO).await.unwrap();
        assert!(before.modified_ms <= at_ms);
        assert_eq!(after.modified_ms, at_ms + 1);
    });
}
