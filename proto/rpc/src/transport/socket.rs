//! The I/O that both sides of a connection share: reading frames, writing them in batches, pulling body chunks on demand, and running the
//! failure detector. One task ([`crate::transport::client`] or [`crate::transport::server`]) polls it, so there are no locks.
//!
//! Many small frames go out in one write, and so in one TLS record. Data is written without copying.

use crate::limits::{LOCAL_DATA_FRAME, Limits, MAX_DATA_FRAME, MAX_HEAD};
use crate::transport::body::{Body, BodyError};
use crate::transport::failure_detector::{self, Activity, Verdict};
use crate::transport::flow_control::progress::Progress;
use crate::transport::frame::{BodyHeader, Decoder, Frame, FrameError, Outbox};
use crate::transport::handshake::Established;
use crate::transport::handshake::hello::Kind;
use crate::transport::multiplex::{End, Multiplexer, Settings, Violation};
use crate::transport::peer_stats::PeerMeter;
use crate::transport::secure::SocketKind;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{AbortHandle, Abortable};
use futures::stream::FuturesUnordered;
use hayloft_common::env::{BoxStream, Env};
use hayloft_common::map::HashMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::Sleep;
use tokio_util::io::poll_read_buf;

/// The size of a write batch. A later small frame waits behind at most one batch.
const BATCH_SMALL: usize = 32 << 10;
const BATCH_BULK: usize = 256 << 10;
/// The read size on a connection for small calls.
const SMALL_READ_BYTES: usize = 16 << 10;
/// The most segments in one vectored write.
const MAX_WRITE_SLICES: usize = 32;
/// The most consecutive reads before their frames are processed.
const MAX_READS: usize = 8;
/// The most rounds of work before a connection's task yields.
pub(crate) const MAX_POLL_ROUNDS: usize = 4;
/// How often a long incoming frame or body is acknowledged. The sender's pings queue behind its data, so it needs this sign that we are alive.
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout for sending the final frame when a connection closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the peer closed the connection")]
    Closed,
    #[error("connection lost: {0}")]
    Io(#[from] io::Error),
    #[error("no data received from the peer for {0:?}")]
    Unresponsive(Duration),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Violation(#[from] Violation),
    #[error("closed by this side")]
    Done,
}

impl CloseReason {
    /// Whether the peer broke the protocol.
    pub(crate) fn is_violation(&self) -> bool {
        matches!(self, Self::Frame(_) | Self::Violation(_))
    }

    /// The last frame to send.
    pub(crate) fn goaway(&self) -> Frame {
        let code = if self.is_violation() { GOAWAY_VIOLATION } else { GOAWAY_DONE };
        Frame::GoAway { code, reason: self.to_string().into() }
    }
}

enum SourceState {
    Idle(Body),
    Pulling(AbortHandle),
}

/// A future for the next chunk of an outgoing body.
struct Pull {
    stream: u32,
    body: Option<Body>,
}

type Pulled = (u32, Option<Body>, Option<Result<Bytes, BodyError>>);

impl Future for Pull {
    type Output = Pulled;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Pulled> {
        let item = match &mut self.body {
            Some(body) => std::task::ready!(body.poll_chunk(cx)),
            None => None,
        };
        let body = self.body.take();
        Poll::Ready((self.stream, body, item))
    }
}

/// An open connection: its byte stream, framing, multiplexer and ping state.
pub(crate) struct FramedSocket {
    pub(crate) env: Env,
    pub(crate) mux: Multiplexer,
    pub(crate) meter: Option<Arc<PeerMeter>>,
    /// Tracks the progress of transfers with the peer. Only bulk connections update it.
    pub(crate) progress: Arc<Progress>,
    limits: Arc<Limits>,
    end: End,
    pub(crate) kind: Kind,
    stream: BoxStream,
    decoder: Decoder,
    outbox: Outbox,
    unflushed: bool,
    /// The pending write has already been deferred once.
    has_deferred: bool,
    sources: HashMap<u32, SourceState>,
    pulls: FuturesUnordered<Abortable<Pull>>,
    /// Outgoing bodies whose source failed, for the connection's task to handle.
    failed: Vec<(u32, BodyError)>,
    last_received: Duration,
    last_ping: Duration,
    /// When the first ping since `last_received` was sent.
    unanswered_since: Option<Duration>,
    /// When the frame or body that is arriving began, or was last acknowledged.
    arriving_since: Option<Duration>,
    /// Number and time of the ping that is not answered yet.
    ping: Option<(u64, Duration)>,
    pings: u64,
    timer: Pin<Box<Sleep>>,
}

impl FramedSocket {
    pub(crate) fn new(
        env: Env,
        Established { stream, socket_kind, negotiated, .. }: Established,
        end: End,
        limits: Arc<Limits>,
        meter: Option<Arc<PeerMeter>>,
    ) -> Self {
        let (data_frame, max_data) = match socket_kind {
            SocketKind::Network => (limits.data_frame.min(negotiated.params.max_data_frame), MAX_DATA_FRAME),
            SocketKind::LocalSocket => (LOCAL_DATA_FRAME, LOCAL_DATA_FRAME),
        };
        let settings = Settings {
            window_in: limits.stream_window,
            window_out: negotiated.params.stream_window,
            budget: limits.body_budget,
            data_frame,
            max_streams: match end {
                End::Client => negotiated.params.max_streams,
                End::Server => limits.max_streams,
            },
        };
        let now = env.now();
        let timer = Box::pin(tokio::time::sleep(limits.ping_interval));
        Self {
            mux: Multiplexer::new(end, settings),
            progress: meter.as_ref().map_or_default(|meter| meter.progress.clone()),
            meter,
            end,
            kind: negotiated.kind,
            stream,
            decoder: Decoder::new(limits.max_head.min(MAX_HEAD), max_data),
            outbox: Outbox::default(),
            unflushed: false,
            has_deferred: false,
            sources: HashMap::default(),
            pulls: FuturesUnordered::new(),
            failed: Vec::new(),
            last_received: now,
            last_ping: now,
            unanswered_since: None,
            arriving_since: None,
            ping: None,
            pings: 0,
            timer,
            limits,
            env,
        }
    }

    /// Sends `body` on `stream`, subject to flow control.
    pub(crate) fn send_body(&mut self, stream: u32, body: Body) {
        self.sources.insert(stream, SourceState::Idle(body));
    }

    /// Drops the outgoing body of a stream that has ended.
    pub(crate) fn drop_body(&mut self, stream: u32) {
        if let Some(SourceState::Pulling(abort)) = self.sources.remove(&stream) {
            abort.abort();
        }
    }

    /// Takes one outgoing body whose source failed, as its stream ID and the error.
    pub(crate) fn take_failed(&mut self) -> Option<(u32, BodyError)> {
        self.failed.pop()
    }

    /// Reads from the socket and appends complete frames to `frames`. `Pending` if no bytes were available.
    pub(crate) fn poll_frames(
        &mut self,
        cx: &mut Context<'_>,
        frames: &mut Vec<Frame>,
    ) -> Poll<Result<(), CloseReason>> {
        let mut has_read = false;
        for _ in 0..MAX_READS {
            let stream = Pin::new(&mut self.stream);
            let read = match self.kind {
                Kind::Small => poll_read_buf(stream, cx, self.decoder.buffer(SMALL_READ_BYTES)),
                Kind::Bulk => poll_read_buf(stream, cx, &mut self.decoder.exact_buffer()),
            };
            match read {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(CloseReason::Closed)),
                Poll::Ready(Ok(_)) => {
                    has_read = true;
                    while let Some(frame) = self.decoder.next_frame()? {
                        frames.push(frame);
                    }
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                Poll::Pending if has_read => break,
                Poll::Pending => return Poll::Pending,
            }
        }
        self.last_received = self.env.now();
        if let Some(meter) = &self.meter {
            meter.record_received(self.last_received);
        }
        self.unanswered_since = None;
        self.record_progress(frames);
        Poll::Ready(Ok(()))
    }

    fn record_progress(&mut self, frames: &[Frame]) {
        let is_ping = |frame: &Frame| matches!(frame, Frame::Ping(_) | Frame::Pong(_));
        let is_mid_frame = self.decoder.is_mid_frame();
        if self.kind == Kind::Bulk && (is_mid_frame || !frames.iter().all(is_ping)) {
            self.progress.touch();
        }
        if !is_mid_frame && !matches!(frames.last(), Some(Frame::Data { .. })) {
            self.arriving_since = None;
        } else if self.last_received
            >= *self.arriving_since.get_or_insert(self.last_received) + ACKNOWLEDGE_INTERVAL
        {
            self.arriving_since = Some(self.last_received);
            self.mux.acknowledge();
        }
    }

    /// Handles a pong, which gives a sample of the round trip.
    pub(crate) fn pong(&mut self, number: u64) {
        if let Some((expected, sent)) = self.ping
            && expected == number
        {
            self.ping = None;
            // Only connections for small calls are sampled, because on a bulk connection pings queue behind block data.
            if let Some(meter) = self.meter.as_ref().filter(|_| self.kind == Kind::Small) {
                meter.record_round_trip(self.env.now().saturating_sub(sent));
            }
        }
    }

    /// Called for each outgoing call. Sends a ping if the connection has been quiet, to detect a failure early, or if the ping interval has
    /// elapsed, to measure the round trip.
    pub(crate) fn probe(&mut self) {
        let now = self.env.now();
        let is_due = now.saturating_sub(self.last_received) > self.limits.probe_after
            || now.saturating_sub(self.last_ping) >= self.limits.ping_interval;
        if self.ping.is_none() && is_due {
            self.send_ping(now);
        }
    }

    fn send_ping(&mut self, now: Duration) {
        self.pings += 1;
        self.mux.ping(self.pings);
        self.last_ping = now;
        self.unanswered_since.get_or_insert(now);
        if self.ping.is_none() {
            self.ping = Some((self.pings, now));
            if let Some(meter) = &self.meter {
                meter.record_ping_sent(now);
            }
        }
    }

    /// Runs the failure detector: sends pings when due, and fails if the peer is unresponsive.
    pub(crate) fn poll_timer(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = self.env.now();
            let silence = now.saturating_sub(self.last_received);
            let activity = match self.kind {
                Kind::Small => Activity::Small,
                Kind::Bulk if self.mux.streams() > 0 => Activity::Bulk,
                Kind::Bulk => Activity::IdleBulk,
            };
            let unanswered = self.unanswered_since.map(|since| now.saturating_sub(since));
            match failure_detector::check(&self.limits, self.end, activity, silence, unanswered) {
                Verdict::Dead => return Err(CloseReason::Unresponsive(silence)),
                Verdict::Ping => self.send_ping(now),
                // A new connection measures its round trip without waiting for a call.
                Verdict::Alive if self.pings == 0 && self.meter.is_some() => self.send_ping(now),
                Verdict::Alive => {}
            }
            // Run three times per ping interval, so that pings and failure detection are late by at most a third of it.
            let step = (self.limits.ping_interval / 3).max(Duration::from_millis(1));
            self.timer.as_mut().reset(tokio::time::Instant::now() + step);
        }
        Ok(())
    }

    /// Pulls the next chunks of outgoing bodies. Returns whether there was progress.
    pub(crate) fn poll_bodies(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progressed = false;
        loop {
            while let Some(stream) = self.mux.next_needing_data() {
                match self.sources.remove(&stream) {
                    Some(SourceState::Idle(body)) => {
                        let (abort, registration) = AbortHandle::new_pair();
                        self.pulls.push(Abortable::new(Pull { stream, body: Some(body) }, registration));
                        self.sources.insert(stream, SourceState::Pulling(abort));
                    }
                    // A pull is in progress, and its chunk satisfies this request too.
                    Some(pulling) => {
                        self.sources.insert(stream, pulling);
                    }
                    None => {}
                }
            }
            let Poll::Ready(Some(pulled)) = self.pulls.poll_next_unpin(cx) else { return progressed };
            let Ok((stream, body, item)) = pulled else { continue };
            if self.sources.remove(&stream).is_none() {
                continue;
            }
            progressed = true;
            match item {
                Some(Ok(bytes)) => {
                    let body = body.filter(|body| !body.is_drained());
                    self.mux.push_data(stream, bytes, body.is_none());
                    if let Some(body) = body {
                        self.sources.insert(stream, SourceState::Idle(body));
                    }
                }
                None => self.mux.push_data(stream, Bytes::new(), true),
                Some(Err(error)) => self.failed.push((stream, error)),
            }
        }
    }

    /// Whether to yield to other ready tasks before writing, to coalesce small frames. tokio runs a task right after the one that woke it, so
    /// each frame would otherwise cost a write, a packet and a wake-up of the peer. A single call in flight is never deferred.
    pub(crate) fn defers_write(&mut self) -> bool {
        self.has_deferred = !self.has_deferred
            && self.kind == Kind::Small
            && self.mux.streams() > 1
            && (1..BATCH_SMALL).contains(&self.mux.queued_bytes());
        self.has_deferred
    }

    /// Writes the queued frames. Returns whether there was progress.
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        let batch = match self.kind {
            Kind::Small => BATCH_SMALL,
            Kind::Bulk => BATCH_BULK,
        };
        let mut progressed = false;
        loop {
            while self.outbox.len() < batch
                && let Some(frame) = self.mux.pop()
            {
                self.outbox.push(frame);
            }
            if self.outbox.is_empty() {
                break;
            }
            let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
            let count = self.outbox.slices(&mut slices);
            match Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count]) {
                Poll::Ready(Ok(0)) => return Err(CloseReason::Closed),
                Poll::Ready(Ok(written)) => {
                    self.outbox.advance(written);
                    self.unflushed = true;
                    progressed = true;
                }
                Poll::Ready(Err(error)) => return Err(error.into()),
                Poll::Pending => return Ok(progressed),
            }
        }
        if self.unflushed {
            self.unflushed = Pin::new(&mut self.stream).poll_flush(cx)?.is_pending();
        }
        Ok(progressed)
    }

    /// Whether nothing waits to be written.
    pub(crate) fn is_flushed(&self) -> bool {
        self.outbox.is_empty() && !self.unflushed && self.mux.queued_bytes() == 0
    }

    /// Sends `goaway` on a best-effort basis, and closes the connection.
    pub(crate) async fn close(&mut self, goaway: Frame) {
        self.outbox.push(goaway);
        let flush = async {
            while !self.outbox.is_empty() {
                let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
                let count = self.outbox.slices(&mut slices);
                let written = self.stream.write_vectored(&slices[..count]).await?;
                if written == 0 {
                    break;
                }
                self.outbox.advance(written);
            }
            self.stream.shutdown().await
        };
        // The peer may be gone, so errors are ignored.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, flush).await;
    }
}

/// Codes of a GoAway frame.
pub(crate) const GOAWAY_DONE: u8 = 0;
pub(crate) const GOAWAY_VIOLATION: u8 = 1;
pub(crate) const GOAWAY_STOPPING: u8 = 2;

/// The header that announces `body`. `None` if it is empty.
pub(crate) fn body_header(body: &Body) -> Option<BodyHeader> {
    if body.is_empty() { None } else { Some(BodyHeader(body.len())) }
}
