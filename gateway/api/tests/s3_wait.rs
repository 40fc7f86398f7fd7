//! `x-hayloft-wait`: reads that wait until an object changes.

use crate::s3_support::{MAX_POLLS, TestRequest, World, ask, world_with};
use hayloft_common::schema::{KeyId, Permissions};

/// A gateway with the object `bucket/k`, and that object's ETag. It runs fewer requests at once than it admits polls.
async fn world() -> (World, String) {
    let world = world_with(|config| config.max_requests = MAX_POLLS - 1).await;
    world.client.send(ask("PUT", "/bucket")).await.expect(200);
    let put = world.client.send(ask("PUT", "/bucket/k").body("old")).await.expect(200);
    (world, put.header("etag").to_owned())
}

fn wait(method: &str, target: &str, seconds: &str) -> TestRequest {
    ask(method, target).header("x-hayloft-wait", seconds)
}

#[tokio::test]
async fn a_read_returns_when_the_object_is_created_replaced_or_deleted() {
    let (world, etag) = world().await;
    let c = &world.client;
    let after = async |change: TestRequest| {
        world.polls(1).await;
        assert!(c.send(change).await.status < 300);
    };
    let (created, ()) =
        tokio::join!(c.send(wait("GET", "/bucket/n", "600")), after(ask("PUT", "/bucket/n").body("n")));
    assert_eq!(created.expect(200).text(), "n");

    let replace = async {
        // Neither changes the ETag.
        after(ask("PUT", "/bucket/k").body("old")).await;
        after(ask("DELETE", "/bucket/k?tagging")).await;
        after(ask("PUT", "/bucket/k").body("new")).await;
    };
    let (replaced, ()) =
        tokio::join!(c.send(wait("GET", "/bucket/k", "600").header("if-none-match", &etag)), replace);
    assert_eq!(replaced.expect(200).text(), "new");

    let exists = wait("HEAD", "/bucket/k", "600").header("if-none-match", "*");
    tokio::join!(c.send(exists), after(ask("DELETE", "/bucket/k"))).0.expect(404);
}

#[tokio::test]
async fn without_a_change_the_usual_answer_comes_at_the_deadline_or_at_shutdown() {
    let (world, etag) = world().await;
    let c = &world.client;
    let began = tokio::time::Instant::now();
    c.send(wait("GET", "/bucket/k", "1").header("if-none-match", &etag)).await.expect(304);
    assert!(began.elapsed().as_secs() >= 1);
    c.send(wait("GET", "/bucket/n", "0")).await.expect_error(404, "NoSuchKey");
    c.send(wait("GET", "/bucket/k", "600")).await.expect(200);
    c.send(wait("GET", "/bucket/n", "600").header("if-none-match", &etag)).await.expect(404);
    let stop = async {
        world.polls(1).await;
        world.stop.cancel();
    };
    tokio::join!(c.send(wait("GET", "/bucket/n", "600")), stop).0.expect_error(404, "NoSuchKey");
}

#[tokio::test]
async fn invalid_waits_are_refused() {
    let (world, _) = world().await;
    for (target, seconds) in
        [("/bucket/k", "601"), ("/bucket/k", "-1"), ("/bucket/k", "1s"), ("/bucket/k?versionId=null", "1")]
    {
        let refused =
            world.client.send(wait("GET", target, seconds)).await.expect_error(400, "InvalidArgument");
        assert_eq!(refused.element("ArgumentName"), "x-hayloft-wait");
    }
}

#[tokio::test]
async fn waiting_reads_are_limited_as_polls_and_not_as_requests() {
    let (world, _) = world().await;
    let c = &world.client;
    let waiters = (0..MAX_POLLS).map(async |before| {
        // One at a time, because each is a request until it waits.
        world.polls(before).await;
        c.send(wait("GET", "/bucket/n", "600")).await.expect(200);
    });
    let others = async {
        world.polls(MAX_POLLS).await;
        c.send(wait("GET", "/bucket/n", "600")).await.expect_error(503, "SlowDown");
        c.send(ask("PUT", "/bucket/n")).await.expect(200);
    };
    tokio::join!(futures::future::join_all(waiters), others);
    world.polls(0).await;
}

#[tokio::test]
async fn a_caller_who_may_not_list_is_denied_a_missing_object_at_once() {
    let (world, etag) = world().await;
    world.allow("*", &["s3:GetObject"]).await;
    let c = &world.client;
    c.plain("GET", "/bucket/n", "x-hayloft-wait: 600\r\n", b"").await.expect_error(403, "AccessDenied");
    let headers = format!("x-hayloft-wait: 600\r\nif-none-match: {etag}\r\n");
    let delete = async {
        world.polls(1).await;
        // Anonymous callers get a quarter of the polls.
        c.plain("GET", "/bucket/k", &headers, b"").await.expect_error(503, "SlowDown");
        c.send(ask("DELETE", "/bucket/k")).await.expect(204);
    };
    tokio::join!(c.plain("GET", "/bucket/k", &headers, b""), delete).0.expect_error(403, "AccessDenied");
}

#[tokio::test]
async fn rights_are_checked_on_the_object_that_is_returned() {
    let (world, _) = world().await;
    let c = &world.client;
    let reader = world.with_rights(Permissions { read: true, ..Permissions::default() }).await;
    let revoke = async {
        world.polls(1).await;
        world.gateway.control.delete_key(&KeyId(reader.key.clone())).await.unwrap();
        c.send(ask("PUT", "/bucket/n").body("secret")).await.expect(200);
    };
    tokio::join!(reader.send(wait("GET", "/bucket/n", "600")), revoke)
        .0
        .expect_error(403, "InvalidAccessKeyId");

    let public =
        c.send(ask("PUT", "/bucket/k").header("x-amz-acl", "public-read").body("open")).await.expect(200);
    let headers = format!("x-hayloft-wait: 600\r\nif-none-match: {}\r\n", public.header("etag"));
    let make_private = async {
        world.polls(1).await;
        c.send(ask("PUT", "/bucket/k").body("secret")).await.expect(200);
    };
    tokio::join!(c.plain("GET", "/bucket/k", &headers, b""), make_private)
        .0
        .expect_error(403, "AccessDenied");
}
