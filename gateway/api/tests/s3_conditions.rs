//! Conditions on writes over HTTP: statuses and codes, and answers that come before the body.

use crate::s3_support::{Answer, World, ask, read_answer, with_bucket};
use hayloft_gateway_testing::fixtures::noise;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

async fn put(world: &World, condition: (&str, &str), body: &[u8]) -> Answer {
    world.client.send(ask("PUT", "/bucket/k").header(condition.0, condition.1).body(body)).await
}

#[tokio::test]
async fn puts_answer_200_412_and_404() {
    let world = with_bucket().await;
    put(&world, ("if-match", "\"x\""), b"a").await.expect_error(404, "NoSuchKey");
    put(&world, ("if-match", "*"), b"a").await.expect_error(404, "NoSuchKey");
    let first = put(&world, ("if-none-match", "*"), b"a").await.expect(200).header("etag").to_owned();
    let failed = put(&world, ("if-none-match", "*"), b"b").await.expect_error(412, "PreconditionFailed");
    assert_eq!(failed.element("Condition"), "If-None-Match");
    let failed = put(&world, ("if-match", "\"x\""), b"b").await.expect_error(412, "PreconditionFailed");
    assert_eq!(failed.element("Condition"), "If-Match");
    put(&world, ("if-match", &first), b"b").await.expect(200);
    put(&world, ("if-match", first.trim_matches('"')), b"c").await.expect_error(412, "PreconditionFailed");
    put(&world, ("if-match", "*"), b"c").await.expect(200);
    put(&world, ("if-match", "\"a\",\"b\""), b"d").await.expect_error(412, "PreconditionFailed");
    put(&world, ("if-none-match", &first), b"c").await.expect(200);
    assert_eq!(world.client.send(ask("GET", "/bucket/k")).await.expect(200).text(), "c");
}

#[tokio::test]
async fn copies_deletes_and_completes_take_conditions() {
    let c = &with_bucket().await.client;
    c.send(ask("PUT", "/bucket/from").body("data")).await.expect(200);
    let copy = |name: &'static str, value: String| {
        c.send(ask("PUT", "/bucket/k").header("x-amz-copy-source", "/bucket/from").header(name, &value))
    };
    copy("if-match", "\"x\"".into()).await.expect_error(404, "NoSuchKey");
    let etag = copy("if-none-match", "*".into()).await.expect(200).element("ETag");
    copy("if-none-match", "*".into()).await.expect_error(412, "PreconditionFailed");
    copy("if-match", "\"x\"".into()).await.expect_error(412, "PreconditionFailed");
    copy("if-match", etag.clone()).await.expect(200);

    let start = c.send(ask("POST", "/bucket/k?uploads")).await.expect(200);
    let upload = format!("/bucket/k?uploadId={}", start.element("UploadId"));
    let part = c.send(ask("PUT", &format!("{upload}&partNumber=1")).body("part")).await.expect(200);
    let xml = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part></CompleteMultipartUpload>",
        part.header("etag")
    );
    let complete =
        |name: &'static str, value: String| c.send(ask("POST", &upload).header(name, &value).body(&xml));
    complete("if-none-match", "*".into()).await.expect_error(412, "PreconditionFailed");
    complete("if-match", "\"x\"".into()).await.expect_error(412, "PreconditionFailed");
    let made = complete("if-match", etag.clone()).await.expect(200).element("ETag");
    assert_eq!(c.send(ask("GET", "/bucket/k")).await.expect(200).text(), "part");

    let delete = |value: String| c.send(ask("DELETE", "/bucket/k").header("if-match", &value));
    delete(etag).await.expect_error(412, "PreconditionFailed");
    delete(made.clone()).await.expect(204);
    delete(made).await.expect_error(404, "NoSuchKey");
    delete("*".into()).await.expect_error(404, "NoSuchKey");
    let delete_if =
        |name: &'static str, value: &'static str| c.send(ask("DELETE", "/bucket/from").header(name, value));
    delete_if("x-amz-if-match-size", "5").await.expect_error(412, "PreconditionFailed");
    delete_if("x-amz-if-match-last-modified-time", "x").await.expect_error(400, "InvalidArgument");
    c.send(ask("GET", "/bucket/from")).await.expect(200);
}

#[tokio::test]
async fn a_batch_delete_reports_each_failed_condition() {
    let c = &with_bucket().await.client;
    let mut etags = Vec::new();
    for key in ["a", "b", "c"] {
        let put = c.send(ask("PUT", &format!("/bucket/{key}")).body(key)).await.expect(200);
        etags.push(put.header("etag").to_owned());
    }
    let object = |key: &str, etag: &str| format!("<Object><Key>{key}</Key><ETag>{etag}</ETag></Object>");
    let xml = format!(
        "<Delete>{}{}{}<Object><Key>c</Key></Object></Delete>",
        object("a", &etags[0]),
        object("b", &etags[0]),
        object("none", "*")
    );
    let answer = c.send(ask("POST", "/bucket?delete").body(&xml)).await.expect(200).text();
    for part in [
        "<Deleted><Key>a</Key></Deleted>",
        "<Error><Key>b</Key><Code>PreconditionFailed</Code>",
        "<Error><Key>none</Key><Code>NoSuchKey</Code>",
        "<Deleted><Key>c</Key></Deleted>",
    ] {
        assert!(answer.contains(part), "{part} is not in {answer}");
    }
    c.send(ask("GET", "/bucket/b")).await.expect(200);
    c.send(ask("GET", "/bucket/a")).await.expect_error(404, "NoSuchKey");
}

/// Sends the head of a put of `length` bytes.
async fn begin(world: &World, length: usize, headers: &[(&str, &str)]) -> TcpStream {
    let put = ask("PUT", "/bucket/k").header("content-length", &length.to_string()).headers(headers);
    world.client.send_head(&put.payload("UNSIGNED-PAYLOAD")).await
}

#[tokio::test]
async fn a_client_that_waits_is_refused_before_it_sends_the_body() {
    let world = with_bucket().await;
    put(&world, ("if-none-match", "*"), b"first").await.expect(200);
    let expect = ("expect", "100-continue");
    let mut stream = begin(&world, 1 << 30, &[expect, ("if-none-match", "*")]).await;
    // The 412 is not preceded by `100 Continue`. The connection must close, because the client's next bytes could be either this body or a new
    // request.
    let refused = read_answer(&mut stream, false).await.expect_error(412, "PreconditionFailed");
    assert_eq!(refused.header("connection"), "close");
    let mut stream = begin(&world, 1 << 30, &[expect, ("if-match", "\"x\"")]).await;
    read_answer(&mut stream, false).await.expect_error(412, "PreconditionFailed");
    // A put whose precondition holds gets `100 Continue`.
    let allowed = ask("PUT", "/bucket/k").header("content-length", "3").header("if-match", "*");
    let mut stream = world.client.begin(allowed).await;
    stream.write_all(b"new").await.unwrap();
    read_answer(&mut stream, false).await.expect(200);
    assert_eq!(world.client.send(ask("GET", "/bucket/k")).await.expect(200).text(), "new");
}

/// Sends a put over a connection that stays open, and reads the head of its answer.
async fn put_and_go_on(
    world: &World,
    stream: &mut TcpStream,
    headers: &[(&str, &str)],
    body: &str,
) -> String {
    let put = ask("PUT", "/bucket/k").body(body).headers(headers);
    let head = world.client.head(&put).text.replace("connection: close\r\n", "");
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(body.as_bytes()).await.unwrap();
    let mut seen = Vec::new();
    while !(seen.ends_with(b"</Error>") || seen.ends_with(b"\r\n\r\n")) {
        assert!(stream.read_buf(&mut seen).await.unwrap() > 0, "{}", String::from_utf8_lossy(&seen));
    }
    String::from_utf8(seen).unwrap()
}

#[tokio::test]
async fn a_refusal_whose_body_was_read_leaves_the_connection_open() {
    let world = with_bucket().await;
    let mut stream = TcpStream::connect(&world.addr).await.unwrap();
    put_and_go_on(&world, &mut stream, &[], "first").await;
    for _ in 0..5 {
        let refused = put_and_go_on(&world, &mut stream, &[("if-none-match", "*")], "other").await;
        assert!(refused.starts_with("HTTP/1.1 412 ") && !refused.contains("connection: close"), "{refused}");
        let done = put_and_go_on(&world, &mut stream, &[("if-match", "*")], "next").await;
        assert!(done.starts_with("HTTP/1.1 200 "), "{done}");
    }
}

#[tokio::test]
async fn a_client_that_sends_all_before_it_reads_gets_its_answer() {
    let world = with_bucket().await;
    put(&world, ("if-none-match", "*"), b"first").await.expect(200);
    for length in [10, 300_000, 5 << 20] {
        let mut stream = begin(&world, length, &[("if-none-match", "*")]).await;
        for piece in noise(length, 1).chunks(1 << 20) {
            // Slowly enough that the refusal is known long before the end.
            tokio::time::sleep(Duration::from_millis(20)).await;
            stream.write_all(piece).await.unwrap();
        }
        read_answer(&mut stream, false).await.expect_error(412, "PreconditionFailed");
    }
    // The gateway does not drain a very long body.
    let mut stream = begin(&world, 1 << 30, &[("if-none-match", "*")]).await;
    stream.write_all(&noise(100_000, 1)).await.unwrap();
    read_answer(&mut stream, false).await.expect_error(412, "PreconditionFailed");
}
