//! Analyzes the routes through bridges, which relay connections to nodes without an open port, and finds single points of failure.

use super::facts::Facts;
use super::kind::Kind;
use super::problem::{Problem, Subject};
use super::registrar::AddressScope;
use hayloft_common::capability::OldMember;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{BridgedRoute, NodeState};
use hayloft_proto::message::bridge::PunchObstacle;
use std::collections::{BTreeMap, BTreeSet};

/// A caller and the node that it calls. The caller `None` is this gateway.
pub(super) type Pair = (Option<NodeId>, NodeId);

/// The open connections that are not dialled directly.
pub(crate) fn bridged_routes(facts: &Facts) -> Vec<BridgedRoute> {
    let mut routes = Vec::new();
    for (id, node) in &facts.nodes {
        let via = node.via.filter(|_| node.connected);
        routes.extend(via.map(|via| BridgedRoute { from: None, to: *id, via, punched: node.is_punched }));
        let links = node.current().into_iter().flat_map(|report| &report.peers).filter(|link| link.connected);
        routes.extend(links.filter_map(|link| {
            Some(BridgedRoute { from: Some(*id), to: link.id, via: link.via?, punched: link.is_punched })
        }));
    }
    routes
}

/// The nodes that `from` has dialled directly; `None` if `from` has no current status report.
fn dialled_by(facts: &Facts, from: Option<NodeId>) -> Option<BTreeSet<NodeId>> {
    let Some(from) = from else {
        let direct = facts.nodes.iter().filter(|(_, node)| node.connected && node.via.is_none());
        return Some(direct.map(|(id, _)| *id).collect());
    };
    let links = &facts.report(from)?.peers;
    Some(links.iter().filter(|link| link.connected && link.via.is_none()).map(|link| link.id).collect())
}

/// The routes that need a third node, each with the other bridges that it could use.
///
/// Two members have a route if one dials the other, or if both dial the same third node.
fn alternative_bridges(facts: &Facts) -> Vec<(BridgedRoute, Vec<NodeId>)> {
    let routes = bridged_routes(facts);
    let ends: BTreeSet<Option<NodeId>> =
        routes.iter().flat_map(|route| [route.from, Some(route.to)]).collect();
    let dialled: BTreeMap<_, _> =
        ends.into_iter().filter_map(|end| Some((end, dialled_by(facts, end)?))).collect();
    let is_bridge_only = |id: NodeId| facts.is_bridge_only(id);
    let mut found = Vec::new();
    for BridgedRoute { from, to, mut via, punched } in routes {
        let (Some(caller_peers), Some(callee_peers)) = (dialled.get(&from), dialled.get(&Some(to))) else {
            continue;
        };
        let needs_no_bridge = from.is_some_and(|from| from == via || callee_peers.contains(&from));
        // Skip routes to or from a bridge-only node, which stores no data. Also skip this gateway's routes through its own machine, because
        // the gateway would fail together with that bridge.
        let is_irrelevant = is_bridge_only(to)
            || from
                .map_or_else(|| facts.nodes.get(&via).is_some_and(|node| node.is_colocated), is_bridge_only);
        if !needs_no_bridge && !is_irrelevant {
            let mut others: Vec<NodeId> = caller_peers.intersection(callee_peers).copied().collect();
            // A punched connection can outlive its bridge, and would then be opened again through another.
            if punched && !others.contains(&via) {
                via = others.pop().unwrap_or(via);
            }
            others.retain(|bridge| *bridge != via);
            found.push((BridgedRoute { from, to, via, punched }, others));
        }
    }
    found
}

/// For each bridge that is a single point of failure, the pairs that would have no route without it.
pub(super) fn sole_bridges(facts: &Facts) -> BTreeMap<NodeId, Vec<Pair>> {
    let mut sole: BTreeMap<NodeId, Vec<Pair>> = BTreeMap::new();
    for (BridgedRoute { from, to, via, .. }, others) in alternative_bridges(facts) {
        if others.is_empty() {
            sole.entry(via).or_default().push((from, to));
        }
    }
    sole
}

/// The problem of each zone with a gateway whose bridge carries the traffic between two other zones. Its uplink then takes both their copies.
pub(super) fn halved_uplinks(facts: &Facts) -> BTreeMap<&str, Problem> {
    let layout = facts.layout.newest();
    let data_zone =
        |id: NodeId| layout.roles.get(&id).filter(|role| !role.witness).map(|role| role.zone.as_str());
    let gateway_zones = facts.gateway_zones();
    let has_gateway = |zone: &&str| {
        gateway_zones.contains(zone) || facts.secret_gateway_zones.iter().flatten().any(|other| other == zone)
    };
    let mut closed: BTreeMap<&str, BTreeSet<NodeId>> = BTreeMap::new();
    for route in bridged_routes(facts) {
        if let BridgedRoute { from: Some(from), to, via, punched: false } = route
            && let Some(zone) = facts.zone(via).filter(has_gateway)
            && let (Some(one), Some(other)) = (data_zone(from), data_zone(to))
            && BTreeSet::from([zone, one, other]).len() == 3
            && layout.parameters.replication_factor >= 3
        {
            closed.entry(zone).or_default().extend([from, to]);
        }
    }
    let problem = |zone: &str, nodes: &BTreeSet<NodeId>| {
        Problem::new(Kind::UplinkHalved, Subject::zone(zone), direct_route_advice(facts, nodes))
            .detail(name_list(nodes.iter().map(|id| facts.name(*id)).collect()))
    };
    closed.into_iter().map(|(zone, nodes)| (zone, problem(zone, &nodes))).collect()
}

/// Why `nodes` reach each other only through a bridge, and how to change that.
fn direct_route_advice(facts: &Facts, nodes: &BTreeSet<NodeId>) -> String {
    let announced = nodes.iter().find(|id| has_public_address(facts, **id));
    if let Some((id, address)) = announced.and_then(|id| Some((*id, facts.nodes.get(id)?.address.as_ref()?)))
    {
        return format!(
            "{} announces {address}, which cannot be reached: check the router's port forwarding, the firewall, and a \
             container's published ports.",
            facts.name(id)
        );
    }
    let has_old_node = facts.old_members().iter().any(|member| matches!(member, OldMember::Node { .. }));
    let open_port = format!(
        "forward the RPC port (TCP 3901 by default) to one of them, and {}.",
        facts.installation.announce_port()
    );
    let links = nodes.iter().flat_map(|id| facts.links_to(*id)).filter(|(from, _)| nodes.contains(from));
    let mut observed = links.filter_map(|(_, link)| Some((link.punch_obstacle.as_ref()?, link.via?)));
    match observed.next() {
        None if has_old_node => {
            format!("Nodes of an earlier release do not report why: upgrade them, or {open_port}")
        }
        None => format!("They are still trying to open one. If this lasts, {open_port}"),
        Some((PunchObstacle::ProxiedPort(seen), bridge)) => format!(
            "{} sees both at {}, so a proxy in front of its port hides their addresses, as Docker Desktop, Synology and rootless Podman \
             do. Run its container with `--network host`, or {open_port}",
            facts.name(bridge),
            seen.escape_debug()
        ),
        Some((PunchObstacle::Rootless(id), _)) => format!(
            "{} is on a rootless container network, which changes its source ports. Run its container with `--network host`, or {open_port}",
            facts.name(*id)
        ),
        Some((PunchObstacle::PortChanged(id), _)) => format!(
            "The source ports of {} are changed on the way, by its router or by a rootless container network. Turn on the router's \
             \"static port\" setting, run a rootless container with `--network host`, or {open_port}",
            facts.name(*id)
        ),
        Some((PunchObstacle::Dropped, _)) => {
            format!("Their addresses are right, but a router or firewall drops the connection: {open_port}")
        }
    }
}

/// Names the members that would lose contact, such as `lyon (01010101) and nice (02020202)`.
pub(super) fn endpoint_names(facts: &Facts, pairs: &[Pair]) -> String {
    let ends: BTreeSet<Option<NodeId>> = pairs.iter().flat_map(|(from, to)| [*from, Some(*to)]).collect();
    name_list(
        ends.into_iter().map(|end| end.map_or("this gateway".to_owned(), |id| facts.name(id))).collect(),
    )
}

fn name_list(mut names: Vec<String>) -> String {
    let last = names.pop().unwrap_or_default();
    format!("{} and {last}", names.join(", "))
}

fn has_public_address(facts: &Facts, id: NodeId) -> bool {
    facts.nodes.get(&id).and_then(|node| AddressScope::of(node.address.as_deref()?))
        == Some(AddressScope::Public)
}

/// Whether other zones dial a node directly. If none is connected to it, as while it is down, this is inferred from its address.
pub(crate) fn has_open_port(facts: &Facts, id: NodeId) -> bool {
    let links =
        || facts.links_to(id).filter(|(from, link)| link.connected && facts.zone(*from) != facts.zone(id));
    if links().next().is_some() {
        return links().any(|(_, link)| link.via.is_none());
    }
    let is_one_network = !facts.nodes.keys().any(|other| has_public_address(facts, *other));
    facts.nodes.get(&id).is_some_and(|node| !node.removed && node.address.is_some())
        && (is_one_network || has_public_address(facts, id))
}

/// The bridges whose loss explains why `id` is not reached: it has no public address, and all nodes that have one are down.
///
/// Nodes without a role are ignored, because `id` may not have discovered them.
pub(super) fn lost_bridges(facts: &Facts, id: NodeId) -> Vec<NodeId> {
    let established = facts.nodes.iter().filter(|(other, node)| node.bridge_only || facts.is_member(**other));
    let bridges: Vec<NodeId> =
        established.map(|(other, _)| *other).filter(|other| has_public_address(facts, *other)).collect();
    let are_down = bridges.iter().chain([&id]).all(|node| facts.state(*node) == NodeState::Down);
    if are_down && !has_public_address(facts, id) { bridges } else { Vec::new() }
}

/// A zone whose failure would stop all requests, because it has every gateway or every bridge.
pub(super) fn critical_zone(facts: &Facts) -> Option<&str> {
    facts.sole_gateway_zone().or_else(|| zone_with_sole_bridge(facts))
}

/// A zone whose failure would also separate nodes of the layout in other zones, because it holds all their bridges.
fn zone_with_sole_bridge(facts: &Facts) -> Option<&str> {
    alternative_bridges(facts).into_iter().find_map(|(BridgedRoute { from, to, via, .. }, others)| {
        let zone = facts.zone(via)?;
        let survives = |id: NodeId| facts.zone(id).is_some_and(|other| other != zone);
        let has_all_bridges = others.iter().all(|other| facts.zone(*other) == Some(zone));
        (from.is_some_and(survives) && survives(to) && has_all_bridges).then_some(zone)
    })
}
