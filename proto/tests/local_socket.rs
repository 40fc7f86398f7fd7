//! Peers on one machine: the socket that is not encrypted, and who gets no connection by it.

#![cfg(target_os = "linux")]

use crate::support::{DIGEST, ECHO, Node, digest, member, quick_limits};
use hayloft_common::env::{BoxStream, Env};
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::Member;
use hayloft_proto::transport::secure::local_socket_name;
use hayloft_proto::transport::secure::tls::TlsSecure;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Nothing listens there.
const NOWHERE: &str = "127.0.0.1:1";

/// A node that listens under its name on this machine too.
async fn with_socket(member: Member) -> Node {
    let identity = Identity::generate().unwrap();
    let env = Env::real();
    let local = env.net.listen_local(&local_socket_name(identity.id())).unwrap();
    assert!(local.is_some());
    let secure = Arc::new(TlsSecure::new(&identity).unwrap());
    Node::start_with(env, secure, "127.0.0.1:0", member, quick_limits(), local).await
}

#[tokio::test]
async fn a_peer_on_this_machine_is_called_without_the_network() {
    let (a, b) = (Node::tls(member(1), quick_limits()).await, with_socket(member(1)).await);
    a.pool.set_addresses(b.id, vec![NOWHERE.into()]);
    assert_eq!(a.call(&b, ECHO, b"hi", Body::empty()).await.unwrap().0, "hi");
    let bytes = vec![7; 5_000_000];
    let answer = a.call(&b, DIGEST, b"", bytes.clone().into()).await.unwrap();
    assert_eq!(answer.0, digest(&bytes));
    // On from there nothing changes: a peer that stops says so, and calls fail.
    b.server.stop(std::time::Duration::from_secs(1)).await;
    assert!(a.call(&b, ECHO, b"hi", Body::empty()).await.is_err());
}

#[tokio::test]
async fn the_secret_counts_here_too() {
    let (a, b) = (Node::tls(member(1), quick_limits()).await, with_socket(member(2)).await);
    a.pool.set_addresses(b.id, vec![NOWHERE.into()]);
    let answer = a.call(&b, ECHO, b"hi", Body::empty()).await;
    assert!(answer.is_err(), "{answer:?}");
}

/// Takes the node's name on this machine, and passes what comes there on to its address, as a program would that wants to
/// read along. Returns what it saw.
async fn go_between(node: &Node) -> Arc<Mutex<Vec<u8>>> {
    let env = Env::real();
    let listener = env.net.listen_local(&local_socket_name(node.id)).unwrap().unwrap();
    let (seen, addr) = (Arc::new(Mutex::new(Vec::new())), node.server.local_addr().to_owned());
    let log = seen.clone();
    env.clone().spawn("go-between", async move {
        loop {
            let from = listener.accept().await.unwrap().stream;
            let to = env.net.dial(&addr).await.unwrap();
            env.spawn("go-between", pass(from, to, log.clone()));
        }
    });
    seen
}

async fn pass(from: BoxStream, to: BoxStream, seen: Arc<Mutex<Vec<u8>>>) {
    let (mut calling, mut caller) = tokio::io::split(from);
    let (mut answering, mut answerer) = tokio::io::split(to);
    let back = async move {
        let _ = tokio::io::copy(&mut answering, &mut caller).await;
    };
    let forth = async move {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = calling.read(&mut buffer).await {
            seen.lock().unwrap().extend_from_slice(&buffer[..count]);
            if answerer.write_all(&buffer[..count]).await.is_err() {
                break;
            }
        }
    };
    futures::future::join(back, forth).await;
}

#[tokio::test]
async fn who_stands_between_learns_nothing_and_the_call_goes_by_the_network() {
    let (a, b) = (Node::tls(member(1), quick_limits()).await, Node::tls(member(1), quick_limits()).await);
    let seen = go_between(&b).await;
    a.knows(&b);
    let words = b"nobody else may read this";
    assert_eq!(a.call(&b, ECHO, words, Body::empty()).await.unwrap().0, &words[..]);
    let seen = seen.lock().unwrap();
    assert!(!seen.is_empty(), "it was never asked");
    assert!(!seen.windows(words.len()).any(|window| window == words));
}
