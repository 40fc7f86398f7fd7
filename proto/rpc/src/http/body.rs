//! The body of a request or response: bytes in memory, or a stream.

use bytes::Bytes;
use futures::stream::{BoxStream, Stream};
use hyper::body::{Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

pub enum Body {
    Empty,
    Full(Bytes),
    /// A stream of exactly `left` more bytes, if known. Ending early breaks the connection, so that the receiver never mistakes a truncated
    /// body for a complete one.
    Stream {
        stream: BoxStream<'static, io::Result<Bytes>>,
        left: Option<u64>,
    },
}

impl Body {
    /// A stream of `len` bytes.
    pub fn sized(stream: impl Stream<Item = io::Result<Bytes>> + Send + 'static, len: u64) -> Self {
        Self::Stream { stream: Box::pin(stream), left: Some(len) }
    }

    /// Its length in bytes, if known.
    pub fn len(&self) -> Option<u64> {
        match self {
            Self::Empty => Some(0),
            Self::Full(bytes) => Some(bytes.len() as u64),
            Self::Stream { left, .. } => *left,
        }
    }

    /// Whether it is known to be empty.
    pub fn is_empty(&self) -> bool {
        self.len() == Some(0)
    }
}

impl<T: Into<Bytes>> From<T> for Body {
    fn from(bytes: T) -> Self {
        let bytes = bytes.into();
        if bytes.is_empty() { Self::Empty } else { Self::Full(bytes) }
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match &mut *self {
            Self::Empty => Poll::Ready(None),
            Self::Full(bytes) => {
                let bytes = std::mem::take(bytes);
                *self = Self::Empty;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Self::Stream { stream, left } => match ready!(stream.as_mut().poll_next(cx)) {
                Some(Ok(bytes)) => {
                    if let Some(left) = left {
                        let Some(rest) = left.checked_sub(bytes.len() as u64) else {
                            return Poll::Ready(Some(Err(io::Error::other(
                                "the response body is longer than its Content-Length",
                            ))));
                        };
                        *left = rest;
                    }
                    Poll::Ready(Some(Ok(Frame::data(bytes))))
                }
                Some(Err(error)) => Poll::Ready(Some(Err(error))),
                None if left.is_some_and(|l| l > 0) => Poll::Ready(Some(Err(io::Error::other(
                    "the response body is shorter than its Content-Length",
                )))),
                None => Poll::Ready(None),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Empty)
    }

    fn size_hint(&self) -> SizeHint {
        self.len().map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;
    use http_body_util::BodyExt as _;

    fn stream_of(parts: &'static [&'static str], len: u64) -> Body {
        Body::sized(stream::iter(parts.iter().map(|p| Ok(Bytes::from_static(p.as_bytes())))), len)
    }

    #[tokio::test]
    async fn a_stream_of_the_announced_length_passes() {
        let body = stream_of(&["ab", "c"], 3);
        assert_eq!(body.len(), Some(3));
        assert_eq!(body.collect().await.unwrap().to_bytes(), "abc");
    }

    #[tokio::test]
    async fn a_stream_of_another_length_is_an_error() {
        assert!(stream_of(&["ab"], 3).collect().await.is_err());
        assert!(stream_of(&["ab", "cd"], 3).collect().await.is_err());
    }
}
