//! Transfer windows, when links collapse and clients stall.

use futures::StreamExt as _;
use hayloft_gateway_data::limits::DomainConfig;
use hayloft_gateway_data::{DomainError, Gateway};
use hayloft_gateway_testing::fixtures::stopping::Watch;
use hayloft_gateway_testing::fixtures::{bucket, config, gateway_with, get, noise, put};
use hayloft_gateway_testing::replicas::Replicas;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const BLOCK: usize = 1000;
const ROUND_TRIP: Duration = Duration::from_millis(100);

fn set_time_per_block(store: &Replicas, time: Duration) {
    *store.uplink.speed.lock() = Some((ROUND_TRIP, time));
}

/// A gateway that has measured a fast, distant link.
async fn distant() -> (Arc<Replicas>, Arc<Gateway>) {
    let store = Arc::new(Replicas::new(3, 1));
    let gateway = Gateway::new(Watch::new().env(), store.clone(), config());
    set_time_per_block(&store, Duration::from_millis(8));
    let began = Instant::now();
    put(&gateway, &bucket(1), "first", &noise(100 * BLOCK, 0)).await.unwrap();
    assert!(began.elapsed() < 15 * ROUND_TRIP, "the window did not open: {:?}", began.elapsed());
    (store, gateway)
}

#[tokio::test(start_paused = true)]
async fn an_upload_survives_a_link_that_turns_slow_before_or_during_it() {
    for (after_ms, seconds_per_block) in [(0, 2), (0, 6), (200, 2), (200, 6)] {
        let (store, gateway) = distant().await;
        let (bucket, content) = (bucket(1), noise(80 * BLOCK, 1));
        let collapse = async {
            sleep(Duration::from_millis(after_ms)).await;
            set_time_per_block(&store, Duration::from_secs(seconds_per_block));
        };
        let ((), done) = tokio::join!(collapse, put(&gateway, &bucket, "k", &content));
        done.unwrap();
        assert_eq!(get(&gateway, &bucket, "k").await.unwrap(), content);
        // The next upload has the minimum window, and sends nothing twice.
        let began = Instant::now();
        put(&gateway, &bucket, "next", &noise(20 * BLOCK, 2)).await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(21 * seconds_per_block));
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_over_a_dead_link_fails_after_one_timeout() {
    let (store, gateway) = distant().await;
    set_time_per_block(&store, Duration::from_hours(1));
    let began = Instant::now();
    let failed = put(&gateway, &bucket(1), "k", &noise(80 * BLOCK, 1)).await;
    assert!(matches!(failed, Err(DomainError::Unavailable { .. })), "{failed:?}");
    assert!(began.elapsed() < Duration::from_secs(21));
}

#[tokio::test]
async fn stalled_downloads_leave_memory_for_new_ones() {
    // Downloads get half of the buffer: 64 blocks, as with the defaults.
    let block_size = 4096;
    let config = DomainConfig { block_size, block_ram_buffer_max: 128 * block_size, ..config() };
    let (gateway, bucket) = (gateway_with(&Arc::new(Replicas::new(3, 1)), 0, config), bucket(1));
    let content = noise(20 * block_size, 1);
    put(&gateway, &bucket, "k", &content).await.unwrap();
    let mut stalled = Vec::new();
    for _ in 0..28 {
        let object = gateway.objects.open(&bucket, "k", None).await.unwrap();
        let mut stream = object.read(0..content.len() as u64);
        stalled.push((stream.next().await.unwrap().unwrap(), stream));
    }
    assert_eq!(get(&gateway, &bucket, "k").await.unwrap(), content);
}
