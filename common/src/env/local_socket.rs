//! Sockets between processes of one user on one machine: Unix sockets with abstract names (unix(7)).
//!
//! Guarantee: the kernel reports the peer's user ID, and both sides reject other users. Such a name belongs to a network namespace, so containers
//! with networks of their own don't see each other.

use super::{Accepted, BoxStream, Listener};
use async_trait::async_trait;
use socket2::{Domain, SockAddr, SockRef, Socket, Type};
use std::io;
use tokio::net::{UnixListener, UnixStream};

/// The socket buffer size in each direction. The kernel caps it at net.core.wmem_max; its default of 208 KiB wakes the reader of a block more often.
const BUFFER: usize = 1 << 20;
/// Connections that wait to be accepted.
const BACKLOG: i32 = 1024;

/// A leading `\0` makes the name abstract: it has no file, and disappears with its process.
fn address(name: &str) -> io::Result<SockAddr> {
    SockAddr::unix(format!("\0{name}"))
}

/// Returns `None` if there is no listener, or if it runs as another user.
pub(super) fn dial(name: &str) -> Option<BoxStream> {
    let connect = || {
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        // The connect succeeds or fails immediately. "Would block" means that the listener's backlog is full.
        socket.connect(&address(name)?)?;
        require_same_user(UnixStream::from_std(socket.into())?)
    };
    match connect() {
        Ok(stream) => Some(Box::new(stream)),
        Err(error) => {
            if error.kind() != io::ErrorKind::ConnectionRefused {
                tracing::debug!(name, %error, "cannot connect to the local Unix socket; using TCP");
            }
            None
        }
    }
}

/// Rejects a peer that runs as another user.
fn require_same_user(stream: UnixStream) -> io::Result<UnixStream> {
    let (us, them) = (rustix::process::geteuid().as_raw(), stream.peer_cred()?.uid());
    if us != them {
        let text = format!("the peer runs as user {them}, expected user {us}");
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }
    SockRef::from(&stream).set_send_buffer_size(BUFFER)?;
    Ok(stream)
}

struct Local {
    socket: UnixListener,
    name: String,
}

pub(super) fn listen(name: &str) -> io::Result<Box<dyn Listener>> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    socket.bind(&address(name)?)?;
    socket.listen(BACKLOG)?;
    Ok(Box::new(Local { socket: UnixListener::from_std(socket.into())?, name: name.to_owned() }))
}

#[async_trait]
impl Listener for Local {
    async fn accept(&self) -> io::Result<Accepted> {
        loop {
            match require_same_user(self.socket.accept().await?.0) {
                Ok(stream) => return Ok(Accepted::new(Box::new(stream), "this machine".into())),
                Err(error) => tracing::debug!(%error, "rejected a connection on the local Unix socket"),
            }
        }
    }

    fn local_addr(&self) -> String {
        self.name.clone()
    }
}
