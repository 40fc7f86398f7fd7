//! The risks of a cluster that depends on one site: for its gateway, or as the bridge between the others.
//!
//! They usually have one cause, that this site is the only way in, and then give one warning.

use super::acceptance::Warning;
use super::facts::{Facts, is_plain_name};
use super::kind::Kind;
use super::legacy;
use super::problem::{Problem, Subject};
use super::routes::{Pair, endpoint_names, halved_uplinks, sole_bridges};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::Unit;
use std::collections::BTreeSet;

pub(super) fn single_points(facts: &Facts) -> Vec<Warning> {
    let (mut uplinks, mut gateway_zone) = (halved_uplinks(facts), facts.sole_gateway_zone());
    let mut all = Vec::new();
    for (bridge, pairs) in sole_bridges(facts) {
        let zone = facts.zone(bridge);
        let uplink = zone.and_then(|zone| uplinks.remove(zone));
        // A second gateway that is down is a cause of its own.
        let entry_zone =
            gateway_zone.take_if(|own| Some(*own) == zone && stopped_gateway(facts, own).is_none());
        all.push(only_bridge(facts, bridge, &pairs, uplink, entry_zone));
    }
    all.extend(uplinks.into_values().map(halved_uplink));
    all.extend(gateway_zone.map(|zone| only_gateway(facts, zone)));
    all
}

/// The warning for a sole bridge. It includes the bridge's halved `uplink`, and the gateways if `entry_zone` has the bridge and all of them.
fn only_bridge(
    facts: &Facts,
    bridge: NodeId,
    pairs: &[Pair],
    uplink: Option<Problem>,
    entry_zone: Option<&str>,
) -> Warning {
    let closed: BTreeSet<NodeId> =
        pairs.iter().flat_map(|(from, to)| from.iter().chain([to])).copied().collect();
    let example = closed.iter().map(|id| facts.cli_name(*id)).min().unwrap_or_default();
    let open_port = format!(
        "Forward the RPC port of a second machine, such as {example}, and {}",
        facts.installation.announce_port()
    );
    let ends = endpoint_names(facts, pairs);
    let advice = format!("{open_port}, or add a server as a bridge with `hayloft invite relay --bridge`.");
    let mut problem = Problem::new(Kind::OnlyBridge, facts.subject(bridge), advice)
        .measure(closed.len() as u64, Unit::Count)
        .detail(&ends);
    let mut parts = vec![Warning::reworded_risk(problem.clone(), &legacy::only_bridge(&problem))];
    if let Some(uplink) = &uplink {
        // Its advice opens a port too, and names the obstacle.
        problem.advice = uplink.text();
    }
    if let Some(zone) = entry_zone {
        let gateway = only_gateway(facts, zone);
        let port = uplink.as_ref().map_or(format!("{open_port}."), Problem::text);
        let advice =
            format!("Its failure stops S3 and all alerts. {port} {}", add_gateway_advice(facts, zone));
        problem = Problem::new(Kind::OnlyEntry, Subject::zone(zone), advice)
            .measure(closed.len() as u64, Unit::Count)
            .detail(ends);
        parts.push(gateway);
    }
    Warning::merged(problem, parts.into_iter().chain(uplink.map(halved_uplink)))
}

fn halved_uplink(problem: Problem) -> Warning {
    let legacy_text = legacy::halved_uplink(&problem);
    Warning::reworded_risk(problem, &legacy_text)
}

/// A machine outside `zone` whose gateway does not run.
fn stopped_gateway<'a>(facts: &'a Facts, zone: &str) -> Option<&'a str> {
    facts.gateways().find(|(_, other)| *other != zone).map(|(machine, _)| machine)
}

fn only_gateway(facts: &Facts, zone: &str) -> Warning {
    if let Some(machine) = stopped_gateway(facts, zone) {
        let subject = Subject::zone(zone).join(Subject::new("machine", machine, zone));
        let advice = format!("The gateway on {machine} is down: start it.");
        return Warning::risk(Problem::new(Kind::OnlyRunningGateway, subject, advice));
    }
    let problem = Problem::new(Kind::OnlyGateway, Subject::zone(zone), add_gateway_advice(facts, zone));
    let legacy_text =
        if facts.gateway_machines.is_empty() { problem.text() } else { legacy::only_gateway(&problem) };
    Warning::reworded_risk(problem, &legacy_text)
}

fn add_gateway_advice(facts: &Facts, zone: &str) -> String {
    if facts.gateway_machines.is_empty() {
        return "Start a gateway in another zone.".to_owned();
    }
    let elsewhere = facts
        .nodes
        .iter()
        .filter(|(id, node)| !node.removed && facts.zone(**id).is_some_and(|other| other != zone));
    let named = elsewhere.filter_map(|(_, node)| Some((!node.connected, node.machine.as_deref()?)));
    let machine = named.filter(|(_, name)| is_plain_name(name)).min().map_or("second", |(_, name)| name);
    format!(
        "Add a gateway in another zone that you trust with the keys, as with `hayloft invite {machine} --gateway`."
    )
}
