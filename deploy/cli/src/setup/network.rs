//! This machine's addresses and ports, and the test of whether the cluster can connect to it.

use hayloft_common::config::is_host_port;
use hayloft_common::env::Env;
use hayloft_proto::transport::join::Probe;
use rustix::io::Errno;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::str::FromStr;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

pub(crate) const DEFAULT_RPC_PORT: u16 = 3901;
/// How long to wait for the test connection from the registrar, the node that admits this machine. The registrar sends the nonce before it
/// replies to the join request, so the nonce has normally arrived already.
const PROBE_WAIT: Duration = Duration::from_millis(1500);
/// The read timeout per connection, so that an unrelated idle connection does not hide the probe.
const PROBE_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// A `HOST[:PORT]` from the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    /// An IPv6 address has brackets.
    host: String,
    port: Option<u16>,
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = match text.rsplit_once(':') {
            _ if text.parse::<Ipv6Addr>().is_ok() => Self { host: format!("[{text}]"), port: None },
            Some((host, port)) if is_host_port(text) => Self { host: host.into(), port: port.parse().ok() },
            _ => Self { host: text.into(), port: None },
        };
        let full = address.with_default_port(DEFAULT_RPC_PORT);
        let is_plain = full.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c));
        if !is_plain || !is_host_port(&full) {
            return Err("expected HOST or HOST:PORT, such as home.example.org or 192.0.2.7:3901".into());
        }
        let is_numeric = address.host.chars().all(|c| c.is_ascii_digit() || c == '.');
        if is_numeric && address.host.parse::<Ipv4Addr>().is_err() {
            return Err("an IPv4 address has four numbers from 0 to 255, such as 192.0.2.7".into());
        }
        if full.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
            return Err("other machines cannot dial a wildcard: give a DNS name or an IP address".into());
        }
        Ok(address)
    }
}

impl Address {
    /// The address's port, unless it is a privileged port, which the storage service cannot bind.
    pub(super) fn unprivileged_port(&self) -> Option<u16> {
        self.port.filter(|port| *port >= 1024)
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    pub(crate) fn with_default_port(&self, port: u16) -> String {
        format!("{}:{}", self.host, self.port.unwrap_or(port))
    }
}

/// The wildcard address: `::` if this machine has dual-stack sockets, and `0.0.0.0` otherwise.
pub(crate) fn all_interfaces() -> IpAddr {
    let is_dual_stack =
        std::fs::read("/proc/sys/net/ipv6/bindv6only").is_ok_and(|value| value.starts_with(b"0"));
    if is_dual_stack { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

/// Fails unless a daemon could listen at all these addresses. Each comes with the option that changes its port.
pub(super) fn check_free(addresses: &[(SocketAddr, &str)]) -> anyhow::Result<()> {
    let mut listeners = Vec::new();
    for (index, (address, option)) in addresses.iter().enumerate() {
        let same_port = addresses[..index].iter().find(|(earlier, _)| earlier.port() == address.port());
        match TcpListener::bind(address) {
            Ok(listener) => listeners.push(listener),
            // Without IPv6, the daemon listens on all IPv4 interfaces instead.
            Err(error)
                if address.ip().is_unspecified()
                    && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                anyhow::bail!(
                    "cannot listen on {address}: {error}. Give --bind an IP address of this machine"
                )
            }
            Err(error) => {
                if let Some((_, other)) = same_port {
                    anyhow::bail!(
                        "{other} and {option} are both {}: give one of them another port",
                        address.port()
                    );
                }
                anyhow::bail!(
                    "cannot listen on {address}: {error}. Stop the program that uses this port, or choose another with {option}"
                )
            }
        }
    }
    Ok(())
}

pub(super) fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

pub(super) fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_loopback())
        || address.to_ascii_lowercase().starts_with("localhost:")
}

/// Whether machines in other networks cannot dial this IP address.
pub(super) fn is_private(address: &str) -> bool {
    match address.parse::<SocketAddr>().map(|address| address.ip().to_canonical()) {
        Ok(IpAddr::V4(ip)) => ip.is_private() || ip.is_link_local() || ip.is_loopback(),
        Ok(IpAddr::V6(ip)) => ip.is_unique_local() || ip.is_unicast_link_local() || ip.is_loopback(),
        Err(_) => is_loopback(address),
    }
}

/// The listener's LAN address. For a wildcard, uses the IP address of the interface that routes to `peer`. Sends no packet to the peer.
pub(super) async fn lan_address(bind: SocketAddr, peer: &str) -> Option<SocketAddr> {
    if !bind.ip().is_unspecified() {
        return Some(bind);
    }
    let mut peers: Vec<SocketAddr> = tokio::net::lookup_host(peer).await.ok()?.collect();
    // Prefer IPv4, because an outgoing IPv6 address is often temporary.
    peers.sort_by_key(SocketAddr::is_ipv6);
    peers.into_iter().filter(|peer| peer.is_ipv4() || bind.is_ipv6()).find_map(|peer| {
        let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(peer).ok()?;
        Some(SocketAddr::new(socket.local_addr().ok()?.ip(), bind.port()))
    })
}

/// Listens on the RPC port for the registrar's test connection.
pub(super) struct PortTest {
    listener: tokio::net::TcpListener,
    pub(super) probe: Probe,
}

impl PortTest {
    /// Tests whether a connection to `address` arrives at `bind`.
    pub(super) async fn listen(env: &Env, bind: SocketAddr, address: String) -> io::Result<Self> {
        let listener = tokio::net::TcpListener::bind(bind).await?;
        Ok(Self { listener, probe: Probe { address, nonce: env.random_bytes::<16>().into() } })
    }

    /// The address, if the probe has arrived. Call it after the registrar's reply.
    pub(super) async fn verified(self) -> Option<String> {
        let receive = async {
            while let Ok((mut stream, _)) = self.listener.accept().await {
                let mut nonce = [0; 16];
                let read = timeout(PROBE_READ_TIMEOUT, stream.read_exact(&mut nonce)).await;
                if matches!(read, Ok(Ok(_))) && nonce[..] == self.probe.nonce[..] {
                    return Some(self.probe.address.clone());
                }
            }
            None
        };
        timeout(PROBE_WAIT, receive).await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::local_dial_addr;
    use std::io::Write as _;

    #[test]
    fn addresses_get_the_default_port() {
        for (text, full) in [
            ("home.example.org", "home.example.org:7"),
            ("home.example.org:443", "home.example.org:443"),
            ("192.0.2.7", "192.0.2.7:7"),
            ("2001:db8::1", "[2001:db8::1]:7"),
            ("[2001:db8::1]", "[2001:db8::1]:7"),
            ("[2001:db8::1]:9", "[2001:db8::1]:9"),
        ] {
            assert_eq!(text.parse::<Address>().unwrap().with_default_port(7), full);
        }
        for text in [
            "",
            "a:",
            "a:0",
            "a:70000",
            "http://a",
            "a b",
            "a,b",
            "a\"",
            "0.0.0.0",
            "::",
            "[::]:1",
            "id@a",
            "10.0.0.256",
            "3901",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_wildcard_is_dialled_on_loopback() {
        assert_eq!(["[::]:1", "0.0.0.0:1"].map(local_dial_addr), ["127.0.0.1:1"; 2]);
        assert_eq!(local_dial_addr("192.0.2.7:1"), "192.0.2.7:1");
        assert!(
            is_private("[::ffff:192.168.1.2]:1") && !is_private("192.0.2.7:1") && !is_private("a.example:1")
        );
    }

    #[tokio::test]
    async fn only_the_nonce_verifies_an_address() {
        for is_sent in [true, false] {
            let test =
                PortTest::listen(&Env::real(), "127.0.0.1:0".parse().unwrap(), "a:1".into()).await.unwrap();
            let dial = || std::net::TcpStream::connect(test.listener.local_addr().unwrap()).unwrap();
            let _idle = dial();
            dial().write_all(&[0; 16]).unwrap();
            if is_sent {
                dial().write_all(&test.probe.nonce[..]).unwrap();
            }
            assert_eq!(test.verified().await.is_some(), is_sent);
        }
    }
}
