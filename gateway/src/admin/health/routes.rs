//! Who reaches whom through a bridge, and which bridges have no alternative.

use super::facts::Facts;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::BridgedRoute;
use std::collections::{BTreeMap, BTreeSet};

/// A caller and the node that it calls. The caller `None` is this gateway.
pub(super) type Pair = (Option<NodeId>, NodeId);

/// The open connections that are not dialled directly.
pub(crate) fn bridged_routes(facts: &Facts) -> Vec<BridgedRoute> {
    let mut routes = Vec::new();
    for (id, node) in &facts.nodes {
        routes.extend(node.via.filter(|_| node.connected).map(|via| BridgedRoute {
            from: None,
            to: *id,
            via,
        }));
        let links = node.current().into_iter().flat_map(|report| &report.peers).filter(|link| link.connected);
        routes.extend(
            links.filter_map(|link| Some(BridgedRoute { from: Some(*id), to: link.id, via: link.via? })),
        );
    }
    routes
}

/// The nodes that `from` has dialled directly; `None` if it does not report.
fn dialled_by(facts: &Facts, from: Option<NodeId>) -> Option<BTreeSet<NodeId>> {
    let Some(from) = from else {
        let direct = facts.nodes.iter().filter(|(_, node)| node.connected && node.via.is_none());
        return Some(direct.map(|(id, _)| *id).collect());
    };
    let links = &facts.nodes.get(&from)?.current()?.peers;
    Some(links.iter().filter(|link| link.connected && link.via.is_none()).map(|link| link.id).collect())
}

/// The routes that need a third node, each with the other bridges that it could use.
///
/// Two members have a route if one dials the other, or if both dial the same third node.
fn alternatives(facts: &Facts) -> Vec<(BridgedRoute, Vec<NodeId>)> {
    let routes = bridged_routes(facts);
    let ends: BTreeSet<Option<NodeId>> =
        routes.iter().flat_map(|route| [route.from, Some(route.to)]).collect();
    let dialled: BTreeMap<_, _> =
        ends.into_iter().filter_map(|end| Some((end, dialled_by(facts, end)?))).collect();
    let is_bridge_only = |id: NodeId| facts.nodes.get(&id).is_some_and(|node| node.bridge_only);
    let mut found = Vec::new();
    for BridgedRoute { from, to, via } in routes {
        let (Some(ours), Some(theirs)) = (dialled.get(&from), dialled.get(&Some(to))) else { continue };
        let needs_no_bridge = from.is_some_and(|from| from == via || theirs.contains(&from));
        // This gateway fails together with a bridge on its own machine, and nobody needs to reach a mere bridge.
        let is_irrelevant = is_bridge_only(to)
            || from.map_or_else(|| facts.nodes.get(&via).is_some_and(|node| node.beside), is_bridge_only);
        if !needs_no_bridge && !is_irrelevant {
            let others = ours.intersection(theirs).copied().filter(|bridge| *bridge != via).collect();
            found.push((BridgedRoute { from, to, via }, others));
        }
    }
    found
}

/// For each bridge that is a single point of failure, the pairs that would have no route without it.
pub(super) fn sole_bridges(facts: &Facts) -> BTreeMap<NodeId, Vec<Pair>> {
    let mut sole: BTreeMap<NodeId, Vec<Pair>> = BTreeMap::new();
    for (BridgedRoute { from, to, via }, others) in alternatives(facts) {
        if others.is_empty() {
            sole.entry(via).or_default().push((from, to));
        }
    }
    sole
}

/// Names the members that would lose contact, such as `lyon (01010101) and nice (02020202)`.
pub(super) fn list_ends(facts: &Facts, pairs: &[Pair]) -> String {
    let ends: BTreeSet<Option<NodeId>> = pairs.iter().flat_map(|(from, to)| [*from, Some(*to)]).collect();
    let mut names: Vec<String> =
        ends.into_iter().map(|end| end.map_or("this gateway".to_owned(), |id| facts.name(id))).collect();
    let last = names.pop().unwrap_or_default();
    format!("{} and {last}", names.join(", "))
}

/// A zone whose failure would stop all requests, and what only it has.
pub(crate) fn indispensable_zone(facts: &Facts) -> Option<(&str, &'static str)> {
    let gateway = facts.sole_gateway_zone().map(|zone| (zone, "gateway"));
    gateway.or_else(|| Some((zone_with_sole_bridge(facts)?, "bridge")))
}

/// A zone whose failure would also separate nodes of the layout in other zones, because it holds all their bridges.
fn zone_with_sole_bridge(facts: &Facts) -> Option<&str> {
    alternatives(facts).into_iter().find_map(|(BridgedRoute { from, to, via }, others)| {
        let zone = facts.zone(via)?;
        let survives = |id: NodeId| facts.zone(id).is_some_and(|other| other != zone);
        let has_all = others.iter().all(|other| facts.zone(*other) == Some(zone));
        (from.is_some_and(survives) && survives(to) && has_all).then_some(zone)
    })
}
