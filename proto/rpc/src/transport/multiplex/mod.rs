//! Multiplexing of calls over one connection: streams, per-stream flow control, fair scheduling and cancellation. Pure: it takes frames and
//! returns events and frames, without I/O or a clock.
//!
//! The side that dialled is the client, and only it starts calls. Guarantees:
//! - A body's bytes arrive complete and in order, or the stream fails.
//! - At most the granted window of a body is in flight. Small frames (every type but data) are sent before data frames.
//! - Data frames go alternately to the oldest stream and to the one with the least to send. So blocks of one size arrive one after another, a
//!   small body overtakes them, and none starves. With round-robin, the blocks of a window would all finish together, and the link would be idle
//!   until the next ones are requested.
//! - After a protocol [`Violation`] by the peer, the connection must be closed.
//! - Frames for a stream that has ended are ignored, because the peer may have sent them before it learned of the end.
//!
//! Flow control is credit-based: a body's window starts at the size advertised in the handshake, and the receiver extends it as the body is
//! read. Incoming bodies share the connection's budget, so a single body can fill a link with a high bandwidth-delay product, and many together
//! cannot exhaust memory.

use crate::limits::MAX_WAITING_PONGS;
use crate::transport::frame::{BodyHeader, Frame, HEADER, Request};
use bytes::Bytes;
use hayloft_common::map::HashMap;
use std::collections::VecDeque;

/// Which end of the connection this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Client,
    Server,
}

/// The limits of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The initial flow control window of a body: ours for receiving, the peer's for sending.
    pub window_in: u32,
    pub window_out: u32,
    /// The window that all incoming bodies share, in bytes. Each gets at least `window_in`.
    pub budget: u32,
    /// The most bytes in an outgoing data frame.
    pub data_frame: u32,
    /// The most calls in flight: the peer's limit on a client, our own on a server.
    pub max_streams: u32,
}

/// The result of a received frame, for the connection's task.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// (server) A new call.
    Request { stream: u32, request: Request },
    /// (server) The client has cancelled the call.
    Cancelled { stream: u32 },
    /// (client) The reply's head. Without a body, it ends the stream.
    Response { stream: u32, error: bool, body: Option<BodyHeader>, head: Bytes },
    /// A chunk of the incoming body.
    Data { stream: u32, end: bool, bytes: Bytes },
    /// (client) The reply's body failed at the peer, which ends the stream.
    Failed { stream: u32, reason: Bytes },
    /// The answer to [`Multiplexer::ping`].
    Pong(u64),
    /// The peer accepts no new calls on this connection.
    GoAway { code: u8, reason: Bytes },
}

/// A protocol violation by the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("protocol violation: {0} frame not allowed now (stream {1})")]
    Unexpected(&'static str, u32),
    #[error("protocol violation: stream {0} reused or out of order")]
    StreamOrder(u32),
    #[error("protocol violation: more than {0} calls in flight")]
    TooManyStreams(u32),
    #[error("protocol violation: more data than granted on stream {0}")]
    WindowExceeded(u32),
    #[error("protocol violation: invalid flow-control credit on stream {0}")]
    Credit(u32),
    #[error("protocol violation: too many pings")]
    PingFlood,
}

#[derive(Debug)]
struct OutBody {
    credit: u64,
    queue: VecDeque<Bytes>,
    /// The end is queued: nothing more will be pushed.
    ended: bool,
    /// Whether the stream is in the `ready` queue.
    ready: bool,
}

#[derive(Debug)]
struct InBody {
    /// Bytes the peer may still send.
    window: u64,
    /// Bytes received and not read yet.
    unread: u64,
    /// Bytes still to come, if the length was declared.
    left: Option<u64>,
}

#[derive(Debug, Default)]
struct Stream {
    outgoing: Option<OutBody>,
    incoming: Option<InBody>,
    /// The reply's head has been received (client) or queued (server).
    answered: bool,
}

/// The streams and send queues of one connection.
#[derive(Debug)]
pub struct Multiplexer {
    end: End,
    settings: Settings,
    streams: HashMap<u32, Stream>,
    last_stream: u32,
    /// The number of incoming bodies in progress, which share `Settings::budget`.
    incoming_bodies: u32,
    small_frames: VecDeque<Frame>,
    small_bytes: usize,
    /// Streams that can send data, oldest first.
    ready: VecDeque<u32>,
    /// Whether the next data frame comes from the shortest body instead of the oldest.
    shortest_goes_next: bool,
    needs_data: VecDeque<u32>,
    pongs: usize,
    finished: Vec<u32>,
}

/// A larger send window is a protocol violation: no correct peer grants this much to one stream.
const CREDIT_CAP: u64 = 1 << 40;
/// Only this many of the oldest streams are searched for the shortest body, which bounds the work per frame.
const MAX_SCHEDULING_CANDIDATES: usize = 128;

impl Multiplexer {
    pub fn new(end: End, settings: Settings) -> Self {
        Self {
            end,
            settings,
            streams: HashMap::default(),
            last_stream: 0,
            incoming_bodies: 0,
            small_frames: VecDeque::new(),
            small_bytes: 0,
            ready: VecDeque::new(),
            shortest_goes_next: false,
            needs_data: VecDeque::new(),
            pongs: 0,
            finished: Vec::new(),
        }
    }

    /// Calls in flight.
    pub fn streams(&self) -> usize {
        self.streams.len()
    }

    pub fn is_open(&self, stream: u32) -> bool {
        self.streams.contains_key(&stream)
    }

    /// (server) The next stream that has ended. Each is returned once.
    pub fn next_finished(&mut self) -> Option<u32> {
        self.finished.pop()
    }

    /// Bytes of small frames (heads included) that wait to be popped.
    pub fn queued_bytes(&self) -> usize {
        self.small_bytes
    }

    /// (client) Whether [`Multiplexer::open`] may be called: the peer's stream limit is not reached, and stream IDs remain.
    pub fn can_open(&self) -> bool {
        self.streams.len() < self.settings.max_streams as usize && !self.is_exhausted()
    }

    /// Whether the stream IDs are used up, so that a new connection is needed.
    pub fn is_exhausted(&self) -> bool {
        self.last_stream >= u32::MAX - 1
    }

    /// (client) Starts a call and returns its stream. Check [`Multiplexer::can_open`] first.
    pub fn open(&mut self, request: Request) -> u32 {
        self.last_stream += 1;
        let stream = self.last_stream;
        let outgoing = request.body.map(|_| self.out_body());
        if outgoing.is_some() {
            self.needs_data.push_back(stream);
        }
        self.streams.insert(stream, Stream { outgoing, incoming: None, answered: false });
        self.push_small(Frame::Request { stream, request });
        stream
    }

    /// (client) Cancels a call.
    pub fn cancel(&mut self, stream: u32) {
        if self.remove(stream) {
            self.push_small(Frame::Cancel { stream });
        }
    }

    /// (server) Sends the reply's head; data frames follow if it has a body. Ignored if the call was cancelled.
    pub fn respond(&mut self, stream: u32, error: bool, body: Option<BodyHeader>, head: Bytes) {
        let outgoing = body.map(|_| self.out_body());
        let Some(state) = self.streams.get_mut(&stream).filter(|s| !s.answered) else { return };
        state.answered = true;
        if outgoing.is_some() {
            state.outgoing = outgoing;
            self.needs_data.push_back(stream);
        } else {
            self.remove(stream);
        }
        self.push_small(Frame::Response { stream, error, body, head });
    }

    /// (server) Fails the reply's body. Ignored if the stream has ended.
    pub fn fail(&mut self, stream: u32, reason: Bytes) {
        if self.remove(stream) {
            self.push_small(Frame::Fail { stream, reason });
        }
    }

    /// Appends to the outgoing body of `stream`. Ignored if the stream has ended.
    pub fn push_data(&mut self, stream: u32, bytes: Bytes, end: bool) {
        let Some(body) = self.streams.get_mut(&stream).and_then(|s| s.outgoing.as_mut()) else { return };
        if body.ended {
            return;
        }
        if !bytes.is_empty() {
            body.queue.push_back(bytes);
        }
        body.ended = end;
        if body.queue.is_empty() && !end {
            self.needs_data.push_back(stream);
        } else if !body.ready && (body.queue.is_empty() || body.credit > 0) {
            body.ready = true;
            self.ready.push_back(stream);
        }
    }

    /// The next stream whose send queue is empty. It needs more data, or its end, from [`Multiplexer::push_data`].
    pub fn next_needing_data(&mut self) -> Option<u32> {
        while let Some(stream) = self.needs_data.pop_front() {
            if self.streams.get(&stream).is_some_and(|s| s.outgoing.is_some()) {
                return Some(stream);
            }
        }
        None
    }

    /// Records that `count` bytes of an incoming body were read, and sends a window update if one is due.
    pub fn consumed(&mut self, stream: u32, count: u64) {
        let share = u64::from(self.settings.budget) / u64::from(self.incoming_bodies.max(1));
        let target = share.max(u64::from(self.settings.window_in));
        let Some(body) = self.streams.get_mut(&stream).and_then(|s| s.incoming.as_mut()) else { return };
        body.unread = body.unread.saturating_sub(count);
        // Granting a quarter of the window at a time keeps window updates rare without stalling the sender.
        let available = target.saturating_sub(body.window + body.unread);
        let useful = body.left.map_or(u64::MAX, |left| left.saturating_sub(body.window));
        let grant = available.min(useful).min(u64::from(u32::MAX));
        if grant > 0 && (available >= target / 4 || body.window == 0) {
            body.window += grant;
            self.push_small(Frame::Credit { stream, bytes: grant as u32 });
        }
    }

    /// Acknowledges incoming bytes with a window update of zero. This is backward compatible: every release accepts it, even for a closed stream.
    pub fn acknowledge(&mut self) {
        if self.last_stream > 0 {
            self.push_small(Frame::Credit { stream: self.last_stream, bytes: 0 });
        }
    }

    pub fn ping(&mut self, number: u64) {
        self.push_small(Frame::Ping(number));
    }

    pub fn goaway(&mut self, code: u8, reason: Bytes) {
        self.push_small(Frame::GoAway { code, reason });
    }

    /// Processes a frame from the peer.
    pub fn receive(&mut self, frame: Frame) -> Result<Option<Event>, Violation> {
        match frame {
            Frame::Request { stream, request } => self.receive_request(stream, request).map(Some),
            Frame::Response { stream, error, body, head } => self.receive_response(stream, error, body, head),
            Frame::Data { stream, end, bytes } => self.receive_data(stream, end, bytes),
            Frame::Credit { stream, bytes } => self.receive_credit(stream, bytes).map(|()| None),
            Frame::Cancel { stream } => {
                self.require_end(End::Server, "cancel", stream)?;
                self.require_opened(stream, "cancel")?;
                Ok(self.remove(stream).then_some(Event::Cancelled { stream }))
            }
            Frame::Fail { stream, reason } => {
                self.require_end(End::Client, "fail", stream)?;
                self.require_opened(stream, "fail")?;
                match self.streams.get(&stream) {
                    Some(state) if state.incoming.is_none() => Err(Violation::Unexpected("fail", stream)),
                    Some(_) => {
                        self.remove(stream);
                        Ok(Some(Event::Failed { stream, reason }))
                    }
                    None => Ok(None),
                }
            }
            Frame::Ping(number) => {
                self.pongs += 1;
                if self.pongs > MAX_WAITING_PONGS {
                    return Err(Violation::PingFlood);
                }
                self.push_small(Frame::Pong(number));
                Ok(None)
            }
            Frame::Pong(number) => Ok(Some(Event::Pong(number))),
            Frame::GoAway { code, reason } => Ok(Some(Event::GoAway { code, reason })),
        }
    }

    fn receive_request(&mut self, stream: u32, request: Request) -> Result<Event, Violation> {
        self.require_end(End::Server, "request", stream)?;
        if stream <= self.last_stream {
            return Err(Violation::StreamOrder(stream));
        }
        if self.streams.len() >= self.settings.max_streams as usize {
            return Err(Violation::TooManyStreams(self.settings.max_streams));
        }
        self.last_stream = stream;
        self.streams.insert(stream, Stream::default());
        self.start_incoming(stream, request.body);
        Ok(Event::Request { stream, request })
    }

    fn receive_response(
        &mut self,
        stream: u32,
        error: bool,
        body: Option<BodyHeader>,
        head: Bytes,
    ) -> Result<Option<Event>, Violation> {
        self.require_end(End::Client, "response", stream)?;
        self.require_opened(stream, "response")?;
        let Some(state) = self.streams.get_mut(&stream) else { return Ok(None) };
        if std::mem::replace(&mut state.answered, true) {
            return Err(Violation::Unexpected("response", stream));
        }
        if body.is_some() {
            self.start_incoming(stream, body);
        } else {
            self.remove(stream);
        }
        Ok(Some(Event::Response { stream, error, body, head }))
    }

    fn receive_data(&mut self, stream: u32, end: bool, bytes: Bytes) -> Result<Option<Event>, Violation> {
        self.require_opened(stream, "data")?;
        let Some(state) = self.streams.get_mut(&stream) else { return Ok(None) };
        let Some(body) = state.incoming.as_mut() else {
            return Err(Violation::Unexpected("data", stream));
        };
        let count = bytes.len() as u64;
        if count > body.window {
            return Err(Violation::WindowExceeded(stream));
        }
        body.window -= count;
        body.unread += count;
        body.left = body.left.map(|left| left.saturating_sub(count));
        if end {
            match self.end {
                // The reply is complete, so the rest of the request's body is not needed.
                End::Client => {
                    self.remove(stream);
                }
                End::Server => {
                    state.incoming = None;
                    self.incoming_bodies -= 1;
                }
            }
        }
        Ok(Some(Event::Data { stream, end, bytes }))
    }

    fn receive_credit(&mut self, stream: u32, bytes: u32) -> Result<(), Violation> {
        self.require_opened(stream, "credit")?;
        let Some(body) = self.streams.get_mut(&stream).and_then(|s| s.outgoing.as_mut()) else {
            return Ok(());
        };
        body.credit += u64::from(bytes);
        if body.credit > CREDIT_CAP {
            return Err(Violation::Credit(stream));
        }
        if !body.ready && !body.queue.is_empty() && body.credit > 0 {
            body.ready = true;
            self.ready.push_back(stream);
        }
        Ok(())
    }

    /// The next frame to write: small ones first, then data.
    pub fn pop(&mut self) -> Option<Frame> {
        if let Some(frame) = self.small_frames.pop_front() {
            self.small_bytes -= small_size(&frame);
            self.pongs -= usize::from(matches!(frame, Frame::Pong(_)));
            return Some(frame);
        }
        while let Some((position, stream)) = self.take_ready() {
            let Some(body) = self.streams.get_mut(&stream).and_then(|s| s.outgoing.as_mut()) else {
                continue;
            };
            body.ready = false;
            let bytes = match body.queue.front_mut() {
                Some(_) if body.credit == 0 => continue,
                Some(chunk) => {
                    let limit = u64::from(self.settings.data_frame.max(1)).min(body.credit);
                    let count = chunk.len().min(usize::try_from(limit).unwrap_or(usize::MAX));
                    let bytes = chunk.split_to(count);
                    body.credit -= count as u64;
                    if chunk.is_empty() {
                        body.queue.pop_front();
                    }
                    bytes
                }
                None if body.ended => Bytes::new(),
                None => continue,
            };
            let end = body.ended && body.queue.is_empty();
            if end {
                self.finish_outgoing(stream);
            } else if body.queue.is_empty() {
                self.needs_data.push_back(stream);
            } else if body.credit > 0 {
                body.ready = true;
                self.ready.insert(position, stream);
            }
            self.shortest_goes_next = !self.shortest_goes_next;
            return Some(Frame::Data { stream, end, bytes });
        }
        None
    }

    /// Removes the next scheduled stream from `ready`. Returns its former position and its ID.
    fn take_ready(&mut self) -> Option<(usize, u32)> {
        let queued = |stream: u32| -> usize {
            let body = self.streams.get(&stream).and_then(|s| s.outgoing.as_ref());
            body.map_or(0, |body| body.queue.iter().map(Bytes::len).sum())
        };
        let candidates = if self.shortest_goes_next { MAX_SCHEDULING_CANDIDATES } else { 1 };
        let oldest = self.ready.iter().take(candidates).enumerate();
        let (position, _) = oldest.min_by_key(|(_, stream)| queued(**stream))?;
        Some((position, self.ready.remove(position)?))
    }

    fn finish_outgoing(&mut self, stream: u32) {
        match self.end {
            End::Client => {
                if let Some(state) = self.streams.get_mut(&stream) {
                    state.outgoing = None;
                }
            }
            End::Server => {
                self.remove(stream);
            }
        }
    }

    fn out_body(&self) -> OutBody {
        OutBody {
            credit: u64::from(self.settings.window_out),
            queue: VecDeque::new(),
            ended: false,
            ready: false,
        }
    }

    fn start_incoming(&mut self, stream: u32, body: Option<BodyHeader>) {
        let Some(BodyHeader(left)) = body else { return };
        if let Some(state) = self.streams.get_mut(&stream) {
            state.incoming = Some(InBody { window: u64::from(self.settings.window_in), unread: 0, left });
            self.incoming_bodies += 1;
            self.consumed(stream, 0);
        }
    }

    fn remove(&mut self, stream: u32) -> bool {
        let Some(state) = self.streams.remove(&stream) else { return false };
        self.incoming_bodies -= u32::from(state.incoming.is_some());
        if self.end == End::Server {
            self.finished.push(stream);
        }
        true
    }

    fn push_small(&mut self, frame: Frame) {
        self.small_bytes += small_size(&frame);
        self.small_frames.push_back(frame);
    }

    fn require_end(&self, end: End, what: &'static str, stream: u32) -> Result<(), Violation> {
        if self.end == end { Ok(()) } else { Err(Violation::Unexpected(what, stream)) }
    }

    fn require_opened(&self, stream: u32, what: &'static str) -> Result<(), Violation> {
        if stream <= self.last_stream { Ok(()) } else { Err(Violation::Unexpected(what, stream)) }
    }
}

fn small_size(frame: &Frame) -> usize {
    HEADER
        + match frame {
            Frame::Request { request, .. } => request.head.len(),
            Frame::Response { head, .. } => head.len(),
            Frame::Fail { reason, .. } | Frame::GoAway { reason, .. } => reason.len(),
            _ => 0,
        }
}

#[cfg(test)]
mod tests;
