//! Topology files: which hosts there are, in which zones, and how packets travel between them (`docs/topology.md`). Pure.
//!
//! Latencies are given as round trips, and each direction takes half. A `[[between]]` names two zones and replaces the
//! default between zones; a `[[way]]` replaces one direction only, so that links may be asymmetric.

use super::model::{Node, PathProperties};
use super::pipe::Pipe;
use anyhow::{Context as _, Result, bail, ensure};
use hayloft_common::limits::REPLICATION_FACTORS;
use serde::Deserialize;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

/// The maximum number of hosts in a topology.
const MAX_HOSTS: usize = 64;
/// The network of the emulated hosts: 10.213.0.0/16.
const NETWORK: [u8; 2] = [10, 213];
/// The default MTU.
const MTU: u16 = 1500;

/// Ready-made topologies: name, text.
const PRESETS: [(&str, &str); 7] = [
    ("one-site", include_str!("topologies/one-site.toml")),
    ("homes-fibre", include_str!("topologies/homes-fibre.toml")),
    ("homes-cable", include_str!("topologies/homes-cable.toml")),
    ("homes-dsl", include_str!("topologies/homes-dsl.toml")),
    ("3dc", include_str!("topologies/3dc.toml")),
    ("europe", include_str!("topologies/europe.toml")),
    ("continents", include_str!("topologies/continents.toml")),
];

/// What runs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostRole {
    Storage,
    Gateway,
    /// Generates the load. Exactly one host has this role: this machine itself, so that the client can run in this process.
    Client,
    /// A storage node that keeps only metadata and a spool.
    Witness,
    /// A node that only relays connections.
    Bridge,
}

/// A topology.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topology {
    pub name: String,
    /// A one-line description.
    #[serde(default)]
    pub about: String,
    /// What the file's author did not know. Reports repeat it.
    #[serde(default)]
    pub assumed: Vec<String>,
    /// The zones that each partition must span; by default as many as possible.
    pub zone_redundancy: Option<usize>,
    /// Whether the layout allows erasure coding.
    #[serde(default)]
    pub coding: bool,
    /// The maximum packet size in bytes, which also determines TCP's segment size.
    #[serde(default = "default_mtu")]
    pub mtu: u16,
    /// The TCP congestion control algorithm. The client's host keeps this machine's own setting.
    #[serde(default = "default_congestion")]
    pub congestion: String,
    /// Other network sysctls and their values. They do not apply to the client's host.
    #[serde(default)]
    pub sysctl: std::collections::BTreeMap<String, String>,
    /// The replication factor.
    #[serde(default = "default_replication")]
    pub replication: usize,
    #[serde(rename = "host")]
    pub hosts: Vec<Host>,
    /// Between hosts of one zone.
    inside: RoundTrip,
    /// Between hosts of different zones.
    outside: RoundTrip,
    #[serde(default)]
    between: Vec<ZonePair>,
    #[serde(default, rename = "way")]
    paths: Vec<OneWay>,
    #[serde(default, rename = "route")]
    pub(super) routes: Vec<Route>,
}

fn default_mtu() -> u16 {
    MTU
}

fn default_congestion() -> String {
    // The Linux default.
    "cubic".into()
}

fn default_replication() -> usize {
    3
}

fn default_queue() -> u64 {
    100
}

/// A host.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// The host's name: up to 48 letters, digits and hyphens.
    pub name: String,
    pub zone: String,
    #[serde(default)]
    pub roles: Vec<HostRole>,
    /// The uplink rate to other zones in Mbit/s. Unlimited if unset.
    #[serde(default)]
    pub up_mbit: Option<f64>,
    /// The downlink rate from other zones in Mbit/s. Unlimited if unset.
    #[serde(default)]
    pub down_mbit: Option<f64>,
    /// The maximum queueing delay on the uplink and the downlink. Packets that would wait longer are dropped.
    #[serde(default = "default_queue")]
    pub queue_ms: u64,
    /// Another host of its zone, whose uplink and downlink it shares.
    pub shares_link_with: Option<String>,
    /// Daemons in other zones cannot open connections to it, unless a route says otherwise.
    #[serde(default)]
    pub nat: bool,
    /// Its NAT router keeps port numbers, so hole punching connects it to other such hosts.
    #[serde(default)]
    pub keeps_ports: bool,
    /// Hayloft's own bandwidth limits.
    pub limit_up_mbit: Option<f64>,
    pub limit_down_mbit: Option<f64>,
    /// Its capacity in the layout.
    pub capacity_gb: Option<f64>,
    /// What the real node stores. Only extrapolations use it.
    pub stored_gb: Option<f64>,
}

impl Host {
    /// Whether the host has this role.
    pub fn is(&self, role: HostRole) -> bool {
        self.roles.contains(&role) || role == HostRole::Storage && self.is(HostRole::Witness)
    }

    pub(super) fn has_node(&self) -> bool {
        self.is(HostRole::Storage) || self.is(HostRole::Bridge)
    }

    fn check(&self, all: &[Self]) -> Result<()> {
        let is_plain = self.name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        ensure!(
            is_plain && (1..=48).contains(&self.name.len()),
            "a name has 1 to 48 letters, digits and hyphens"
        );
        ensure!(all.iter().filter(|other| other.name == self.name).count() == 1, "two hosts have this name");
        ensure!(
            !self.zone.is_empty() && !self.zone.contains(char::is_control),
            "its zone needs a printable name"
        );
        for rate in
            [self.up_mbit, self.down_mbit, self.limit_up_mbit, self.limit_down_mbit].into_iter().flatten()
        {
            ensure!((0.01..=1e6).contains(&rate), "{rate} Mbit/s is not a valid rate");
        }
        ensure!(
            self.capacity_gb.is_none_or(|gb| (0.001..1e9).contains(&gb)),
            "capacity_gb must be a positive number of GB"
        );
        ensure!(self.stored_gb.is_none_or(|gb| (0.0..1e9).contains(&gb)), "stored_gb must be a number of GB");
        ensure!(
            !(self.is(HostRole::Bridge) && self.is(HostRole::Storage)),
            "a storage node with an open port bridges anyway: remove the role \"bridge\""
        );
        if let Some(link) = &self.shares_link_with {
            let is_owner = |other: &Self| {
                other.name == *link && other.zone == self.zone && other.shares_link_with.is_none()
            };
            ensure!(
                all.iter().any(is_owner),
                "`shares_link_with` must name a host of the same zone that has a link of its own"
            );
            ensure!(
                self.up_mbit.or(self.down_mbit).is_none(),
                "it shares the link of {link}, so set the rates there"
            );
        }
        Ok(())
    }
}

/// How the daemons of one host reach the node of another.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Route {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) kind: RouteKind,
    /// The host that carries a bridged route; any if unset.
    pub(super) via: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum RouteKind {
    Direct,
    /// The target opens the connection on request.
    Reversed,
    Punched,
    Bridged,
}

/// The latency, jitter and loss of a symmetric path.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RoundTrip {
    rtt_ms: f64,
    /// The maximum deviation of the round trip. Each direction contributes half.
    #[serde(default)]
    jitter_ms: f64,
    /// The fraction of packets lost in each direction, 0 to 1.
    #[serde(default)]
    loss: f64,
    #[serde(default)]
    reorder: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ZonePair {
    zones: [String; 2],
    rtt_ms: f64,
    #[serde(default)]
    jitter_ms: f64,
    #[serde(default)]
    loss: f64,
    #[serde(default)]
    reorder: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct OneWay {
    from: String,
    to: String,
    delay_ms: f64,
    #[serde(default)]
    jitter_ms: f64,
    #[serde(default)]
    loss: f64,
    #[serde(default)]
    reorder: bool,
}

impl RoundTrip {
    fn path(self) -> PathProperties {
        PathProperties {
            delay: millis(self.rtt_ms / 2.0),
            jitter: millis(self.jitter_ms / 2.0),
            loss: self.loss,
            reorder: self.reorder,
        }
    }
}

fn check_sysctl(name: &str, value: &str) -> Result<()> {
    let is_plain = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "._- ".contains(c));
    ensure!(
        name.starts_with("net.") && is_plain(name) && is_plain(value),
        "{name}={value}: only settings of the network (net.…) can be made, with plain values"
    );
    Ok(())
}

fn millis(ms: f64) -> Duration {
    Duration::from_secs_f64((ms / 1000.0).clamp(0.0, 3600.0))
}

impl Topology {
    /// The topology of this name, or in this file.
    pub fn load(name: &str) -> Result<Self> {
        if let Some((_, text)) = PRESETS.iter().find(|(preset, _)| *preset == name) {
            return Self::parse(text).with_context(|| format!("topology {name}"));
        }
        let names: Vec<_> = PRESETS.iter().map(|(name, _)| *name).collect();
        let text = hayloft_common::text::read_file(Path::new(name)).with_context(|| {
            format!("{name} is neither a file nor a ready-made topology ({})", names.join(", "))
        })?;
        Self::parse(&text).with_context(|| format!("{name} is not a topology"))
    }

    /// The ready-made topologies.
    pub fn presets() -> Result<Vec<Self>> {
        PRESETS.iter().map(|(name, _)| Self::load(name)).collect()
    }

    /// Reads a topology and checks that it can be built.
    pub fn parse(text: &str) -> Result<Self> {
        let topology: Self = toml::from_str(text)?;
        topology.check()?;
        Ok(topology)
    }

    pub(super) fn check(&self) -> Result<()> {
        let count = self.hosts.len();
        ensure!((2..=MAX_HOSTS).contains(&count), "{count} hosts: give 2 to {MAX_HOSTS}");
        let is_identifier =
            |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        ensure!(
            is_identifier(&self.congestion),
            "congestion is the name of a TCP congestion control, such as cubic"
        );
        for (name, value) in &self.sysctl {
            check_sysctl(name, value)?;
        }
        ensure!((576..=65_000).contains(&self.mtu), "mtu must be 576 to 65000");
        for host in &self.hosts {
            host.check(&self.hosts).with_context(|| format!("host {:?}", host.name))?;
        }
        let clients = self.hosts.iter().filter(|host| host.is(HostRole::Client)).count();
        ensure!(clients == 1, "{clients} hosts have the role \"client\": give it to one");
        for route in &self.routes {
            self.check_route(route)
                .with_context(|| format!("route from {:?} to {:?}", route.from, route.to))?;
        }
        let storage = self.hosts.iter().filter(|host| host.is(HostRole::Storage)).count();
        ensure!(
            (1..=storage).contains(&self.replication),
            "replication is {}, with {storage} hosts of role \"storage\": add hosts, or set `replication` lower",
            self.replication
        );
        let zones = self.between.iter().flat_map(|rule| rule.zones.iter());
        for zone in zones.chain(self.paths.iter().flat_map(|path| [&path.from, &path.to])) {
            ensure!(self.zones().contains(&zone.as_str()), "no host is in zone {zone}");
        }
        let times = [self.inside, self.outside].map(|path| [path.rtt_ms, path.jitter_ms]).into_iter();
        let times = times.chain(self.between.iter().map(|pair| [pair.rtt_ms, pair.jitter_ms]));
        for ms in times.chain(self.paths.iter().map(|way| [way.delay_ms, way.jitter_ms])).flatten() {
            ensure!(
                (0.0..=3.6e6).contains(&ms),
                "rtt_ms, delay_ms and jitter_ms are milliseconds from 0, not {ms}"
            );
        }
        for from in 0..count {
            for to in 0..count {
                let PathProperties { loss, .. } = self.path(from, to);
                if !(0.0..1.0).contains(&loss) {
                    bail!("loss must be 0 or more and below 1, not {loss}");
                }
            }
        }
        Ok(())
    }

    /// Checks that a Hayloft cluster can run on it.
    pub(super) fn check_cluster(&self) -> Result<()> {
        ensure!(!self.with_role(HostRole::Gateway).is_empty(), "no host has the role \"gateway\"");
        ensure!(REPLICATION_FACTORS.contains(&self.replication), "replication must be 1, 2, 3 or 5");
        ensure!(
            self.zones().len() == 1
                || !self.routes.is_empty()
                || self.hosts.iter().any(|host| host.has_node() && !host.nat),
            "all nodes are behind NAT: remove `nat` from one, or add a bridge"
        );
        Ok(())
    }

    /// The host whose uplink and downlink this one uses.
    pub(super) fn link_of(&self, host: usize) -> usize {
        self.hosts
            .iter()
            .position(|owner| Some(&owner.name) == self.hosts[host].shares_link_with.as_ref())
            .unwrap_or(host)
    }

    pub(super) fn round_trip(&self, host: usize) -> Duration {
        self.path(self.client(), host).delay + self.path(host, self.client()).delay
    }

    /// The replica that completes the client's nearest quorum. If its own zone has one, the nearest storage host of another zone.
    pub(super) fn quorum_host(&self) -> Option<usize> {
        let (mut nearest, zone) = (self.with_role(HostRole::Storage), |host: usize| &self.hosts[host].zone);
        nearest.sort_by_key(|host| self.routed_round_trip(*host));
        // Replicas go to as many zones as possible.
        let mut ranks: Vec<usize> = (0..nearest.len()).collect();
        ranks.sort_by_key(|rank| {
            nearest[..*rank].iter().filter(|other| zone(**other) == zone(nearest[*rank])).count()
        });
        ranks.truncate(self.replication);
        ranks.sort_unstable();
        nearest
            .into_iter()
            .skip(*ranks.get(self.replication / 2)?)
            .find(|host| zone(*host) != zone(self.client()))
    }

    /// Adds a network sysctl for the hosts, such as `net.ipv4.tcp_slow_start_after_idle=0`.
    pub fn set(&mut self, setting: &str) -> Result<()> {
        let (name, value) =
            setting.split_once('=').context("write NAME=VALUE, such as net.ipv4.tcp_ecn=1")?;
        check_sysctl(name, value)?;
        if name == "net.ipv4.tcp_congestion_control" {
            value.clone_into(&mut self.congestion);
            return Ok(());
        }
        self.sysctl.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    /// The zones in the order of their first hosts.
    pub fn zones(&self) -> Vec<&str> {
        let mut zones: Vec<&str> = Vec::new();
        for host in &self.hosts {
            if !zones.contains(&host.zone.as_str()) {
                zones.push(&host.zone);
            }
        }
        zones
    }

    /// The hosts of this role, as indices.
    pub fn with_role(&self, role: HostRole) -> Vec<usize> {
        (0..self.hosts.len()).filter(|index| self.hosts[*index].is(role)).collect()
    }

    /// The host that generates the load.
    pub fn client(&self) -> usize {
        self.hosts.iter().position(|host| host.is(HostRole::Client)).unwrap_or(0)
    }

    /// The hosts that `name` stands for: a host, or all of a zone.
    pub fn named(&self, name: &str) -> Result<Vec<usize>> {
        let hosts: Vec<_> = (0..self.hosts.len())
            .filter(|index| self.hosts[*index].name == name || self.hosts[*index].zone == name)
            .collect();
        ensure!(!hosts.is_empty(), "{name} is neither a host nor a zone of topology {}", self.name);
        Ok(hosts)
    }

    /// The address of a host.
    pub fn address(host: usize) -> Ipv4Addr {
        let number = host as u16 + 1;
        Ipv4Addr::new(NETWORK[0], NETWORK[1], (number >> 8) as u8, number as u8)
    }

    /// The host of an address.
    pub fn host_at(&self, address: [u8; 4]) -> Option<usize> {
        let [a, b, high, low] = address;
        let number = usize::from(high) << 8 | usize::from(low);
        ([a, b] == NETWORK && (1..=self.hosts.len()).contains(&number)).then(|| number - 1)
    }

    /// How packets travel from one host to another.
    pub fn path(&self, from: usize, to: usize) -> PathProperties {
        let (from, to) = (&self.hosts[from].zone, &self.hosts[to].zone);
        if let Some(path) = self.paths.iter().find(|path| path.from == *from && path.to == *to) {
            let OneWay { delay_ms, jitter_ms, loss, reorder, .. } = *path;
            return PathProperties { delay: millis(delay_ms), jitter: millis(jitter_ms), loss, reorder };
        }
        if from == to {
            return self.inside.path();
        }
        let pair = |rule: &&ZonePair| {
            let [a, b] = &rule.zones;
            (a == from && b == to) || (a == to && b == from)
        };
        match self.between.iter().find(pair) {
            Some(&ZonePair { rtt_ms, jitter_ms, loss, reorder, .. }) => {
                RoundTrip { rtt_ms, jitter_ms, loss, reorder }.path()
            }
            None => self.outside.path(),
        }
    }

    /// Converts the hosts to nodes of the network model.
    pub fn nodes(&self) -> Vec<Node> {
        let zones = self.zones();
        let pipe = |mbit: Option<f64>, queue_ms| {
            Pipe::new(mbit.map(|mbit| (mbit * 125_000.0) as u64), Duration::from_millis(queue_ms))
        };
        let node = |host: &Host| Node {
            zone: zones.iter().position(|zone| *zone == host.zone).unwrap_or(0),
            up: pipe(host.up_mbit, host.queue_ms),
            down: pipe(host.down_mbit, host.queue_ms),
        };
        self.hosts.iter().map(node).collect()
    }

    /// How many segments a host may offload as one packet. It is one on lossy paths, so that a loss drops a single segment. Otherwise it is what the
    /// host's slowest link carries in a millisecond, which keeps queueing and sharing realistic.
    pub fn max_offload_segments(&self, host: usize) -> u32 {
        let lossy = (0..self.hosts.len()).any(|to| self.path(host, to).loss > 0.0);
        let reorders = (0..self.hosts.len()).any(|to| self.path(host, to).reorder);
        if lossy || reorders {
            return 1;
        }
        let link = &self.hosts[self.link_of(host)];
        let limits = [link.up_mbit, link.down_mbit];
        let slowest = limits.into_iter().flatten().fold(f64::INFINITY, f64::min);
        let segments = slowest * 125.0 / f64::from(self.mtu);
        if segments.is_finite() { (segments as u32).clamp(1, 64) } else { 64 }
    }
}

#[cfg(test)]
mod tests;
