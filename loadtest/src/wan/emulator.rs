//! The emulator: one thread that moves packets between TUN devices through the network model.
//!
//! The thread waits for packets and deadlines with high-resolution timers, at real-time priority. It measures how late it delivers packets, and
//! parses only their headers.

use super::model::{Arrival, Network};
use super::nat::Routers;
use super::netns::{Namespaces, with_usable_congestion};
use super::priority;
use super::script::Action;
use super::topology::Topology;
use super::wire::{MAX_PACKET, packet_info, syn_ports};
use crate::report::network::{Counter, Lateness, Line};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tun_rs::SyncDevice;

/// The longest sleep, which bounds how late a stop or a change is noticed.
const MAX_SLEEP: Duration = Duration::from_millis(20);
/// The maximum number of packets read from one device per poll, so that no device starves the others.
const READ_BATCH: usize = 32;
const IDLE_TIMEOUT: Duration = Duration::from_mins(30);

struct Shared {
    network: Mutex<Network<Vec<u8>>>,
    stop: AtomicBool,
    ended: AtomicBool,
    /// How late packets were delivered, in microseconds.
    lateness_us: Mutex<Histogram<u64>>,
    /// Packets that could not be written to their device.
    refused: AtomicU64,
}

/// An emulated network of namespaces, which runs until it is dropped.
pub struct Emulator {
    topology: Topology,
    shared: Arc<Shared>,
    namespaces: Namespaces,
}

impl Emulator {
    /// Builds the hosts of `topology` and starts moving packets. `seed` decides jitter and loss.
    pub fn start(env: &Env, topology: &Topology, seed: u64) -> Result<Self> {
        let topology = &with_usable_congestion(topology)?;
        let (namespaces, devices) = Namespaces::build(topology)?;
        let mut network = Network::new(topology.nodes(), |from, to| topology.path(from, to), seed);
        network.links = (0..topology.hosts.len()).map(|host| topology.link_of(host)).collect();
        let shared = Arc::new(Shared {
            network: Mutex::new(network),
            stop: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            lateness_us: Mutex::new(Histogram::new_with_bounds(1, 60_000_000, 3)?),
            refused: AtomicU64::new(0),
        });
        let (thread_state, clock, hosts) = (Arc::clone(&shared), env.clone(), topology.clone());
        env.tasks.run_blocking(Box::new(move || {
            if let Err(error) = forward_packets(&thread_state, &clock, &hosts, &devices) {
                eprintln!("error: the emulated network has stopped: {error:#}");
            }
            thread_state.ended.store(true, Ordering::Release);
        }));
        Ok(Self { topology: topology.clone(), shared, namespaces })
    }

    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// The command prefix that runs a program on `host`.
    pub fn command_prefix(&self, host: usize) -> Vec<String> {
        self.namespaces.command_prefix(host)
    }

    /// Applies an action to the network. Actions on processes are ignored.
    pub fn apply(&self, action: &Action) {
        let mut network = self.shared.network.lock();
        match action {
            Action::Cut(pairs) => pairs.iter().for_each(|(from, to)| network.set_cut(*from, *to, true)),
            Action::Heal(pairs) => {
                for &(from, to) in pairs {
                    network.set_cut(from, to, false);
                    network.set_path(from, to, self.topology.path(from, to));
                }
            }
            Action::Slow(pairs, extra_delay) => {
                for &(from, to) in pairs {
                    let mut path = self.topology.path(from, to);
                    path.delay += *extra_delay;
                    network.set_path(from, to, path);
                }
            }
            Action::Kill(_)
            | Action::Start(_)
            | Action::Upgrade(_)
            | Action::LoseDisk(_)
            | Action::Retire(_)
            | Action::Admit(_) => {}
        }
    }

    /// The traffic between each pair of hosts so far, indexed by `from * hosts + to`.
    pub fn counters(&self) -> Vec<Counter> {
        let network = self.shared.network.lock();
        let count = network.hosts();
        (0..count * count).map(|pair| network.counter(pair / count, pair % count)).collect()
    }

    /// Bytes that passed from one zone to another so far.
    pub fn cross_zone_bytes(&self) -> u64 {
        self.sent_to_other_zones(|_| true)
    }

    /// [`Self::cross_zone_bytes`] for a caller that cannot borrow the emulator.
    pub(super) fn cross_zone_counter(&self) -> Arc<dyn Fn() -> u64 + Send + Sync> {
        let (shared, pairs) = (Arc::clone(&self.shared), self.cross_zone_pairs().collect::<Vec<_>>());
        Arc::new(move || {
            let network = shared.network.lock();
            pairs.iter().map(|&(from, to)| network.counter(from, to).bytes).sum()
        })
    }

    fn cross_zone_pairs(&self) -> impl Iterator<Item = (usize, usize)> {
        let hosts = &self.topology.hosts;
        let pairs = (0..hosts.len()).flat_map(|from| (0..hosts.len()).map(move |to| (from, to)));
        pairs.filter(|&(from, to)| hosts[from].zone != hosts[to].zone)
    }

    /// The bytes from each zone to each other since [`Self::counters`] returned `before`.
    pub(super) fn lines_since(&self, before: &[Counter]) -> Vec<Line> {
        let (hosts, now, mut zones) = (&self.topology.hosts, self.counters(), BTreeMap::<_, u64>::new());
        for (from, to) in self.cross_zone_pairs() {
            let pair = from * hosts.len() + to;
            *zones.entry((&hosts[from].zone, &hosts[to].zone)).or_default() +=
                now[pair].since(&before[pair]).bytes;
        }
        let used = zones.into_iter().filter(|(_, bytes)| *bytes > 0);
        used.map(|((from, to), bytes)| Line { from: from.clone(), to: to.clone(), bytes }).collect()
    }

    /// Waits for a `period` in which at most `max_bytes` pass between zones.
    pub(super) async fn wait_until_idle(&self, period: Duration, max_bytes: u64) -> Result<()> {
        let idle = async {
            loop {
                let before = self.cross_zone_bytes();
                tokio::time::sleep(period).await;
                if self.cross_zone_bytes() - before <= max_bytes {
                    return;
                }
            }
        };
        tokio::time::timeout(IDLE_TIMEOUT, idle)
            .await
            .context("the links between the zones do not become idle")
    }

    /// The bytes that the selected hosts have sent to other zones so far.
    pub(super) fn sent_to_other_zones(&self, is_sender: impl Fn(usize) -> bool) -> u64 {
        let (hosts, count) = (&self.topology.hosts, self.topology.hosts.len());
        let is_counted = |from: usize, to: usize| is_sender(from) && hosts[from].zone != hosts[to].zone;
        let counters = self.counters().into_iter().enumerate();
        counters.filter(|(pair, _)| is_counted(pair / count, pair % count)).map(|(_, link)| link.bytes).sum()
    }

    /// How late packets were since the last call.
    pub fn lateness(&self) -> Lateness {
        let mut lateness_us = self.shared.lateness_us.lock();
        let lateness = Lateness {
            packets: lateness_us.len(),
            p50_us: lateness_us.value_at_quantile(0.5),
            p99_us: lateness_us.value_at_quantile(0.99),
            p999_us: lateness_us.value_at_quantile(0.999),
            max_us: lateness_us.max(),
            refused: self.shared.refused.swap(0, Ordering::Relaxed),
        };
        lateness_us.reset();
        lateness
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        // The thread stops within one `MAX_SLEEP`. Its devices must be closed before their namespaces are removed.
        for _ in 0..50 {
            if self.shared.ended.load(Ordering::Acquire) {
                return;
            }
            std::thread::sleep(MAX_SLEEP / 4);
        }
    }
}

/// Forwards packets until `stop` is set.
fn forward_packets(shared: &Shared, env: &Env, topology: &Topology, devices: &[SyncDevice]) -> Result<()> {
    // Without real-time priority the emulator is only less accurate, which the reported lateness shows.
    if priority::prioritize_thread().is_err() {
        eprintln!(
            "note: the emulator has no real-time priority, so other work on this machine can delay packets"
        );
    }
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    let mut buffer = vec![0; MAX_PACKET];
    let mut arrivals: Vec<Arrival<Vec<u8>>> = Vec::new();
    let (mut read, mut routers) = (Vec::new(), Routers::default());
    while !shared.stop.load(Ordering::Acquire) {
        let now = env.now();
        let next = {
            let mut network = shared.network.lock();
            arrivals.extend(std::iter::from_fn(|| network.arrived(now)).take(1024));
            network.next()
        };
        if !arrivals.is_empty() {
            let mut lateness_us = shared.lateness_us.lock();
            for arrival in arrivals.drain(..) {
                lateness_us.saturating_record((now.saturating_sub(arrival.due).as_micros() as u64).max(1));
                if rustix::io::write(&devices[arrival.to], &arrival.payload).is_err() {
                    shared.refused.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        let wait = next.map_or(MAX_SLEEP, |next| next.saturating_sub(env.now()).min(MAX_SLEEP));
        let timeout = Timespec::try_from(wait).context("the poll timeout is out of range")?;
        let mut polls: Vec<_> = devices.iter().map(|device| PollFd::new(device, PollFlags::IN)).collect();
        match poll(&mut polls, Some(&timeout)) {
            Ok(0) | Err(rustix::io::Errno::INTR) => continue,
            Ok(_) => {}
            Err(error) => return Err(error).context("cannot wait for packets"),
        }
        let ready: Vec<bool> = polls.iter().map(|poll| !poll.revents().is_empty()).collect();
        for (from, device) in devices.iter().enumerate().filter(|(from, _)| ready[*from]) {
            for _ in 0..READ_BATCH {
                // A read error means that the device is drained, or is not up yet.
                let Ok(length) = rustix::io::read(device, &mut buffer[..]) else { break };
                if let Some(info) = packet_info(from, &buffer[..length], |address| topology.host_at(address))
                    && syn_ports(&buffer[..length]).is_none_or(|[source, target]| {
                        routers.admit(topology, (from, source), (info.to, target))
                    })
                {
                    read.push((env.now(), info, buffer[..length].to_vec()));
                }
            }
        }
        let mut network = shared.network.lock();
        for (at, info, bytes) in read.drain(..) {
            network.send(at, info, bytes);
        }
    }
    Ok(())
}
