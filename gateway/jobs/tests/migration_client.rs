//! The client for other stores: optional attributes, resumed uploads, rate limits and request cost.

use crate::migration_support::store::{Reply, Rule, Stored, error};
use crate::migration_support::{World, address};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::setting::{Origin, TagSet};
use hayloft_gateway_data::{Connector as _, Upload};
use hayloft_gateway_remote::migration::{Depth, origin, verify};
use hayloft_gateway_remote::s3_client::S3Connector;
use hayloft_gateway_testing::fixtures::{noise, put};
use hayloft_proto::transport::flow_control::{Flow, RateLimits};
use http::request::Parts;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const TAGS: &str = "x-amz-tagging";
const REDIRECT: &str = "x-amz-website-redirect-location";
const ENCRYPTION: &str = "x-amz-server-side-encryption";

fn destination() -> Origin {
    origin::setting_of(address("other")).unwrap()
}

fn asks(request: &Parts, query: &str) -> bool {
    request.uri.query().is_some_and(|all| all.contains(query))
}

fn has_tags(request: &Parts) -> bool {
    request.headers.contains_key(TAGS) || asks(request, "tagging")
}

fn creates_object(request: &Parts) -> bool {
    asks(request, "uploads") || (request.method == "PUT" && request.uri.query().is_none())
}

fn denied_if(condition: bool) -> Option<Reply> {
    condition.then(|| error(403, "AccessDenied"))
}

async fn write(world: &World, key: &str, content: &[u8], tags: &str) {
    put(&world.gateways[0], &world.bucket, key, content).await.unwrap();
    let change = |metadata: &mut ObjectMetadata| {
        metadata.set_tags(&TagSet::from_header(tags).unwrap());
        metadata.set_header(REDIRECT, Some("/new".into()));
        Ok(())
    };
    world.gateways[0].objects.update_metadata(&world.bucket, key, None, change).await.unwrap();
}

/// As seen by the gateway that did not export.
async fn warnings(world: &World) -> String {
    world.gateways[0].overlay.journal(world.bucket.id(), &destination()).warnings().await.unwrap().concat()
}

#[tokio::test(start_paused = true)]
async fn content_arrives_once_with_the_attributes_that_the_store_keeps() {
    let rules: [(Rule, bool); 6] = [
        (|r| (has_tags(r) || r.headers.contains_key(REDIRECT)).then(|| error(501, "NotImplemented")), false),
        (|r| has_tags(r).then(|| error(400, "InvalidArgument")), false),
        (|r| r.headers.remove(TAGS).and(None), false),
        (|r| r.headers.contains_key(REDIRECT).then(|| error(501, "NotImplemented")), true),
        (|r| denied_if(creates_object(r) && !r.headers.contains_key(ENCRYPTION)), true),
        (|r| denied_if(has_tags(r) || (creates_object(r) && !r.headers.contains_key(ENCRYPTION))), false),
    ];
    for (index, (rule, keeps_tags)) in rules.into_iter().enumerate() {
        let world = World::new(1, false).await;
        world.other.state.lock().rule = Some(rule);
        write(&world, "whole", b"hay", "t=1").await;
        write(&world, "parts", &noise(4000, 1), "t=1").await;
        assert_eq!((world.export("other").await.unwrap(), world.export("other").await.unwrap()), (2, 0));
        let warnings = warnings(&world).await;
        assert!(
            warnings.contains("redirect") && warnings.contains("tags") != keeps_tags,
            "{index}: {warnings}"
        );
        assert!(
            world.other.state.lock().keys.values().all(|copy| copy[0].tag.is_some() == keeps_tags),
            "{index}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_tag_does_not_cost_other_objects_their_tags() {
    let rules: [Rule; 2] = [
        |r| (has_tags(r) && r.uri.path().ends_with("bad")).then(|| error(400, "InvalidTag")),
        |r| denied_if(has_tags(r) && r.uri.path().ends_with("bad")),
    ];
    for rule in rules {
        let world = World::new(1, false).await;
        world.other.state.lock().rule = Some(rule);
        for key in ["bad", "good"] {
            write(&world, key, b"hay", "t=1").await;
            world.export("other").await.unwrap();
            assert_eq!(world.other.state.lock().keys[key][0].tag.is_some(), key == "good");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_warns_of_tags_and_acls_that_it_cannot_read() {
    let mut world = World::new(1, false).await;
    world.old.state.lock().rule =
        Some(|r| asks(r, "acl").then(|| error(400, "InvalidArgument")).or(denied_if(has_tags(r))));
    let tagged = Stored { tag: Some("1".into()), ..Stored::of(b"hay".to_vec(), 1000) };
    world.old.state.lock().keys.insert("k".into(), vec![tagged]);
    world.attach().await;
    world.restart(0);
    world.until_filled().await;
    let found = verify::run(&world.gateways[0], &world.bucket, Depth::Contents).await.unwrap();
    let warnings = found.warnings.concat();
    assert!(
        found.passed == Some(true) && warnings.contains("have tags") && warnings.contains("ACLs"),
        "{found:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn empty_objects_are_equal_whatever_their_etags() {
    let world = World::new(1, false).await;
    write(&world, "k", b"", "t=1").await;
    let opaque = Stored { etag: "0".repeat(32), ..Stored::of(Vec::new(), 1000) };
    world.other.state.lock().keys.insert("k".into(), vec![opaque]);
    assert_eq!(world.export("other").await.unwrap(), 0);
}

/// Three of four parts were sent before the gateway was replaced. Another program has an upload too.
async fn interrupted(is_versioned: bool) -> World {
    let mut world = World::new(1, is_versioned).await;
    world.other.state.lock().uploads.entry("foreign".into()).or_default();
    write(&world, "k", &noise(6000, 1), "t=1").await;
    world.other.state.lock().rule = Some(|r| asks(r, "partNumber=4").then(|| error(503, "SlowDown")));
    world.export("other").await.unwrap_err();
    world.other.state.lock().rule = None;
    world.restart(1);
    world
}

/// Exports, and returns the number of parts that were ever sent.
async fn finish(world: &World) -> usize {
    world.export("other").await.unwrap();
    let state = world.other.state.lock();
    assert_eq!(state.uploads.keys().collect::<Vec<_>>(), ["foreign"]);
    state.accepted_parts
}

#[tokio::test(start_paused = true)]
async fn an_upload_resumes_only_for_the_same_content_and_metadata() {
    for is_versioned in [false, true] {
        let world = interrupted(is_versioned).await;
        assert_eq!(finish(&world).await, 4);
        assert_eq!(world.other.objects()["k"], noise(6000, 1));
        for (content, tags, parts) in
            [(noise(6000, 2), "t=1", 7), (noise(6000, 1), "t=2", 7), (vec![1], "t=1", 3)]
        {
            let world = interrupted(is_versioned).await;
            write(&world, "k", &content, tags).await;
            assert_eq!(finish(&world).await, parts);
            assert_eq!(world.other.objects()["k"], content);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn what_the_store_has_lost_of_an_upload_is_sent_again() {
    let world = interrupted(false).await;
    world.other.state.lock().uploads.remove("1");
    assert_eq!(finish(&world).await, 7);
    let world = interrupted(false).await;
    world.other.state.lock().uploads.get_mut("1").unwrap().1.insert(2, vec![0; 1500]);
    assert_eq!(finish(&world).await, 5);
    assert_eq!(world.other.objects()["k"], noise(6000, 1));
}

#[tokio::test(start_paused = true)]
async fn the_upload_of_a_deleted_object_is_aborted_when_the_store_allows_it() {
    let world = interrupted(false).await;
    world.gateways[0].objects.delete(&world.bucket, "k").await.unwrap();
    world.other.state.lock().rule = Some(|r| denied_if(r.method == "DELETE"));
    world.export("other").await.unwrap();
    assert!(warnings(&world).await.contains("s3:AbortMultipartUpload"));
    world.other.state.lock().rule = None;
    sleep(Duration::from_mins(11)).await;
    assert_eq!((finish(&world).await, warnings(&world).await), (3, String::new()));
}

#[tokio::test(start_paused = true)]
async fn retry_after_pauses_all_requests_to_the_bucket() {
    let world = World::new(1, false).await;
    world.other.state.lock().rule = Some(|_| {
        let mut refusal = error(429, "TooManyRequests");
        refusal.headers_mut().insert("retry-after", 100.into());
        Some(refusal)
    });
    let connect = || world.gateways[0].overlay.connect(&destination()).unwrap();
    assert!(connect().head("a", None).await.is_err(), "a read does not wait that long");
    world.other.state.lock().rule = None;
    connect().delete("b").await.unwrap();
    let [refused, accepted] = world.other.state.lock().requests[..] else { panic!("more than two requests") };
    assert_eq!((accepted - refused).as_secs(), 100);
}

#[tokio::test(start_paused = true)]
async fn transfers_obey_the_target_and_the_bandwidth_limit_on_one_connection() {
    let world = World::new(1, false).await;
    world.other.state.lock().rule = Some(|r| {
        let names = [ENCRYPTION, "x-amz-storage-class"];
        denied_if(names.iter().any(|name| r.headers.contains_key(*name) != creates_object(r)))
    });
    let body = Bytes::from(noise(400_000, 1));
    put(&world.gateways[0], &world.bucket, "k", b"").await.unwrap();
    let mut head = world.gateways[0].objects.head(&world.bucket, "k", None).await.unwrap();
    head.version.size = body.len() as u64;
    let content = |_| futures::stream::iter([Ok(body.clone())]).boxed();
    let flow = Arc::<Flow>::default();
    flow.set_limits(RateLimits { upload: Some(40_000), download: Some(80_000) });
    let to = Origin {
        encryption: Some("AES256".into()),
        storage_class: Some("STANDARD_IA".into()),
        ..destination()
    };
    let remote = S3Connector::new(world.env.clone()).limited_by(flow).connect(&to).unwrap();
    assert!(remote.peek("k").await.unwrap().is_none());
    let began = Instant::now();
    remote.put("k", Upload { head: &head, content: &content }).await.unwrap();
    assert!((10..12).contains(&began.elapsed().as_secs()));
    remote.head("k", None).await.unwrap();
    let download = remote.open("k", None, None).await.unwrap().unwrap();
    assert_eq!(download.body.try_collect::<Vec<_>>().await.unwrap().concat(), body);
    assert!((15..18).contains(&began.elapsed().as_secs()));
    let state = world.other.state.lock();
    assert_eq!((state.requests.len(), state.connections), (4, 1));
}
