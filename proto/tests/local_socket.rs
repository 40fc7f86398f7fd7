//! The unencrypted local socket between processes on one machine, and its authentication.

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

/// An address without a listener.
const NOWHERE: &str = "127.0.0.1:1";

/// A node that also listens on its local socket.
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
    // As over TCP, calls fail once the peer has shut down.
    b.server.stop(std::time::Duration::from_secs(1)).await;
    assert!(a.call(&b, ECHO, b"hi", Body::empty()).await.is_err());
}

#[tokio::test]
async fn the_local_socket_requires_the_cluster_secret() {
    let (a, b) = (Node::tls(member(1), quick_limits()).await, with_socket(member(2)).await);
    a.pool.set_addresses(b.id, vec![NOWHERE.into()]);
    let answer = a.call(&b, ECHO, b"hi", Body::empty()).await;
    assert!(answer.is_err(), "{answer:?}");
}

/// Starts an eavesdropping proxy that binds the node's local socket name and forwards to its TCP address. Returns the captured bytes.
async fn start_proxy(node: &Node) -> Arc<Mutex<Vec<u8>>> {
    let env = Env::real();
    let listener = env.net.listen_local(&local_socket_name(node.id)).unwrap().unwrap();
    let (seen, addr) = (Arc::new(Mutex::new(Vec::new())), node.server.local_addr().to_owned());
    let log = seen.clone();
    env.clone().spawn("go-between", async move {
        loop {
            let from = listener.accept().await.unwrap().stream;
            let to = env.net.dial(&addr).await.unwrap();
            env.spawn("go-between", forward(from, to, log.clone()));
        }
    });
    seen
}

async fn forward(from: BoxStream, to: BoxStream, seen: Arc<Mutex<Vec<u8>>>) {
    let (mut client_read, mut client_write) = tokio::io::split(from);
    let (mut server_read, mut server_write) = tokio::io::split(to);
    let back = async move {
        let _ = tokio::io::copy(&mut server_read, &mut client_write).await;
    };
    let forth = async move {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = client_read.read(&mut buffer).await {
            seen.lock().unwrap().extend_from_slice(&buffer[..count]);
            if server_write.write_all(&buffer[..count]).await.is_err() {
                break;
            }
        }
    };
    futures::future::join(back, forth).await;
}

#[tokio::test]
async fn a_proxy_on_the_local_socket_sees_no_plaintext_and_the_call_falls_back_to_tcp() {
    let (a, b) = (Node::tls(member(1), quick_limits()).await, Node::tls(member(1), quick_limits()).await);
    let seen = start_proxy(&b).await;
    a.knows(&b);
    let plaintext = b"nobody else may read this";
    assert_eq!(a.call(&b, ECHO, plaintext, Body::empty()).await.unwrap().0, &plaintext[..]);
    let seen = seen.lock().unwrap();
    assert!(!seen.is_empty(), "no traffic was recorded");
    assert!(!seen.windows(plaintext.len()).any(|window| window == plaintext));
}
