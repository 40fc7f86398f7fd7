//! The real network: TCP and local Unix sockets.

use super::connect::connect;
use super::net::{Accepted, BoxStream, Listener, Net, Port};
use super::real_port::RealPort;
use super::socket::{Socket, open};
use async_trait::async_trait;
use rustix::io::Errno;
use std::io;
use tokio::net::TcpListener;

/// The operating system's network.
pub struct RealNet;

/// The accept backlog. The kernel may cap it (`net.core.somaxconn`).
const BACKLOG: i32 = 4096;

struct RealListener(TcpListener, String);

/// Logs TCP tuning advice for high-latency links, once at daemon startup.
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
        Ok(self.dial_socket(addr).await?.0)
    }

    async fn dial_socket(&self, addr: &str) -> io::Result<(BoxStream, Socket)> {
        let (stream, socket) = open(connect(addr).await?)?;
        Ok((stream, socket))
    }

    async fn resolve(&self, addr: &str) -> io::Result<()> {
        tokio::net::lookup_host(addr).await.map(drop)
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Listener>> {
        let listener = match (TcpListener::bind(addr).await, addr.strip_prefix("[::]:")) {
            // `[::]` stands for all interfaces, also on a kernel without IPv6.
            (Err(error), Some(port)) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
                TcpListener::bind(format!("0.0.0.0:{port}")).await?
            }
            (bound, _) => bound?,
        };
        // Call `listen` again to enlarge the backlog. When it is full, clients wait a second before they retry.
        socket2::SockRef::from(&listener).listen(BACKLOG)?;
        let local = listener.local_addr()?.to_string();
        Ok(Box::new(RealListener(listener, local)))
    }

    #[cfg(target_os = "linux")]
    fn dial_local(&self, name: &str) -> Option<BoxStream> {
        super::local_socket::dial(name)
    }

    #[cfg(target_os = "linux")]
    fn listen_local(&self, name: &str) -> io::Result<Option<Box<dyn Listener>>> {
        super::local_socket::listen(name).map(Some)
    }

    fn reserve_port(&self) -> io::Result<Box<dyn Port>> {
        Ok(Box::new(RealPort::reserve()?))
    }

    fn restarts_after_idle(&self) -> bool {
        let setting = std::fs::read("/proc/sys/net/ipv4/tcp_slow_start_after_idle");
        // The file is missing on systems other than Linux, which counts as disabled.
        setting.is_ok_and(|value| value.starts_with(b"1"))
    }
}

#[async_trait]
impl Listener for RealListener {
    async fn accept(&self) -> io::Result<Accepted> {
        let (stream, peer) = self.0.accept().await?;
        let (stream, socket) = open(stream)?;
        Ok(Accepted { stream, from: peer.to_string(), socket })
    }

    fn local_addr(&self) -> String {
        self.1.clone()
    }
}
