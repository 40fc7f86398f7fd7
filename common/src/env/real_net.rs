//! The real network: TCP and local Unix sockets.

use super::net::{Accepted, BoxStream, Listener, Net};
use async_trait::async_trait;
use std::io;
use std::time::Duration;

/// TCP with `TCP_NODELAY`, and keep-alives that notice a dead line within some ten seconds.
pub struct RealNet;

/// Connections that wait to be taken in; the kernel may allow fewer (`net.core.somaxconn`).
const BACKLOG: i32 = 4096;

struct TcpListen(tokio::net::TcpListener, String);

fn tune(stream: &tokio::net::TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(5))
        .with_interval(Duration::from_secs(2))
        .with_retries(3);
    socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// BBR keeps what it knows of the line over pauses, where others begin again with ten segments: that saves a megabyte half of
/// its round trips. Small requests that follow a pause would be spread out, so they don't get it.
fn prefer_bbr(socket: &socket2::Socket) {
    if let Err(error) = socket.set_tcp_congestion(b"bbr") {
        tracing::debug!(%error, "cannot enable BBR congestion control for bulk connections: the kernel lacks it or does not allow it");
    }
}

/// Says once, at the start of a daemon, what the operator of distant sites can gain.
pub fn advise_on_tcp(net: &dyn Net) {
    if net.restarts_after_idle() {
        tracing::info!(
            "net.ipv4.tcp_slow_start_after_idle is 1: between distant sites, requests above about 10 kB need extra round \
             trips after an idle period. Set it to 0, as deploy/sysctl/60-hayloft.conf does"
        );
    }
}

#[async_trait]
impl Net for RealNet {
    async fn dial(&self, addr: &str) -> io::Result<BoxStream> {
        let stream = tokio::net::TcpStream::connect(addr).await?;
        tune(&stream)?;
        Ok(Box::new(stream))
    }

    async fn dial_bulk(&self, addr: &str) -> io::Result<BoxStream> {
        let stream = tokio::net::TcpStream::connect(addr).await?;
        tune(&stream)?;
        prefer_bbr(&socket2::SockRef::from(&stream));
        Ok(Box::new(stream))
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Listener>> {
        let listener = tokio::net::TcpListener::bind(addr).await?;
        // Once more, for the length of its queue: where that is full, clients wait a second before they try again.
        socket2::SockRef::from(&listener).listen(BACKLOG)?;
        let local = listener.local_addr()?.to_string();
        Ok(Box::new(TcpListen(listener, local)))
    }

    #[cfg(target_os = "linux")]
    fn dial_local(&self, name: &str) -> Option<BoxStream> {
        super::local_socket::dial(name)
    }

    #[cfg(target_os = "linux")]
    fn listen_local(&self, name: &str) -> io::Result<Option<Box<dyn Listener>>> {
        super::local_socket::listen(name).map(Some)
    }

    fn restarts_after_idle(&self) -> bool {
        let setting = std::fs::read("/proc/sys/net/ipv4/tcp_slow_start_after_idle");
        // Other systems have no such setting.
        setting.is_ok_and(|value| value.starts_with(b"1"))
    }
}

#[async_trait]
impl Listener for TcpListen {
    async fn accept(&self) -> io::Result<Accepted> {
        let (stream, peer) = self.0.accept().await?;
        tune(&stream)?;
        let socket = socket2::SockRef::from(&stream).try_clone()?;
        let is_bulk = Box::new(move || prefer_bbr(&socket));
        Ok(Accepted { stream: Box::new(stream), from: peer.to_string(), is_bulk })
    }

    fn local_addr(&self) -> String {
        self.1.clone()
    }
}
