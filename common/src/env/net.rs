//! The network abstraction: outgoing and incoming connections as byte streams.

use super::socket::Socket;
use async_trait::async_trait;
use std::io;
use tokio::io::{AsyncRead, AsyncWrite};

/// A connected two-way byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

pub type BoxStream = Box<dyn ByteStream>;

/// Opens outgoing connections and listens for incoming ones.
#[async_trait]
pub trait Net: Send + Sync + 'static {
    /// Connects to `host:port` (a name or an address; names are resolved at every call).
    async fn dial(&self, addr: &str) -> io::Result<BoxStream>;
    /// As [`Net::dial`], with a handle for the connection's options.
    async fn dial_socket(&self, addr: &str) -> io::Result<(BoxStream, Socket)> {
        Ok((self.dial(addr).await?, Socket::default()))
    }
    /// Fails if the name in `host:port` has no address.
    async fn resolve(&self, _addr: &str) -> io::Result<()> {
        Ok(())
    }
    /// Listens on `addr:port`; port 0 picks a free one.
    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Listener>>;
    /// Connects to the local socket `name` ([`Net::listen_local`]). Returns `None` if there is no listener.
    fn dial_local(&self, _name: &str) -> Option<BoxStream> {
        None
    }
    /// Listens for local processes of the same installation. The traffic never leaves the kernel, which also authenticates the peer's user. Returns `None` if
    /// such sockets are unsupported.
    fn listen_local(&self, _name: &str) -> io::Result<Option<Box<dyn Listener>>> {
        Ok(None)
    }
    /// Reserves a free port for hole punching.
    fn reserve_port(&self) -> io::Result<Box<dyn Port>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Whether TCP returns to slow start after a connection has been idle.
    fn restarts_after_idle(&self) -> bool {
        false
    }
}

/// A local port that both dials and accepts, so that a NAT router can give all its connections one outside port. Connections outlive it.
#[async_trait]
pub trait Port: Send + Sync {
    /// Connects from this port to another machine, over IPv4 if the name allows.
    async fn dial(&self, addr: &str) -> io::Result<(BoxStream, Socket)>;
    async fn accept(&self) -> io::Result<Accepted>;
    /// The port's address on the local network. Known after the first dial.
    fn private_addr(&self) -> Option<String>;
    /// The port's global IPv6 address.
    fn ipv6_addr(&self) -> Option<String>;
}

/// An incoming connection.
pub struct Accepted {
    pub stream: BoxStream,
    /// The peer's address, for logs.
    pub from: String,
    pub socket: Socket,
}

impl Accepted {
    /// A connection without socket options.
    pub fn new(stream: BoxStream, from: String) -> Self {
        Self { stream, from, socket: Socket::default() }
    }
}

/// A listening socket.
#[async_trait]
pub trait Listener: Send + Sync {
    /// The next connection.
    async fn accept(&self) -> io::Result<Accepted>;
    /// The address listened on, with the real port.
    fn local_addr(&self) -> String;
}
