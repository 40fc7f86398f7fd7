//! A TCP connection, and a handle for changing its options after TLS or HTTP has taken the stream.

use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::sync::{Arc, Once, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// TCP keep-alive serves only to close connections to dead peers. It takes ten minutes (2 idle, then 8 probes), so that the protocols'
/// own timeouts, such as `body_timeout`, expire first.
const KEEP_ALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_mins(2))
    .with_interval(Duration::from_mins(1))
    .with_retries(8);
/// The limit on unsent bytes in the kernel. The rest queues in the process, where it can be reordered or cancelled.
const MAX_UNSENT_BYTES: u32 = 256 << 10;
/// The socket option (Linux 5.14 and later) that controls whether the kernel tunes the buffer sizes automatically.
const SO_BUF_LOCK: libc::c_int = 72;

/// A handle for setting socket options. They only affect speed, so failures are just logged. Has no effect if the connection is closed or is
/// not TCP.
#[derive(Clone, Debug, Default)]
pub struct Socket(Weak<Mutex<TcpStream>>);

impl Socket {
    /// Tunes a connection that carries blocks. BBR keeps its bandwidth estimate while idle, whereas other algorithms restart from
    /// a window of ten segments. Other connections do not use BBR, because its pacing would delay small requests after an idle period.
    pub fn tune_for_bulk(&self) {
        self.set("BBR congestion control", |socket| {
            socket.set_tcp_congestion(b"bbr").inspect_err(|error| warn_without_bbr(socket, error))
        });
        self.limit_unsent_bytes();
    }

    /// Keeps a slow reader from holding megabytes of kernel memory. The writer is also woken after less progress.
    pub fn limit_unsent_bytes(&self) {
        self.set("the limit of unsent bytes", |socket| socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES));
    }

    /// Limits the amount of unread data that the peer can send. `None` lets the kernel size the buffer again.
    pub fn limit_receive_buffer(&self, bytes: Option<usize>) {
        self.set("the receive buffer", |socket| match bytes {
            Some(bytes) => socket.set_recv_buffer_size(bytes),
            // If the kernel lacks `SO_BUF_LOCK`, fall back to the largest fixed buffer size that it allows.
            None => set_option(socket, SO_BUF_LOCK, 0)
                .or_else(|_| socket.set_recv_buffer_size(i32::MAX as usize / 2)),
        });
    }

    /// Grows the receive buffer to about `bytes`, as far as `net.ipv4.tcp_rmem` allows. `SO_RCVBUF` has a much lower cap, but the kernel
    /// also grows the buffer to fit a low-water mark, and keeps that size when the mark is removed.
    pub fn enlarge_receive_buffer(&self, bytes: i32) {
        self.limit_receive_buffer(None);
        self.set("the low-water mark", |socket| {
            set_option(socket, libc::SO_RCVLOWAT, bytes)?;
            set_option(socket, libc::SO_RCVLOWAT, 1)
        });
    }

    fn set(&self, option: &str, set: impl FnOnce(&SockRef<'_>) -> io::Result<()>) {
        if let Some(stream) = self.0.upgrade()
            && let Err(error) = set(&SockRef::from(&*stream.lock()))
        {
            tracing::debug!(option, %error, "cannot set a socket option");
        }
    }
}

/// Warns once per process. Connections within a machine lose nothing.
fn warn_without_bbr(socket: &SockRef<'_>, error: &io::Error) {
    static WARNING: Once = Once::new();
    let peer = socket.peer_addr().ok().and_then(|address| address.as_socket());
    if peer.is_some_and(|peer| !peer.ip().to_canonical().is_loopback()) {
        WARNING.call_once(|| {
            tracing::warn!(
                %error,
                "BBR congestion control is unavailable, so transfers slow down on links that lose packets. As root on the host, \
                 run `modprobe tcp_bbr`, add tcp_bbr to a file in /etc/modules-load.d, and check that \
                 net.ipv4.tcp_allowed_congestion_control lists bbr. Then restart Hayloft"
            );
        });
    }
}

/// Sets an integer socket option that `socket2` has no method for.
fn set_option(socket: &SockRef<'_>, option: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let (pointer, length) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    #[expect(unsafe_code, reason = "the socket is open, and the call reads `length` bytes of a live integer")]
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, option, pointer, length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets the options that every connection has.
pub(super) fn open(stream: TcpStream) -> io::Result<(Box<SharedStream>, Socket)> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&KEEP_ALIVE)?;
    let stream = Arc::new(Mutex::new(stream));
    let socket = Socket(Arc::downgrade(&stream));
    Ok((Box::new(SharedStream(stream)), socket))
}

/// A TCP stream that is shared with its [`Socket`] handle through a mutex. Giving the handle a duplicate descriptor would keep the connection open.
pub(super) struct SharedStream(Arc<Mutex<TcpStream>>);

impl AsyncRead for SharedStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
