//! Finds the pools whose gateways could not start during an outage that running ones survive.

use super::facts::Facts;
use super::kind::Kind;
use super::problem::{Problem, Subject};
use super::routes::has_open_port;
use std::collections::{BTreeMap, BTreeSet};

/// The addresses of the layout's nodes that accept connections, each with its zone.
fn open_addresses(facts: &Facts) -> BTreeMap<&str, &str> {
    let open = facts.nodes.iter().filter(|(id, node)| !node.removed && has_open_port(facts, **id));
    open.filter_map(|(id, node)| Some((node.address.as_deref()?, facts.zone(*id)?))).collect()
}

/// Each pool that knows only one zone at its start, with that zone, if other zones have an open port too.
pub(super) fn pools_needing_a_zone(facts: &Facts) -> BTreeMap<&str, &str> {
    if facts.pool_peers.is_empty() {
        return BTreeMap::new();
    }
    let open = open_addresses(facts);
    let needed = |peers: &Vec<String>| {
        // An address that no node announces may lead to any zone.
        let zones: BTreeSet<&str> =
            peers.iter().map(|peer| open.get(&**peer).copied()).collect::<Option<_>>()?;
        zones.first().copied().filter(|zone| zones.len() == 1 && open.values().any(|other| other != zone))
    };
    facts.pool_peers.iter().filter_map(|(pool, peers)| Some((pool.as_str(), needed(peers)?))).collect()
}

pub(super) fn pool_risks(facts: &Facts) -> impl Iterator<Item = Problem> {
    pools_needing_a_zone(facts).into_iter().map(|(pool, zone)| {
        let by_zone: BTreeMap<&str, &str> =
            open_addresses(facts).into_iter().map(|(address, zone)| (zone, address)).collect();
        let peers = by_zone.into_values().collect::<Vec<_>>().join(",");
        let advice = format!("Restart its gateways with `HAYLOFT_STORAGE_PEERS={peers}`.");
        Problem::new(Kind::PoolNeedsZone, Subject::new("machine", pool, pool), advice).detail(zone)
    })
}
