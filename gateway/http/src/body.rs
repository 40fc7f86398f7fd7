//! Request bodies as streams with a stall timeout, and response bodies as bytes or streams.
//!
//! Nothing is read before the handler polls, so `Expect: 100-continue` is answered only when the body is needed, and
//! backpressure reaches the client. Nothing is buffered here.

use super::stall::StallTimer;
use bytes::Bytes;
use futures::Stream;
use futures::stream::BoxStream;
use http_body::Body as _;
use hyper::body::Incoming;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

pub use hayloft_proto::http::body::Body as ResponseBody;

/// Why reading a request body failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("the client sent too little data in {0} s")]
    Stalled(u64),
    #[error("the client aborted the request: {0}")]
    Broken(String),
}

/// A request's body: chunks in order, then the end or one error.
pub type RequestBody = BoxStream<'static, Result<Bytes, ReadError>>;

/// The progress of reading a request body. It outlives the body.
#[derive(Debug, Clone, Default)]
pub struct ReadProgress(Arc<ReadState>);

#[derive(Debug, Default)]
struct ReadState {
    has_ended: AtomicBool,
    is_waiting_for_client: AtomicBool,
    bytes: AtomicU64,
}

impl ReadProgress {
    pub fn has_ended(&self) -> bool {
        self.0.has_ended.load(Ordering::Relaxed)
    }

    pub fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn is_waiting_for_client(&self) -> bool {
        self.0.is_waiting_for_client.load(Ordering::Relaxed)
    }

    fn record_frame(&self, is_last: bool) {
        self.0.is_waiting_for_client.store(false, Ordering::Relaxed);
        self.0.has_ended.fetch_or(is_last, Ordering::Relaxed);
    }
}

/// Wraps a request body from hyper. It fails if too little arrives within `stall`.
pub fn incoming(body: Incoming, stall: Duration) -> (RequestBody, ReadProgress) {
    let progress = ReadProgress::default();
    progress.record_frame(body.is_end_stream());
    (
        Box::pin(IncomingStream { body, progress: progress.clone(), stall, timer: StallTimer::new(stall) }),
        progress,
    )
}

struct IncomingStream {
    body: Incoming,
    progress: ReadProgress,
    stall: Duration,
    timer: StallTimer,
}

impl Stream for IncomingStream {
    type Item = Result<Bytes, ReadError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                self.progress.0.is_waiting_for_client.store(true, Ordering::Relaxed);
                ready!(self.timer.poll(cx));
                return Poll::Ready(Some(Err(ReadError::Stalled(self.stall.as_secs()))));
            };
            self.progress.record_frame(frame.is_none() || self.body.is_end_stream());
            let frame = match frame {
                None => return Poll::Ready(None),
                Some(Err(error)) => return Poll::Ready(Some(Err(ReadError::Broken(error.to_string())))),
                Some(Ok(frame)) => frame,
            };
            // Other frames are HTTP trailers, which S3 does not use.
            if let Some(data) = frame.into_data().ok().filter(|data| !data.is_empty()) {
                self.timer.record_progress(data.len());
                self.progress.0.bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                return Poll::Ready(Some(Ok(data)));
            }
        }
    }
}
