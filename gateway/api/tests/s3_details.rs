//! Details of S3 responses that clients depend on.

use crate::s3_support::{World, ask, raw, with_bucket_named, world_with};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

async fn with_object() -> World {
    let world = with_bucket_named("box").await;
    let put = world.client.send(ask("PUT", "/box/k").body("123456789")).await.expect(200);
    assert_eq!(put.header("x-amz-checksum-crc64nvme"), "rosUhgp5mIg=", "S3 computes a checksum by default");
    world
}

#[tokio::test]
async fn errors_have_the_headers_that_http_requires() {
    let world = with_object().await;
    let c = &world.client;
    let patch = c.send(ask("PATCH", "/box/k")).await.expect_error(405, "MethodNotAllowed");
    assert_eq!(patch.header("allow"), "DELETE, GET, HEAD, POST, PUT");
    let beyond =
        c.send(ask("GET", "/box/k").header("range", "bytes=99-")).await.expect_error(416, "InvalidRange");
    assert_eq!(beyond.header("content-range"), "bytes */9");
    assert_eq!(
        c.send(ask("HEAD", "/box/nothing")).await.expect(404).header("x-amz-bucket-region"),
        "hayloft"
    );
    let no_host = raw(&world.addr, b"GET /box HTTP/1.1\r\nconnection: close\r\n\r\n", false).await;
    no_host.expect_error(400, "BadRequest");
    let wrong = c.send(ask("PUT", "/box/k").header("x-amz-checksum-crc32", "AAAAAA==").body("x")).await;
    assert!(!wrong.expect_error(400, "BadDigest").element("CalculatedDigest").is_empty());
}

#[tokio::test]
async fn empty_and_open_ended_inputs_are_accepted() {
    let world = with_object().await;
    let c = &world.client;
    let list = c.send(ask("GET", "/box?list-type=2&continuation-token=")).await.expect(200).text();
    assert!(
        list.contains("<Key>k</Key>") && list.contains("<ContinuationToken></ContinuationToken>"),
        "{list}"
    );
    c.send(ask("PUT", "/box/empty")).await.expect(200);
    assert_eq!(c.send(ask("GET", "/box/empty").header("range", "bytes=-5")).await.expect(200).text(), "");
    // A chunked body without `Content-Length`.
    let put = ask("PUT", "/box/open").header("transfer-encoding", "chunked").payload("UNSIGNED-PAYLOAD");
    let wire = format!("{}3\r\nabc\r\n4\r\ndefg\r\n0\r\n\r\n", c.head(&put).text);
    raw(&world.addr, wire.as_bytes(), false).await.expect(200);
    assert_eq!(c.send(ask("GET", "/box/open")).await.expect(200).text(), "abcdefg");
    let mine = ask("GET", "/box/k").header("x-amz-expected-bucket-owner", &c.key);
    c.send(mine).await.expect(200);
    let other = ask("GET", "/box/k").header("x-amz-expected-bucket-owner", "123456789012");
    c.send(other).await.expect_error(403, "AccessDenied");
}

/// An SDK repeats a call whose answer was lost, with the same id.
#[tokio::test]
async fn a_retried_call_does_not_conflict_with_itself() {
    let world = with_object().await;
    let put = |call: &str| {
        let lock = ask("PUT", "/box/lock").header("if-none-match", "*").body("mine");
        world.client.send(lock.header("amz-sdk-invocation-id", call))
    };
    let first = put("a").await.expect(200);
    assert_eq!(put("a").await.expect(200).header("etag"), first.header("etag"));
    let other_body = ask("PUT", "/box/lock").header("if-none-match", "*").body("other");
    let reused = world.client.send(other_body.header("amz-sdk-invocation-id", "a")).await;
    reused.expect_error(409, "ConditionalRequestConflict");
    put("b").await.expect_error(412, "PreconditionFailed");
    let delete = |call: &str| {
        let lock = ask("DELETE", "/box/lock").header("if-match", first.header("etag"));
        world.client.send(lock.header("amz-sdk-invocation-id", call))
    };
    delete("c").await.expect(204);
    delete("c").await.expect(204);
    delete("d").await.expect_error(404, "NoSuchKey");
}

/// One address fills its connection quota with idle connections and partial headers. Other clients are still served immediately.
#[tokio::test]
async fn idle_connections_of_one_client_do_not_block_others() {
    let world = world_with(|config| (config.max_connections, config.max_per_address) = (20, 10)).await;
    let mut held = Vec::new();
    for n in 0..60 {
        let mut stream = TcpStream::connect(&world.addr).await.unwrap();
        if n % 2 == 0 {
            stream.write_all(b"GET / HTTP/1.1\r\nhost:").await.unwrap();
        }
        held.push(stream);
    }
    let list = tokio::time::timeout(Duration::from_secs(5), world.client.send(ask("GET", "/")));
    list.await.expect("must be served despite the idle connections").expect(200);
    let mut byte = [0];
    let first = tokio::time::timeout(Duration::from_secs(10), held[1].read(&mut byte)).await;
    assert!(matches!(first, Ok(Ok(0) | Err(_))), "the longest-idle connection must be closed");
}
