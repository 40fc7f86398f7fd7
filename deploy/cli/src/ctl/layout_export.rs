//! `hayloft layout export`: describes the running cluster as a topology file (`loadtest/docs/topology.md`).

use super::find::known_nodes;
use super::layout_routes::{Connections, Route};
use super::report::{Report, warn};
use crate::client::Client;
use anyhow::{Context as _, ensure};
use clap::Args;
use hayloft_common::id::NodeId;
use hayloft_common::terminal::printable_json;
use hayloft_proto::admin::{
    ClusterStatus, ClusterTopology, Endpoint, RosterInfo, TransferRate, ZoneRedundancy,
};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// A cable connection: Mbit/s up and down.
const ASSUMED_LINK: (f64, f64) = (40.0, 250.0);
/// Used only if no round trip between zones was measured.
const ASSUMED_RTT_MS: f64 = 30.0;
const INSIDE_RTT_MS: f64 = 0.5;
/// The most pairs that one assumption names.
const MAX_NAMED_PAIRS: usize = 8;

/// Options of `hayloft layout export`.
#[derive(Args, Debug)]
pub struct ExportOptions {
    /// A site's internet connection in Mbit/s, such as lyon=10/50; may be repeated [default: 40/250, marked as assumed]
    #[arg(long, value_name = "ZONE=UP/DOWN", value_parser = parse_link)]
    link: Vec<(String, (f64, f64))>,
}

fn parse_link(text: &str) -> Result<(String, (f64, f64)), &'static str> {
    let rate = |text: &str| {
        text.trim_end_matches("Mbit").trim().parse().ok().filter(|mbit| (0.01..=1e6).contains(mbit))
    };
    let link = text.rsplit_once('=').and_then(|(zone, rates)| {
        let (up, down) = rates.split_once('/')?;
        Some((zone.to_owned(), (rate(up)?, rate(down)?)))
    });
    link.ok_or("write ZONE=UP/DOWN with two numbers of Mbit/s, such as lyon=10/50")
}

#[derive(Serialize)]
struct File {
    name: &'static str,
    about: String,
    assumed: Vec<String>,
    replication: Option<usize>,
    zone_redundancy: Option<usize>,
    coding: Option<bool>,
    inside: Path,
    outside: Path,
    host: Vec<Host>,
    between: Vec<Path>,
    route: Vec<PairRoute>,
}

#[derive(Serialize)]
struct PairRoute {
    from: String,
    to: String,
    kind: &'static str,
    via: Option<String>,
}

#[derive(Serialize)]
struct Path {
    zones: Option<[String; 2]>,
    rtt_ms: f64,
}

#[derive(Default, Serialize)]
struct Host {
    #[serde(skip)]
    id: Option<NodeId>,
    name: String,
    zone: String,
    roles: Vec<&'static str>,
    nat: Option<bool>,
    keeps_ports: Option<bool>,
    shares_link_with: Option<String>,
    up_mbit: Option<f64>,
    down_mbit: Option<f64>,
    limit_up_mbit: Option<f64>,
    limit_down_mbit: Option<f64>,
    capacity_gb: Option<f64>,
    stored_gb: Option<f64>,
}

impl Host {
    fn node(&self) -> Option<NodeId> {
        self.id.filter(|_| self.roles.iter().any(|role| *role != "gateway"))
    }
}

pub(super) async fn run(client: &Client, options: &ExportOptions) -> anyhow::Result<Report> {
    let (layout, status) = known_nodes(client).await?;
    ensure!(!layout.roles.is_empty(), "the cluster has no layout yet: apply one first");
    let (_, topology) = client.get_as::<ClusterTopology>(Endpoint::GetClusterTopology, &[]).await?;
    ensure!(
        !topology.round_trips.is_empty(),
        "the gateway reports no round-trip times: it must run release 0.5, and be connected to a node"
    );
    let mut assumed = Vec::new();
    let mut hosts = node_hosts(&status, &topology, &client.roster().await?, &mut assumed);
    let connections = Connections { status: &status, topology: &topology };
    let own_zone = add_gateways(&mut hosts, &connections, &mut assumed)?;
    hosts.push(Host {
        name: "client".into(),
        zone: own_zone.clone(),
        roles: vec!["client"],
        ..Host::default()
    });
    make_names_valid(&mut hosts);
    let route = routes(&mut hosts, &connections, &mut assumed);
    set_limits(&mut hosts, &status);
    set_links(&mut hosts, options, &mut assumed)?;
    let (between, slowest_ms) = paths(&hosts, &route, &topology, &own_zone, &mut assumed);
    for text in &assumed {
        warn(text);
    }
    let file = File {
        name: "my cluster",
        about: format!("layout version {}, with the application in {own_zone}", layout.version),
        assumed,
        replication: layout.parameters.replication_factor,
        zone_redundancy: match layout.parameters.zone_redundancy {
            Some(ZoneRedundancy::AtLeast(zones)) => Some(zones),
            _ => None,
        },
        coding: layout.parameters.coding,
        inside: Path { zones: None, rtt_ms: INSIDE_RTT_MS },
        outside: Path { zones: None, rtt_ms: slowest_ms },
        host: hosts,
        between,
        route,
    };
    // TOML has the same escapes as JSON.
    Ok(Report::new(
        serde_json::to_value(&file)?,
        printable_json(&toml::to_string_pretty(&file)?).into_owned(),
    ))
}

fn node_hosts(
    status: &ClusterStatus,
    topology: &ClusterTopology,
    roster: &RosterInfo,
    assumed: &mut Vec<String>,
) -> Vec<Host> {
    let (mut hosts, gb) = (Vec::new(), |bytes: u64| bytes.div_ceil(1_000_000) as f64 / 1e3);
    for node in &status.nodes {
        let (role, zone) =
            match (&node.role, roster.machines.iter().find(|machine| machine.node == Some(node.id))) {
                (Some(role), _) if role.witness => ("witness", &role.zone),
                (Some(role), _) if role.capacity.is_some() => ("storage", &role.zone),
                (_, Some(machine))
                    if node.bridge_only || topology.routes.iter().any(|route| route.via == node.id) =>
                {
                    ("bridge", &machine.zone)
                }
                _ => continue,
            };
        let name = node.machine.clone().or(node.hostname.clone()).unwrap_or_else(|| zone.clone());
        if !node.is_up {
            assumed
                .push(format!("{name} is down, and is assumed to have an open port and no bandwidth limit."));
        }
        hosts.push(Host {
            id: Some(node.id),
            name,
            zone: zone.clone(),
            roles: vec![role],
            capacity_gb: node.role.as_ref().and_then(|role| role.capacity).map(gb),
            stored_gb: node.used_bytes.map(gb),
            ..Host::default()
        });
    }
    hosts.sort_by(|a, b| a.name.cmp(&b.name));
    hosts
}

/// Returns the zone of the gateway that answers. Its host comes first, so that the client uses it.
fn add_gateways(
    hosts: &mut Vec<Host>,
    connections: &Connections<'_>,
    assumed: &mut Vec<String>,
) -> anyhow::Result<String> {
    let topology = connections.topology;
    let nearby =
        topology.round_trips.iter().filter(|trip| trip.from.is_none() && trip.rtt_ms < 4.0 * INSIDE_RTT_MS);
    let nearby_zone = nearby.filter_map(|trip| zone_of(hosts, trip.to)).min().map(str::to_owned);
    let mut own_zone = None;
    for gateway in topology.gateways.iter().filter(|gateway| gateway.is_up) {
        let name = gateway.machine.as_ref().unwrap_or(&gateway.hostname);
        let same = hosts.iter().position(|host| {
            host.name == *name && gateway.zone.as_ref().is_none_or(|zone| *zone == host.zone)
        });
        let apart = same.filter(|index| {
            gateway.is_self && hosts[*index].node().is_some_and(|node| !connections.has_routes_of(node))
        });
        let own_host = apart.map(|index| {
            let (name, zone) = (format!("{name}-gateway"), hosts[index].zone.clone());
            hosts.push(Host { id: Some(gateway.id), name, zone, ..Host::default() });
            hosts.len() - 1
        });
        let index = own_host.or(same).unwrap_or_else(|| {
            let zone = gateway.zone.clone().unwrap_or_else(|| {
                let zone = nearby_zone.as_ref().filter(|_| gateway.is_self).unwrap_or(name);
                assumed.push(format!("The gateway {name} has no zone, and is assumed to be in {zone}."));
                zone.clone()
            });
            hosts.push(Host { id: Some(gateway.id), name: name.clone(), zone, ..Host::default() });
            hosts.len() - 1
        });
        hosts[index].roles.push("gateway");
        hosts[index].roles.dedup();
        if gateway.is_self {
            own_zone = Some(hosts[index].zone.clone());
            hosts[..=index].rotate_right(1);
        }
    }
    own_zone.context("the gateway has not announced itself yet: try again in a few seconds")
}

/// The route from each node, and from the gateway that answers, to each node. Also sets the flags that decide about all other pairs.
fn routes(hosts: &mut [Host], connections: &Connections<'_>, assumed: &mut Vec<String>) -> Vec<PairRoute> {
    let (mut observed, mut unknown) = (Vec::new(), Vec::new());
    for (from, caller) in
        hosts.iter().enumerate().filter(|(index, host)| *index == 0 || host.node().is_some())
    {
        for (to, target) in hosts.iter().enumerate().filter(|(to, _)| *to != from) {
            match target.node().map(|node| connections.route(caller.node(), node)) {
                Some(Some(route)) => observed.push((from, to, route)),
                Some(None) => unknown.push(format!("{} to {}", caller.name, target.name)),
                None => {}
            }
        }
    }
    if !unknown.is_empty() {
        let rest = unknown.split_off(unknown.len().min(MAX_NAMED_PAIRS));
        unknown.extend((!rest.is_empty()).then(|| format!("and {} more", rest.len())));
        assumed.push(format!(
            "No connection was seen from {}. Each is assumed to be direct unless its target has `nat`.",
            unknown.join(", ")
        ));
    }
    if observed.iter().any(|(_, _, route)| route.carrier().is_some()) {
        assumed.push("The bridged routes are assumed to stay so. Hole punching can still make a new connection direct.".into());
    }
    set_nat(hosts, &observed, assumed);
    let name_of = |id| hosts.iter().find(|host| host.node() == Some(id)).map(|host| host.name.clone());
    let pair = |&(from, to, route): &(usize, usize, Route)| PairRoute {
        from: hosts[from].name.clone(),
        to: hosts[to].name.clone(),
        kind: route.kind(),
        via: route.carrier().and_then(name_of),
    };
    observed.iter().map(pair).collect()
}

/// The flags decide only about pairs without a route, such as those of a host that the user adds.
fn set_nat(hosts: &mut [Host], observed: &[(usize, usize, Route)], assumed: &mut Vec<String>) {
    let is_closed = |host: usize| {
        let inbound =
            observed.iter().filter(|(from, to, _)| *to == host && hosts[*from].zone != hosts[host].zone);
        inbound.map(|(_, _, route)| *route != Route::Direct).reduce(|a, b| a && b).unwrap_or(false)
    };
    let closed: Vec<bool> = (0..hosts.len()).map(is_closed).collect();
    for (index, host) in hosts.iter_mut().enumerate() {
        let mut outbound = observed.iter().filter(|(from, _, _)| *from == index);
        if host.node().is_some() {
            host.nat = Some(closed[index]);
            // Hole punching to an open host succeeds through any router.
            let has_punched = outbound.any(|(_, to, route)| *route == Route::Punched && closed[*to]);
            host.keeps_ports = (closed[index] && has_punched).then_some(true);
        } else if index == 0 {
            host.nat = outbound.any(|(_, _, route)| route.carrier().is_some()).then_some(true);
        } else if host.id.is_some() && closed.contains(&true) {
            host.nat = Some(true);
            assumed.push(format!(
                "The gateway {} is assumed to be behind a strict NAT. Export through it to record its routes.",
                host.name
            ));
        }
    }
}

fn zone_of(hosts: &[Host], id: NodeId) -> Option<&str> {
    hosts.iter().find(|host| host.id == Some(id)).map(|host| host.zone.as_str())
}

fn make_names_valid(hosts: &mut [Host]) {
    let mut taken = BTreeSet::new();
    for (number, host) in hosts.iter_mut().enumerate() {
        let plain: String = host
            .name
            .chars()
            .take(32)
            .map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' })
            .collect();
        plain.trim_matches('-').clone_into(&mut host.name);
        while host.name.is_empty() || !taken.insert(host.name.clone()) {
            host.name += &number.to_string();
        }
    }
}

fn set_limits(hosts: &mut [Host], status: &ClusterStatus) {
    let mbit = |rate: Option<&TransferRate>| Some(rate?.limit_bytes_per_sec? as f64 / 125_000.0);
    for machine in status.bandwidth.iter().flat_map(|zone| &zone.machines) {
        if let Some(host) = hosts.iter_mut().find(|host| host.id == Some(machine.id)) {
            (host.limit_up_mbit, host.limit_down_mbit) =
                (mbit(machine.upload.as_ref()), mbit(machine.download.as_ref()));
        }
    }
}

/// The first host of each zone gets its link, and the others share that.
fn set_links(hosts: &mut [Host], options: &ExportOptions, assumed: &mut Vec<String>) -> anyhow::Result<()> {
    let mut owners = BTreeMap::new();
    for host in hosts {
        host.shares_link_with = owners.get(&host.zone).cloned();
        if host.shares_link_with.is_some() {
            continue;
        }
        owners.insert(host.zone.clone(), host.name.clone());
        let given = options.link.iter().rfind(|(zone, _)| *zone == host.zone).map(|(_, rates)| *rates);
        let (up, down) = given.unwrap_or_else(|| {
            let (up, down) = (ASSUMED_LINK.0.max(host.limit_up_mbit.unwrap_or(0.0)), ASSUMED_LINK.1.max(host.limit_down_mbit.unwrap_or(0.0)));
            assumed.push(format!("The link of {0} is assumed to carry {up} Mbit/s up and {down} down. Give it with --link {0}=UP/DOWN.", host.zone));
            (up, down)
        });
        (host.up_mbit, host.down_mbit) = (Some(up), Some(down));
    }
    let zones: Vec<String> = owners.into_keys().collect();
    for (zone, _) in &options.link {
        ensure!(zones.contains(zone), "--link: there is no zone {zone}, only {}", zones.join(", "));
    }
    Ok(())
}

/// The shortest measured round trip of each pair of zones, because busy nodes answer late. Also returns the time for all other pairs.
fn paths(
    hosts: &[Host],
    routes: &[PairRoute],
    topology: &ClusterTopology,
    own_zone: &str,
    assumed: &mut Vec<String>,
) -> (Vec<Path>, f64) {
    let mut measured = BTreeMap::<[&str; 2], f64>::new();
    for trip in &topology.round_trips {
        let from = trip.from.map_or(Some(own_zone), |id| zone_of(hosts, id));
        if let Some((a, b)) = from.zip(zone_of(hosts, trip.to)).filter(|(a, b)| a != b) {
            let shortest = measured.entry([a.min(b), a.max(b)]).or_insert(f64::MAX);
            *shortest = shortest.min((trip.rtt_ms * 10.0).round() / 10.0);
        }
    }
    let slowest_ms = measured.values().copied().reduce(f64::max).unwrap_or(ASSUMED_RTT_MS);
    let zones: BTreeSet<&str> = hosts.iter().map(|host| host.zone.as_str()).collect();
    let has_host = |zone, name: &str| hosts.iter().any(|host| host.zone == zone && host.name == name);
    // Two zones exchange no packets if neither has an open port, or if a bridge carries all their connections.
    let is_bridged = |a, b| {
        let connects = |route: &&PairRoute| {
            [(a, b), (b, a)]
                .into_iter()
                .any(|(from, to)| has_host(from, &route.from) && has_host(to, &route.to))
        };
        routes.iter().filter(connects).map(|route| route.via.is_some()).reduce(|a, b| a && b).unwrap_or(false)
    };
    let is_open = |zone| hosts.iter().any(|host| host.zone == zone && host.nat == Some(false));
    for &a in &zones {
        for b in zones
            .iter()
            .copied()
            .filter(|&b| a < b && !measured.contains_key(&[a, b]) && (is_open(a) || is_open(b)))
            .filter(|&b| !is_bridged(a, b))
        {
            assumed.push(format!("The round trip between {a} and {b} is assumed to take {slowest_ms} ms."));
        }
    }
    (
        measured
            .into_iter()
            .map(|(zones, rtt_ms)| Path { zones: Some(zones.map(str::to_owned)), rtt_ms })
            .collect(),
        slowest_ms,
    )
}
