//! K2V over HTTP: response formats, boundary values of every limit, and valid and invalid signatures.
//!
//! `loadtest/acceptance/test_k2v.py` tests keys, tokens, searches, the index and poll results on a real cluster.

use crate::s3_support::{Answer, Client, TestRequest, World, ask, json_of, k2v_world};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hayloft_common::config::K2vApiConfig;
use hayloft_common::schema::Permissions;
use serde_json::{Value, json};

pub(crate) const TOKEN: &str = "x-garage-causality-token";

pub(crate) async fn world() -> World {
    k2v_world(K2vApiConfig::default(), |_| {}).await
}

fn put(target: &str, value: &[u8], token: &str) -> TestRequest {
    let put = ask("PUT", target).body(value);
    if token.is_empty() { put } else { put.header(TOKEN, token) }
}

fn accepting(target: &str, accept: &str) -> TestRequest {
    ask("GET", target).header("accept", accept)
}

pub(crate) async fn token(client: &Client, target: &str) -> String {
    client.send(ask("GET", target)).await.expect(200).header(TOKEN).to_owned()
}

#[track_caller]
fn refused(answer: &Answer, status: u16, code: &str) {
    let json = json_of(answer);
    assert_eq!((answer.status, json["code"].as_str()), (status, Some(code)), "{json}");
    assert_eq!(json["region"], "hayloft");
    assert!(json["path"].as_str().unwrap().starts_with('/') && !json["message"].as_str().unwrap().is_empty());
}

async fn post(client: &Client, target: &str, body: &Value) -> Answer {
    client.send(ask("POST", target).body(body.to_string())).await
}

#[tokio::test]
async fn the_accept_header_selects_the_response_format() {
    let c = &world().await.client;
    let (both, raw) = ("application/json, application/octet-stream", "application/octet-stream");
    let at = "/bucket/p?sort_key=s";
    refused(&c.send(ask("GET", at)).await, 404, "NoSuchKey");
    c.send(put(at, b"\x00one", "")).await.expect(204);

    let one = c.send(ask("GET", at)).await.expect(200);
    assert_eq!(
        (one.header("content-type"), json_of(&one)),
        ("application/json", json!([STANDARD.encode(b"\x00one")]))
    );
    for accept in [raw, both, "*/*"] {
        let value = c.send(accepting(at, accept)).await.expect(200);
        assert_eq!((&value.body[..], value.header("content-type")), (&b"\x00one"[..], raw));
        assert_eq!(value.header(TOKEN), one.header(TOKEN));
    }
    refused(&c.send(accepting(at, "text/html")).await, 406, "NotAcceptable");

    // A second value without a token is concurrent with the first. Equal values are merged.
    c.send(put(at, b"two", "")).await.expect(204);
    c.send(put(at, b"two", "")).await.expect(204);
    for accept in ["application/json", both] {
        let two = c.send(accepting(at, accept)).await.expect(200);
        assert_eq!(json_of(&two), json!([STANDARD.encode(b"\x00one"), STANDARD.encode("two")]));
    }
    let conflict = c.send(accepting(at, raw)).await;
    refused(&conflict, 409, "Conflict");
    assert!(!conflict.header(TOKEN).is_empty(), "a conflict response must include the token");

    // A value with the token supersedes both.
    let seen = token(c, at).await;
    c.send(put(at, b"three", &seen)).await.expect(204);
    assert_eq!(c.send(accepting(at, raw)).await.expect(200).body, b"three");

    // A deletion whose token predates the latest value is concurrent with it.
    c.send(ask("DELETE", at).header(TOKEN, &seen)).await.expect(204);
    assert_eq!(json_of(&c.send(ask("GET", at)).await), json!([STANDARD.encode("three"), null]));
    refused(&c.send(accepting(at, raw)).await, 409, "Conflict");
    let seen = token(c, at).await;
    c.send(ask("DELETE", at).header(TOKEN, &seen)).await.expect(204);
    assert_eq!(json_of(&c.send(ask("GET", at)).await.expect(200)), json!([null]));
    for accept in [raw, both] {
        let gone = c.send(accepting(at, accept)).await.expect(204);
        assert!(gone.body.is_empty() && !gone.header(TOKEN).is_empty());
    }
}

#[tokio::test]
async fn every_limit_holds_at_its_edge() {
    let limits = K2vApiConfig {
        max_value_size: 1000,
        max_batch_items: 3,
        max_batch_size: 8192,
        ..K2vApiConfig::default()
    };
    let c = &k2v_world(limits, |_| {}).await.client;
    c.send(put("/bucket/p?sort_key=s", &[7; 1000], "")).await.expect(204);
    refused(&c.send(put("/bucket/p?sort_key=s", &[7; 1001], "")).await, 400, "EntityTooLarge");
    let key = |len: usize| "k".repeat(len);
    for (pk, sk, fits) in [(1024, 1024, true), (1025, 1, false), (1, 1025, false)] {
        let target = format!("/bucket/{}?sort_key={}", key(pk), key(sk));
        let answer = c.send(put(&target, b"v", "")).await;
        if fits {
            answer.expect(204);
        } else {
            refused(&answer, 400, "KeyTooLongError");
            refused(&c.send(ask("GET", &target)).await, 400, "KeyTooLongError");
        }
    }
    let insert = |n: usize, size: usize| {
        let value = STANDARD.encode(vec![1; size]);
        let item = |i| json!({"pk": "b", "sk": format!("{i}"), "ct": null, "v": value});
        Value::Array((0..n).map(item).collect())
    };
    post(c, "/bucket", &insert(3, 1000)).await.expect(204);
    refused(&post(c, "/bucket", &insert(4, 10)).await, 400, "EntityTooLarge");
    refused(&post(c, "/bucket", &insert(1, 1001)).await, 400, "EntityTooLarge");
    refused(&post(c, "/bucket", &insert(3, 3000)).await, 400, "EntityTooLarge");
    let searches = |n: usize| Value::Array(vec![json!({"partitionKey": "b"}); n]);
    assert_eq!(
        json_of(&post(c, "/bucket?search", &searches(3)).await.expect(200)).as_array().unwrap().len(),
        3
    );
    refused(&post(c, "/bucket?search", &searches(4)).await, 400, "EntityTooLarge");
    refused(&post(c, "/bucket?delete", &searches(4)).await, 400, "EntityTooLarge");
    post(c, "/bucket", &json!([])).await.expect(204);
}

#[tokio::test]
async fn signatures_and_rights_are_checked() {
    let world = world().await;
    let c = &world.client;
    let at = "/bucket/p?sort_key=s";
    let s3 = Client { service: "s3", ..c.clone() };
    refused(&s3.send(ask("GET", at)).await, 400, "AuthorizationHeaderMalformed");
    let elsewhere = Client { region: "garage".into(), ..c.clone() };
    refused(&elsewhere.send(ask("GET", at)).await, 404, "NoSuchKey");
    refused(&c.plain("GET", at, "", b"").await, 403, "AccessDenied");
    let wrong = Client { secret: "no".into(), ..c.clone() };
    refused(&wrong.send(ask("GET", at)).await, 403, "SignatureDoesNotMatch");
    // The header of the payload's hash is required.
    let head = c.head(&ask("GET", at)).text;
    let without: String =
        head.split_inclusive("\r\n").filter(|line| !line.starts_with("x-amz-content-sha256")).collect();
    let answer = crate::s3_support::raw(&c.addr, without.as_bytes(), false).await;
    refused(&answer, 400, "InvalidRequest");
    assert!(answer.text().contains("x-amz-content-sha256"));
    // A body that is not what was signed is not stored.
    let other = put(at, b"v", "").payload(&crate::s3_support::sha256(b"w"));
    refused(&c.send(other).await, 400, "XAmzContentSHA256Mismatch");
    refused(&c.send(ask("GET", at)).await, 404, "NoSuchKey");

    let reader = world.with_rights(Permissions { read: true, ..Permissions::default() }).await;
    c.send(put(at, b"v", "")).await.expect(204);
    reader.send(ask("GET", at)).await.expect(200);
    reader.send(ask("GET", "/bucket")).await.expect(200);
    refused(&reader.send(put(at, b"v", "")).await, 403, "AccessDenied");
    refused(&post(&reader, "/bucket", &json!([])).await, 403, "AccessDenied");
    refused(&post(&reader, "/bucket?delete", &json!([])).await, 403, "AccessDenied");
    refused(&c.send(ask("GET", "/nobucket/p?sort_key=s")).await, 404, "NoSuchBucket");
    refused(&c.send(ask("GET", at).header("if-none-match", "*")).await, 501, "NotImplemented");
    refused(&c.send(put(at, b"v", "").header("x-amz-checksum-crc32", "AA==")).await, 501, "NotImplemented");
    c.send(ask("GET", at).header("x-amz-api-version", "2006-03-01")).await.expect(200);
    let url = c.presign("GET", "/bucket/p", "sort_key=s&x-amz-user-agent=aws-sdk-js%2F3", 60, 0);
    c.plain("GET", &url, "", b"").await.expect(200);
}

#[tokio::test]
async fn a_batch_keeps_the_order_of_values_and_reads_single_items_in_one_call() {
    let world = world().await;
    let c = &world.client;
    let values = ["c", "other"].map(|text| STANDARD.encode(text));
    let items = values.iter().map(|value| json!({"pk": "p", "sk": "c", "ct": null, "v": value})).collect();
    post(c, "/bucket", &Value::Array(items)).await.expect(204);
    let conflict = post(c, "/bucket?search", &json!([{"partitionKey": "p", "conflictsOnly": true}])).await;
    assert_eq!(json_of(&conflict)[0]["items"][0]["v"], json!(values));

    let before = world.store.items.calls("read");
    let singles: Vec<_> =
        (0..50).map(|i| json!({"partitionKey": "p", "start": format!("{i}"), "singleItem": true})).collect();
    post(c, "/bucket?search", &json!(singles)).await.expect(200);
    assert_eq!(world.store.items.calls("read") - before, 1);
}

#[tokio::test]
async fn a_large_response_is_truncated_with_a_continuation_key() {
    let c = &world().await.client;
    for i in 0..12 {
        c.send(put(&format!("/bucket/p?sort_key={i:02}"), &vec![i; 1 << 20], "")).await.expect(204);
    }
    let search = json!({"partitionKey": "p"});
    let reverse = json!({"partitionKey": "p", "reverse": true});
    let single = json!({"partitionKey": "p", "start": "03", "singleItem": true});
    let searches = json!([search, search, search, search, search, reverse, search, single]);
    let answer = post(c, "/bucket?search", &searches).await.expect(200);
    assert!(answer.body.len() < 80 << 20, "{}", answer.body.len());
    let found = json_of(&answer);
    // Single items go first.
    assert_eq!(found[7]["items"].as_array().unwrap().len(), 1);
    for page in found.as_array().unwrap().iter().take(7) {
        assert_eq!(page["more"], true);
        let read = page["items"].as_array().unwrap();
        let (next, mut next_item) = (page["nextStart"].as_str().unwrap(), read.len());
        if page["reverse"] == true {
            next_item = 11 - next_item;
            assert!(!read.is_empty());
        }
        assert!(next == format!("{next_item:02}") || (read.is_empty() && next.is_empty()), "{next}");
    }
    assert_eq!(found[6]["items"], json!([]));
}

#[tokio::test]
async fn without_storage_nodes_every_call_is_503_in_json() {
    let world = world().await;
    let c = &world.client;
    let at = "/bucket/p?sort_key=s";
    c.send(put(at, b"v", "")).await.expect(204);
    let token = token(c, at).await;
    world.store.items.set_dead(true);
    refused(&c.send(ask("GET", at)).await, 503, "ServiceUnavailable");
    refused(&c.send(put(at, b"v", &token)).await, 503, "ServiceUnavailable");
    refused(&c.send(ask("DELETE", at).header(TOKEN, &token)).await, 503, "ServiceUnavailable");
    refused(&c.send(ask("GET", "/bucket")).await, 503, "ServiceUnavailable");
    refused(&c.send(ask("GET", &format!("{at}&causality_token={token}"))).await, 503, "ServiceUnavailable");
    let body = json!([{"partitionKey": "p"}]);
    refused(&post(c, "/bucket?search", &body).await, 503, "ServiceUnavailable");
    let answer = post(c, "/bucket?delete", &body).await;
    refused(&answer, 503, "ServiceUnavailable");
    assert_eq!(answer.header("retry-after"), "1");
}

#[tokio::test]
async fn a_path_may_be_signed_encoded_twice_as_services_other_than_s3_are() {
    let c = &world().await.client;
    let sign_as = |signed: &str, sent: &str| {
        let head = c.head(&ask("GET", signed)).text;
        head.replacen(&format!("GET {signed} "), &format!("GET {sent} "), 1)
    };
    c.send(put("/bucket/a%20b?sort_key=s", b"v", "")).await.expect(204);
    let twice = sign_as("/bucket/a%2520b?sort_key=s", "/bucket/a%20b?sort_key=s");
    crate::s3_support::raw(&c.addr, twice.as_bytes(), false).await.expect(200);
    let other = sign_as("/bucket/a%2520c?sort_key=s", "/bucket/a%20b?sort_key=s");
    refused(&crate::s3_support::raw(&c.addr, other.as_bytes(), false).await, 403, "SignatureDoesNotMatch");
}
