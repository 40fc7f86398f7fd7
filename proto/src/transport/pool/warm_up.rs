//! Widens a new bulk connection before anybody waits for it.
//!
//! TCP begins with some ten segments a round trip, and learns what the line carries only from what is sent over it. BBR, which
//! these connections use (`common::env::net`), keeps that over pauses; but a connection that has only carried single blocks
//! spreads each over a third of a round trip, for ever. So a gateway sends a far node trains of padding, each twice as long as
//! the last, until one is hardly quicker for its length: then the line is full.
//!
//! It costs at most 8 MiB for each connection made, and less on thin lines: some 450 kB at 10 Mbit/s over 40 ms. `Limits::padding`
//! bounds what all cost together, since lines may fail often and clusters be large.

use crate::error::RpcError;
use crate::transport::body::Body;
use crate::transport::client::Line;
use crate::transport::frame::Request;
use bytes::Bytes;
use hayloft_common::env::Env;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The call that carries padding. Answered below the handlers, when the body is through; numbers of messages are lower.
pub(crate) const PADDING: u16 = u16::MAX;
/// A peer that answers sooner is near: its connection widens by itself in no time.
const FAR_ROUND_TRIP: Duration = Duration::from_millis(3);
/// The first train and the longest, in bytes.
const FIRST_TRAIN_BYTES: usize = 64 << 10;
const MAX_TRAIN_BYTES: usize = 4 << 20;
/// Most bytes of one call: within the window of a body, so that no train waits for credit.
const MOST_OF_CALL: usize = 1 << 20;
/// A train must be this much faster than the one before, in bytes a second, for another one to follow.
const MIN_SPEED_UP: f64 = 1.3;
/// A line on which a train takes longer has other worries.
const MAX_TRAIN_TIME: Duration = Duration::from_secs(5);

/// How it goes.
struct Trains {
    /// Length of the next one.
    bytes: usize,
    /// Speed of the last one, in bytes a second.
    rate: f64,
}

impl Trains {
    const BEGIN: Self = Self { bytes: FIRST_TRAIN_BYTES, rate: 0.0 };

    /// A train took so long. Whether a longer one may still be faster.
    fn arrived(&mut self, took: Duration) -> bool {
        let before = self.rate;
        self.rate = self.bytes as f64 / took.as_secs_f64().max(1e-6);
        self.bytes *= 2;
        self.rate > before * MIN_SPEED_UP
    }
}

/// Sends padding until the connection is as fast as the line allows, or the `budget` spent. Errors end it: nobody needs it.
pub(crate) async fn widen(env: Env, line: Line, budget: Arc<AtomicUsize>) {
    let timed = async |bytes| {
        let began = env.now();
        let sent = tokio::time::timeout(MAX_TRAIN_TIME, train(&line, bytes)).await;
        matches!(sent, Ok(Ok(()))).then(|| env.now().saturating_sub(began))
    };
    if timed(0).await.is_none_or(|round_trip| round_trip < FAR_ROUND_TRIP) {
        return;
    }
    let mut trains = Trains::BEGIN;
    let afford = |bytes| {
        let spend = |left: usize| left.checked_sub(bytes);
        budget.fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok()
    };
    while trains.bytes <= MAX_TRAIN_BYTES
        && afford(trains.bytes)
        && let Some(took) = timed(trains.bytes).await
        && trains.arrived(took)
    {}
}

/// Sends so many bytes of padding and waits until the peer has read them.
async fn train(line: &Line, bytes: usize) -> Result<(), RpcError> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    let call = |bytes: usize| {
        let chunk = |at: usize| Bytes::from_static(&ZEROS[..(bytes - at).min(ZEROS.len())]);
        let body = Body::from_chunks((0..bytes).step_by(ZEROS.len()).map(chunk));
        let deadline_ms = MAX_TRAIN_TIME.as_millis() as u32;
        let request = Request { method: PADDING, deadline_ms, trace: None, body: None, head: Bytes::new() };
        line.call(request, body, false)
    };
    let calls = (0..bytes.max(1)).step_by(MOST_OF_CALL).map(|at| call((bytes - at).min(MOST_OF_CALL)));
    futures::future::try_join_all(calls).await.map(drop)
}

/// What the peer does with it.
pub(crate) async fn swallow(mut padding: Body) -> Result<(Bytes, Body), RpcError> {
    while let Some(piece) = padding.next().await {
        piece?;
    }
    Ok((Bytes::new(), Body::empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes sent over a line of so many bytes a second until it is found full.
    fn sent(rate: f64, round_trip: Duration) -> usize {
        let mut trains = Trains::BEGIN;
        let mut total = 0;
        while trains.bytes <= MAX_TRAIN_BYTES {
            total += trains.bytes;
            if !trains.arrived(round_trip + Duration::from_secs_f64(trains.bytes as f64 / rate)) {
                break;
            }
        }
        total
    }

    #[test]
    fn a_wide_line_is_opened_and_a_thin_one_spared() {
        assert_eq!(sent(125e6, Duration::from_millis(100)), (8 << 20) - FIRST_TRAIN_BYTES);
        assert!(sent(1.25e6, Duration::from_millis(40)) < 512 << 10);
    }
}
