//! K2V polls over HTTP: coalescing, termination, and isolation from other requests.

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
