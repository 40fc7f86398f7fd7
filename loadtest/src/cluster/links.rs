//! A TCP proxy that injects network faults into a cluster on one machine. Every connection to a storage node passes through it, so each
//! direction between two daemons can be cut, delayed, throttled and metered.
//!
//! With `hayloft dev --fronts`, storage nodes advertise this proxy's ports as their addresses. The connecting daemon is identified through /proc (see
//! `owner`), so neither root nor kernel modules are needed.
//!
//! Fault model: a cut direction is *silent*. Bytes and connection closes are held without a reset, and delivered after healing, as TCP retransmission
//! would do. Unlike on a real link, a connection attempt over a cut link is accepted and then stalls, and packet loss appears only as delay. A
//! process that dies closes its connections immediately, as on a machine that keeps running.

use super::owner::Owners;
use anyhow::{Context as _, Result};
use hayloft_common::env::{Accepted, BoxStream, Env, Listener};
use hayloft_common::watch;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

/// The maximum size of one forwarded chunk.
const CHUNK_SIZE: usize = 64 << 10;
/// Chunks in flight in one direction of a connection. This bounds memory, and the throughput of a high-latency link.
const MAX_CHUNKS: usize = 256;

/// An entry of `fronts.json`, as `hayloft dev` writes it.
#[derive(Clone, Debug, Deserialize)]
pub struct ProxyEndpoint {
    pub name: String,
    /// The proxy's listen address.
    pub front: String,
    /// Where the node listens.
    pub addr: String,
}

/// The emulated conditions of the link from one daemon to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// Holds back all data until the link is healed.
    pub cut: bool,
    /// The one-way delay.
    pub delay: Duration,
    /// The rate limit for all connections together. `None` means unlimited.
    pub bytes_per_second: Option<u64>,
}

/// A direction: from, to.
type Direction = (String, String);

struct Shared {
    env: Env,
    /// Where the daemons' directories are.
    dir: PathBuf,
    owners: Owners,
    rules: watch::Sender<BTreeMap<Direction, Rule>>,
    traffic: Mutex<BTreeMap<Direction, Traffic>>,
}

#[derive(Clone, Copy, Default)]
struct Traffic {
    /// Bytes delivered.
    bytes: u64,
    /// Until when a throttled direction is busy.
    busy_until: Duration,
}

/// The links of a cluster; cheap to clone.
#[derive(Clone)]
pub struct Links {
    shared: Arc<Shared>,
    names: Arc<Vec<String>>,
}

impl Links {
    /// Starts a proxy for each storage node. `dir` is the directory of the cluster's daemons.
    pub async fn start(env: &Env, dir: &Path, proxies: &[ProxyEndpoint]) -> Result<Self> {
        let dir = dir.canonicalize().with_context(|| format!("cannot use {}", dir.display()))?;
        // Raise the open file limit, because each proxied connection takes two descriptors.
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
            .context("cannot raise the limit on open files")?;
        let shared = Arc::new(Shared {
            env: env.clone(),
            dir,
            owners: Owners::default(),
            rules: watch::Sender::new(BTreeMap::new()),
            traffic: Mutex::default(),
        });
        for proxy in proxies {
            let listener = env
                .net
                .listen(&proxy.front)
                .await
                .with_context(|| format!("cannot listen on {} for {}", proxy.front, proxy.name))?;
            env.spawn("front", shared.clone().serve(listener, proxy.clone()));
        }
        let names = proxies.iter().map(|proxy| proxy.name.clone()).collect();
        Ok(Self { shared, names: Arc::new(names) })
    }

    /// Sets the link conditions from `from` to `to`. They also apply to open connections.
    pub fn set(&self, from: &str, to: &str, rule: Rule) {
        self.shared.rules.send_modify(|rules| {
            rules.insert((from.to_owned(), to.to_owned()), rule);
        });
    }

    /// Cuts or heals both directions between two daemons.
    pub fn cut(&self, a: &str, b: &str, cut: bool) {
        for (from, to) in [(a, b), (b, a)] {
            self.shared.rules.send_modify(|rules| {
                rules.entry((from.to_owned(), to.to_owned())).or_default().cut = cut;
            });
        }
    }

    /// Removes all cuts, delays and rate limits.
    pub fn heal(&self) {
        self.shared.rules.send_replace(BTreeMap::new());
    }

    /// Bytes delivered from each daemon to each other, so far.
    pub fn bytes(&self) -> BTreeMap<(String, String), u64> {
        self.shared
            .traffic
            .lock()
            .iter()
            .map(|(direction, traffic)| (direction.clone(), traffic.bytes))
            .collect()
    }

    /// The bytes that storage nodes have sent to each other so far, excluding gateway traffic.
    pub fn bytes_between_nodes(&self) -> u64 {
        self.bytes_where(|from, to| self.is_node(from) && self.is_node(to))
    }

    /// Bytes that the storage node `name` exchanged with other storage nodes so far, both ways.
    pub fn bytes_of_node(&self, name: &str) -> u64 {
        self.bytes_where(|from, to| self.is_node(from) && self.is_node(to) && (from == name || to == name))
    }

    fn is_node(&self, name: &str) -> bool {
        self.names.iter().any(|known| known == name)
    }

    fn bytes_where(&self, counts: impl Fn(&str, &str) -> bool) -> u64 {
        let traffic = self.shared.traffic.lock();
        traffic.iter().filter(|((from, to), _)| counts(from, to)).map(|(_, traffic)| traffic.bytes).sum()
    }
}

impl Shared {
    async fn serve(self: Arc<Self>, listener: Box<dyn Listener>, proxy: ProxyEndpoint) {
        let Some(port) = port_of(&proxy.front) else { return };
        loop {
            // Accept errors (too many open files, an aborted connection) are transient.
            let Ok(Accepted { stream, from: peer, .. }) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            };
            let Some(from) = port_of(&peer) else { continue };
            let (shared, proxy) = (self.clone(), proxy.clone());
            self.env.spawn("link", async move {
                // If no process owns the connection, the caller has died, and dropping `stream` closes it.
                let caller = shared.owners.find(&shared.env, &shared.dir, from, port).await;
                if let Some(caller) = caller {
                    shared.relay(stream, caller, proxy).await;
                }
            });
        }
    }

    /// Relays a connection from `caller` until either side closes it.
    async fn relay(self: Arc<Self>, stream: BoxStream, caller: String, proxy: ProxyEndpoint) {
        let outbound = (caller.clone(), proxy.name.clone());
        let inbound = (proxy.name.clone(), caller);
        // The TCP handshake also takes a round trip.
        let round_trip = self.rule(&outbound).delay + self.rule(&inbound).delay;
        self.wait_until_healed(&outbound).await;
        self.wait_until_healed(&inbound).await;
        tokio::time::sleep(round_trip).await;
        let Ok(target) = self.env.net.dial(&proxy.addr).await else { return };
        let (from_caller, to_caller) = tokio::io::split(stream);
        let (from_node, to_node) = tokio::io::split(target);
        let forward = self.clone().pump(outbound, from_caller, to_node);
        let reverse = self.clone().pump(inbound, from_node, to_caller);
        futures::future::join(forward, reverse).await;
    }

    fn rule(&self, direction: &Direction) -> Rule {
        self.rules.borrow().get(direction).copied().unwrap_or_default()
    }

    /// Waits while `direction` is cut.
    async fn wait_until_healed(&self, direction: &Direction) {
        let mut rules = self.rules.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = rules.wait_for(|rules| !rules.get(direction).is_some_and(|rule| rule.cut)).await;
    }

    /// Forwards one direction of a connection until end of stream, applying its [`Rule`].
    async fn pump(
        self: Arc<Self>,
        direction: Direction,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) {
        let (send, mut receive) = mpsc::channel::<(Duration, Vec<u8>)>(MAX_CHUNKS);
        let reader = async {
            let send = send;
            let mut buffer = vec![0; CHUNK_SIZE];
            while let Ok(count @ 1..) = from.read(&mut buffer).await {
                let arrival_time = self.arrival_time(&direction, count as u64);
                if send.send((arrival_time, buffer[..count].to_vec())).await.is_err() {
                    return;
                }
            }
        };
        let writer = async {
            while let Some((arrival_time, chunk)) = receive.recv().await {
                let wait = arrival_time.saturating_sub(self.env.now());
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
                self.wait_until_healed(&direction).await;
                if to.write_all(&chunk).await.is_err() {
                    return;
                }
                self.traffic.lock().entry(direction.clone()).or_default().bytes += chunk.len() as u64;
            }
            // A cut also holds back the end of the stream.
            self.wait_until_healed(&direction).await;
            let _ = to.shutdown().await;
        };
        // If the writer fails, stop reading. If the reader ends, let the writer deliver the queued chunks.
        tokio::pin!(reader, writer);
        tokio::select! {
            biased;
            () = &mut writer => {}
            () = &mut reader => writer.await,
        }
    }

    /// When a chunk of `size` bytes that is sent now arrives.
    fn arrival_time(&self, direction: &Direction, size: u64) -> Duration {
        let (rule, now) = (self.rule(direction), self.env.now());
        let Some(rate) = rule.bytes_per_second else { return now + rule.delay };
        let mut traffic = self.traffic.lock();
        let busy = &mut traffic.entry(direction.clone()).or_default().busy_until;
        *busy = (*busy).max(now) + Duration::from_secs_f64(size as f64 / rate.max(1) as f64);
        *busy + rule.delay
    }
}

fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets up a proxied connection from the caller `a` to an echo server `b`.
    async fn echo() -> (Links, BoxStream) {
        let env = Env::real();
        let node = env.net.listen("127.0.0.1:0").await.unwrap();
        let addr = node.local_addr();
        env.spawn("echo", async move {
            let stream = node.accept().await.unwrap().stream;
            let (mut read, mut write) = tokio::io::split(stream);
            let _ = tokio::io::copy(&mut read, &mut write).await;
            let _ = write.shutdown().await;
        });
        let dir = tempfile::tempdir().unwrap();
        let links = Links::start(&env, dir.path(), &[]).await.unwrap();
        let links = Links { names: Arc::new(vec!["a".into(), "b".into()]), ..links };
        let (near, far) = tokio::io::duplex(1 << 20);
        let proxy = ProxyEndpoint { name: "b".into(), front: String::new(), addr };
        env.spawn("join", links.shared.clone().relay(Box::new(far), "a".into(), proxy));
        (links, Box::new(near))
    }

    async fn echoes(stream: &mut BoxStream, within: Duration) -> bool {
        stream.write_all(b"hello").await.unwrap();
        let mut answer = [0; 5];
        tokio::time::timeout(within, stream.read_exact(&mut answer)).await.is_ok()
    }

    #[tokio::test]
    async fn a_cut_in_either_direction_holds_bytes_until_healed() {
        let (links, mut stream) = echo().await;
        assert!(echoes(&mut stream, Duration::from_secs(10)).await);
        assert_eq!(links.bytes_between_nodes(), 10);
        for (from, to) in [("a", "b"), ("b", "a")] {
            links.set(from, to, Rule { cut: true, ..Rule::default() });
            assert!(!echoes(&mut stream, Duration::from_millis(100)).await);
            links.heal();
            let mut held = [0; 5];
            stream.read_exact(&mut held).await.unwrap();
            assert_eq!(&held, b"hello");
        }
        assert_eq!(
            (links.bytes_between_nodes(), links.bytes_of_node("b"), links.bytes_of_node("c")),
            (30, 30, 0)
        );
    }

    #[tokio::test]
    async fn data_and_close_are_forwarded_after_a_cut_heals() {
        let (links, mut stream) = echo().await;
        links.cut("a", "b", true);
        stream.write_all(b"hello").await.unwrap();
        stream.shutdown().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        links.cut("a", "b", false);
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        assert_eq!(answer, b"hello");
    }

    #[tokio::test]
    async fn throttled_chunks_are_queued() {
        let (links, _stream) = echo().await;
        let direction = ("a".to_owned(), "b".to_owned());
        let delay = Duration::from_millis(100);
        links.set("a", "b", Rule { cut: false, delay, bytes_per_second: Some(1000) });
        let before = links.shared.env.now();
        assert!(links.shared.arrival_time(&direction, 500) >= before + delay + Duration::from_millis(500));
        assert!(links.shared.arrival_time(&direction, 500) >= before + delay + Duration::from_secs(1));
        assert_eq!(
            links.shared.arrival_time(&("b".into(), "a".into()), 500).saturating_sub(before).as_secs(),
            0
        );
    }
}
