//! Particular interleavings of a migration: slow downloads, gateways that overlap or die, and objects that arrive during a request.

use crate::migration_support::store::Stored;
use crate::migration_support::{World, address};
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::{Connector as _, Deletion, DomainError, Upload, VersionKind, VersionName};
use hayloft_gateway_remote::migration::origin;
use hayloft_gateway_remote::s3_client::S3Connector;
use hayloft_gateway_testing::fixtures::{noise, put, read};
use hayloft_proto::admin::OtherStore;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A bucket whose origin has `count` objects named by their numbers, each of which takes `seconds` to download.
async fn world(is_versioned: bool, count: u64, seconds: u64) -> World {
    let world = World::new(1, is_versioned).await;
    {
        let state = &mut *world.old.state.lock();
        state.keys = (0..count).map(|n| (n.to_string(), vec![Stored::of(noise(2500, n), 1000)])).collect();
        state.download_time = Duration::from_secs(seconds);
    }
    world.attach().await;
    world
}

fn null_version(key: &str) -> Deletion {
    Deletion { key: key.to_owned(), version: Some(VersionName::Null), ..Deletion::default() }
}

#[tokio::test(start_paused = true)]
async fn an_object_that_arrives_during_a_read_is_found_and_fetched_once() {
    for is_versioned in [false, true] {
        let world = world(is_versioned, 1, 2).await;
        let (overlay, bucket) = (&world.gateways[0].overlay, &world.bucket);
        let get = async |part, range: std::ops::Range<u64>| {
            read(overlay.open(bucket, "0", part, Some(range.clone())).await.unwrap().read(range))
                .await
                .unwrap()
        };
        let (ranged, whole, part, head) = tokio::join!(
            get(None, 5..9),
            get(None, 0..u64::MAX),
            get(Some(1), 0..u64::MAX),
            overlay.head(bucket, "0", None, None)
        );
        assert!(whole == noise(2500, 0) && part == whole && ranged == whole[5..9]);
        assert_eq!((head.unwrap().version.size, world.old.state.lock().downloads), (2500, 1));
        assert!(matches!(
            overlay.head(bucket, "other", None, None).await,
            Err(DomainError::NoSuchKey { .. })
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_during_the_download_wins() {
    for deletion in [null_version("0"), Deletion { version: None, ..null_version("0") }] {
        let world = world(false, 1, 30).await;
        let delete = async {
            sleep(Duration::from_secs(10)).await;
            world.gateways[1].overlay.remove(&world.bucket, deletion).await
        };
        tokio::try_join!(world.gateways[0].overlay.copy_up(&world.bucket, "0"), delete).unwrap();
        let found = world.gateways[0].overlay.head(&world.bucket, "0", None, None).await;
        assert!(matches!(found, Err(DomainError::NoSuchKey { .. })), "{found:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn gateways_that_overlap_import_each_version_once() {
    let mut world = world(true, 12, 20).await;
    for n in 0..12 {
        put(&world.gateways[0], &world.bucket, &n.to_string(), b"newer").await.unwrap();
    }
    // The first has begun on all keys when the second claims its share.
    world.restart(0);
    sleep(Duration::from_secs(1)).await;
    world.restart(1);
    world.until_filled().await;
    assert!(world.old.state.lock().downloads > 12, "the downloads must have overlapped");
    for n in 0..12 {
        assert_eq!(world.versions(&n.to_string()).await.len(), 2, "{n}");
    }
}

#[tokio::test(start_paused = true)]
async fn gateways_keep_their_shares_while_one_page_takes_minutes() {
    let mut world = world(false, 300, 45).await;
    (0..2).for_each(|index| world.restart(index));
    assert!(world.until_filled().await > 180);
    let downloads = world.old.state.lock().downloads;
    assert!(downloads <= 300 + 32, "{downloads}");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_gateway_continues_its_share_and_another_takes_it_over_after_a_minute() {
    for (successor, seconds) in [(0, 0..30), (1, 55..90)] {
        let mut world = world(false, 50, 1).await;
        world.restart(0);
        while origin::status(&world.gateways[1], world.bucket.id()).await.unwrap().gateways == 0 {
            sleep(Duration::from_millis(100)).await;
        }
        world.kill(0);
        world.restart(successor);
        let took = world.until_filled().await;
        assert!(seconds.contains(&took), "{took}");
        for n in 0..50 {
            assert_eq!(world.versions(&n.to_string()).await.len(), 1, "{n}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_fill_that_only_fails_backs_off() {
    let mut world = world(false, 1, 0).await;
    world.old.state.lock().keys.get_mut("0").unwrap()[0].body.as_mut().unwrap()[0] ^= 1;
    world.restart(0);
    sleep(Duration::from_mins(20)).await;
    let status = origin::status(&world.gateways[0], world.bucket.id()).await.unwrap();
    assert!(!status.filled && status.failures[0].contains("corrupt"), "{status:?}");
    assert!((4..12).contains(&world.old.state.lock().downloads));
    assert!(world.gateways[0].workers().get("migration").unwrap().report.status().failed_retries >= 4);
}

#[tokio::test(start_paused = true)]
async fn expiring_a_delete_marker_spares_the_object_that_replaced_it() {
    let world = world(false, 1, 0).await;
    let (gateway, bucket) = (&world.gateways[0], &world.bucket);
    gateway.objects.delete(bucket, "0").await.unwrap();
    let marker = world.versions("0").await.remove(0);
    put(gateway, bucket, "0", b"new").await.unwrap();
    gateway.overlay.expire_version(bucket, "0", marker.name, VersionKind::DeleteMarker).await.unwrap();
    assert_eq!(gateway.overlay.head(bucket, "0", None, None).await.unwrap().version.size, 3);
}

#[tokio::test(start_paused = true)]
async fn an_upload_fails_when_it_stalls_and_not_when_it_is_slow() {
    let world = World::new(1, false).await;
    put(&world.gateways[0], &world.bucket, "k", b"").await.unwrap();
    let mut head = world.gateways[0].objects.head(&world.bucket, "k", None).await.unwrap();
    let body = Bytes::from(noise(3 << 20, 1));
    head.version.size = body.len() as u64;
    let content = |_| futures::stream::iter([Ok(body.clone())]).boxed();
    let setting = origin::setting_of(OtherStore { virtual_host: true, ..address("other") }).unwrap();
    let remote = S3Connector::new(world.env.clone()).connect(&setting).unwrap();
    let began = Instant::now();
    world.other.state.lock().upload_time_per_byte = Duration::from_micros(100);
    remote.put("k", Upload { head: &head, content: &content }).await.unwrap();
    assert!(began.elapsed() > Duration::from_mins(5) && world.other.objects()["k"] == body);
    world.other.state.lock().upload_time_per_byte = Duration::from_secs(100);
    let stalled = remote.put("k", Upload { head: &head, content: &content }).await.unwrap_err();
    assert!(stalled.to_string().contains("did not respond"), "{stalled}");
}
