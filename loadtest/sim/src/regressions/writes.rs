//! Regression tests for writes that fail although a quorum is healthy.

use crate::knobs::Knobs;
use crate::quiet::{BLOCK, GATEWAY, QuietCluster, SECOND, put};
use hayloft_gateway::data::Precondition;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The writer needs both running nodes, and the reader gets to the second one first.
#[test]
fn a_nearer_reader_does_not_starve_a_writer() {
    for (versions, condition) in [(false, None), (false, Some(Precondition::Absent)), (true, None)] {
        let change = |knobs: &mut Knobs| {
            (knobs.victims, knobs.versions, knobs.monotonic, knobs.rpc.max_bridged) =
                (None, versions, true, 0);
            knobs.latency.as_flattened_mut().fill((Duration::from_millis(1), Duration::ZERO));
        };
        QuietCluster::with(change).gateways(&[Duration::ZERO; 2]).run(|ctx| async move {
            ctx.world.crash(2, true, 0);
            ctx.world.network.set_extra_delay(GATEWAY, 1, SECOND / 2);
            let reader = async {
                loop {
                    let head = ctx.call_on_bucket(1, |gateway, bucket| async move { gateway.objects.head(&bucket, "key", None).await });
                    drop(head.await);
                    sleep(SECOND / 20).await;
                }
            };
            tokio::select! { biased;
                written = timeout(15 * SECOND, put(&ctx, 0, "key", 100, condition, Duration::ZERO)) => written.unwrap().unwrap(),
                never = reader => never,
            };
        });
    }
}

#[test]
fn a_put_survives_a_jump_of_its_gateways_clock() {
    QuietCluster::with(|knobs| (knobs.victims, knobs.versions) = (None, false)).run(|ctx| async move {
        for step in 1..20 {
            let jump = async {
                sleep(SECOND / 10 * (step / 2)).await;
                ctx.world.set_clock(GATEWAY, (Duration::from_hours(1) * step).as_micros() as i64);
            };
            ctx.world.network.set_extra_delay(GATEWAY, 0, SECOND / 2);
            let len = BLOCK / 2 + BLOCK * (step as usize % 2);
            tokio::join!(put(&ctx, 0, "key", len, None, Duration::ZERO), jump).0.unwrap();
        }
    });
}
