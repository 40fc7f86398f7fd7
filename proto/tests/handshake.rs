//! The handshake: which peers are accepted, which errors both sides get, and its timeouts.

use crate::support::{ECHO, Node, member, memory_env, memory_pair, quick_limits, secret, tls_pair};
use bytes::Bytes;
use hayloft_common::env::Env;
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_proto::error::{Refusal, RpcError};
use hayloft_proto::limits::Limits;
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::{Member, Role};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn short_timeouts() -> Limits {
    Limits {
        hello_timeout: Duration::from_millis(500),
        connect_timeout: Duration::from_secs(2),
        ..quick_limits()
    }
}

/// Makes one call from a node with the identity `calling` to one with the identity `called`.
async fn connect_as(calling: Member, called: Member) -> Result<(), RpcError> {
    let a = Node::tls(calling, quick_limits()).await;
    let b = Node::tls(called, quick_limits()).await;
    a.knows(&b);
    let answer = a.call(&b, ECHO, b"hi", Body::empty()).await;
    assert_eq!(answer.is_ok(), b.server.connections() > 0);
    answer.map(|_| ())
}

#[tokio::test]
async fn members_of_one_cluster_connect() {
    connect_as(member(1), member(1)).await.unwrap();
    connect_as(Member::new(secret(1), Role::Gateway), member(1)).await.unwrap();
}

#[tokio::test]
async fn a_wrong_secret_cluster_or_protocol_is_refused_with_its_reason() {
    let refused = |reason| Err(RpcError::Refused(reason));
    assert_eq!(connect_as(member(1), member(2)).await, refused(Refusal::WrongSecret));
    let other_cluster = Member { cluster: ClusterId([9; 16]), ..member(1) };
    assert_eq!(connect_as(other_cluster.clone(), member(1)).await, refused(Refusal::WrongCluster));
    assert_eq!(connect_as(member(1), other_cluster).await, refused(Refusal::WrongCluster));
    let newer = Member { protocol: (7, 8), ..member(1) };
    assert_eq!(connect_as(newer.clone(), member(1)).await, refused(Refusal::WrongProtocol));
    assert_eq!(connect_as(member(1), newer).await, refused(Refusal::WrongProtocol));
}

#[tokio::test]
async fn the_previous_release_is_admitted_and_older_ones_are_told_to_install_it() {
    let speaking = |newest| Member { protocol: (1, newest), ..member(1) };
    connect_as(speaking(3), member(1)).await.unwrap();
    connect_as(member(1), speaking(3)).await.unwrap();
    for old in [speaking(1), speaking(2)] {
        for result in [connect_as(old.clone(), member(1)).await, connect_as(member(1), old).await] {
            let text = result.unwrap_err().to_string();
            assert!(text.contains("Upgrade an older member to 0.5 first"), "{text}");
        }
    }
}

#[tokio::test]
async fn a_node_id_mismatch_reports_both_ids() {
    let (a, b) = tls_pair(quick_limits()).await;
    let expected = NodeId([5; 32]);
    a.pool.set_addresses(expected, vec![b.server.local_addr().to_owned()]);
    let options = crate::support::options(hayloft_proto::message::Class::Small);
    let error = a.pool.call(expected, options, ECHO, Bytes::new(), Body::empty()).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains(&expected.to_string()) && text.contains(&b.id.to_string()), "{text}");
}

#[tokio::test]
async fn dialling_an_unknown_address_returns_its_node_id() {
    let (a, b) = tls_pair(quick_limits()).await;
    assert_eq!(a.pool.dial_unknown(b.server.local_addr()).await, Ok(b.id));
    assert_eq!(b.pool.dial_unknown(b.server.local_addr()).await, Ok(b.id));
    assert!(a.pool.dial_unknown("127.0.0.1:1").await.is_err());
    let non_member = Node::tls(member(2), quick_limits()).await;
    let refused = a.pool.dial_unknown(non_member.server.local_addr()).await;
    assert_eq!(refused, Err(RpcError::Refused(Refusal::WrongSecret)));
}

#[tokio::test]
async fn a_peer_that_speaks_no_tls_is_an_error_not_a_hang() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let env = Env::real();
    env.spawn("garbage", async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"220 mail.example.org ESMTP\r\n").await;
            let _ = stream.read(&mut [0; 10]).await;
        }
    });
    let a = Node::tls(member(1), quick_limits()).await;
    assert!(matches!(a.pool.dial_unknown(&addr).await, Err(RpcError::Unreachable { sent: false, .. })));
}

#[tokio::test]
async fn both_sides_time_out_on_an_unresponsive_peer() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let a = Node::tls(member(1), short_timeouts()).await;
    let error = a.pool.dial_unknown(&addr).await.unwrap_err();
    assert!(error.to_string().contains("timed out after"), "{error}");
    // The server side: one client sends nothing, and another only a partial TLS header.
    for bytes in [&b""[..], &b"\x16\x03\x01"[..]] {
        let mut stream = tokio::net::TcpStream::connect(a.server.local_addr()).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let mut received = Vec::new();
        let closed = stream.read_to_end(&mut received);
        tokio::time::timeout(Duration::from_secs(20), closed).await.expect("peer closes").unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn garbage_after_tls_is_refused_as_wrong_magic() {
    let env = memory_env();
    let _node = Node::in_memory(&env, 1, "a", quick_limits()).await;
    let mut stream = env.net.dial("a").await.unwrap();
    stream.write_all(&[2; 32]).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut received = Vec::new();
    // The node briefly waits for the client to close too, so that a TCP reset cannot discard the refusal.
    stream.read_to_end(&mut received).await.unwrap();
    assert_eq!(received[received.len() - 4..], [b'H', b'V', Refusal::WrongMagic.number(), 0]);
}

#[tokio::test]
async fn an_unfinished_handshake_times_out() {
    let env = memory_env();
    let node = Node::in_memory(&env, 1, "a", short_timeouts()).await;
    let mut stream = env.net.dial("a").await.unwrap();
    stream.write_all(&[2; 32]).await.unwrap();
    let mut received = Vec::new();
    let dribble = async {
        for byte in b"HAYLOFT\n\0\x46".iter().chain(std::iter::repeat_n(&0, 1000)) {
            if stream.write_all(&[*byte]).await.is_err() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
        let _ = stream.read_to_end(&mut received).await;
    };
    tokio::time::timeout(Duration::from_secs(20), dribble).await.expect("cut off");
    assert_eq!(node.server.connections(), 0);
}

#[tokio::test]
async fn a_stopped_node_closes_connections_and_rejects_calls() {
    let (a, b) = memory_pair(quick_limits()).await;
    a.call(&b, ECHO, b"1", Body::empty()).await.unwrap();
    b.server.stop(Duration::from_secs(5)).await;
    assert_eq!(b.server.connections(), 0);
    assert!(a.call(&b, ECHO, b"2", Body::empty()).await.is_err());
}
