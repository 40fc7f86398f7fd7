//! Calls over live connections: answers, bodies, cancellation, deadlines, broken peers, limits.

use crate::support::*;
use bytes::Bytes;
use futures::future::join_all;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::limits::Limits;
use hayloft_proto::message::Class;
use hayloft_proto::transport::body::{Body, BodyError};
use hayloft_proto::transport::flow_control::{MIN_LIMIT, RateLimits};
use hayloft_proto::transport::frame::TraceContext;
use std::time::Duration;

/// Small windows and frames on in-memory streams, defaults on TLS: every test runs on both.
fn tiny() -> Limits {
    Limits { stream_window: 1000, body_budget: 5000, data_frame: 300, ..quick_limits() }
}

async fn pairs() -> [(Node, Node); 2] {
    [tls_pair(quick_limits()).await, memory_pair(tiny()).await]
}

fn noise(length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(b"noise").finalize_xof().fill(&mut bytes);
    bytes.into()
}

#[tokio::test]
async fn replies_and_errors_arrive_unchanged() {
    for (a, b) in pairs().await {
        let (head, body) = a.call(&b, ECHO, b"hello", Body::empty()).await.unwrap();
        assert_eq!((&head[..], body.len()), (&b"hello"[..], Some(0)));
        let error = a.call(&b, REFUSE, b"", Body::empty()).await.unwrap_err();
        assert_eq!(error, RpcError::remote(RemoteCode::NoSpace, "disk full"));
        let big = noise(3 << 20);
        assert_eq!(a.call(&b, ECHO, &big, Body::empty()).await.unwrap().0, big);
        let refused = a.call(&b, ECHO, &vec![0; 17 << 20], Body::empty()).await;
        assert!(matches!(refused, Err(RpcError::Remote { code: RemoteCode::BadRequest, .. })));
        for method in [HUGE_HEAD, PANIC] {
            let refused = a.call(&b, method, b"", Body::empty()).await;
            assert!(matches!(refused, Err(RpcError::Remote { code: RemoteCode::Internal, .. })));
        }
        assert_eq!(a.call(&b, ECHO, b"still up", Body::empty()).await.unwrap().0, "still up");
    }
}

/// A gateway warms up a connection with padding. The handler would refuse the number.
#[tokio::test]
async fn padding_is_read_to_its_end_and_reaches_no_handler() {
    for (a, b) in pairs().await {
        let (head, body) = a.call(&b, u16::MAX, b"", noise(100_000).into()).await.unwrap();
        assert!(head.is_empty() && body.is_empty());
    }
}

#[tokio::test]
async fn concurrent_calls_get_their_own_replies() {
    for (a, b) in pairs().await {
        let calls = (0..3000u32).map(|i| {
            let (a, b) = (&a, &b);
            async move {
                let head = i.to_be_bytes();
                assert_eq!(a.call(b, ECHO, &head, Body::empty()).await.unwrap().0, head[..]);
            }
        });
        join_all(calls).await;
        let stats = a.pool.peer_stats(b.id);
        assert!(stats.connected && stats.p95.is_some() && stats.last_received.is_some());
    }
}

#[tokio::test]
async fn a_body_of_64_mib_round_trips() {
    let (a, b) = tls_pair(quick_limits()).await;
    let sent = noise(64 << 20);
    let options = options(Class::Bulk);
    let (head, _) = a.pool.call(b.id, options, DIGEST, Bytes::new(), sent.clone().into()).await.unwrap();
    assert_eq!(head, digest(&sent));
    let (_, body) = a.pool.call(b.id, options, ECHO, Bytes::new(), sent.clone().into()).await.unwrap();
    assert_eq!(body.len(), Some(64 << 20));
    assert!(body.collect(64 << 20).await.unwrap() == sent);
}

#[tokio::test]
async fn bodies_of_unknown_length_and_many_chunks_arrive_whole() {
    for (a, b) in pairs().await {
        let sent = noise(200_000);
        let chunks: Vec<_> = sent.chunks(777).map(|c| Ok(Bytes::copy_from_slice(c))).collect();
        let body = Body::from_stream(None, futures::stream::iter(chunks));
        let (_, body) = a.call(&b, ECHO, b"", body).await.unwrap();
        assert_eq!(body.len(), None);
        assert!(body.collect(1 << 20).await.unwrap() == sent);
    }
}

#[tokio::test]
async fn small_calls_proceed_while_bulk_bodies_are_stalled() {
    for (a, b) in pairs().await {
        // Eight endless bodies that are never read, so each stalls when its flow control window is full.
        let mut bodies = Vec::new();
        for _ in 0..8 {
            let call = a.pool.call(b.id, options(Class::Bulk), ENDLESS, Bytes::new(), Body::empty());
            bodies.push(call.await.unwrap().1);
        }
        for i in 0..100u8 {
            assert_eq!(a.call(&b, ECHO, &[i], Body::empty()).await.unwrap().0, [i][..]);
        }
        // The same connection still serves other calls.
        let length = Bytes::from(50_000u64.to_be_bytes().to_vec());
        let call = a.pool.call(b.id, options(Class::Bulk), PRODUCE, length, Body::empty());
        assert_eq!(call.await.unwrap().1.collect(50_000).await.unwrap().len(), 50_000);
        for body in &mut bodies {
            assert!(body.next().await.unwrap().is_ok());
        }
    }
}

#[tokio::test]
async fn a_dropped_call_cancels_its_handler() {
    for (a, b) in pairs().await {
        {
            let call = a.call(&b, HANG, b"", Body::empty());
            tokio::select! { biased;
                _ = call => panic!("it hangs"),
                started = b.handler.started.acquire() => started.unwrap().forget(),
            }
        }
        b.handler.dropped.acquire().await.unwrap().forget();
    }
}

#[tokio::test]
async fn a_deadline_fails_the_call_and_cancels_its_handler() {
    for (a, b) in pairs().await {
        // Connect first, because a handshake on a busy machine can outlast the deadline.
        a.call(&b, ECHO, b"", Body::empty()).await.unwrap();
        let mut options = options(Class::Small);
        options.deadline = Duration::from_millis(200);
        let answer = a.pool.call(b.id, options, HANG, Bytes::new(), Body::empty()).await;
        assert_eq!(answer.unwrap_err(), RpcError::Timeout);
        b.handler.dropped.acquire().await.unwrap().forget();
    }
}

#[tokio::test]
async fn a_dropped_body_stops_its_writer() {
    for (a, b) in pairs().await {
        let (_, mut body) = a.call(&b, ENDLESS, b"", Body::empty()).await.unwrap();
        body.next().await.unwrap().unwrap();
        drop(body);
        // The graceful shutdown can finish only if the body's stream was released.
        b.server.stop(Duration::from_secs(20)).await;
        assert_eq!(b.server.connections(), 0);
    }
}

#[tokio::test]
async fn a_truncated_request_or_reply_body_fails_its_reader() {
    for (a, b) in pairs().await {
        let (_, body) = a.call(&b, BREAK_OFF, b"", Body::empty()).await.unwrap();
        assert!(matches!(body.collect(1 << 20).await, Err(BodyError::Failed(_))));
        let (tx, body) = Body::channel(None);
        tx.send(Bytes::from_static(b"abc")).await.unwrap();
        drop(tx);
        let error = a.call(&b, DIGEST, b"", body).await.unwrap_err();
        assert!(matches!(error, RpcError::Remote { code: RemoteCode::BodyFailed, .. }), "{error}");
        assert_eq!(a.call(&b, ECHO, b"up", Body::empty()).await.unwrap().0, "up");
    }
}

#[tokio::test]
async fn a_handler_can_reply_without_reading_the_body() {
    for (a, b) in pairs().await {
        let body = Body::from(noise(500_000));
        assert_eq!(a.call(&b, IGNORE_BODY, b"", body).await.unwrap().0, "no thanks");
        assert_eq!(a.call(&b, ECHO, b"up", Body::empty()).await.unwrap().0, "up");
    }
}

#[tokio::test]
async fn a_disconnect_during_a_call_fails_it_immediately() {
    for (a, b) in pairs().await {
        let (_, mut body) = a.call(&b, ENDLESS, b"", Body::empty()).await.unwrap();
        body.next().await.unwrap().unwrap();
        let hanging = a.call(&b, HANG, b"", Body::empty());
        let cut = async {
            b.handler.started.acquire().await.unwrap().forget();
            b.server.stop(Duration::ZERO).await;
        };
        let (answer, ()) = tokio::join!(hanging, cut);
        assert!(matches!(answer, Err(RpcError::Unreachable { sent: true, .. })));
        let error = loop {
            match body.next().await.unwrap() {
                Ok(_) => {}
                Err(error) => break error,
            }
        };
        assert!(matches!(error, BodyError::Disconnected(_)), "{error}");
        b.handler.dropped.acquire().await.unwrap().forget();
    }
}

#[tokio::test]
async fn the_pool_reconnects_to_a_restarted_peer() {
    let a = Node::tls(member(1), quick_limits()).await;
    let identity = hayloft_proto::roster::identity::Identity::generate().unwrap();
    let b = Node::tls_as(&identity, member(1), quick_limits()).await;
    a.knows(&b);
    a.call(&b, ECHO, b"1", Body::empty()).await.unwrap();
    b.server.stop(Duration::ZERO).await;
    // Once it is known to be down, calls fail at once.
    while !matches!(
        a.call(&b, ECHO, b"2", Body::empty()).await,
        Err(RpcError::Unreachable { sent: false, .. })
    ) {}
    assert!(!a.pool.peer_stats(b.id).connected);
    let again = Node::tls_as(&identity, member(1), quick_limits()).await;
    a.knows(&again);
    while a.call(&again, ECHO, b"3", Body::empty()).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(a.pool.peer_stats(again.id).connected);
}

#[tokio::test]
async fn graceful_shutdown_finishes_running_calls_and_rejects_new_ones() {
    for (a, b) in pairs().await {
        let (tx, body) = Body::channel(None);
        let running = a.call(&b, DIGEST, b"", body);
        let meanwhile = async {
            tx.send(Bytes::from_static(b"abc")).await.unwrap();
            a.call(&b, ECHO, b"", Body::empty()).await.unwrap();
            let stop = b.server.stop(Duration::from_secs(20));
            let others = async {
                // Call until the shutdown takes effect and new calls fail.
                while a.call(&b, ECHO, b"", Body::empty()).await.is_ok() {}
                tx.finish().await.unwrap();
            };
            tokio::join!(stop, others);
        };
        let (answer, ()) = tokio::join!(running, meanwhile);
        assert_eq!(answer.unwrap().0, digest(b"abc"));
    }
}

#[tokio::test]
async fn calls_over_the_concurrency_limit_fail_as_overloaded() {
    let limits = Limits { max_calls_per_peer: 2, ..quick_limits() };
    for (a, b) in [tls_pair(limits.clone()).await, memory_pair(limits).await] {
        let two = join_all((0..2).map(|_| a.call(&b, HANG, b"", Body::empty())));
        let third = async {
            b.handler.started.acquire_many(2).await.unwrap().forget();
            a.call(&b, ECHO, b"", Body::empty()).await
        };
        tokio::select! { biased;
            _ = two => panic!("they hang"),
            answer = third => assert!(matches!(answer, Err(RpcError::Overloaded { .. }))),
        }
        // Dropping the two calls cancelled them, which frees their permits.
        b.handler.dropped.acquire_many(2).await.unwrap().forget();
        while a.call(&b, ECHO, b"", Body::empty()).await.is_err() {
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn calls_over_the_stream_limit_are_queued() {
    let limits = Limits { max_streams: 2, ..quick_limits() };
    let (a, b) = memory_pair(limits).await;
    let calls = (0..50u8).map(|i| {
        let (a, b) = (&a, &b);
        async move { assert_eq!(a.call(b, ECHO, &[i], Body::empty()).await.unwrap().0, [i][..]) }
    });
    join_all(calls).await;
}

#[tokio::test]
async fn a_call_to_oneself_needs_no_connection() {
    let (a, _) = memory_pair(quick_limits()).await;
    a.pool.set_local(a.handler.clone());
    let (head, body) = a.call(&a, ECHO, b"me", Body::from(noise(1000))).await.unwrap();
    assert_eq!((&head[..], body.collect(1000).await.unwrap()), (&b"me"[..], noise(1000)));
    assert_eq!(a.server.connections(), 0);
}

#[tokio::test]
async fn an_unknown_peer_is_unreachable_at_once() {
    let (a, b) = memory_pair(quick_limits()).await;
    a.pool.remove(b.id);
    let answer = a.call(&b, ECHO, b"", Body::empty()).await;
    assert!(matches!(answer, Err(RpcError::Unreachable { sent: false, .. })));
    assert_eq!(a.pool.peers(), []);
}

#[tokio::test]
async fn the_trace_context_is_propagated() {
    let (a, b) = memory_pair(quick_limits()).await;
    let trace = Some(TraceContext { trace_id: [3; 16], span_id: [4; 8], flags: 1 });
    let options = hayloft_proto::transport::pool::CallOptions { trace, ..options(Class::Small) };
    let (seen, _) = a.pool.call(b.id, options, TRACE, Bytes::new(), Body::empty()).await.unwrap();
    assert_eq!(seen, format!("{trace:?}"));
}

#[tokio::test]
async fn an_unresponsive_peer_is_detected_and_disconnected() {
    let env = memory_env();
    let limits = Limits {
        ping_interval: Duration::from_millis(100),
        probe_after: Duration::from_millis(10),
        dead_after: Duration::from_secs(3),
        ..quick_limits()
    };
    let start = |n: u8, addr| Node::in_memory(&env, n, addr, limits.clone());
    let (a, b) = (start(1, "a").await, start(2, "b").await);
    // A proxy between the nodes that can stop forwarding without closing its connections.
    let (dead_tx, dead) = tokio::sync::watch::channel(false);
    let proxy = env.net.listen("line").await.unwrap();
    let relay_net = env.net.clone();
    env.spawn("line", async move {
        while let Ok(accepted) = proxy.accept().await {
            let mut near = accepted.stream;
            let mut dead = dead.clone();
            let Ok(mut far) = relay_net.dial("b").await else { return };
            tokio::select! { biased;
                () = async { drop(dead.wait_for(|dead| *dead).await) } => {}
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => continue,
            }
            // Keep both connections open, but forward nothing.
            std::future::pending::<()>().await;
        }
    });
    a.pool.set_addresses(b.id, vec!["line".into()]);
    a.call(&b, ECHO, b"1", Body::empty()).await.unwrap();
    until(|| a.pool.peer_stats(b.id).srtt.is_some()).await;
    dead_tx.send(true).unwrap();
    let hanging = a.call(&b, ECHO, b"2", Body::empty());
    let observe = async {
        loop {
            let stats = a.pool.peer_stats(b.id);
            if stats.silent_since.is_some() || !stats.connected {
                return stats;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let (answer, during) = tokio::join!(hanging, observe);
    assert!(during.connected && during.silent_since.is_some(), "silence is reported before the disconnect");
    assert!(matches!(answer, Err(RpcError::Unreachable { sent: true, .. })), "{:?}", answer.err());
    assert!(!a.pool.peer_stats(b.id).connected);
}

#[tokio::test]
async fn an_idle_connection_on_demand_is_closed_and_the_next_call_dials_again() {
    let mut limits = quick_limits();
    limits.sparse.idle = Duration::from_millis(50);
    let (a, b) = memory_pair(limits).await;
    a.pool.set_on_demand(true);
    for _ in 0..2 {
        assert!(a.pool.is_undialled(b.id) && a.pool.peer_stats(b.id).connected);
        assert_eq!(a.call(&b, ECHO, b"hello", Body::empty()).await.unwrap().0, "hello");
        assert!(a.pool.peer_stats(b.id).last_answer.is_some());
        tokio::time::timeout(Duration::from_secs(30), until(|| a.pool.is_undialled(b.id))).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn progress_extends_a_transfer_deadline_but_a_hung_handler_times_out() {
    let (a, b) = memory_pair(quick_limits()).await;
    a.pool.flow().set_limits(RateLimits { upload: Some(MIN_LIMIT), download: None });
    let (block, began) = (noise(256 << 10), tokio::time::Instant::now());
    let deadline = options(Class::Bulk).deadline;
    let send =
        |method, body: Bytes| a.pool.call(b.id, options(Class::Bulk), method, Bytes::new(), body.into());
    let hung = async {
        assert_eq!(send(HANG, noise(1000)).await.err(), Some(RpcError::Timeout));
        assert!(began.elapsed() < 2 * deadline, "the other transfers kept it alive");
    };
    let (answers, ()) = tokio::join!(join_all((0..12).map(|_| send(DIGEST, block.clone()))), hung);
    assert!(answers.into_iter().all(|answer| answer.unwrap().0 == digest(&block)));
    assert!(began.elapsed() > 3 * deadline, "{:?}", began.elapsed());
}
