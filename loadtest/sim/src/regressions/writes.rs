//! Regression tests for writes that fail, or never end, although a quorum is healthy.

use crate::clients::BUCKET;
use crate::content::ContentSpec;
use crate::knobs::Knobs;
use crate::quiet::{BLOCK, GATEWAY, MINUTE, ONE_WAY, QuietCluster, SECOND, put};
use hayloft_common::schema::{ObjectRow, TableId, index_partition_key};
use hayloft_common::stamp::HybridClock;
use hayloft_gateway::data::Precondition;
use hayloft_loadtest_core::check;
use hayloft_proto::message::table::ReadRow;
use hayloft_proto::quorum::cas::{self, CasCause};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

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

/// One node stores the first attempt and another refuses it, so only the slow one could tell whether it took effect.
#[test]
fn a_slow_replica_does_not_hold_up_a_write_whose_outcome_is_unknown() {
    for (versions, len) in [(false, 100), (false, BLOCK / 2), (true, 100)] {
        let change = |knobs: &mut Knobs| {
            (knobs.victims, knobs.versions, knobs.monotonic) = (None, versions, false);
            knobs.latency.as_flattened_mut().fill((Duration::from_millis(1), Duration::ZERO));
        };
        QuietCluster::with(change).gateways(&[Duration::ZERO, Duration::from_hours(1)]).run(
            |ctx| async move {
                put(&ctx, 0, "warm", len, None, Duration::ZERO).await.unwrap();
                ctx.world.network.set_extra_delay(GATEWAY, 1, SECOND / 4);
                ctx.world.network.set_extra_delay(GATEWAY, 2, 9 * SECOND);
                let overwrite = async {
                    sleep(SECOND / 8 + SECOND / 4 * u32::from(len > 100)).await;
                    put(&ctx, 1, "key", 100, None, Duration::ZERO).await.unwrap();
                };
                let began = Instant::now();
                tokio::join!(put(&ctx, 0, "key", len, None, Duration::ZERO), overwrite).0.unwrap();
                // The lower bound shows that the write did wait for that replica.
                let took = began.elapsed();
                assert!(
                    (2 * SECOND..8 * SECOND).contains(&took),
                    "{took:?} for {len} bytes, versions: {versions}"
                );
            },
        );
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

/// The first attempt has the later stamp, and its gateway crashes while the commit is on its way.
#[test]
fn a_completion_without_an_answer_may_take_effect_after_its_retry() {
    let change = |knobs: &mut Knobs| (knobs.victims, knobs.versions) = (None, false);
    QuietCluster::with(change).gateways(&[Duration::from_hours(1), Duration::ZERO]).run(|ctx| async move {
        let (world, content) = (&ctx.world, ContentSpec::fresh("key", ctx.history.generation(), 100));
        let target = ctx.create_upload(0, "key", content.metadata()).await.unwrap();
        let part = ctx.part(0, &target, 1, &content, 0..content.len).await.unwrap();
        let delay_commit = async {
            sleep(ONE_WAY).await;
            world.storage_hosts().for_each(|host| world.network.set_extra_delay(GATEWAY, host, 8 * SECOND));
            sleep(3 * ONE_WAY).await;
            world.crash(GATEWAY, false, 0);
        };
        let mut gateways = [0, 1, 1].into_iter();
        let complete = ctx.complete("t", &target, &content, vec![part], || gateways.next().unwrap());
        assert!(tokio::join!(complete, delay_commit).0 && ctx.delete("t", 1, "key", false).await);
        sleep(MINUTE).await;
        assert_eq!(ctx.get("t", 1, "key", None).await.unwrap(), content.state());
        assert_eq!(check::reads("key", &ctx.history.snapshot()["key"]).len(), 0);
    });
}

/// Both replicas settle the same promise. Each is nearest to itself, and an attempt takes longer than the longest backoff.
#[test]
fn two_replicas_that_rewrite_one_row_stop_refusing_each_other() {
    let change =
        |knobs: &mut Knobs| (knobs.victims, knobs.versions, knobs.copies, knobs.roles) = (None, false, 2, 2);
    QuietCluster::with(change).run(|ctx| async move {
        put(&ctx, 0, "key", 100, Some(Precondition::Absent), Duration::ZERO).await.unwrap();
        let bucket = ctx.world.running_gateway(0).unwrap().gateway.control.resolve(BUCKET).await.unwrap();
        let (partition_key, sort_key) = (index_partition_key(&bucket.id(), 0), ObjectRow::current_key("key"));
        let row = ReadRow { table: TableId::Object, partition_key, sort_key };
        let rewrite = async |host| {
            let node = ctx.world.node(host).unwrap();
            cas::rewrite(&node.control.cluster, &HybridClock::new(node.env.clone()), row.clone()).await
        };
        let mut has_given_up = false;
        for _ in 0..20 {
            let both = timeout(MINUTE, futures::future::join_all([0, 1].map(&rewrite))).await.unwrap();
            has_given_up |= both
                .iter()
                .any(|result| result.as_ref().is_err_and(|error| matches!(error.why, CasCause::Contended)));
        }
        assert!(has_given_up, "the rewrites did not conflict");
        rewrite(0).await.unwrap();
    });
}
