//! What both ends of a live connection share: reading frames from the stream, writing them in batches,
//! pulling bodies as they are wanted, and noticing silence. The driver of each end ([`crate::transport::client`],
//! [`crate::transport::server`]) polls it from one task, so there are no locks.
//!
//! Many small frames go out in one write and so in one TLS record; data are written by reference.

use crate::limits::{LOCAL_DATA_FRAME, Limits, MAX_DATA_FRAME, MAX_HEAD};
use crate::transport::body::{Body, BodyError};
use crate::transport::failure_detector::{self, Activity, Verdict};
use crate::transport::flow_control::progress::Progress;
use crate::transport::frame::{Decoder, Follows, Frame, FrameError, Outbox};
use crate::transport::handshake::Greeted;
use crate::transport::handshake::hello::Kind;
use crate::transport::multiplex::{Conn, End, Settings, Violation};
use crate::transport::peer_stats::PeerMeter;
use crate::transport::secure::Way;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{AbortHandle, Abortable};
use futures::stream::FuturesUnordered;
use hayloft_common::env::{BoxStream, Env};
use hayloft_common::map::HashMap;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::Sleep;
use tokio_util::io::poll_read_buf;

/// Bytes encoded ahead of the socket: small frames that come later wait behind at most these.
const BATCH_SMALL: usize = 32 << 10;
const BATCH_BULK: usize = 256 << 10;
/// Room for what is read at a time, where frames are small.
const SMALL_READ_BYTES: usize = 16 << 10;
/// Segments of one write.
const SLICES: usize = 32;
/// Reads in a row before what they brought is handled.
const READS: usize = 8;
/// Rounds of work before a connection's task lets others have the thread.
pub(crate) const TURNS: usize = 4;
/// While a long frame or body arrives, its sender is told so at this interval. Its own pings wait behind those bytes.
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_millis(250);
/// Time for the last words when a connection closes.
const FAREWELL: Duration = Duration::from_secs(1);

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("the peer closed the connection")]
    Closed,
    #[error("connection lost: {0}")]
    Io(#[from] io::Error),
    #[error("no data received from the peer for {0:?}")]
    Silent(Duration),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Violation(#[from] Violation),
    #[error("closed by this side")]
    Done,
}

impl LinkError {
    /// Whether the peer broke the protocol.
    pub(crate) fn is_violation(&self) -> bool {
        matches!(self, Self::Frame(_) | Self::Violation(_))
    }

    /// The last frame to send.
    pub(crate) fn farewell(&self) -> Frame {
        let code = if self.is_violation() { GOAWAY_VIOLATION } else { GOAWAY_DONE };
        Frame::GoAway { code, reason: self.to_string().into() }
    }
}

enum SourceState {
    Idle(Body),
    Pulling(AbortHandle),
}

/// Takes the next chunk of a body that is being sent.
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

/// A live connection; see the module.
pub(crate) struct Link {
    pub(crate) env: Env,
    pub(crate) conn: Conn,
    pub(crate) meter: Option<Arc<PeerMeter>>,
    /// Noted only on a bulk connection.
    pub(crate) progress: Arc<Progress>,
    limits: Arc<Limits>,
    end: End,
    pub(crate) kind: Kind,
    stream: BoxStream,
    decoder: Decoder,
    outbox: Outbox,
    unflushed: bool,
    /// What is to be written has waited for more once.
    has_gathered: bool,
    sources: HashMap<u32, SourceState>,
    pulls: FuturesUnordered<Abortable<Pull>>,
    /// Bodies whose source failed: the driver has to act.
    failed: Vec<(u32, BodyError)>,
    last_heard: Duration,
    last_ping: Duration,
    /// When the first ping since `last_heard` was sent.
    unanswered_since: Option<Duration>,
    /// When the frame or body that is arriving began, or was last acknowledged.
    arriving_since: Option<Duration>,
    /// Number and time of the ping that is not answered yet.
    ping: Option<(u64, Duration)>,
    pings: u64,
    timer: Pin<Box<Sleep>>,
}

impl Link {
    pub(crate) fn new(
        env: Env,
        Greeted { stream, way, agreed, .. }: Greeted,
        end: End,
        limits: Arc<Limits>,
        meter: Option<Arc<PeerMeter>>,
    ) -> Self {
        let (data_frame, max_data) = match way {
            Way::Network => (limits.data_frame.min(agreed.params.max_data_frame), MAX_DATA_FRAME),
            Way::LocalSocket => (LOCAL_DATA_FRAME, LOCAL_DATA_FRAME),
        };
        let settings = Settings {
            window_in: limits.stream_window,
            window_out: agreed.params.stream_window,
            budget: limits.body_budget,
            data_frame,
            max_streams: match end {
                End::Caller => agreed.params.max_streams,
                End::Answerer => limits.max_streams,
            },
        };
        let now = env.now();
        let timer = Box::pin(tokio::time::sleep(limits.ping_interval));
        Self {
            conn: Conn::new(end, settings),
            progress: meter.as_ref().map(|meter| meter.progress.clone()).unwrap_or_default(),
            meter,
            end,
            kind: agreed.kind,
            stream,
            decoder: Decoder::new(limits.max_head.min(MAX_HEAD), max_data),
            outbox: Outbox::default(),
            unflushed: false,
            has_gathered: false,
            sources: HashMap::default(),
            pulls: FuturesUnordered::new(),
            failed: Vec::new(),
            last_heard: now,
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

    /// Sends `body` on `stream` as the peer grants.
    pub(crate) fn send_body(&mut self, stream: u32, body: Body) {
        self.sources.insert(stream, SourceState::Idle(body));
    }

    /// The stream is over: its body is not wanted any more.
    pub(crate) fn drop_body(&mut self, stream: u32) {
        if let Some(SourceState::Pulling(abort)) = self.sources.remove(&stream) {
            abort.abort();
        }
    }

    /// A body whose source failed.
    pub(crate) fn take_failed(&mut self) -> Option<(u32, BodyError)> {
        self.failed.pop()
    }

    /// Frames that arrived, handed to `handle` one by one. Ready(true) if there may be more at once.
    pub(crate) fn poll_frames(
        &mut self,
        cx: &mut Context<'_>,
        frames: &mut Vec<Frame>,
    ) -> Poll<Result<(), LinkError>> {
        let mut heard = false;
        for _ in 0..READS {
            let stream = Pin::new(&mut self.stream);
            let read = match self.kind {
                Kind::Small => poll_read_buf(stream, cx, self.decoder.buffer(SMALL_READ_BYTES)),
                Kind::Bulk => poll_read_buf(stream, cx, &mut self.decoder.exact_buffer()),
            };
            match read {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(LinkError::Closed)),
                Poll::Ready(Ok(_)) => {
                    heard = true;
                    while let Some(frame) = self.decoder.next_frame()? {
                        frames.push(frame);
                    }
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                Poll::Pending if heard => break,
                Poll::Pending => return Poll::Pending,
            }
        }
        self.last_heard = self.env.now();
        if let Some(meter) = &self.meter {
            meter.heard(self.last_heard);
        }
        self.unanswered_since = None;
        self.note_progress(frames);
        Poll::Ready(Ok(()))
    }

    fn note_progress(&mut self, frames: &[Frame]) {
        let is_ping = |frame: &Frame| matches!(frame, Frame::Ping(_) | Frame::Pong(_));
        let is_mid_frame = self.decoder.is_mid_frame();
        if self.kind == Kind::Bulk && (is_mid_frame || !frames.iter().all(is_ping)) {
            self.progress.note();
        }
        if !is_mid_frame && !matches!(frames.last(), Some(Frame::Data { .. })) {
            self.arriving_since = None;
        } else if self.last_heard
            >= *self.arriving_since.get_or_insert(self.last_heard) + ACKNOWLEDGE_INTERVAL
        {
            self.arriving_since = Some(self.last_heard);
            self.conn.acknowledge();
        }
    }

    /// A pong came: the round trip is known.
    pub(crate) fn pong(&mut self, number: u64) {
        if let Some((expected, sent)) = self.ping
            && expected == number
        {
            self.ping = None;
            // On a bulk connection, pings wait behind blocks.
            if let Some(meter) = self.meter.as_ref().filter(|_| self.kind == Kind::Small) {
                meter.round_trip(self.env.now().saturating_sub(sent));
            }
        }
    }

    /// A call goes out. A ping goes with it if the connection has been quiet, to find out at once whether it is alive, and otherwise now
    /// and then, to measure the round trip.
    pub(crate) fn probe(&mut self) {
        let now = self.env.now();
        let is_due = now.saturating_sub(self.last_heard) > self.limits.probe_after
            || now.saturating_sub(self.last_ping) >= self.limits.ping_interval;
        if self.ping.is_none() && is_due {
            self.send_ping(now);
        }
    }

    fn send_ping(&mut self, now: Duration) {
        self.pings += 1;
        self.conn.ping(self.pings);
        self.last_ping = now;
        self.unanswered_since.get_or_insert(now);
        if self.ping.is_none() {
            self.ping = Some((self.pings, now));
            if let Some(meter) = &self.meter {
                meter.awaiting(now);
            }
        }
    }

    /// Pings on time, and notices a peer that fell silent.
    pub(crate) fn poll_timer(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = self.env.now();
            let silence = now.saturating_sub(self.last_heard);
            let activity = match self.kind {
                Kind::Small => Activity::Small,
                Kind::Bulk if self.conn.streams() > 0 => Activity::Bulk,
                Kind::Bulk => Activity::IdleBulk,
            };
            let unanswered = self.unanswered_since.map(|since| now.saturating_sub(since));
            match failure_detector::check(&self.limits, self.end, activity, silence, unanswered) {
                Verdict::Dead => return Err(LinkError::Silent(silence)),
                Verdict::Ping => self.send_ping(now),
                // A new connection measures its round trip without waiting for a call.
                Verdict::Alive if self.pings == 0 && self.meter.is_some() => self.send_ping(now),
                Verdict::Alive => {}
            }
            // Often enough that neither a ping nor a death is late by more than a third.
            let step = (self.limits.ping_interval / 3).max(Duration::from_millis(1));
            self.timer.as_mut().reset(tokio::time::Instant::now() + step);
        }
        Ok(())
    }

    /// Pulls chunks of the bodies that are wanted. Whether anything moved.
    pub(crate) fn poll_bodies(&mut self, cx: &mut Context<'_>) -> bool {
        let mut moved = false;
        loop {
            while let Some(stream) = self.conn.next_wanted() {
                match self.sources.remove(&stream) {
                    Some(SourceState::Idle(body)) => {
                        let (abort, registration) = AbortHandle::new_pair();
                        self.pulls.push(Abortable::new(Pull { stream, body: Some(body) }, registration));
                        self.sources.insert(stream, SourceState::Pulling(abort));
                    }
                    // Already being pulled: its chunk answers this want too.
                    Some(pulling) => {
                        self.sources.insert(stream, pulling);
                    }
                    None => {}
                }
            }
            let Poll::Ready(Some(pulled)) = self.pulls.poll_next_unpin(cx) else { return moved };
            let Ok((stream, body, item)) = pulled else { continue };
            if self.sources.remove(&stream).is_none() {
                continue;
            }
            moved = true;
            match item {
                Some(Ok(bytes)) => {
                    let body = body.filter(|body| !body.is_drained());
                    self.conn.push_data(stream, bytes, body.is_none());
                    if let Some(body) = body {
                        self.sources.insert(stream, SourceState::Idle(body));
                    }
                }
                None => self.conn.push_data(stream, Bytes::new(), true),
                Some(Err(error)) => self.failed.push((stream, error)),
            }
        }
    }

    /// Whether the tasks that are ready should have their turn before anything is written. tokio runs a task right behind the one that
    /// woke it, so each small frame would get a write, a packet and a wake-up of the peer to itself. A call that is alone never waits.
    pub(crate) fn gathers(&mut self) -> bool {
        self.has_gathered = !self.has_gathered
            && self.kind == Kind::Small
            && self.conn.streams() > 1
            && (1..BATCH_SMALL).contains(&self.conn.queued_bytes());
        self.has_gathered
    }

    /// Writes what there is. Whether anything moved.
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkError> {
        let batch = match self.kind {
            Kind::Small => BATCH_SMALL,
            Kind::Bulk => BATCH_BULK,
        };
        let mut moved = false;
        loop {
            while self.outbox.len() < batch
                && let Some(frame) = self.conn.pop()
            {
                self.outbox.push(frame);
            }
            if self.outbox.is_empty() {
                break;
            }
            let mut slices = [IoSlice::new(&[]); SLICES];
            let count = self.outbox.slices(&mut slices);
            match Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count]) {
                Poll::Ready(Ok(0)) => return Err(LinkError::Closed),
                Poll::Ready(Ok(written)) => {
                    self.outbox.advance(written);
                    self.unflushed = true;
                    moved = true;
                }
                Poll::Ready(Err(error)) => return Err(error.into()),
                Poll::Pending => return Ok(moved),
            }
        }
        if self.unflushed {
            match Pin::new(&mut self.stream).poll_flush(cx) {
                Poll::Ready(Ok(())) => self.unflushed = false,
                Poll::Ready(Err(error)) => return Err(error.into()),
                Poll::Pending => {}
            }
        }
        Ok(moved)
    }

    /// Whether nothing waits to be written.
    pub(crate) fn is_flushed(&self) -> bool {
        self.outbox.is_empty() && !self.unflushed && self.conn.queued_bytes() == 0
    }

    /// Says the last words, if the peer can still hear them, and closes.
    pub(crate) async fn close(&mut self, farewell: Frame) {
        self.outbox.push(farewell);
        let last_words = async {
            while !self.outbox.is_empty() {
                let mut slices = [IoSlice::new(&[]); SLICES];
                let count = self.outbox.slices(&mut slices);
                let written = self.stream.write_vectored(&slices[..count]).await?;
                if written == 0 {
                    break;
                }
                self.outbox.advance(written);
            }
            self.stream.shutdown().await
        };
        // The peer may be gone: then nobody needs the last words.
        let _ = tokio::time::timeout(FAREWELL, last_words).await;
    }
}

/// Codes of a GoAway frame.
pub(crate) const GOAWAY_DONE: u8 = 0;
pub(crate) const GOAWAY_VIOLATION: u8 = 1;
pub(crate) const GOAWAY_STOPPING: u8 = 2;

/// How a body is announced.
pub(crate) fn follows(body: &Body) -> Option<Follows> {
    if body.is_empty() { None } else { Some(Follows(body.len())) }
}
