//! A version is committed only while its block references cannot have been garbage collected. A slow, disconnected or paused upload renews them,
//! restarts under a new id, or fails. It never leaves an object without its blocks.

use futures::StreamExt as _;
use hayloft_common::schema::setting::VersioningStatus;
use hayloft_gateway_data::{BodyChecks, Bucket, DomainError, Gateway, PutDone};
use hayloft_gateway_testing::fixtures::stopping::{Stopping, Watch};
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::keep;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const MINUTE: Duration = Duration::from_mins(1);

struct World {
    store: Arc<Replicas>,
    stopping: Arc<Stopping>,
    watch: Arc<Watch>,
    gateway: Arc<Gateway>,
    bucket: Arc<Bucket>,
}

fn world(seed: u64) -> World {
    let (store, watch, bucket) = (Arc::new(Replicas::new(3, seed)), Watch::new(), bucket(1));
    let stopping = Stopping::new(&store);
    let gateway = Gateway::new(watch.env(), stopping.clone(), config());
    World { store, stopping, watch, gateway, bucket }
}

impl World {
    /// A put of `data` whose body pauses in the middle; `then` happens at the end of the pause.
    async fn slow_put(
        &self,
        data: &[u8],
        pause: Duration,
        then: impl FnOnce() + Send + 'static,
    ) -> Result<PutDone, DomainError> {
        let (begin, end) = (body_of(&data[..2500], 500), body_of(&data[2500..], 500));
        let pause = futures::stream::once(async move {
            tokio::time::sleep(pause).await;
            then();
            Ok(bytes::Bytes::new())
        });
        let body = begin.chain(pause).chain(end).boxed();
        self.gateway.objects.put(put_of(&self.bucket, "k", None), body).await
    }

    async fn check(&self, want: &[u8]) {
        self.store.collect();
        assert!(get(&self.gateway, &self.bucket, "k").await.unwrap() == want);
        let head = self.gateway.objects.head(&self.bucket, "k", None).await.unwrap();
        assert_eq!(self.store.referred(head.version.id).len(), want.len().div_ceil(1000));
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_whose_references_are_old_gets_a_new_id() {
    for (seed, (monotonic, wall)) in (0..).zip([(31 * MINUTE, Duration::ZERO), (Duration::ZERO, 31 * MINUTE)])
    {
        let world = world(seed);
        let (data, watch) = (noise(900, seed), world.watch.clone());
        world.stopping.after("put_block", move |store| {
            watch.forward(monotonic, wall);
            store.give_up_uncommitted();
        });
        put(&world.gateway, &world.bucket, "k", &data).await.unwrap();
        assert!(world.store.calls()["refer_blocks"] > 0);
        world.check(&data).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_jumps_while_a_version_gets_a_new_id_fails_no_write() {
    for versioning in [None, Some(VersioningStatus::Enabled)] {
        for (call, jumps) in [("put_block", 3), ("refer_blocks", 1), ("refer_blocks", 2)] {
            let mut world = world(6);
            world.bucket = create_bucket(&world.gateway, "photos", None).await;
            if let Some(status) = versioning {
                keep(&world.gateway, &world.bucket, status).await;
            }
            let (data, stopping, watch) = (noise(3000, 6), world.stopping.clone(), world.watch.clone());
            let jumped = Arc::new(AtomicUsize::new(0));
            let counter = jumped.clone();
            // The first jump makes the commit write new references, and the others hit that step.
            let put = world.slow_put(&data, MINUTE, move || {
                watch.forward(Duration::ZERO, 31 * MINUTE);
                stopping.after_each(call, jumps, move |_| {
                    watch.forward(Duration::ZERO, 31 * MINUTE);
                    counter.fetch_add(1, Ordering::SeqCst);
                });
            });
            put.await.unwrap();
            assert!(jumped.load(Ordering::SeqCst) > 0);
            world.store.give_up_uncommitted();
            world.check(&data).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_jumps_between_renewals_fails_no_upload() {
    let (world, data) = (world(7), noise(3000, 7));
    let watch = world.watch.clone();
    world.watch.env().spawn("clock jump", async move {
        tokio::time::sleep(7 * MINUTE).await;
        watch.forward(Duration::ZERO, 600 * MINUTE);
    });
    world.slow_put(&data, 20 * MINUTE, || ()).await.unwrap();
    assert_eq!(world.store.referring_versions(), 2, "the late renewal rescued the first id");
    world.store.give_up_uncommitted();
    world.check(&data).await;
}

#[tokio::test(start_paused = true)]
async fn a_clock_jump_does_not_shorten_the_time_for_which_renewals_may_fail() {
    // The outage covers the first renewal after the jump, or the second.
    for outage_begins in [8 * MINUTE, 13 * MINUTE] {
        let (world, data) = (world(8), noise(3000, 8));
        let (watch, stopping) = (world.watch.clone(), world.stopping.clone());
        world.watch.env().spawn("clock jump and outage", async move {
            tokio::time::sleep(7 * MINUTE).await;
            watch.forward(Duration::ZERO, 600 * MINUTE);
            tokio::time::sleep(outage_begins.saturating_sub(7 * MINUTE)).await;
            stopping.no_references.store(true, Ordering::SeqCst);
            tokio::time::sleep(4 * MINUTE).await;
            stopping.no_references.store(false, Ordering::SeqCst);
        });
        world.slow_put(&data, 25 * MINUTE, || ()).await.unwrap();
        world.store.give_up_uncommitted();
        world.check(&data).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_whose_blocks_are_gone_is_not_committed() {
    let world = world(1);
    let old = noise(2000, 1);
    put(&world.gateway, &world.bucket, "k", &old).await.unwrap();
    let watch = world.watch.clone();
    world.stopping.after("put_block", move |store| {
        watch.forward(61 * MINUTE, 61 * MINUTE);
        store.collect_all();
    });
    let result = put(&world.gateway, &world.bucket, "k", &noise(1000, 2)).await;
    assert!(matches!(result, Err(DomainError::AmbiguousConflict)), "{result:?}");
    world.check(&old).await;
}

#[tokio::test(start_paused = true)]
async fn parts_and_completed_objects_with_old_references_get_new_ids() {
    let world = world(2);
    let target = begin_upload(&world.gateway, upload_of(&world.bucket, "k")).await;
    let stop = |call| {
        let watch = world.watch.clone();
        world.stopping.after(call, move |store| {
            watch.forward(Duration::ZERO, 31 * MINUTE);
            store.give_up_uncommitted();
        });
    };
    let data = noise(3000, 2);
    stop("put_block");
    let checks = BodyChecks { length: Some(3000), ..BodyChecks::default() };
    let done = world.gateway.objects.put_part(target.clone(), 1, checks, body_of(&data, 700)).await.unwrap();
    stop("refer_blocks");
    world.gateway.objects.complete_upload(complete_of(target, &[done])).await.unwrap();
    world.check(&data).await;
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_failed_is_repeated_soon_and_only_those_that_went_through_count() {
    let world = world(3);
    let data = noise(3000, 3);
    world.stopping.no_references.store(true, Ordering::SeqCst);
    let stopping = world.stopping.clone();
    world.watch.env().spawn("repair of references", async move {
        tokio::time::sleep(14 * MINUTE).await;
        stopping.no_references.store(false, Ordering::SeqCst);
    });
    // Many hours in all: with the first renewals failing the upload must have renewed in between.
    world.slow_put(&data, 300 * MINUTE, || ()).await.unwrap();
    world.check(&data).await;
}

#[tokio::test(start_paused = true)]
async fn an_upload_whose_references_cannot_be_renewed_for_long_fails() {
    let world = world(4);
    let old = noise(2000, 4);
    put(&world.gateway, &world.bucket, "k", &old).await.unwrap();
    world.stopping.no_references.store(true, Ordering::SeqCst);
    let result = world.slow_put(&noise(3000, 5), 20 * MINUTE, || ()).await;
    assert!(matches!(result, Err(DomainError::Unavailable { .. })), "{result:?}");
    // A short renewal outage does not fail the upload.
    let result = world.slow_put(&noise(3000, 5), 10 * MINUTE, || ()).await;
    assert!(result.is_ok(), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_version_collected_during_its_upload_is_not_committed() {
    for minutes in [1u32, 7, 40] {
        let world = world(5);
        let old = noise(2000, 4);
        put(&world.gateway, &world.bucket, "k", &old).await.unwrap();
        let (store, watch, data) = (world.store.clone(), world.watch.clone(), noise(3000, 6));
        // The upload's next step is a renewal.
        let result = world.slow_put(&data, minutes * MINUTE, move || {
            store.give_up_uncommitted();
            watch.forward(6 * MINUTE, 6 * MINUTE);
        });
        assert!(matches!(result.await, Err(DomainError::Unavailable { .. })));
        world.check(&old).await;
    }
}

#[tokio::test]
async fn a_complete_that_got_no_answer_is_never_denied() {
    let mut unknown = 0;
    for seed in 0..100 {
        let (store, gateway, bucket) = setup(seed, 1);
        put(&gateway, &bucket, "k", b"before").await.unwrap();
        let target = begin_upload(&gateway, upload_of(&bucket, "k")).await;
        let data = noise(3000, seed);
        let checks = BodyChecks::default();
        let done = gateway.objects.put_part(target.clone(), 1, checks, body_of(&data, 700)).await.unwrap();
        let request = complete_of(target, &[done]);
        let complete = || gateway.objects.complete_upload(request.clone());
        store.set_torn(255);
        let first = complete().await;
        store.set_torn(0);
        if first.is_ok() {
            continue;
        }
        for attempt in 0.. {
            match complete().await {
                Ok(_) => break,
                Err(DomainError::Unavailable { .. }) if attempt < 100 => unknown += 1,
                Err(error) => panic!("seed {seed}, attempt {attempt}: {error}"),
            }
            tokio::task::yield_now().await;
        }
        // An acknowledged write is on a write quorum, so any one replica may fail.
        for replica in 0..3 {
            store.set_dead(replica, true);
            assert!(get(&gateway, &bucket, "k").await.unwrap() == data, "seed {seed}");
            store.set_dead(replica, false);
        }
    }
    assert!(unknown > 0, "the case under test never occurred");
}

#[tokio::test(start_paused = true)]
async fn versioned_writes_and_failed_copies_leave_no_references_to_expire() {
    let (World { store, gateway, .. }, data) = (world(9), noise(70_000, 9));
    let (objects, bucket) = (&gateway.objects, create_bucket(&gateway, "photos", None).await);
    keep(&gateway, &bucket, VersioningStatus::Enabled).await;
    let upload = begin_upload(&gateway, upload_of(&bucket, "k")).await;
    let part = objects.put_part(upload.clone(), 1, BodyChecks::default(), body_of(&data, 700)).await.unwrap();
    objects.complete_upload(complete_of(upload, &[part])).await.unwrap();
    let source = objects.head(&bucket, "k", None).await.unwrap();
    objects.copy(&source, copy_of(&bucket, "copy")).await.unwrap();
    store.collect();
    assert_eq!(store.referring_versions(), 2);

    (0..3).for_each(|replica| store.damage_blocks(replica, true));
    objects.copy(&source, copy_of(&bucket, "failed")).await.unwrap_err();
    let upload = begin_upload(&gateway, upload_of(&bucket, "failed")).await;
    objects.copy_part(upload, 1, &source, None, None).await.unwrap_err();
    tokio::time::sleep(MINUTE).await;
    store.collect();
    assert_eq!(store.referring_versions(), 2);
}
