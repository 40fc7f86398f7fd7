//! Connection warm-up: grows the congestion window of a new bulk connection before a client needs it.
//!
//! TCP starts with about ten segments per round trip, and learns the link's bandwidth only from the data that it sends. BBR, which these
//! connections use (`common::env::net`), keeps its estimate while idle. But a connection that has only carried single blocks has a low estimate,
//! and spreads each block over a third of a round trip. So a gateway sends bursts of padding to a distant node, each twice as long as the last,
//! until the throughput stops rising, which means that the link is full.
//!
//! This costs at most 8 MiB per connection, and less on slow links: about 450 kB at 10 Mbit/s and 40 ms. `Limits::padding` bounds the total,
//! because links may fail often and clusters may be large.

use crate::error::RpcError;
use crate::transport::body::Body;
use crate::transport::client::ConnectionHandle;
use crate::transport::frame::Request;
use bytes::Bytes;
use hayloft_common::env::Env;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The reserved RPC method number for padding. The transport discards the body and replies, without calling the handler.
pub(crate) const PADDING: u16 = u16::MAX;
/// Below this round trip no warm-up is needed, because TCP ramps up quickly.
const FAR_ROUND_TRIP: Duration = Duration::from_millis(3);
/// The sizes of the first burst and of the longest, in bytes.
const FIRST_BURST_BYTES: usize = 64 << 10;
const MAX_BURST_BYTES: usize = 4 << 20;
/// The most padding in one call. It fits a body's initial window, so that no burst waits for a window update.
const MAX_CALL_BYTES: usize = 1 << 20;
/// Another burst follows only if the throughput has grown by this factor.
const MIN_SPEED_UP: f64 = 1.3;
/// Warm-up is abandoned if a burst takes longer.
const BURST_TIMEOUT: Duration = Duration::from_secs(5);

/// The progress of a warm-up.
struct Bursts {
    /// The size of the next burst.
    bytes: usize,
    /// The throughput of the last burst, in bytes per second.
    rate: f64,
}

impl Bursts {
    const INITIAL: Self = Self { bytes: FIRST_BURST_BYTES, rate: 0.0 };

    /// Records the duration of a burst. Returns whether a longer one may still raise the throughput.
    fn record_and_grow(&mut self, took: Duration) -> bool {
        let before = self.rate;
        self.rate = self.bytes as f64 / took.as_secs_f64().max(1e-6);
        self.bytes *= 2;
        self.rate > before * MIN_SPEED_UP
    }
}

/// Sends padding until the connection fills the link or `budget` is spent. Errors end it silently, because it is only an optimization.
pub(crate) async fn run(env: Env, connection: ConnectionHandle, budget: Arc<AtomicUsize>) {
    let timed = async |bytes| {
        let began = env.now();
        let sent = tokio::time::timeout(BURST_TIMEOUT, send_burst(&connection, bytes)).await;
        matches!(sent, Ok(Ok(()))).then(|| env.now().saturating_sub(began))
    };
    if timed(0).await.is_none_or(|round_trip| round_trip < FAR_ROUND_TRIP) {
        return;
    }
    let mut bursts = Bursts::INITIAL;
    let try_spend = |bytes| {
        let spend = |left: usize| left.checked_sub(bytes);
        budget.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok()
    };
    while bursts.bytes <= MAX_BURST_BYTES
        && try_spend(bursts.bytes)
        && let Some(took) = timed(bursts.bytes).await
        && bursts.record_and_grow(took)
    {}
}

/// Sends `bytes` of padding and waits until the peer has read them.
async fn send_burst(connection: &ConnectionHandle, bytes: usize) -> Result<(), RpcError> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    let call = |bytes: usize| {
        let chunk = |at: usize| Bytes::from_static(&ZEROS[..(bytes - at).min(ZEROS.len())]);
        let body = Body::from_chunks((0..bytes).step_by(ZEROS.len()).map(chunk));
        let deadline_ms = BURST_TIMEOUT.as_millis() as u32;
        let request = Request { method: PADDING, deadline_ms, trace: None, body: None, head: Bytes::new() };
        connection.call(request, body, false)
    };
    let calls = (0..bytes.max(1)).step_by(MAX_CALL_BYTES).map(|at| call((bytes - at).min(MAX_CALL_BYTES)));
    futures::future::try_join_all(calls).await.map(drop)
}

/// The server side: reads and discards padding.
pub(crate) async fn discard(mut padding: Body) -> Result<(Bytes, Body), RpcError> {
    while let Some(piece) = padding.next().await {
        piece?;
    }
    Ok((Bytes::new(), Body::empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The padding that a warm-up sends over a link of `rate` bytes per second.
    fn sent(rate: f64, round_trip: Duration) -> usize {
        let mut bursts = Bursts::INITIAL;
        let mut total = 0;
        while bursts.bytes <= MAX_BURST_BYTES {
            total += bursts.bytes;
            if !bursts.record_and_grow(round_trip + Duration::from_secs_f64(bursts.bytes as f64 / rate)) {
                break;
            }
        }
        total
    }

    #[test]
    fn warm_up_runs_fully_on_a_fast_link_and_stops_early_on_a_slow_one() {
        assert_eq!(sent(125e6, Duration::from_millis(100)), (8 << 20) - FIRST_BURST_BYTES);
        assert!(sent(1.25e6, Duration::from_millis(40)) < 512 << 10);
    }
}
