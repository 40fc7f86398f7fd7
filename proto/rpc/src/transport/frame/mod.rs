//! Framing, without I/O. [`Decoder`] turns arbitrarily split bytes into frames, and [`Outbox`] turns frames into segments to write.
//!
//! ```text
//! frame:    length u32 (of what follows the header) | type u8 | stream u32 | …
//! request:  method u16 | deadline ms u32 | flags u8 | [trace 25] | [body length u64] | head
//! response: flags u8 | [body length u64] | head, or the encoded error
//! data:     flags u8 | bytes
//! credit:   bytes u32        fail: text        cancel: nothing
//! ping, pong: number u64     goaway: code u8 | text          (these three with stream 0)
//! ```
//!
//! A *head* is the encoded RPC message. All numbers are big-endian. A frame's size limit is checked before its payload is buffered.

use crate::limits::{FRAME_OVERHEAD, SMALL_FRAME};
use bytes::buf::Limit;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut, TryGetError};
use std::collections::VecDeque;
use std::io::IoSlice;

/// Bytes of a frame's header.
pub const HEADER: usize = 9;

const REQUEST: u8 = 1;
const RESPONSE: u8 = 2;
const DATA: u8 = 3;
const CREDIT: u8 = 4;
const CANCEL: u8 = 5;
const PING: u8 = 6;
const PONG: u8 = 7;
const GOAWAY: u8 = 8;
const FAIL: u8 = 9;

const FLAG_BODY: u8 = 1;
const FLAG_LENGTH: u8 = 2;
const FLAG_TRACE: u8 = 4;
const FLAG_ERROR: u8 = 8;
const FLAG_END: u8 = 1;

/// A call's position in a distributed trace (the fields of W3C Trace Context).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext {
    pub trace_id: [u8; 16],
    pub span_id: [u8; 8],
    pub flags: u8,
}

/// Announces a body, with its length in bytes if known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodyHeader(pub Option<u64>);

/// The first frame of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub method: u16,
    /// Time left for the call when it was sent.
    pub deadline_ms: u32,
    pub trace: Option<TraceContext>,
    pub body: Option<BodyHeader>,
    pub head: Bytes,
}

/// One unit on the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    Request {
        stream: u32,
        request: Request,
    },
    /// If `error` is set, `head` is an encoded [`crate::error::RpcError`].
    Response {
        stream: u32,
        error: bool,
        body: Option<BodyHeader>,
        head: Bytes,
    },
    Data {
        stream: u32,
        end: bool,
        bytes: Bytes,
    },
    /// A flow control window update: `bytes` more of the body may be sent.
    Credit {
        stream: u32,
        bytes: u32,
    },
    /// The client has cancelled the call.
    Cancel {
        stream: u32,
    },
    /// The reply's body failed, and is incomplete.
    Fail {
        stream: u32,
        reason: Bytes,
    },
    Ping(u64),
    Pong(u64),
    /// Asks the peer to start no new calls on this connection.
    GoAway {
        code: u8,
        reason: Bytes,
    },
}

/// Why bytes cannot be decoded as a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("a frame of {length} bytes exceeds the limit of {limit}")]
    TooLarge { length: u32, limit: u32 },
    #[error("frame of unknown type {0}")]
    UnknownType(u8),
    #[error("frame of type {0} is malformed")]
    Malformed(u8),
}

/// Turns bytes into frames. Feed it through [`Decoder::buffer`].
#[derive(Debug)]
pub struct Decoder {
    buffer: BytesMut,
    max_head: u32,
    max_data: u32,
}

impl Decoder {
    /// Heads up to `max_head` bytes and data up to `max_data` bytes are accepted.
    pub fn new(max_head: u32, max_data: u32) -> Self {
        Self { buffer: BytesMut::new(), max_head, max_data }
    }

    /// The buffer for received bytes. It has capacity for `at_least` bytes, and for the rest of a partly received frame.
    pub fn buffer(&mut self, at_least: usize) -> &mut BytesMut {
        let rest_of_frame = |length: u32| (HEADER + length as usize).saturating_sub(self.buffer.len());
        let missing = self.peek_length().map_or(HEADER, rest_of_frame);
        // `next_frame` has already rejected any frame over the limit.
        let cap = (self.max_head + FRAME_OVERHEAD) as usize;
        self.buffer.reserve(missing.min(cap).max(at_least));
        &mut self.buffer
    }

    /// As [`Decoder::buffer`], for large frames. It accepts only the rest of the current frame and the next header, so that each frame gets its
    /// own allocation and is not copied again.
    pub fn exact_buffer(&mut self) -> Limit<&mut BytesMut> {
        let buffered = self.buffer.len();
        let missing = match self.peek_length() {
            // `next_frame` has already rejected any frame over the limit.
            Some(length) if buffered >= HEADER => (2 * HEADER + length as usize).saturating_sub(buffered),
            _ => HEADER - buffered,
        };
        if buffered == 0 {
            self.buffer = BytesMut::new();
        }
        self.buffer.reserve(missing);
        (&mut self.buffer).limit(missing)
    }

    /// Whether part of a frame has arrived.
    pub fn is_mid_frame(&self) -> bool {
        !self.buffer.is_empty()
    }

    fn peek_length(&self) -> Option<u32> {
        self.buffer.first_chunk::<4>().map(|bytes| u32::from_be_bytes(*bytes))
    }

    /// The next complete frame, if there is one.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let Some(header) = self.buffer.first_chunk::<HEADER>() else { return Ok(None) };
        let length = u32::from_be_bytes([header[0], header[1], header[2], header[3]]);
        let kind = header[4];
        let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]);
        let limit = match kind {
            REQUEST | RESPONSE => self.max_head.saturating_add(FRAME_OVERHEAD),
            DATA => self.max_data.saturating_add(1),
            CREDIT | CANCEL | PING | PONG => 8,
            FAIL | GOAWAY => SMALL_FRAME as u32,
            _ => return Err(FrameError::UnknownType(kind)),
        };
        if length > limit {
            return Err(FrameError::TooLarge { length, limit });
        }
        let frame_len = HEADER + length as usize;
        if self.buffer.len() < frame_len {
            return Ok(None);
        }
        let payload = if length as usize <= SMALL_FRAME {
            let copy = Bytes::copy_from_slice(&self.buffer[HEADER..frame_len]);
            self.buffer.advance(frame_len);
            copy
        } else {
            self.buffer.advance(HEADER);
            self.buffer.split_to(length as usize).freeze()
        };
        parse(kind, stream, payload).ok_or(FrameError::Malformed(kind)).map(Some)
    }
}

fn parse(kind: u8, stream: u32, mut payload: Bytes) -> Option<Frame> {
    // Connection-level frames, and only those, use stream 0.
    if (stream == 0) != matches!(kind, PING | PONG | GOAWAY) {
        return None;
    }
    let frame = match kind {
        REQUEST => {
            let method = payload.try_get_u16().ok()?;
            let deadline_ms = payload.try_get_u32().ok()?;
            let flags = payload.try_get_u8().ok()?;
            let trace = if flags & FLAG_TRACE == 0 { None } else { Some(parse_trace(&mut payload)?) };
            let body = parse_body_header(flags, &mut payload).ok()?;
            if flags & !(FLAG_BODY | FLAG_LENGTH | FLAG_TRACE) != 0 {
                return None;
            }
            let request = Request { method, deadline_ms, trace, body, head: payload };
            return Some(Frame::Request { stream, request });
        }
        RESPONSE => {
            let flags = payload.try_get_u8().ok()?;
            let body = parse_body_header(flags, &mut payload).ok()?;
            let error = flags & FLAG_ERROR != 0;
            if flags & !(FLAG_BODY | FLAG_LENGTH | FLAG_ERROR) != 0 || (error && body.is_some()) {
                return None;
            }
            return Some(Frame::Response { stream, error, body, head: payload });
        }
        DATA => {
            let flags = payload.try_get_u8().ok()?;
            if flags & !FLAG_END != 0 {
                return None;
            }
            return Some(Frame::Data { stream, end: flags & FLAG_END != 0, bytes: payload });
        }
        FAIL => return Some(Frame::Fail { stream, reason: payload }),
        GOAWAY => {
            let code = payload.try_get_u8().ok()?;
            return Some(Frame::GoAway { code, reason: payload });
        }
        CREDIT => Frame::Credit { stream, bytes: payload.try_get_u32().ok()? },
        CANCEL => Frame::Cancel { stream },
        PING => Frame::Ping(payload.try_get_u64().ok()?),
        PONG => Frame::Pong(payload.try_get_u64().ok()?),
        _ => return None,
    };
    payload.is_empty().then_some(frame)
}

fn parse_trace(payload: &mut Bytes) -> Option<TraceContext> {
    let mut trace = TraceContext { trace_id: [0; 16], span_id: [0; 8], flags: 0 };
    payload.try_copy_to_slice(&mut trace.trace_id).ok()?;
    payload.try_copy_to_slice(&mut trace.span_id).ok()?;
    trace.flags = payload.try_get_u8().ok()?;
    Some(trace)
}

fn parse_body_header(flags: u8, payload: &mut Bytes) -> Result<Option<BodyHeader>, TryGetError> {
    match (flags & FLAG_BODY != 0, flags & FLAG_LENGTH != 0) {
        (false, false) => Ok(None),
        (true, false) => Ok(Some(BodyHeader(None))),
        (true, true) => Ok(Some(BodyHeader(Some(payload.try_get_u64()?)))),
        (false, true) => Err(TryGetError { requested: 1, available: 0 }),
    }
}

fn body_flags(body: Option<BodyHeader>) -> u8 {
    match body {
        None => 0,
        Some(BodyHeader(None)) => FLAG_BODY,
        Some(BodyHeader(Some(_))) => FLAG_BODY | FLAG_LENGTH,
    }
}

/// Encoded frames waiting to be written: headers and small frames copied together, large heads and data
/// by reference.
#[derive(Debug, Default)]
pub struct Outbox {
    scratch: BytesMut,
    segments: VecDeque<Bytes>,
    bytes: usize,
}

impl Outbox {
    /// Bytes waiting.
    pub fn len(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Appends a frame.
    pub fn push(&mut self, frame: Frame) {
        match frame {
            Frame::Request { stream, request } => self.push_request(stream, request),
            Frame::Response { stream, error, body, head } => {
                let length = body.and_then(|b| b.0);
                self.header(RESPONSE, stream, 1 + 8 * usize::from(length.is_some()) + head.len());
                self.scratch.put_u8(body_flags(body) | if error { FLAG_ERROR } else { 0 });
                if let Some(length) = length {
                    self.scratch.put_u64(length);
                }
                self.payload(head);
            }
            Frame::Data { stream, end, bytes } => {
                self.header(DATA, stream, 1 + bytes.len());
                self.scratch.put_u8(if end { FLAG_END } else { 0 });
                self.payload(bytes);
            }
            Frame::Credit { stream, bytes } => {
                self.header(CREDIT, stream, 4);
                self.scratch.put_u32(bytes);
            }
            Frame::Cancel { stream } => self.header(CANCEL, stream, 0),
            Frame::Fail { stream, reason } => {
                self.header(FAIL, stream, reason.len());
                self.payload(reason);
            }
            Frame::Ping(number) => {
                self.header(PING, 0, 8);
                self.scratch.put_u64(number);
            }
            Frame::Pong(number) => {
                self.header(PONG, 0, 8);
                self.scratch.put_u64(number);
            }
            Frame::GoAway { code, reason } => {
                self.header(GOAWAY, 0, 1 + reason.len());
                self.scratch.put_u8(code);
                self.payload(reason);
            }
        }
    }

    fn push_request(&mut self, stream: u32, request: Request) {
        let length = request.body.and_then(|b| b.0);
        let fixed = 7 + 25 * usize::from(request.trace.is_some()) + 8 * usize::from(length.is_some());
        self.header(REQUEST, stream, fixed + request.head.len());
        self.scratch.put_u16(request.method);
        self.scratch.put_u32(request.deadline_ms);
        let trace_flag = if request.trace.is_some() { FLAG_TRACE } else { 0 };
        self.scratch.put_u8(body_flags(request.body) | trace_flag);
        if let Some(trace) = request.trace {
            self.scratch.put_slice(&trace.trace_id);
            self.scratch.put_slice(&trace.span_id);
            self.scratch.put_u8(trace.flags);
        }
        if let Some(length) = length {
            self.scratch.put_u64(length);
        }
        self.payload(request.head);
    }

    /// `length` covers everything after the header, including the fields before the payload.
    fn header(&mut self, kind: u8, stream: u32, length: usize) {
        self.scratch.reserve(HEADER + FRAME_OVERHEAD as usize);
        self.scratch.put_u32(length as u32);
        self.scratch.put_u8(kind);
        self.scratch.put_u32(stream);
        self.bytes += HEADER + length;
    }

    fn payload(&mut self, bytes: Bytes) {
        if bytes.len() <= SMALL_FRAME {
            self.scratch.put_slice(&bytes);
        } else {
            self.flush_scratch();
            self.segments.push_back(bytes);
        }
    }

    fn flush_scratch(&mut self) {
        if !self.scratch.is_empty() {
            self.segments.push_back(self.scratch.split().freeze());
        }
    }

    /// The first segments, for a vectored write. Returns how many of `slices` were filled.
    pub fn slices<'a>(&'a mut self, slices: &mut [IoSlice<'a>]) -> usize {
        self.flush_scratch();
        let count = slices.len().min(self.segments.len());
        for (slice, segment) in slices.iter_mut().zip(&self.segments) {
            *slice = IoSlice::new(segment);
        }
        count
    }

    /// Discards the first `count` bytes, which have been written.
    pub fn advance(&mut self, mut count: usize) {
        self.bytes = self.bytes.saturating_sub(count);
        while let Some(first) = self.segments.front_mut() {
            if count < first.len() {
                first.advance(count);
                return;
            }
            count -= first.len();
            self.segments.pop_front();
        }
    }

    /// Takes all pending bytes as one buffer, for tests and golden files.
    pub fn take_all(&mut self) -> Vec<u8> {
        self.flush_scratch();
        let all = self.segments.iter().flat_map(|s| s.iter().copied()).collect();
        self.segments.clear();
        self.bytes = 0;
        all
    }
}

#[cfg(test)]
pub(crate) mod tests;
