//! Wraps the byte stream that hyper reads and writes, to add keep-alive (idle), header and stall timeouts, and lingering close.
//!
//! - A keep-alive connection is asked to close `idle` after its last request; HTTP/2 pings do not extend that. Request headers
//!   must arrive within `head`.
//! - A client that reads a response too slowly is disconnected (`super::stall`).
//! - `Expect: 100-continue` is answered even if the body is empty, which hyper does not do. Some clients would otherwise
//!   attribute the next response to the previous request.
//! - On close, incoming data is read and discarded for a moment. Closing a TCP socket with unread data resets it, and the
//!   client would lose the error that was just sent.

use super::stall::StallTimer;
use hayloft_common::env::{BoxStream, Socket};
use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

/// How long a closing connection discards incoming data.
const LINGER: Duration = Duration::from_secs(2);
/// The limit on discarded bytes. On a fast link a refused client could otherwise cost gigabytes of reading.
const LINGER_BYTES: usize = 64 << 20;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// The state common to a connection's requests and its byte stream.
#[derive(Debug)]
pub struct Activity {
    /// Requests in progress.
    requests: AtomicUsize,
    /// Requests started so far.
    started_requests: AtomicUsize,
    opened: Instant,
    /// When the last request ended, in milliseconds since `opened`.
    ended: AtomicU64,
    /// Asks the connection to close as soon as it can.
    pub(super) closing: CancellationToken,
    /// Whether hyper has unwritten response bytes.
    writing: AtomicBool,
    /// Bytes of interim responses, which go before anything else that is written.
    interim: Mutex<Vec<u8>>,
    has_small_buffer: AtomicBool,
    /// Wakes the connection limiter, which may be waiting for a connection that it can evict.
    on_idle: Arc<Notify>,
}

/// Marks a request as in progress until dropped.
pub struct Active(Arc<Activity>);

impl Activity {
    pub(super) fn new(on_idle: Arc<Notify>) -> Self {
        Self {
            requests: AtomicUsize::new(0),
            started_requests: AtomicUsize::new(0),
            opened: Instant::now(),
            ended: AtomicU64::new(0),
            closing: CancellationToken::new(),
            writing: AtomicBool::new(false),
            interim: Mutex::default(),
            has_small_buffer: AtomicBool::new(false),
            on_idle,
        }
    }

    /// Marks the start of a request.
    pub fn begin(self: &Arc<Self>) -> Active {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.started_requests.fetch_add(1, Ordering::Relaxed);
        Active(Arc::clone(self))
    }

    /// Queues `100 Continue`, unless the previous response is still being written. It would corrupt that response, and a pipelining client does
    /// not wait for it.
    pub fn send_continue(&self) {
        if !self.writing.load(Ordering::Relaxed) {
            self.send_interim(CONTINUE);
        }
    }

    /// Queues bytes of an interim (1xx) response. Call this only from the connection's own task, which flushes after each poll of a
    /// request.
    pub(super) fn send_interim(&self, bytes: &[u8]) {
        self.interim.lock().extend_from_slice(bytes);
    }

    /// Sets or clears the receive buffer limit. It persists after the request, because later requests on this connection use the same link.
    pub(super) fn limit_receive_buffer(&self, socket: &Socket, bytes: Option<usize>) {
        if self.has_small_buffer.swap(bytes.is_some(), Ordering::Relaxed) != bytes.is_some() {
            socket.limit_receive_buffer(bytes);
        }
    }

    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }

    /// When the connection became idle, if it is.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        let ended = Duration::from_millis(self.ended.load(Ordering::Relaxed));
        self.is_idle().then(|| self.opened + ended)
    }
}

impl Active {
    pub(super) fn connection(&self) -> Arc<Activity> {
        Arc::clone(&self.0)
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.0.ended.store(self.0.opened.elapsed().as_millis() as u64, Ordering::Relaxed);
        if self.0.requests.fetch_sub(1, Ordering::Relaxed) == 1 {
            // Takes no lock unless the limiter is waiting.
            self.0.on_idle.notify_one();
        }
    }
}

/// A timer that runs only while I/O is pending.
struct Watchdog {
    limit: Duration,
    sleep: Pin<Box<Sleep>>,
    armed: bool,
}

impl Watchdog {
    fn new(limit: Duration) -> Self {
        Self { limit, sleep: Box::pin(tokio::time::sleep(limit)), armed: false }
    }

    fn disarm(&mut self) {
        self.armed = false;
    }

    fn arm(&mut self) {
        if !self.armed {
            self.sleep.as_mut().reset(Instant::now() + self.limit);
            self.armed = true;
        }
    }

    /// Ready once the wait has lasted longer than the limit.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.arm();
        self.sleep.as_mut().poll(cx)
    }
}

/// The idle, header and stall timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub idle: Duration,
    pub head: Duration,
    pub stall: Duration,
}

/// The start of the HTTP/2 preface. No HTTP/1 request begins with it.
const HTTP_2: &[u8] = b"PRI ";

/// A byte stream with timeouts and lingering close.
pub struct ConnectionIo {
    inner: BoxStream,
    activity: Arc<Activity>,
    /// The idle timeout, measured from the end of the last request.
    idle_timer: Watchdog,
    /// The header timeout, measured from the first byte of a request.
    head: Watchdog,
    /// The request count when `idle_timer` and `head` were last disarmed.
    started_requests: usize,
    /// How many bytes of the HTTP/2 preface have been received. HTTP/2 must be detected because the header timeout does not apply to it.
    preface_matched: usize,
    writing: StallTimer,
    linger: Watchdog,
    discarded: usize,
    write_closed: bool,
}

impl ConnectionIo {
    pub fn new(inner: BoxStream, activity: Arc<Activity>, limits: Limits) -> Self {
        Self {
            inner,
            activity,
            idle_timer: Watchdog::new(limits.idle),
            head: Watchdog::new(limits.head),
            started_requests: 0,
            preface_matched: 0,
            writing: StallTimer::new(limits.stall),
            linger: Watchdog::new(LINGER),
            discarded: 0,
            write_closed: false,
        }
    }

    /// Compares the first bytes with [`HTTP_2`].
    fn match_preface(&mut self, received: &[u8]) {
        if self.started_requests == 0 && self.preface_matched < HTTP_2.len() {
            let same =
                received.iter().zip(&HTTP_2[self.preface_matched..]).take_while(|(a, b)| a == b).count();
            self.preface_matched += same;
        }
    }

    fn is_http_2(&self) -> bool {
        self.preface_matched == HTTP_2.len()
    }

    fn watch_write<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            return result;
        }
        ready!(self.writing.poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client reads the response too slowly")))
    }

    /// Writes pending interim responses.
    fn poll_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut interim = self.activity.interim.lock();
            if interim.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let result = Pin::new(&mut self.inner).poll_write(cx, &interim);
            if let Poll::Ready(Ok(written)) = result {
                interim.drain(..written);
            }
            drop(interim);
            let written = ready!(self.watch_write(cx, result))?;
            self.writing.record_progress(written);
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
    }
}

impl AsyncRead for ConnectionIo {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let started_requests = this.activity.started_requests.load(Ordering::Relaxed);
        if started_requests != this.started_requests {
            this.started_requests = started_requests;
            this.idle_timer.disarm();
            this.head.disarm();
        }
        let before = buf.filled().len();
        let result = Pin::new(&mut this.inner).poll_read(cx, buf);
        if !this.activity.is_idle() {
            return result;
        }
        if result.is_ready() {
            let received = &buf.filled()[before..];
            this.match_preface(received);
            if !received.is_empty() && !this.is_http_2() {
                this.head.arm();
            }
            return result;
        }
        if this.head.armed && !this.is_http_2() {
            ready!(this.head.poll(cx));
            let text = "timed out waiting for the request headers";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, text)));
        }
        if this.idle_timer.poll(cx).is_ready() {
            this.activity.closing.cancel();
        }
        Poll::Pending
    }
}

impl AsyncWrite for ConnectionIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.activity.writing.store(true, Ordering::Relaxed);
        ready!(this.poll_interim(cx))?;
        let result = Pin::new(&mut this.inner).poll_write(cx, buf);
        let written = ready!(this.watch_write(cx, result))?;
        this.writing.record_progress(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.activity.writing.store(true, Ordering::Relaxed);
        ready!(this.poll_interim(cx))?;
        let result = Pin::new(&mut this.inner).poll_write_vectored(cx, bufs);
        let written = ready!(this.watch_write(cx, result))?;
        this.writing.record_progress(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // hyper flushes only when it has written all it had.
        this.activity.writing.store(false, Ordering::Relaxed);
        ready!(this.poll_interim(cx))?;
        let result = Pin::new(&mut this.inner).poll_flush(cx);
        ready!(this.watch_write(cx, result))?;
        this.writing.reset();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.write_closed {
            let result = Pin::new(&mut this.inner).poll_shutdown(cx);
            ready!(this.watch_write(cx, result))?;
            this.write_closed = true;
        }
        let mut scratch = [0; 4096];
        loop {
            if this.discarded >= LINGER_BYTES || this.linger.poll(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
            let mut buf = ReadBuf::new(&mut scratch);
            match ready!(Pin::new(&mut this.inner).poll_read(cx, &mut buf)) {
                Ok(()) if !buf.filled().is_empty() => this.discarded += buf.filled().len(),
                // The end, or an error: either way the client is gone.
                _ => return Poll::Ready(Ok(())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const IDLE: Duration = Duration::from_mins(1);
    const HEAD: Duration = Duration::from_secs(20);
    const STALL: Duration = Duration::from_secs(30);

    fn pair() -> (ConnectionIo, tokio::io::DuplexStream, Arc<Activity>) {
        let (server_stream, client_stream) = tokio::io::duplex(64);
        let activity = Arc::new(Activity::new(Arc::default()));
        let limits = Limits { idle: IDLE, head: HEAD, stall: STALL };
        (ConnectionIo::new(Box::new(server_stream), Arc::clone(&activity), limits), client_stream, activity)
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_is_asked_to_close_but_a_busy_one_waits() {
        let (mut io, mut client_stream, activity) = pair();
        let mut byte = [0];
        let busy = activity.begin();
        assert!(tokio::time::timeout(IDLE * 10, io.read(&mut byte)).await.is_err());
        assert!(!activity.closing.is_cancelled(), "a request is under way");
        drop(busy);
        // Waiting longer than the header timeout is harmless, because that timer starts only with a request's first byte.
        assert!(tokio::time::timeout(HEAD * 2, io.read(&mut byte)).await.is_err());
        assert!(!activity.closing.is_cancelled());
        assert!(tokio::time::timeout(IDLE, io.read(&mut byte)).await.is_err());
        assert!(activity.closing.is_cancelled());
        client_stream.write_all(b"G").await.unwrap();
        io.read_exact(&mut byte).await.unwrap();
        assert_eq!(
            io.read(&mut byte).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut,
            "incomplete request headers"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn http_2_pings_do_not_reset_the_idle_timeout() {
        let (mut io, mut client_stream, activity) = pair();
        let mut bytes = [0; 4];
        client_stream.write_all(HTTP_2).await.unwrap();
        io.read_exact(&mut bytes).await.unwrap();
        while !activity.closing.is_cancelled() {
            assert!(tokio::time::timeout(IDLE / 3, io.read(&mut bytes)).await.is_err());
            client_stream.write_all(b"ping").await.unwrap();
            io.read_exact(&mut bytes).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_does_not_read_times_out() {
        let (mut io, _client_stream, _activity) = pair();
        let error = io.write_all(&[0; 100]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn lingering_close_discards_incoming_data() {
        let (mut io, mut client_stream, _activity) = pair();
        let client = async {
            // This exceeds the pipe's capacity, so it completes only if the other side reads.
            client_stream.write_all(&[0; 1000]).await.unwrap();
            let mut rest = Vec::new();
            client_stream.read_to_end(&mut rest).await.unwrap();
            drop(client_stream);
            rest
        };
        let server = async {
            io.write_all(b"refused").await.unwrap();
            io.shutdown().await.unwrap();
        };
        let (rest, ()) = tokio::join!(client, server);
        assert_eq!(rest, b"refused");
    }

    #[tokio::test]
    async fn continue_is_sent_only_between_responses() {
        let (mut io, mut client_stream, activity) = pair();
        activity.send_continue();
        io.write_all(b"one").await.unwrap();
        // The next request arrived before this response was written.
        activity.send_continue();
        io.write_all(b", ").await.unwrap();
        io.flush().await.unwrap();
        activity.send_continue();
        io.write_all(b"two").await.unwrap();
        drop(io);
        let mut seen = Vec::new();
        client_stream.read_to_end(&mut seen).await.unwrap();
        assert_eq!(seen, [CONTINUE, b"one, ", CONTINUE, b"two"].concat());
    }
}
