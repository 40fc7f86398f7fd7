//! The simulated network: byte streams between named hosts, behind `common::env::Net`.
//!
//! A host's addresses are `host<number>:<port>`. The cluster must survive all of these faults: latency with jitter per direction (without reordering
//! inside a stream), delays of seconds, partial writes, connection resets, cuts and crashes. A cut, in one or both directions, holds bytes and stream
//! closes until it heals, as TCP retransmission does; dials retry for some seconds. A crashed host's streams are reset, either immediately or, as
//! after a power cut, when it returns. Hosts behind NAT drop or refuse dials from outside, and a mapping can vanish, which silently stalls its
//! connection. A zone may have a low-bandwidth uplink, which all its connections to other zones share. Not modelled: corrupted bytes (TLS rejects
//! them) and congestion control (see the WAN emulator).

mod host;
mod pipe;
mod uplink;

use super::scan::Scanner;
use hayloft_common::env::BoxStream;
use parking_lot::Mutex;
use pipe::{Item, Pipe};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

/// The default base latency and jitter of a link.
const DEFAULT_LATENCY: (Duration, Duration) = (Duration::from_micros(200), Duration::from_micros(300));

pub(super) type HostId = usize;

/// A directed link.
pub(super) type Link = (HostId, HostId);

/// What a NAT router does with a connection from outside.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Inbound {
    #[default]
    Dropped,
    Refused,
}

/// The link through which the hosts of one zone send to all others.
struct Uplink {
    bytes_per_second: u64,
    /// When the modem will have sent everything in its queue.
    idle_at: Instant,
    /// The connections with bytes in their socket buffers, in round-robin order.
    waiting: VecDeque<(Link, Weak<Mutex<Pipe>>)>,
    wake: Arc<Notify>,
    sent: u64,
}

struct State {
    start: Instant,
    listeners: BTreeMap<String, (HostId, mpsc::UnboundedSender<(BoxStream, String)>)>,
    /// The directed links that are cut, with the number of active cuts of each.
    cut: BTreeMap<Link, usize>,
    /// Directed links on which no connection can be opened.
    nat_blocked: BTreeMap<Link, Inbound>,
    /// Whether routers give all connections from one port the same outside port, which hole punching needs.
    keeps_ports: bool,
    /// The pairs of reserved ports for which a dial from the first is in progress. The router then admits the second.
    holes: BTreeSet<(String, String)>,
    latency: BTreeMap<Link, (Duration, Duration)>,
    /// Temporary extra delays, by link.
    extra: BTreeMap<Link, Duration>,
    /// Hosts that answer nothing at all.
    silent: BTreeSet<HostId>,
    /// How often each host has crashed. Streams from before a crash are dead.
    incarnations: BTreeMap<HostId, u64>,
    /// Wakers of streams stalled by a cut.
    stalled: Vec<Waker>,
    pipes: Vec<(Link, Weak<Mutex<Pipe>>)>,
    uplinks: Vec<Uplink>,
    /// The index in `uplinks` for each host whose bandwidth is limited.
    uplink_of: BTreeMap<HostId, usize>,
    rng: u64,
    next_port: u32,
    /// A hash of all writes, to compare two runs.
    digest: u64,
    writes: u64,
    bytes: u64,
    sent: BTreeMap<HostId, (u64, u64)>,
    scanner: Option<Scanner>,
}

impl State {
    fn random(&mut self) -> u64 {
        // xorshift: enough for jitter.
        let mut x = self.rng;
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        self.rng = x;
        x
    }

    fn delay(&mut self, link: Link) -> Duration {
        let (base, jitter) = self.latency.get(&link).copied().unwrap_or(DEFAULT_LATENCY);
        let extra = self.extra.get(&link).copied().unwrap_or_default();
        base + extra + Duration::from_micros(self.random() % (jitter.as_micros() as u64 + 1))
    }

    /// Folds a write into the digest: enough to tell two runs apart, and cheap.
    fn record_write(&mut self, link: Link, data: &[u8]) {
        let now = self.start.elapsed().as_micros() as u64;
        let mut mixed = self.digest ^ now ^ ((link.0 as u64) << 48) ^ ((link.1 as u64) << 56);
        let (words, rest) = data.as_chunks::<8>();
        let words = words.iter().map(|word| u64::from_le_bytes(*word));
        for word in words.chain(rest.iter().map(|byte| u64::from(*byte))) {
            mixed = (mixed.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        self.digest = mixed;
        self.writes += 1;
        self.bytes += data.len() as u64;
        let sent = self.sent.entry(link.0).or_default();
        *sent = (sent.0 + 1, sent.1 + data.len() as u64);
    }

    /// The index of the low-bandwidth uplink that a link passes through.
    fn uplink(&self, (from, to): Link) -> Option<usize> {
        self.uplink_of.get(&from).filter(|uplink| self.uplink_of.get(&to) != Some(uplink)).copied()
    }

    fn incarnation(&self, host: HostId) -> u64 {
        self.incarnations.get(&host).copied().unwrap_or(0)
    }

    /// What the router does with a dial on `link`. `None` if it passes.
    fn blocking(&self, link: Link, hole: &(String, String)) -> Option<Inbound> {
        self.nat_blocked.get(&link).copied().filter(|_| !self.holes.contains(hole))
    }

    fn is_cut(&self, link: Link) -> bool {
        self.cut.contains_key(&link)
    }

    /// Resets the pipes of `host`, or only those to `peer`. The reset arrives after the link's latency.
    fn reset_pipes(&mut self, host: HostId, peer: Option<HostId>, woken: &mut Vec<Waker>) {
        let pipes = std::mem::take(&mut self.pipes);
        for (link, pipe) in pipes {
            let Some(strong) = pipe.upgrade() else { continue };
            let other = if link.0 == host { link.1 } else { link.0 };
            if (link.0 != host && link.1 != host) || peer.is_some_and(|peer| peer != other) {
                self.pipes.push((link, pipe));
                continue;
            }
            let at = Instant::now() + self.delay((host, other));
            let mut pipe = strong.lock();
            pipe.unsent.clear();
            if link.0 == host {
                pipe.push(at, Item::Reset);
            } else {
                pipe.reader_gone.get_or_insert(at);
            }
            woken.extend(pipe.reader.take());
            woken.extend(pipe.writer.take());
        }
    }
}

/// The network that all hosts share.
#[derive(Clone)]
pub(super) struct SimNetwork(Arc<Mutex<State>>);

impl SimNetwork {
    /// A network whose jitter follows from `seed`. Must be made on a runtime with paused time.
    pub(super) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            start: Instant::now(),
            listeners: BTreeMap::new(),
            cut: BTreeMap::new(),
            nat_blocked: BTreeMap::new(),
            keeps_ports: false,
            holes: BTreeSet::new(),
            latency: BTreeMap::new(),
            extra: BTreeMap::new(),
            silent: BTreeSet::new(),
            incarnations: BTreeMap::new(),
            stalled: Vec::new(),
            pipes: Vec::new(),
            uplinks: Vec::new(),
            uplink_of: BTreeMap::new(),
            rng: seed | 1,
            next_port: 10_000,
            digest: 0,
            writes: 0,
            bytes: 0,
            sent: BTreeMap::new(),
            scanner: None,
        })))
    }

    /// Sets the one-way latency from `a` to `b` and back.
    pub(super) fn set_latency(&self, a: HostId, b: HostId, base: Duration, jitter: Duration) {
        let mut state = self.0.lock();
        state.latency.insert((a, b), (base, jitter));
        state.latency.insert((b, a), (base, jitter));
    }

    /// Puts the link's second host behind NAT, as seen from its first.
    pub(super) fn close(&self, link: Link, inbound: Inbound) {
        self.0.lock().nat_blocked.insert(link, inbound);
    }

    pub(super) fn set_keeps_ports(&self, keeps_ports: bool) {
        self.0.lock().keeps_ports = keeps_ports;
    }

    /// Undoes [`SimNetwork::close`].
    #[cfg(test)]
    pub(super) fn open(&self, link: Link) {
        self.0.lock().nat_blocked.remove(&link);
    }

    /// Drops the NAT mappings between two hosts. Their open connections stall permanently, but new connections work.
    pub(super) fn drop_mappings(&self, a: HostId, b: HostId) {
        let state = self.0.lock();
        let between = state.pipes.iter().filter(|(link, _)| [(a, b), (b, a)].contains(link));
        between.filter_map(|(_, pipe)| pipe.upgrade()).for_each(|pipe| pipe.lock().unmapped = true);
    }

    /// Blocks all traffic on these links. Cuts nest: each one needs its own call of [`SimNetwork::heal`].
    pub(super) fn cut(&self, links: &[Link]) {
        let mut state = self.0.lock();
        for link in links {
            *state.cut.entry(*link).or_default() += 1;
        }
    }

    /// Undoes one [`SimNetwork::cut`] on each of these links.
    pub(super) fn heal(&self, links: &[Link]) {
        let wakers = {
            let mut state = self.0.lock();
            for link in links {
                if let Some(count) = state.cut.get_mut(link) {
                    *count -= 1;
                    if *count == 0 {
                        state.cut.remove(link);
                    }
                }
            }
            state.uplinks.iter().for_each(|uplink| uplink.wake.notify_one());
            std::mem::take(&mut state.stalled)
        };
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Sets the additional one-way latency from `a` to `b`.
    pub(super) fn set_extra_delay(&self, a: HostId, b: HostId, extra: Duration) {
        self.0.lock().extra.insert((a, b), extra);
    }

    /// Resets every connection between two hosts.
    pub(super) fn reset(&self, a: HostId, b: HostId) {
        let mut woken = Vec::new();
        self.0.lock().reset_pipes(a, Some(b), &mut woken);
        woken.into_iter().for_each(Waker::wake);
    }

    /// Heals every cut and delay.
    pub(super) fn heal_all(&self) {
        let links: Vec<Link> = {
            let mut state = self.0.lock();
            state.extra.clear();
            state.cut.iter().flat_map(|(link, count)| std::iter::repeat_n(*link, *count)).collect()
        };
        self.heal(&links);
    }

    /// Crashes a host, dropping its listeners and streams. Its peers get resets now if `resets` is set, and otherwise when it is revived.
    pub(super) fn crash(&self, host: HostId, resets: bool) {
        let mut woken = Vec::new();
        {
            let mut state = self.0.lock();
            state.listeners.retain(|_, (owner, _)| *owner != host);
            *state.incarnations.entry(host).or_default() += 1;
            if resets {
                state.reset_pipes(host, None, &mut woken);
            } else {
                state.silent.insert(host);
            }
        }
        woken.into_iter().for_each(Waker::wake);
    }

    /// Reconnects a crashed host to the network, and resets the streams from before its crash.
    pub(super) fn revive(&self, host: HostId) {
        let mut woken = Vec::new();
        {
            let mut state = self.0.lock();
            if state.silent.remove(&host) {
                state.reset_pipes(host, None, &mut woken);
            }
        }
        woken.into_iter().for_each(Waker::wake);
    }

    /// Writes and bytes so far, and a hash over all of them with their times.
    pub(super) fn digest(&self) -> (u64, u64, String) {
        let state = self.0.lock();
        (state.writes, state.bytes, format!("{:016x}", state.digest))
    }

    /// The writes and bytes of one host so far.
    pub(super) fn sent_by(&self, host: HostId) -> (u64, u64) {
        self.0.lock().sent.get(&host).copied().unwrap_or_default()
    }

    /// Counts the open connections of these hosts. A connection between two of them counts twice.
    pub(super) fn connections_of(&self, hosts: std::ops::Range<HostId>) -> usize {
        let state = self.0.lock();
        state.pipes.iter().filter(|(link, pipe)| hosts.contains(&link.0) && pipe.strong_count() > 1).count()
    }

    /// Scans all later traffic for leaked plaintext.
    pub(super) fn set_scanner(&self, scanner: Scanner) {
        self.0.lock().scanner = Some(scanner);
    }

    /// What the scanner has found.
    pub(super) fn found(&self) -> BTreeSet<&'static str> {
        self.0.lock().scanner.as_ref().map_or_default(|scanner| scanner.found.clone())
    }

    fn pipe(&self, link: Link) -> Arc<Mutex<Pipe>> {
        let pipe = Arc::new(Mutex::new(Pipe::default()));
        let mut state = self.0.lock();
        // Prune only occasionally. Doing it at every dial would be quadratic in the number of connections.
        if state.pipes.len().is_multiple_of(1024) {
            state.pipes.retain(|(_, pipe)| pipe.strong_count() > 0);
        }
        state.pipes.push((link, Arc::downgrade(&pipe)));
        pipe
    }
}
