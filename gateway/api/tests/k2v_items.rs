//! K2V over HTTP: the response to each call, boundary values of every limit, and valid and invalid signatures.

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
async fn empty_and_odd_keys_and_values_are_kept() {
    let c = &world().await.client;
    for target in
        ["/bucket/?sort_key=", "/bucket/a%2Fb%20%F0%9F%A6%80?sort_key=%00%26", "/bucket/p?sort_key="]
    {
        c.send(put(target, b"", "")).await.expect(204);
        let back = c.send(accepting(target, "application/octet-stream")).await.expect(200);
        assert!(back.body.is_empty(), "{target}");
    }
    let index = json_of(&c.send(ask("GET", "/bucket")).await.expect(200));
    let keys: Vec<_> = index["partitionKeys"].as_array().unwrap().iter().map(|e| e["pk"].clone()).collect();
    assert_eq!(keys, [json!(""), json!("a/b 🦀"), json!("p")]);
}

#[tokio::test]
async fn tokens_are_needed_for_deletions_and_checked() {
    let c = &world().await.client;
    let at = "/bucket/p?sort_key=s";
    c.send(put(at, b"v", "")).await.expect(204);
    refused(&c.send(ask("DELETE", at)).await, 400, "InvalidRequest");
    let mut damaged = token(c, at).await.into_bytes();
    damaged[3] = if damaged[3] == b'A' { b'B' } else { b'A' };
    let damaged = String::from_utf8(damaged).unwrap();
    for bad in [damaged.as_str(), "!", "AAA"] {
        refused(&c.send(ask("DELETE", at).header(TOKEN, bad)).await, 400, "InvalidCausalityToken");
        refused(&c.send(put(at, b"x", bad)).await, 400, "InvalidCausalityToken");
    }
    let poll = format!("{at}&causality_token={damaged}");
    refused(&c.send(ask("GET", &poll)).await, 400, "InvalidCausalityToken");
    // A token with an empty causal context is refused like a missing one.
    refused(&c.send(ask("DELETE", at).header(TOKEN, "AAAAAAAAAAA")).await, 400, "InvalidRequest");
    assert_eq!(c.send(accepting(at, "*/*")).await.expect(200).body, b"v");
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
async fn batches_insert_search_and_delete() {
    let world = world().await;
    let c = &world.client;
    let value = |text: &str| STANDARD.encode(text);
    let mut items: Vec<Value> = ["a", "b", "ba", "bb", "c"]
        .iter()
        .map(|sk| json!({"pk": "p", "sk": sk, "ct": null, "v": value(sk)}))
        .collect();
    items.push(json!({"pk": "q", "sk": "x", "ct": null, "v": value("x")}));
    items.push(json!({"pk": "p", "sk": "c", "ct": null, "v": value("other")}));
    post(c, "/bucket", &json!(items)).await.expect(204);
    let gone = token(c, "/bucket/p?sort_key=a").await;
    post(c, "/bucket", &json!([{"pk": "p", "sk": "a", "ct": gone, "v": null}])).await.expect(204);

    let keys = |found: &Value| -> Vec<String> {
        let items = found["items"].as_array().unwrap();
        items.iter().map(|item| item["sk"].as_str().unwrap().to_owned()).collect()
    };
    for (search, wanted, next) in [
        (json!({}), vec!["b", "ba", "bb", "c"], None),
        (json!({"tombstones": true}), vec!["a", "b", "ba", "bb", "c"], None),
        (json!({"prefix": "b"}), vec!["b", "ba", "bb"], None),
        (json!({"start": "ba"}), vec!["ba", "bb", "c"], None),
        (json!({"start": "b", "end": "bb"}), vec!["b", "ba"], None),
        (json!({"start": "b", "limit": 2}), vec!["b", "ba"], Some("bb")),
        (json!({"start": "b", "end": "bb", "limit": 2}), vec!["b", "ba"], None),
        (json!({"reverse": true, "limit": 2}), vec!["c", "bb"], Some("ba")),
        (json!({"reverse": true, "start": "bb", "end": "b"}), vec!["bb", "ba"], None),
        (json!({"reverse": true, "prefix": "b"}), vec!["bb", "ba", "b"], None),
        (json!({"reverse": true, "start": "b", "end": "c"}), vec![], None),
        (json!({"start": "c", "end": "b"}), vec![], None),
        (json!({"conflictsOnly": true}), vec!["c"], None),
        (json!({"start": "bb", "singleItem": true}), vec!["bb"], None),
        (json!({"start": "nothing", "singleItem": true}), vec![], None),
        (json!({"start": "a", "singleItem": true}), vec![], None),
        (json!({"start": "a", "singleItem": true, "tombstones": true}), vec!["a"], None),
        (json!({"start": "b", "singleItem": true, "conflictsOnly": true}), vec![], None),
    ] {
        let mut full = search.clone();
        full["partitionKey"] = json!("p");
        for method in ["POST", "SEARCH"] {
            let target = if method == "POST" { "/bucket?search" } else { "/bucket" };
            let found = c.send(ask(method, target).body(json!([full]).to_string())).await.expect(200);
            let found = json_of(&found)[0].clone();
            assert_eq!(keys(&found), wanted, "{search}");
            assert_eq!(
                (&found["nextStart"], &found["more"]),
                (&json!(next), &json!(next.is_some())),
                "{search}"
            );
            for (name, value) in full.as_object().unwrap() {
                assert_eq!(&found[name], value, "the search is repeated");
            }
        }
    }
    let conflict = post(c, "/bucket?search", &json!([{"partitionKey": "p", "conflictsOnly": true}])).await;
    assert_eq!(json_of(&conflict)[0]["items"][0]["v"], json!([value("c"), value("other")]));
    for bad in [
        json!([{"partitionKey": "p", "singleItem": true}]),
        json!([{"partitionKey": "p", "singleItem": true, "start": "a", "limit": 2}]),
        json!([{"partitionKey": "p", "limit": 0}]),
        json!([{"partitionKey": "p", "limit": -1}]),
        json!({"partitionKey": "p"}),
        json!([{"start": "a"}]),
    ] {
        assert_eq!(post(c, "/bucket?search", &bad).await.status, 400, "{bad}");
    }
    refused(
        &post(c, "/bucket?delete", &json!([{"partitionKey": "p", "limit": 3}])).await,
        400,
        "InvalidRequest",
    );

    // Single items of a partition key are one read.
    let before = world.store.items.calls("read");
    let singles: Vec<_> =
        (0..50).map(|i| json!({"partitionKey": "p", "start": format!("{i}"), "singleItem": true})).collect();
    post(c, "/bucket?search", &json!(singles)).await.expect(200);
    assert_eq!(world.store.items.calls("read") - before, 1);

    let ranges = json!([
        {"partitionKey": "p", "prefix": "b"},
        {"partitionKey": "p", "start": "c", "singleItem": true},
        {"partitionKey": "q", "start": "y"},
        {"partitionKey": "q"},
    ]);
    let deleted = json_of(&post(c, "/bucket?delete", &ranges).await.expect(200));
    let counts: Vec<_> = deleted.as_array().unwrap().iter().map(|d| d["deletedItems"].clone()).collect();
    assert_eq!(counts, [json!(3), json!(1), json!(0), json!(1)]);
    assert_eq!(
        deleted[0],
        json!({"partitionKey": "p", "prefix": "b", "start": null, "end": null, "singleItem": false, "deletedItems": 3})
    );
    assert_eq!(json_of(&c.send(ask("GET", "/bucket/p?sort_key=c")).await), json!([null]));
    assert_eq!(json_of(&c.send(ask("GET", "/bucket")).await)["partitionKeys"], json!([]));
}

#[tokio::test]
async fn the_index_counts_and_pages() {
    let world = world().await;
    let c = &world.client;
    let item = |pk: &str, sk: &str, v: &str| json!({"pk": pk, "sk": sk, "ct": null, "v": STANDARD.encode(v)});
    let items = json!([
        item("a", "1", "xx"),
        item("a", "1", "yyy"),
        item("a", "2", "z"),
        item("b", "1", ""),
        item("ba", "1", "w")
    ]);
    post(c, "/bucket", &items).await.expect(204);
    let all = json_of(&c.send(ask("GET", "/bucket")).await.expect(200));
    assert_eq!(
        all["partitionKeys"][0],
        json!({"pk": "a", "entries": 2, "conflicts": 1, "values": 3, "bytes": 6})
    );
    assert_eq!(
        (&all["limit"], &all["reverse"], &all["more"], &all["nextStart"]),
        (&json!(null), &json!(false), &json!(false), &json!(null))
    );
    for (query, wanted, next) in [
        ("prefix=b", vec!["b", "ba"], None),
        ("start=b&limit=1", vec!["b"], Some("ba")),
        ("end=b", vec!["a"], None),
        ("reverse=true&limit=2", vec!["ba", "b"], Some("a")),
        ("reverse=true&start=b&end=a", vec!["b"], None),
        ("start=b&end=a", vec![], None),
    ] {
        let page = json_of(&c.send(ask("GET", &format!("/bucket?{query}"))).await.expect(200));
        let keys: Vec<_> =
            page["partitionKeys"].as_array().unwrap().iter().map(|e| e["pk"].as_str().unwrap()).collect();
        assert_eq!((keys, page["nextStart"].as_str()), (wanted, next), "{query}");
    }
    for bad in ["limit=0", "limit=x", "reverse=1"] {
        refused(&c.send(ask("GET", &format!("/bucket?{bad}"))).await, 400, "InvalidRequest");
    }
    // A bucket with items is not empty.
    let s3 = world.gateway.control.resolve("bucket").await.unwrap();
    assert!(world.gateway.objects.delete_bucket(&s3).await.unwrap_err().to_string().contains("not empty"));
    post(c, "/bucket?delete", &json!([{"partitionKey": "a"}, {"partitionKey": "b"}, {"partitionKey": "ba"}]))
        .await
        .expect(200);
    world.gateway.objects.delete_bucket(&s3).await.unwrap();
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
