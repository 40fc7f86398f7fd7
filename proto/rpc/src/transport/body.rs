//! The body of a call: a stream of byte chunks, of known or unknown length.
//!
//! Chunks arrive in order and are reference-counted. A body that is shorter or longer than declared, or whose source is dropped, ends with an
//! error: it is never silently truncated. Reading a peer's body extends its flow control window, and dropping it stops the peer. Both send a
//! `Command` to the task that owns the connection.

use crate::error::{RemoteCode, RpcError};
use crate::transport::frame::Request;
use bytes::{Bytes, BytesMut};
use futures::Stream;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::{mpsc, oneshot};

/// The number of chunks buffered between a [`BodySender`] and the reader.
const CHANNEL_CHUNKS: usize = 4;

/// Why a body cannot be read to its end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    #[error("the body ended prematurely")]
    Truncated,
    #[error("cannot read the body: {0}")]
    Failed(String),
    #[error("the connection was lost while transferring the body: {0}")]
    Disconnected(String),
    #[error("the body has {got} bytes or more, its declared length is {declared}")]
    WrongLength { declared: u64, got: u64 },
    #[error("the body exceeds the limit of {limit} bytes")]
    TooLong { limit: usize },
}

impl From<BodyError> for RpcError {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Disconnected(reason) => Self::connection_lost(reason),
            other => Self::remote(RemoteCode::BodyFailed, other.to_string()),
        }
    }
}

/// The reader has dropped the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the receiver stopped reading the body")]
pub struct BodyClosed;

#[derive(Debug)]
pub(crate) enum BodyEvent {
    Data(Bytes),
    End,
    Error(BodyError),
}

enum Source {
    Chunks(VecDeque<Bytes>),
    Channel(mpsc::Receiver<BodyEvent>),
    Peer { events: mpsc::UnboundedReceiver<BodyEvent>, feedback: ReadFeedback },
    Stream(Pin<Box<dyn Stream<Item = Result<Bytes, BodyError>> + Send>>),
    Done,
}

/// A stream of byte chunks.
pub struct Body {
    source: Source,
    length: Option<u64>,
    seen: u64,
}

impl Body {
    pub fn empty() -> Self {
        Self::new(Source::Done, Some(0))
    }

    fn new(source: Source, length: Option<u64>) -> Self {
        Self { source, length, seen: 0 }
    }

    /// The concatenation of `chunks`.
    pub fn from_chunks(chunks: impl IntoIterator<Item = Bytes>) -> Self {
        let chunks: VecDeque<Bytes> = chunks.into_iter().filter(|c| !c.is_empty()).collect();
        let length = chunks.iter().map(|c| c.len() as u64).sum();
        if length == 0 { Self::empty() } else { Self::new(Source::Chunks(chunks), Some(length)) }
    }

    /// Wraps `stream`. `length` is its size in bytes, if known.
    pub fn from_stream(
        length: Option<u64>,
        stream: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static,
    ) -> Self {
        Self::new(Source::Stream(Box::pin(stream)), length)
    }

    /// A body that another task writes. The writer waits when it is a few chunks ahead of the reader.
    pub fn channel(length: Option<u64>) -> (BodySender, Self) {
        let (tx, rx) = mpsc::channel(CHANNEL_CHUNKS);
        (BodySender(tx), Self::new(Source::Channel(rx), length))
    }

    pub(crate) fn from_peer(
        length: Option<u64>,
        feedback: ReadFeedback,
    ) -> (mpsc::UnboundedSender<BodyEvent>, Self) {
        let (tx, events) = mpsc::unbounded_channel();
        (tx, Self::new(Source::Peer { events, feedback }, length))
    }

    /// The declared length in bytes, if known.
    pub fn len(&self) -> Option<u64> {
        self.length
    }

    /// Whether the declared length is zero.
    pub fn is_empty(&self) -> bool {
        self.length == Some(0)
    }

    /// The next chunk (never empty), or `None` at the end. After an error only `None` follows.
    pub async fn next(&mut self) -> Option<Result<Bytes, BodyError>> {
        std::future::poll_fn(|cx| self.poll_chunk(cx)).await
    }

    /// Reads the whole body into one buffer, copying only if it has several chunks. Fails if it exceeds `limit` bytes.
    pub async fn collect(mut self, limit: usize) -> Result<Bytes, BodyError> {
        if self.length.is_some_and(|length| length > limit as u64) {
            return Err(BodyError::TooLong { limit });
        }
        let Some(first) = self.next().await.transpose()? else { return Ok(Bytes::new()) };
        let Some(second) = self.next().await else {
            return if first.len() > limit { Err(BodyError::TooLong { limit }) } else { Ok(first) };
        };
        let expected = self.length.map_or(0, |length| usize::try_from(length).unwrap_or(0));
        let mut all = BytesMut::with_capacity(expected.max(first.len()));
        all.extend_from_slice(&first);
        let mut chunk = second?;
        loop {
            if all.len() + chunk.len() > limit {
                return Err(BodyError::TooLong { limit });
            }
            all.extend_from_slice(&chunk);
            match self.next().await {
                Some(next) => chunk = next?,
                None => return Ok(all.freeze()),
            }
        }
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, BodyError>>> {
        let event = match &mut self.source {
            Source::Done => return Poll::Ready(None),
            Source::Chunks(chunks) => return Poll::Ready(chunks.pop_front().map(Ok)),
            Source::Stream(stream) => return stream.as_mut().poll_next(cx),
            Source::Channel(rx) => ready!(rx.poll_recv(cx)),
            Source::Peer { events, feedback } => {
                let event = ready!(events.poll_recv(cx));
                match &event {
                    Some(BodyEvent::Data(bytes)) => feedback.consumed(bytes.len()),
                    _ => feedback.finished(),
                }
                event
            }
        };
        Poll::Ready(match event {
            Some(BodyEvent::Data(bytes)) => Some(Ok(bytes)),
            Some(BodyEvent::End) => None,
            Some(BodyEvent::Error(error)) => Some(Err(error)),
            None => Some(Err(BodyError::Truncated)),
        })
    }

    /// Whether all chunks are known to have been read, which saves polling for the end.
    pub(crate) fn is_drained(&self) -> bool {
        match &self.source {
            Source::Chunks(chunks) => chunks.is_empty(),
            Source::Done => true,
            _ => false,
        }
    }

    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, BodyError>>> {
        loop {
            let item = match ready!(self.poll_source(cx)) {
                Some(Ok(bytes)) if bytes.is_empty() => continue,
                Some(Ok(bytes)) => {
                    self.seen += bytes.len() as u64;
                    match self.length {
                        Some(declared) if self.seen > declared => {
                            Some(Err(BodyError::WrongLength { declared, got: self.seen }))
                        }
                        _ => Some(Ok(bytes)),
                    }
                }
                Some(Err(error)) => Some(Err(error)),
                None => match self.length {
                    Some(declared) if self.seen < declared && !matches!(self.source, Source::Done) => {
                        Some(Err(BodyError::WrongLength { declared, got: self.seen }))
                    }
                    _ => None,
                },
            };
            if !matches!(item, Some(Ok(_))) {
                self.source = Source::Done;
            }
            return Poll::Ready(item);
        }
    }
}

impl Stream for Body {
    type Item = Result<Bytes, BodyError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_chunk(cx)
    }
}

impl Default for Body {
    fn default() -> Self {
        Self::empty()
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self::from_chunks([bytes])
    }
}

impl From<Vec<u8>> for Body {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl std::fmt::Debug for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Body").field("length", &self.length).field("seen", &self.seen).finish()
    }
}

/// The writing end of [`Body::channel`]. Dropping it without [`BodySender::finish`] is an error at the
/// reader.
#[derive(Debug)]
pub struct BodySender(mpsc::Sender<BodyEvent>);

impl BodySender {
    /// Sends a chunk, waiting while the channel is full.
    pub async fn send(&self, chunk: Bytes) -> Result<(), BodyClosed> {
        self.0.send(BodyEvent::Data(chunk)).await.map_err(|_| BodyClosed)
    }

    /// Ends the body successfully.
    pub async fn finish(self) -> Result<(), BodyClosed> {
        self.0.send(BodyEvent::End).await.map_err(|_| BodyClosed)
    }

    /// Ends the body with an error for the reader.
    pub async fn fail(self, reason: impl Into<String>) {
        // Ignore the error: the reader may have been dropped.
        let _ = self.0.send(BodyEvent::Error(BodyError::Failed(reason.into()))).await;
    }
}

/// A request to the task that owns a connection.
pub(crate) enum Command {
    Call(Box<Call>),
    /// The future of the call with this number was dropped.
    CancelCall(u64),
    Respond {
        stream: u32,
        response: Result<(Bytes, Body), RpcError>,
    },
    Consumed {
        stream: u32,
        bytes: u32,
    },
    BodyDropped {
        stream: u32,
    },
    /// Graceful shutdown: reject new calls, finish running ones, then close.
    Stop,
    /// Close now.
    Close,
    /// Close now, unless a call is in flight.
    CloseIfIdle,
}

/// A call that has not been sent yet.
pub(crate) struct Call {
    pub(crate) number: u64,
    pub(crate) request: Request,
    pub(crate) body: Option<Body>,
    pub(crate) reply: oneshot::Sender<Result<(Bytes, Body), RpcError>>,
    pub(crate) measured: bool,
}

/// Reports to the connection's task how much of a peer's body was read, and whether it was dropped early.
pub(crate) struct ReadFeedback {
    commands: mpsc::UnboundedSender<Command>,
    stream: u32,
    unreported: u32,
    report_threshold: u32,
    is_finished: bool,
}

impl ReadFeedback {
    pub(crate) fn new(commands: mpsc::UnboundedSender<Command>, stream: u32, window: u32) -> Self {
        Self { commands, stream, unreported: 0, report_threshold: window / 8, is_finished: false }
    }

    /// Records that `count` bytes were read. Reports are batched.
    pub(crate) fn consumed(&mut self, count: usize) {
        self.unreported = self.unreported.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
        if self.unreported > self.report_threshold {
            // A closed connection needs no window update.
            let _ = self.commands.send(Command::Consumed { stream: self.stream, bytes: self.unreported });
            self.unreported = 0;
        }
    }

    /// Records that the body has ended or failed, so that dropping it cancels nothing.
    pub(crate) fn finished(&mut self) {
        self.is_finished = true;
    }
}

impl Drop for ReadFeedback {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = self.commands.send(Command::BodyDropped { stream: self.stream });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dropped_sender_is_an_error_not_an_end() {
        let (tx, mut body) = Body::channel(None);
        tx.send(Bytes::from_static(b"ab")).await.unwrap();
        drop(tx);
        assert_eq!(body.next().await, Some(Ok(Bytes::from_static(b"ab"))));
        assert_eq!(body.next().await, Some(Err(BodyError::Truncated)));
        assert_eq!(body.next().await, None);
    }

    #[tokio::test]
    async fn a_finished_body_is_collected_whole() {
        let (tx, body) = Body::channel(Some(4));
        tx.send(Bytes::from_static(b"ab")).await.unwrap();
        tx.send(Bytes::from_static(b"cd")).await.unwrap();
        tx.finish().await.unwrap();
        assert_eq!(body.collect(4).await.unwrap(), "abcd");
    }

    #[tokio::test]
    async fn too_short_and_too_long_bodies_are_errors() {
        let (tx, body) = Body::channel(Some(3));
        tx.send(Bytes::from_static(b"ab")).await.unwrap();
        tx.finish().await.unwrap();
        assert_eq!(body.collect(10).await, Err(BodyError::WrongLength { declared: 3, got: 2 }));
        let (tx, body) = Body::channel(Some(1));
        tx.send(Bytes::from_static(b"ab")).await.unwrap();
        tx.finish().await.unwrap();
        assert_eq!(body.collect(10).await, Err(BodyError::WrongLength { declared: 1, got: 2 }));
        let (tx, body) = Body::channel(Some(1));
        tx.finish().await.unwrap();
        assert_eq!(body.collect(10).await, Err(BodyError::WrongLength { declared: 1, got: 0 }));
    }

    #[tokio::test]
    async fn collect_enforces_its_limit() {
        let limit = Err(BodyError::TooLong { limit: 3 });
        assert_eq!(Body::from(vec![0; 4]).collect(3).await, limit);
        let chunks = [Ok(Bytes::from_static(b"ab")), Ok(Bytes::from_static(b"cd"))];
        assert_eq!(Body::from_stream(None, futures::stream::iter(chunks)).collect(3).await, limit);
        assert_eq!(Body::from(vec![7; 3]).collect(3).await.unwrap(), vec![7; 3]);
        assert_eq!(Body::empty().collect(0).await.unwrap(), "");
    }

    #[tokio::test]
    async fn the_reader_sees_a_failure_and_the_writer_a_dropped_reader() {
        let (tx, mut body) = Body::channel(None);
        tx.fail("disk on fire").await;
        assert_eq!(body.next().await, Some(Err(BodyError::Failed("disk on fire".into()))));
        let (tx, body) = Body::channel(None);
        drop(body);
        assert_eq!(tx.send(Bytes::from_static(b"x")).await, Err(BodyClosed));
    }
}
