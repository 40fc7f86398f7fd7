//! Slow clients cost only themselves, and parts cross a thin link in order.

use futures::StreamExt as _;
use futures::future::join_all;
use hayloft_common::env::Env;
use hayloft_common::schema::ObjectData;
use hayloft_gateway_data::limits::{DomainConfig, SLOW_CLIENT_WAIT};
use hayloft_gateway_data::{Body, BodyChecks, DomainError, Gateway};
use hayloft_gateway_testing::fixtures::stopping::Watch;
use hayloft_gateway_testing::fixtures::threads::Threads;
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const BLOCK: usize = 64 << 10;
const CROWD: u64 = 40;
const SECOND: Duration = Duration::from_secs(1);

fn start(is_encrypted: bool, block_size: usize, blocks: usize) -> (Arc<Replicas>, Arc<Gateway>) {
    let store = Arc::new(Replicas::new(3, 1));
    store.set_encrypted(is_encrypted);
    let config = DomainConfig { block_size, block_ram_buffer_max: blocks * block_size, ..config() };
    (store.clone(), Gateway::new(Watch::new().env(), store, config))
}

/// Pauses for 5 s after each chunk.
fn trickle(data: &[u8], chunk: usize) -> Body {
    let pause = futures::stream::once(sleep(Duration::ZERO))
        .chain(futures::stream::repeat(()).then(|()| sleep(5 * SECOND)));
    body_of(data, chunk).zip(pause).map(|(chunk, ())| chunk).boxed()
}

#[tokio::test(start_paused = true)]
async fn a_crowd_of_slow_transfers_finishes_and_delays_nobody() {
    for (is_encrypted, blocks, is_compressible) in [(false, 8, false), (true, 8, true), (true, 64, false)] {
        let ((_, gateway), bucket) = (start(is_encrypted, BLOCK, blocks), bucket(1));
        let (gateway, bucket, free) = (&gateway, &bucket, gateway.free_memory());
        let mut video = noise(3 * BLOCK + 7, 0);
        for byte in &mut video {
            *byte &= if is_compressible { 3 } else { 255 };
        }
        put(gateway, bucket, "video", &video).await.unwrap();
        let video = &video;
        let upload = |n: u64| async move {
            let (key, data) = (format!("k{n}"), noise(2 * BLOCK + 5, n));
            let request = put_of(bucket, &key, n.is_multiple_of(2).then_some(data.len() as u64));
            let done = gateway.objects.put(request, trickle(&data, 7000 + 1000 * n as usize)).await.unwrap();
            assert_eq!(done.etag, md5_hex(&data));
            assert!(get(gateway, bucket, &key).await.unwrap() == data);
        };
        let download = |n: u64| async move {
            let mut chunks = gateway.objects.open(bucket, "video", None).await.unwrap().read(n..u64::MAX);
            let mut data = Vec::new();
            while let Some(chunk) = chunks.next().await.transpose().unwrap() {
                sleep(SECOND * chunk.len() as u32 / 5000).await;
                data.extend_from_slice(&chunk);
            }
            assert!(data == video[n as usize..]);
        };
        let other = async {
            sleep(7 * SECOND).await;
            for n in 0..10 {
                let (began, photo) = (Instant::now(), noise(2 * BLOCK, 100 + n));
                put(gateway, bucket, "photo", &photo).await.unwrap();
                assert!(get(gateway, bucket, "photo").await.unwrap() == photo);
                assert!(began.elapsed() <= 3 * SLOW_CLIENT_WAIT, "{:?}", began.elapsed());
                let head = gateway.objects.head(bucket, "photo", None).await.unwrap();
                assert!(
                    matches!(head.version.detail.unwrap().data, ObjectData::Blocks(blocks) if blocks.len() == 2)
                );
                sleep(2 * SECOND).await;
            }
        };
        tokio::join!(join_all((0..CROWD).map(upload)), join_all((0..CROWD).map(download)), other);
        sleep(SECOND).await;
        assert_eq!(gateway.free_memory(), free);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_upload_has_whole_blocks_while_memory_is_plentiful() {
    let (store, gateway) = start(true, BLOCK, 128);
    gateway.objects.put(put_of(&bucket(1), "k", None), trickle(&noise(3 * BLOCK, 1), 5000)).await.unwrap();
    assert_eq!(store.blocks(), 3);
}

#[tokio::test(start_paused = true)]
async fn slow_k2v_bodies_leave_the_memory_for_uploads_free() {
    let (_, gateway) = start(false, BLOCK, 8);
    let (data, free) = (noise(200_000, 1), gateway.free_memory());
    let receive = async |_| {
        let received = gateway.items.receive(trickle(&data, 70_000), Some(200_000), 1 << 20, 1).await;
        assert!(*received.unwrap().get() == data);
    };
    let observe = async {
        sleep(7 * SECOND).await;
        assert_eq!(gateway.free_memory(), free);
    };
    tokio::join!(join_all((0..CROWD).map(receive)), observe);
}

#[tokio::test(start_paused = true)]
async fn parts_without_keep_alive_finish_in_order_and_a_retry_replaces_its_first_attempt() {
    // Of the first hundred seeds, the last one here delays part 1 the most.
    for seed in [0, 1, 2, 91] {
        send_parts_over_a_thin_link(seed).await;
    }
}

async fn send_parts_over_a_thin_link(seed: u32) {
    const MIB: usize = 1 << 20;
    let store = Arc::new(Replicas::new(3, 1));
    let env = Env { tasks: Arc::new(Threads::new(seed)), ..Watch::new().env() };
    let config = DomainConfig { block_size: MIB, block_ram_buffer_max: 128 * MIB, ..config() };
    let gateway = Gateway::new(env, store.clone(), config);
    *store.uplink.speed.lock() = Some((Duration::from_millis(20), SECOND));
    let upload = begin_upload(&gateway, upload_of(&bucket(1), "k")).await;
    let began = Instant::now();
    let part = async |number: u32, delay: Duration| {
        sleep(delay).await;
        let (data, checks) =
            (noise(6 * MIB, number.into()), BodyChecks { lacks_keep_alive: true, ..BodyChecks::default() });
        gateway.objects.put_part(upload.clone(), number, checks, body_of(&data, MIB)).await?;
        Ok::<_, DomainError>(began.elapsed().as_secs())
    };
    let (parts, retry) =
        tokio::join!(join_all((1..=5).map(|number| part(number, Duration::ZERO))), part(5, 10 * SECOND));
    assert!(matches!(parts[4], Err(DomainError::Overloaded { .. })), "seed {seed}: {parts:?}");
    let ends: Vec<u64> = parts.into_iter().take(4).chain([retry]).map(Result::unwrap).collect();
    assert!(ends.is_sorted_by(|earlier, later| earlier < later), "seed {seed}: {ends:?}");
    // A part needs 6 s. Later ones use the link while it has no block ready, so the order of the threads decides how much longer it takes.
    assert!((1..).zip(&ends).all(|(number, end)| *end <= 6 * (number + 1)), "seed {seed}: {ends:?}");
    assert!(ends[4] <= 33, "seed {seed}: the first attempt sent more than three blocks: {ends:?}");
}
