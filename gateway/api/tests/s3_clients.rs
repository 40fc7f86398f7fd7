//! Requests as captured from SDKs and command line clients. Their extra headers and parameters must not cause a refusal. (The real clients run in
//! `loadtest/acceptance`.)

use std::fmt::Write as _;

use crate::s3_support::{Client, ask, hmac, sha256, with_bucket, world};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

#[tokio::test]
async fn a_signature_may_name_any_region() {
    let world = with_bucket().await;
    for region in ["us-east-1", "eu-west-1", "auto", "mars"] {
        let c = Client { region: region.into(), ..world.client.clone() };
        c.send(ask("PUT", "/bucket/k").body(region)).await.expect(200);
        let url = c.presign("GET", "/bucket/k", "", 60, 0);
        assert_eq!(c.plain("GET", &url, "", b"").await.expect(200).text(), region);
        // The signature still covers the region.
        let other = url.replace(region, "elsewhere");
        c.plain("GET", &other, "", b"").await.expect_error(403, "SignatureDoesNotMatch");
    }
}

/// The Java SDK adds the checksum of an empty body to reads, the C++ SDK the version of the API to everything.
#[tokio::test]
async fn headers_that_sdks_add_to_every_call_pass() {
    let c = &with_bucket().await.client;
    let java = [
        ("x-amz-checksum-crc32", "AAAAAA=="),
        ("x-amz-te", "append-md5"),
        ("amz-sdk-invocation-id", "b6fd07b1-ff04-40c7-f916-7fdd550a639f"),
        ("amz-sdk-request", "attempt=1; max=3"),
    ];
    let cpp = [("x-amz-api-version", "2006-03-01")];
    c.send(ask("PUT", "/bucket/k").body("some bytes").headers(&cpp)).await.expect(200);
    for headers in [&java[..], &cpp] {
        assert_eq!(c.send(ask("GET", "/bucket/k").headers(headers)).await.expect(200).text(), "some bytes");
        let part = ask("GET", "/bucket/k").header("range", "bytes=5-").headers(headers);
        assert_eq!(c.send(part).await.expect(206).text(), "bytes");
        c.send(ask("HEAD", "/bucket").headers(headers)).await.expect(200);
        c.send(ask("GET", "/bucket?list-type=2").headers(headers)).await.expect(200);
    }
    c.send(ask("DELETE", "/bucket/k").headers(&cpp)).await.expect(204);
}

/// The JavaScript SDK puts the checksum of the empty body that it had when it signed into the URL.
#[tokio::test]
async fn a_checksum_in_a_presigned_url_is_signed_and_not_applied() {
    let c = &with_bucket().await.client;
    let query = "X-Amz-Content-Sha256=UNSIGNED-PAYLOAD&x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32&x-id=PutObject";
    let url = c.presign("PUT", "/bucket/photo", query, 60, 0);
    c.plain("PUT", &url, "", b"a real photo").await.expect(200);
    assert_eq!(c.send(ask("GET", "/bucket/photo")).await.expect(200).text(), "a real photo");
    let forged = url.replace("AAAAAA", "AAAAAB");
    c.plain("PUT", &forged, "", b"x").await.expect_error(403, "SignatureDoesNotMatch");
    // A checksum in a header is verified.
    let put = ask("PUT", "/bucket/photo").header("x-amz-checksum-crc32", "AAAAAA==").body("x");
    c.send(put).await.expect_error(400, "BadDigest");
}

/// minio-go, and thus `mc cp --checksum`, sends an empty line after the trailer and names the algorithm twice.
#[tokio::test]
async fn trailers_that_end_with_an_empty_line_are_taken() {
    let c = &with_bucket().await.client;
    let sum = "x-amz-checksum-crc32:y/Q5Jg==\n";
    let put = |key: &str, payload: &str| {
        ask("PUT", &format!("/bucket/{key}"))
            .payload(payload)
            .header("content-encoding", "aws-chunked")
            .header("x-amz-checksum-algorithm", "CRC32")
            .header("x-amz-decoded-content-length", "9")
            .header("x-amz-trailer", "x-amz-checksum-crc32")
    };
    let unsigned = format!("9\r\n123456789\r\n0\r\n{sum}\r\n\r\n");
    let done = c.send(put("unsigned", "STREAMING-UNSIGNED-PAYLOAD-TRAILER").body(unsigned)).await.expect(200);
    assert_eq!(done.header("x-amz-checksum-crc32"), "y/Q5Jg==");

    let signed = put("signed", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER");
    // A chunk's head, its data and line end, twice; the trailers.
    let length = 2 * (";chunk-signature=".len() + 64 + 3) + 11 + sum.len() + 2 + 24 + 64 + 4;
    let head = c.head(&signed.header("content-length", &length.to_string()));
    let mut last = head.signature.clone();
    let mut follow = |kind: &str, digests: &str| {
        let text = format!("AWS4-HMAC-SHA256-{kind}\n{}\n{}\n{last}\n{digests}", head.date, head.scope);
        last = hex::encode(hmac(&head.key, text.as_bytes()));
        last.clone()
    };
    let mut wire = head.text;
    for (size, data) in [("9", "123456789\r\n"), ("0", "")] {
        let digests = format!("{}\n{}", sha256(b""), sha256(data.trim_end().as_bytes()));
        write!(wire, "{size};chunk-signature={}\r\n{data}", follow("PAYLOAD", &digests)).unwrap();
    }
    let signature = follow("TRAILER", &sha256(sum.as_bytes()));
    write!(wire, "{sum}\r\nx-amz-trailer-signature:{signature}\r\n\r\n").unwrap();
    crate::s3_support::raw(&c.addr, wire.as_bytes(), false).await.expect(200);
    for key in ["unsigned", "signed"] {
        assert_eq!(c.send(ask("GET", &format!("/bucket/{key}"))).await.expect(200).text(), "123456789");
    }
}

/// boto3 and the AWS CLI expect `100 Continue` even for an empty body. Without it, they mistake the response for that of their next request.
#[tokio::test]
async fn an_empty_body_still_gets_100_continue() {
    const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";
    let c = &with_bucket().await.client;
    let put = |headers: &[(&str, &str)]| {
        let put = ask("PUT", "/bucket/k").header("expect", "100-continue").header("content-length", "0");
        c.head(&put.headers(headers)).text.replace("connection: close\r\n", "")
    };
    // On one connection: an empty object, a put whose precondition fails, and a put that is refused for its headers.
    let mut stream = TcpStream::connect(&c.addr).await.unwrap();
    let ends = ["\r\n\r\n", "</Error>", "</Error>", "\r\n\r\n"];
    let only_new = [("if-none-match", "*")];
    let requests: [&[(&str, &str)]; 4] = [&[], &only_new, &[("x-amz-storage-class", "GLACIER")], &[]];
    for ((headers, end), status) in requests.into_iter().zip(ends).zip(["200 OK", "412", "501", "200 OK"]) {
        stream.write_all(put(headers).as_bytes()).await.unwrap();
        let mut seen = Vec::new();
        while !seen.strip_prefix(CONTINUE.as_bytes()).is_some_and(|answer| answer.ends_with(end.as_bytes())) {
            assert!(stream.read_buf(&mut seen).await.unwrap() > 0, "{}", String::from_utf8_lossy(&seen));
        }
        let answer = String::from_utf8(seen.split_off(CONTINUE.len())).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
        assert!(
            !answer.to_lowercase().contains("connection: close"),
            "the connection must stay usable: {answer}"
        );
    }
    // HTTP/1.0 has no interim responses.
    let old = put(&[]).replace("HTTP/1.1", "HTTP/1.0");
    let answer = crate::s3_support::raw(&c.addr, old.as_bytes(), false).await;
    assert_eq!(answer.status, 200);
}

#[tokio::test]
async fn a_misaddressed_virtual_hosted_request_fails_with_advice() {
    let world = world().await;
    let c = &world.client;
    for bucket in ["/photos", "/bucket"] {
        c.send(ask("PUT", bucket)).await.expect(200);
    }
    let hosted = |method, target| ask(method, target).header("host", "Photos.example.test:3900");
    for request in [
        hosted("GET", "/?list-type=2"),
        hosted("GET", "/?prefix=2026%2F"),
        hosted("POST", "/?delete"),
        hosted("GET", "/cat.jpg"),
        hosted("PUT", "/cat.jpg").body("data"),
        hosted("PUT", "/empty").header("x-amz-meta-mtime", "1"),
        hosted("PUT", "/empty?partNumber=1&uploadId=1"),
        hosted("PUT", "/2026/cat.jpg").body("data"),
        hosted("DELETE", "/cat.jpg"),
        hosted("DELETE", "/bucket?versionId=null"),
        hosted("DELETE", "/bucket?uploadId=1"),
    ] {
        let (sent, answer) = (format!("{} {}", request.method, request.target), c.send(request).await);
        assert!(answer.status >= 400 && answer.text().contains("root_domain"), "{sent}: {}", answer.text());
    }
    for (method, target, status) in
        [("HEAD", "/", 405), ("PUT", "/", 405), ("DELETE", "/", 405), ("HEAD", "/cat.jpg", 404)]
    {
        c.send(hosted(method, target)).await.expect(status);
    }
    assert_eq!(c.send(ask("GET", "/")).await.text().matches("<Bucket>").count(), 2);

    let other = world.with_rights(hayloft_common::schema::Permissions::ALL).await;
    let concealed = other.send(hosted("GET", "/cat.jpg")).await.expect_error(404, "NoSuchBucket");
    assert!(!concealed.text().contains("photos"), "{}", concealed.text());
}

#[tokio::test]
async fn only_ambiguous_writes_are_refused_at_an_endpoint_that_begins_with_a_bucket() {
    let world = world().await;
    for target in ["/other", "/other/key", "/www.example"] {
        world.client.send(ask("PUT", target).header("host", "photos.example.test")).await.expect(200);
    }
    let dotted = ask("DELETE", "/other/key").header("host", "WWW.example.home.test.:3900");
    assert!(world.client.send(dotted).await.expect(400).text().contains(".home.test"));
    for (method, target, status) in [
        ("PUT", "/photos", 200),
        ("GET", "/", 200),
        ("GET", "/?prefix=ph", 200),
        ("HEAD", "/other", 200),
        ("PUT", "/photos/key", 200),
        ("DELETE", "/other?cors", 204),
        ("PUT", "/other/key", 400),
        ("POST", "/other/key?uploads", 400),
        ("DELETE", "/other/key", 400),
        ("DELETE", "/other?tagging", 400),
        ("DELETE", "/other", 400),
        ("GET", "/other/key", 200),
    ] {
        world.client.send(ask(method, target).header("host", "photos.example.test")).await.expect(status);
    }
}
