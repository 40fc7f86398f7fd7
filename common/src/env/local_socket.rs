//! Sockets between the daemons of one installation on one machine: Unix sockets with abstract names (unix(7)).
//!
//! Guarantee: each side gets the peer's user ID from the kernel, and accepts only its own user or that of the installation's other
//! daemon ([`are_counterparts`]). Abstract names are local to a network namespace, so containers with separate networks cannot connect
//! this way.

use super::{Accepted, BoxStream, Listener};
use async_trait::async_trait;
use socket2::{Domain, SockAddr, SockRef, Socket, Type};
use std::io;
use tokio::net::{UnixListener, UnixStream};

/// The socket buffer size in each direction, which the kernel caps at `net.core.wmem_max`. With the default of 208 KiB, the receiver of
/// a block would be woken more often.
const BUFFER: usize = 1 << 20;
/// The maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 1024;

/// A leading `\0` makes the name abstract: it has no file, and disappears with its process.
fn address(name: &str) -> io::Result<SockAddr> {
    SockAddr::unix(format!("\0{name}"))
}

/// Returns `None` if there is no listener, or if its user is not trusted.
pub(super) fn dial(name: &str) -> Option<BoxStream> {
    let connect = || {
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        // The connect succeeds or fails immediately. "Would block" means that the listener's backlog is full.
        socket.connect(&address(name)?)?;
        require_trusted_user(UnixStream::from_std(socket.into())?)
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

/// Whether two user IDs belong to one installation's storage node and gateway, such as `hayloft` and `hayloft-gateway`. The check uses
/// user names, which only root can assign. A shared group would not be enough, because it could include any user.
fn are_counterparts(passwd: &str, first: u32, second: u32) -> bool {
    let users = || {
        passwd.lines().filter_map(|line| {
            let mut fields = line.strip_prefix("hayloft")?.split(':');
            Some((fields.next()?, fields.nth(1)?.parse::<u32>().ok()?))
        })
    };
    let is_pair = |node: u32, gateway: u32| {
        let mut stems =
            users().filter(|(_, uid)| *uid == gateway).filter_map(|(name, _)| name.strip_suffix("-gateway"));
        stems.any(|stem| users().any(|user| user == (stem, node)))
    };
    is_pair(first, second) || is_pair(second, first)
}

/// Rejects a peer that runs neither as this process's user nor as its counterpart.
fn require_trusted_user(stream: UnixStream) -> io::Result<UnixStream> {
    let (own_uid, peer_uid) = (rustix::process::geteuid().as_raw(), stream.peer_cred()?.uid());
    if own_uid != peer_uid && !are_counterparts(&std::fs::read_to_string("/etc/passwd")?, own_uid, peer_uid) {
        let text = format!("the peer runs as user {peer_uid}, expected user {own_uid} or its counterpart");
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }
    SockRef::from(&stream).set_send_buffer_size(BUFFER)?;
    Ok(stream)
}

struct LocalListener {
    socket: UnixListener,
    name: String,
}

pub(super) fn listen(name: &str) -> io::Result<Box<dyn Listener>> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    socket.bind(&address(name)?)?;
    socket.listen(BACKLOG)?;
    Ok(Box::new(LocalListener { socket: UnixListener::from_std(socket.into())?, name: name.to_owned() }))
}

#[async_trait]
impl Listener for LocalListener {
    async fn accept(&self) -> io::Result<Accepted> {
        loop {
            match require_trusted_user(self.socket.accept().await?.0) {
                Ok(stream) => return Ok(Accepted::new(Box::new(stream), "this machine".into())),
                Err(error) => tracing::debug!(%error, "rejected a connection on the local Unix socket"),
            }
        }
    }

    fn local_addr(&self) -> String {
        self.name.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_of_one_instance_share_a_local_socket() {
        let passwd = "hayloft:x:1:1\nhayloft-gateway:x:2:1\nhayloft-anna:x:3:1\nhayloft-anna-gateway:x:4:1\nweb:x:5:1\nweb-gateway:x:6:1\n";
        let all = (0..8).flat_map(|first| (0..8).map(move |second| (first, second)));
        let trusted: Vec<_> =
            all.filter(|(first, second)| are_counterparts(passwd, *first, *second)).collect();
        assert_eq!(trusted, [(1, 2), (2, 1), (3, 4), (4, 3)]);
    }
}
