//! K2V polls over HTTP: wake-ups, termination, and isolation from other requests.

use crate::k2v_items::{TOKEN, token, world};
use crate::s3_support::{Answer, Client, ask, json_of, k2v_world};
use hayloft_common::config::K2vApiConfig;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinHandle;

const AT: &str = "/bucket/p?sort_key=s";

fn in_background(client: &Client, ask: crate::s3_support::TestRequest) -> JoinHandle<Answer> {
    let client = client.clone();
    #[expect(clippy::disallowed_methods, reason = "the test's own task")]
    tokio::spawn(async move { client.send(ask).await })
}

#[tokio::test]
async fn a_poll_of_an_item_waits_for_what_is_newer_than_its_token() {
    let world = world().await;
    let c = &world.client;
    c.send(ask("PUT", AT).body("one")).await.expect(204);
    let first = token(c, AT).await;
    let poll = |token: &str, secs: &str| ask("GET", &format!("{AT}&causality_token={token}&timeout={secs}"));
    assert_eq!(c.send(poll(&first, "0")).await.expect(304).body, b"");
    let waiting = in_background(c, poll(&first, "20").header("accept", "application/octet-stream"));
    world.polls(1).await;
    assert!(!waiting.is_finished());
    c.send(ask("PUT", AT).body("two").header(TOKEN, &first)).await.expect(204);
    let woken = waiting.await.unwrap().expect(200);
    assert_eq!(woken.body, b"two");
    assert_eq!(woken.header(TOKEN), token(c, AT).await);
    // A poll with an outdated token returns immediately. A deletion also wakes a poll.
    assert_eq!(json_of(&c.send(poll(&first, "20")).await.expect(200)), json!(["dHdv"]));
    let waiting = in_background(c, poll(woken.header(TOKEN), "20"));
    c.send(ask("DELETE", AT).header(TOKEN, woken.header(TOKEN))).await.expect(204);
    assert_eq!(json_of(&waiting.await.unwrap().expect(200)), json!([null]));
    for (bad, status) in [("x", 400), ("-1", 400), ("1.5", 400)] {
        c.send(poll(&first, bad)).await.expect(status);
    }
}

#[tokio::test]
async fn a_range_poll_returns_all_items_and_then_changes() {
    let world = world().await;
    let c = &world.client;
    let poll = |body: &Value| ask("SEARCH", "/bucket/p?poll_range").body(body.to_string());
    let empty = json_of(&c.send(poll(&json!({}))).await.expect(200));
    assert_eq!(empty["items"], json!([]));
    let marker = empty["seenMarker"].as_str().unwrap();
    c.send(poll(&json!({"seenMarker": marker, "timeout": 0}))).await.expect(304);
    let waiting = in_background(c, poll(&json!({"seenMarker": marker, "timeout": 20})));
    world.polls(1).await;
    c.send(ask("PUT", AT).body("v")).await.expect(204);
    let news = json_of(&waiting.await.unwrap().expect(200));
    assert_eq!((&news["items"][0]["sk"], &news["items"][0]["v"]), (&json!("s"), &json!(["dg=="])));
    let ct = news["items"][0]["ct"].as_str().unwrap();
    assert_eq!(ct, token(c, AT).await);
    let next = news["seenMarker"].as_str().unwrap();
    c.send(poll(&json!({"seenMarker": next, "timeout": 0}))).await.expect(304);
    // The first marker still returns the change, also for a subrange, and with POST as with SEARCH.
    let again =
        ask("POST", "/bucket/p?poll_range").body(json!({"seenMarker": marker, "prefix": "s"}).to_string());
    assert_eq!(json_of(&c.send(again).await.expect(200))["items"].as_array().unwrap().len(), 1);
    // A subrange's marker is invalid for the whole range and for another partition key.
    let part = json_of(&c.send(poll(&json!({"prefix": "s"}))).await.expect(200));
    let wide = c.send(poll(&json!({"seenMarker": part["seenMarker"]}))).await;
    assert_eq!((wide.status, json_of(&wide)["code"].as_str()), (400, Some("InvalidMarker")));
    let elsewhere = ask("SEARCH", "/bucket/q?poll_range").body(json!({"seenMarker": marker}).to_string());
    c.send(elsewhere).await.expect(400);
    for bad in [
        json!({"seenMarker": "nonsense"}),
        json!({"timeout": "x"}),
        json!({"limit": 3}),
        json!({"start": "b", "end": "a"}),
    ] {
        c.send(poll(&bad)).await.expect(400);
    }
}

#[tokio::test]
async fn polls_have_a_separate_limit_from_requests() {
    let limits = K2vApiConfig { max_polls: 20, ..K2vApiConfig::default() };
    let world = k2v_world(limits, |server| server.max_requests = 1).await;
    let c = &world.client;
    c.send(ask("PUT", AT).body("one")).await.expect(204);
    let seen = token(c, AT).await;
    let poll = || ask("GET", &format!("{AT}&causality_token={seen}&timeout=60"));
    let mut waiting = Vec::new();
    for polls in 1..=20 {
        waiting.push(in_background(c, poll()));
        world.polls(polls).await;
    }
    let refused = c.send(poll()).await;
    assert_eq!((refused.status, json_of(&refused)["code"].as_str()), (503, Some("SlowDown")));
    assert!(waiting.iter().all(|poll| !poll.is_finished()));
    c.send(ask("PUT", AT).body("two").header(TOKEN, &seen)).await.expect(204);
    for poll in waiting {
        assert_eq!(json_of(&poll.await.unwrap().expect(200)), json!(["dHdv"]));
    }
}

#[tokio::test]
async fn range_polls_with_the_same_marker_are_coalesced() {
    let world = world().await;
    let c = &world.client;
    let poll = |body: &Value| ask("SEARCH", "/bucket/p?poll_range").body(body.to_string());
    let all = json_of(&c.send(poll(&json!({}))).await.expect(200));
    let body = json!({"seenMarker": all["seenMarker"], "timeout": 20});
    let waiting: Vec<_> = (0..20).map(|_| in_background(c, poll(&body))).collect();
    let other =
        in_background(c, poll(&json!({"seenMarker": all["seenMarker"], "prefix": "x", "timeout": 20})));
    world.polls(21).await;
    let before = world.store.items.calls("poll_range");
    c.send(ask("PUT", AT).body("v")).await.expect(204);
    let mut answers = Vec::new();
    for poll in waiting {
        answers.push(json_of(&poll.await.unwrap().expect(200)));
    }
    assert!(answers.iter().all(|answer| *answer == answers[0] && answer["items"][0]["v"] == json!(["dg=="])));
    world.stop.cancel();
    other.await.unwrap().expect(304);
    // One store call for the coalesced polls, and one for the other range.
    assert_eq!(world.store.items.calls("poll_range") - before, 2);
}

#[tokio::test]
async fn more_requests_at_once_than_allowed_are_refused_in_json() {
    let c = &k2v_world(K2vApiConfig::default(), |server| server.max_requests = 1).await.client;
    let mut stream = c.begin(ask("PUT", AT).header("content-length", "6")).await;
    stream.write_all(b"abc").await.unwrap();
    let refused = c.send(ask("GET", AT)).await;
    assert_eq!((refused.status, json_of(&refused)["code"].as_str()), (503, Some("SlowDown")));
    stream.write_all(b"def").await.unwrap();
    crate::s3_support::read_answer(&mut stream, false).await.expect(204);
    assert_eq!(json_of(&c.send(ask("GET", AT)).await.expect(200)), json!(["YWJjZGVm"]));
}

#[tokio::test]
async fn a_poll_ends_when_its_client_disconnects_or_the_gateway_stops() {
    let limits = K2vApiConfig { max_polls: 1, ..K2vApiConfig::default() };
    let world = k2v_world(limits, |_| {}).await;
    let c = &world.client;
    c.send(ask("PUT", AT).body("one")).await.expect(204);
    let seen = token(c, AT).await;
    let poll = || ask("GET", &format!("{AT}&causality_token={seen}&timeout=60"));
    let gone = in_background(c, poll());
    world.polls(1).await;
    c.send(poll()).await.expect(503);
    gone.abort();
    world.polls(0).await;
    let waiting = in_background(c, poll());
    world.polls(1).await;
    world.stop.cancel();
    waiting.await.unwrap().expect(304);
}
