//! Notifications to the service manager (systemd, or any other that sets `NOTIFY_SOCKET`).
//!
//! Sending never blocks, so an unresponsive manager cannot stall the daemon.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Reports that the daemon is ready to serve requests.
pub fn ready() {
    notify("READY=1");
}

/// Reports that the daemon is draining its requests before it exits.
pub fn stopping() {
    notify("STOPPING=1");
}

/// How often to send watchdog keep-alives, if the manager wants them. It kills and restarts a process that stops sending them.
pub fn watchdog() -> Option<Duration> {
    let read = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let is_ours = read("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    let limit = read("WATCHDOG_USEC").filter(|micros| is_ours && *micros > 0)?;
    Some(Duration::from_micros(limit) / 3)
}

/// Sends a watchdog keep-alive.
pub fn ping_watchdog() {
    notify("WATCHDOG=1");
}

fn notify(message: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(&path, message) {
        tracing::warn!(%error, message, "cannot notify the service manager; check NOTIFY_SOCKET");
    }
}

fn send(path: &OsString, message: &str) -> std::io::Result<()> {
    // A leading @ denotes an abstract socket.
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(path)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notification_is_delivered_and_a_full_socket_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        let path = path.into_os_string();
        send(&path, "READY=1").unwrap();
        let mut buffer = [0; 16];
        let length = manager.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"READY=1");
        let refused = (0..100_000).find_map(|_| send(&path, "WATCHDOG=1").err()).unwrap();
        assert_eq!(refused.kind(), std::io::ErrorKind::WouldBlock);
    }
}
