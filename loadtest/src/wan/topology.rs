//! Topology files: which hosts there are, in which zones, and how packets travel between them. Pure.
//!
//! Latencies are given as round trips, and each direction takes half. A `[[between]]` names two zones and replaces the
//! default between zones; a `[[way]]` replaces one direction only, so that links may be asymmetric.

use super::model::{Node, PathProperties};
use super::pipe::Pipe;
use anyhow::{Context as _, Result, bail, ensure};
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
}

/// A topology.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Topology {
    pub name: String,
    /// A one-line description.
    pub about: String,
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
    /// The host's name: up to 8 lowercase letters and digits.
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
}

impl Host {
    /// Whether the host has this role.
    pub fn is(&self, role: HostRole) -> bool {
        self.roles.contains(&role)
    }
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
        let text = std::fs::read_to_string(Path::new(name)).with_context(|| {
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

    fn check(&self) -> Result<()> {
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
        for (index, host) in self.hosts.iter().enumerate() {
            let is_valid_name = (1..=8).contains(&host.name.len())
                && host.name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
            ensure!(is_valid_name, "host {:?}: a name has 1 to 8 small letters and digits", host.name);
            ensure!(
                self.hosts[..index].iter().all(|other| other.name != host.name),
                "there are two hosts {}",
                host.name
            );
            for rate in [host.up_mbit, host.down_mbit].into_iter().flatten() {
                ensure!(
                    (0.01..=1e6).contains(&rate),
                    "host {}: {rate} Mbit/s is not a valid rate",
                    host.name
                );
            }
        }
        let clients = self.hosts.iter().filter(|host| host.is(HostRole::Client)).count();
        ensure!(clients == 1, "{clients} hosts have the role \"client\": give it to one");
        let storage = self.hosts.iter().filter(|host| host.is(HostRole::Storage)).count();
        ensure!(
            (1..=storage).contains(&self.replication),
            "replication is {}, with {storage} hosts of role \"storage\"",
            self.replication
        );
        let zones = self.between.iter().flat_map(|rule| rule.zones.iter());
        for zone in zones.chain(self.paths.iter().flat_map(|path| [&path.from, &path.to])) {
            ensure!(self.zones().contains(&zone.as_str()), "no host is in zone {zone}");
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
        let limits = [self.hosts[host].up_mbit, self.hosts[host].down_mbit];
        let slowest = limits.into_iter().flatten().fold(f64::INFINITY, f64::min);
        let segments = slowest * 125.0 / f64::from(self.mtu);
        if segments.is_finite() { (segments as u32).clamp(1, 64) } else { 64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: &str = r#"
        name = "t"
        about = "a test"
        replication = 1
        inside = { rtt_ms = 0.5 }
        outside = { rtt_ms = 100, jitter_ms = 20 }
        [[host]]
        name = "a1"
        zone = "a"
        roles = ["storage", "gateway"]
        up_mbit = 10
        [[host]]
        name = "a2"
        zone = "a"
        roles = ["client"]
        [[host]]
        name = "b1"
        zone = "b"
        [[host]]
        name = "c1"
        zone = "c"
        [[between]]
        zones = ["b", "a"]
        rtt_ms = 30
        [[way]]
        from = "a"
        to = "c"
        delay_ms = 70
        loss = 0.01
    "#;

    #[test]
    fn paths_follow_the_most_specific_rule() {
        let topology = Topology::parse(SMALL).unwrap();
        let ms = |from, to| topology.path(from, to).delay.as_micros();
        assert_eq!((ms(0, 1), ms(0, 2), ms(2, 0)), (250, 15_000, 15_000));
        assert_eq!((ms(0, 3), ms(3, 0), ms(2, 3)), (70_000, 50_000, 50_000));
        assert_eq!(topology.path(3, 0).jitter, Duration::from_millis(10));
        assert_eq!(
            (topology.max_offload_segments(0), topology.max_offload_segments(2)),
            (1, 64),
            "segments must not be batched on a lossy path"
        );
    }

    #[test]
    fn addresses_and_names_resolve_to_hosts() {
        let topology = Topology::parse(SMALL).unwrap();
        for host in 0..4 {
            assert_eq!(topology.host_at(Topology::address(host).octets()), Some(host));
        }
        assert_eq!(topology.host_at([10, 213, 0, 5]), None);
        assert_eq!(topology.host_at([10, 214, 0, 1]), None);
        assert_eq!(topology.named("a").unwrap(), [0, 1]);
        assert_eq!(topology.named("b1").unwrap(), [2]);
        assert!(topology.named("x").is_err());
        assert_eq!(topology.client(), 1);
    }

    #[test]
    fn set_adds_sysctls_and_overrides_congestion_control() {
        let mut topology = Topology::parse(SMALL).unwrap();
        topology.set("net.ipv4.tcp_slow_start_after_idle=0").unwrap();
        topology.set("net.ipv4.tcp_congestion_control=bbr").unwrap();
        assert_eq!((topology.sysctl.len(), topology.congestion.as_str()), (1, "bbr"));
        assert!(topology.set("net.x").is_err() && topology.set("vm.x=1").is_err());
    }

    #[test]
    fn invalid_topologies_are_refused() {
        for (from, to, reason) in [
            ("name = \"a2\"", "name = \"a1\"", "two hosts"),
            ("name = \"a2\"", "name = \"a-very-long-name\"", "1 to 8"),
            ("roles = [\"client\"]", "", "client"),
            ("from = \"a\"", "from = \"x\"", "zone x"),
            ("loss = 0.01", "loss = 1.0", "loss"),
            ("up_mbit = 10", "up_mbit = 0", "not a valid rate"),
            ("replication = 1", "replication = 2", "replication"),
            ("replication = 1", "congestion = \"a; b\"", "congestion"),
            ("replication = 1", "sysctl = { \"net.x\" = \"1; reboot\" }", "plain"),
            ("replication = 1", "sysctl = { \"kernel.x\" = \"1\" }", "net."),
            ("about = \"a test\"", "about = \"a test\"\nunknown = 1", "unknown"),
        ] {
            let error = Topology::parse(&SMALL.replace(from, to)).unwrap_err();
            assert!(format!("{error:#}").contains(reason), "{to}: {error:#}");
        }
    }

    #[test]
    fn the_presets_are_valid() {
        for topology in Topology::presets().unwrap() {
            assert!(!topology.with_role(HostRole::Gateway).is_empty(), "{}", topology.name);
            let client_zone = &topology.hosts[topology.client()].zone;
            let in_client_zone = |host: &usize| topology.hosts[*host].zone == *client_zone;
            let gateways = topology.with_role(HostRole::Gateway);
            assert!(
                gateways.iter().any(in_client_zone),
                "{}: the client has no gateway in its zone",
                topology.name
            );
        }
        let dsl = Topology::load("homes-dsl").unwrap();
        assert_eq!(dsl.max_offload_segments(0), 1);
        assert!(Topology::load("no-such").unwrap_err().to_string().contains("3dc"));
    }
}
