//! What a proxy between two members can learn from their traffic, or change in it.

use crate::support::{ECHO, Node, member, quick_limits};
use hayloft_common::env::Env;
use hayloft_proto::transport::body::Body;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

const MARK: &[u8] = b"marked plaintext";

type Recording = Arc<Mutex<Vec<u8>>>;

/// Forwards and records one direction, and flips a bit in the byte at `flip_at`.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    recording: Recording,
    flip_at: Option<usize>,
) {
    let (mut buffer, mut position) = (vec![0; 4096], 0);
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let bytes = &mut buffer[..len];
        recording.lock().extend_from_slice(bytes);
        if let Some(byte) = flip_at.and_then(|at| bytes.get_mut(at.checked_sub(position)?)) {
            *byte ^= 1;
        }
        position += len;
        if to.write_all(bytes).await.is_err() {
            return;
        }
    }
}

/// Starts a proxy to `target`, and returns its address.
async fn proxy(target: String, recording: Recording, flip_at: Option<usize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    Env::real().spawn("proxy", async move {
        while let Ok((client, _)) = listener.accept().await {
            let (from_client, to_client) = client.into_split();
            let (from_server, to_server) = TcpStream::connect(&target).await.unwrap().into_split();
            Env::real().spawn("requests", forward(from_client, to_server, recording.clone(), flip_at));
            Env::real().spawn("replies", forward(from_server, to_client, recording.clone(), None));
        }
    });
    address
}

#[tokio::test]
async fn a_proxy_neither_reads_nor_changes_a_call() {
    let head = MARK.repeat(2000);
    // The flipped bit comes well after the handshake, inside the request.
    for flip_at in [None, Some(12_000)] {
        let a = Node::tls(member(1), quick_limits()).await;
        let b = Node::tls(member(1), quick_limits()).await;
        let recording = Recording::default();
        let address = proxy(b.server.local_addr().to_owned(), recording.clone(), flip_at).await;
        a.pool.set_addresses(b.id, vec![address]);
        let answer = a.call(&b, ECHO, &head, Body::empty()).await;
        assert_eq!(answer.ok().map(|(echo, _)| echo == head), flip_at.is_none().then_some(true));
        let recording = recording.lock();
        assert!(recording.len() > 12_000 && !recording.windows(MARK.len()).any(|window| window == MARK));
    }
}
