//! Fuzzing entry points, which take arbitrary bytes and must never panic. Shared by `proto/fuzz` and the property tests; not part of the API.

use crate::error::{Refusal, RpcError};
use crate::limits::{MAX_DATA_FRAME, MAX_HEAD};
use crate::transport::frame::{BodyHeader, Decoder, Outbox, Request};
use crate::transport::handshake::hello::{
    Hello, Kind, Member, Role, RpcSecret, Session, Side, decode_verdict,
};
use crate::transport::multiplex::{End, Event, Multiplexer, Settings};
use bytes::Bytes;
use hayloft_common::id::NodeId;

/// Decodes frames, and checks that each survives an encode-decode round trip.
pub fn frames(bytes: &[u8]) {
    let mut decoder = Decoder::new(MAX_HEAD, MAX_DATA_FRAME);
    decoder.buffer(bytes.len()).extend_from_slice(bytes);
    while let Ok(Some(frame)) = decoder.next_frame() {
        let mut outbox = Outbox::default();
        outbox.push(frame.clone());
        let mut again = Decoder::new(MAX_HEAD, MAX_DATA_FRAME);
        again.buffer(0).extend_from_slice(&outbox.take_all());
        assert_eq!(again.next_frame(), Ok(Some(frame)));
    }
    // Response frames can carry encoded errors.
    let _ = RpcError::decode(bytes);
}

/// Feeds frames to a client and a server multiplexer, replying to requests and consuming data.
pub fn conn(bytes: &[u8]) {
    let settings = Settings { window_in: 64, window_out: 64, budget: 256, data_frame: 16, max_streams: 8 };
    for end in [End::Client, End::Server] {
        let mut conn = Multiplexer::new(end, settings);
        if end == End::Client {
            for body in [None, Some(BodyHeader(None))] {
                conn.open(Request { method: 1, deadline_ms: 1, trace: None, body, head: Bytes::new() });
            }
        }
        let mut decoder = Decoder::new(MAX_HEAD, MAX_DATA_FRAME);
        decoder.buffer(bytes.len()).extend_from_slice(bytes);
        while let Ok(Some(frame)) = decoder.next_frame() {
            let Ok(event) = conn.receive(frame) else { break };
            match event {
                Some(Event::Request { stream, request }) => {
                    conn.respond(stream, false, request.body, request.head);
                }
                Some(Event::Data { stream, bytes, end }) => {
                    conn.consumed(stream, bytes.len() as u64);
                    conn.push_data(stream, bytes, end);
                }
                _ => {}
            }
            while conn.pop().is_some() || conn.next_needing_data().is_some() {}
        }
    }
}

/// Decodes and evaluates the handshake's messages: a hello and a verdict.
pub fn hello(bytes: &[u8]) {
    let member = Member::new(RpcSecret::new([1; 32]), Role::Storage);
    let session =
        Session { side: Side::Accepted, local: NodeId([1; 32]), peer: NodeId([2; 32]), binding: [3; 32] };
    let mut with_magic = b"HAYLOFT\n".to_vec();
    with_magic.extend_from_slice(bytes);
    for bytes in [bytes, &with_magic] {
        if let Ok(hello) = Hello::decode(bytes) {
            let verdict = hello.evaluate(&member, &session, Kind::Small);
            assert!(
                matches!(verdict, Err(Refusal::WrongSecret | Refusal::WrongProtocol)),
                "a guessed proof was accepted"
            );
        }
    }
    if let Some(verdict) = bytes.first_chunk() {
        let _ = decode_verdict(*verdict);
    }
}
