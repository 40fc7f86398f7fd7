//! Tests with synthetic facts of bridges, machine removal, suggested commands, and the choice of registrar (the node that admits a new machine).

use super::tests::{apply, cluster, healthy_node, id, node, report, stop};
use super::*;
use hayloft_common::capability::{Capability, OldMember, UpgradeRequired};
use hayloft_common::installation::Installation;
use hayloft_common::layout::Role;
use hayloft_common::stamp::Stamp;
use hayloft_proto::admin::{HealthStatus, NodeState};
use hayloft_proto::message::bridge::PunchObstacle;
use hayloft_proto::message::membership::PeerLink;
use std::collections::BTreeSet;
use std::sync::Arc;

const STAMP: Stamp = Stamp { micros: 1, writer: 1 };

/// Names the nodes, and connects them as if only those in `open` accepted connections. The gateway is on node 0's machine.
pub(super) fn with_open_ports(mut facts: Facts, open: &[usize]) -> Facts {
    let count = facts.nodes.len();
    for from in 0..count {
        let via = |to| (!open.contains(&to)).then(|| id(if open.contains(&from) { from } else { open[0] }));
        let link = |to| PeerLink {
            id: id(to),
            connected: true,
            dial_error: None,
            inbound_only: false,
            rtt_micros: None,
            via: via(to),
            is_punched: false,
            punch_obstacle: None,
        };
        report(&mut facts, from).peers = (0..count).filter(|to| *to != from).map(link).collect();
        let (node, is_open) = (node(&mut facts, from), open.contains(&from));
        (node.machine, node.is_colocated) = (Some(format!("m{from}")), from == 0);
        node.address = is_open.then(|| format!("m{from}.example.org:3901"));
        node.via = (!is_open && from != 0).then(|| id(open[0]));
    }
    facts
}

fn cluster_with_open_ports(nodes: u8, copies: usize) -> Facts {
    let zones: Vec<u8> = (0..nodes).collect();
    with_open_ports(cluster(&zones, copies), &(0..zones.len()).collect::<Vec<_>>())
}

/// Three storage sites, and node 3 as a bridge without data.
fn with_bridge(open: &[usize]) -> Facts {
    let mut facts = cluster(&[0, 1, 2], 3);
    facts.nodes.insert(id(3), NodeFacts { bridge_only: true, ..healthy_node(3) });
    report(&mut facts, 3).status.disks.clear();
    with_open_ports(facts, open)
}

fn join(facts: &mut Facts, n: usize) {
    facts.nodes.insert(id(n), NodeFacts { machine: Some(format!("m{n}")), ..healthy_node(n) });
    facts.staged.stage_role(
        id(n),
        Some(Role { zone: format!("z{n}"), capacity: 1 << 40, tags: vec![], witness: false }),
        STAMP,
    );
}

fn remove(facts: &mut Facts, n: usize) {
    stop(facts, n);
    node(facts, n).removed = true;
    facts.staged.stage_role(id(n), None, STAMP);
}

fn commands(facts: &Facts) -> Vec<String> {
    let all = next_steps(facts).into_iter().flat_map(|step| step.commands);
    all.map(|command| command.trim_start_matches("hayloft layout ").to_owned()).collect()
}

#[test]
fn the_only_site_with_an_open_port_is_a_single_point_of_failure() {
    let health = assess(&with_open_ports(cluster(&[0, 1, 2], 3), &[0]));
    assert_eq!((health.status, health.warnings.len()), (HealthStatus::Healthy, 1));
    let expected = "m0 (00000000) is a single point of failure: it is the only bridge between m1 (01010101) and m2 (02020202).";
    assert!(health.warnings[0].starts_with(expected), "{:?}", health.warnings);
    assert_eq!(health.warning_manual, ["installation.md#open-a-second-port"]);
    assert_eq!(health.redundancy.unwrap().zone_failures_tolerated, 0);
}

#[test]
fn help_for_a_container_opens_the_guide() {
    let facts =
        Facts { installation: Installation::Container, ..with_open_ports(cluster(&[0, 1, 2], 3), &[0]) };
    assert_eq!(assess(&facts).warning_manual, ["guide/gateways.md#keep-s3-running-without-your-home"]);
}

#[test]
fn a_pool_that_knows_one_of_several_open_sites_counts_in_the_verdict() {
    let with_pool = |open: &[usize], peers: &[&str]| {
        let peers = peers.iter().map(|peer| format!("{peer}.example.org:3901")).collect();
        let facts = with_open_ports(cluster(&[0, 1, 2], 3), open);
        let health = assess(&Facts { pool_peers: [("apps".to_owned(), peers)].into(), ..facts });
        health.verdicts.unwrap().service + &health.warnings.concat()
    };
    let text = with_pool(&[0, 1], &["m0"]);
    assert!(
        text.contains("down, but the gateways of the pool apps cannot start while z0 is down."),
        "{text}"
    );
    assert!(text.contains("HAYLOFT_STORAGE_PEERS=m0.example.org:3901,m1.example.org:3901`"), "{text}");
    for (open, peers) in [(&[0, 1][..], &["m0", "m1"][..]), (&[0, 1], &["m0", "vpn"]), (&[0], &["m0"])] {
        assert!(!with_pool(open, peers).contains("pool"), "{open:?} {peers:?}");
    }
}

pub(super) fn punch(facts: &mut Facts, a: usize, b: usize) {
    for (from, to) in [(a, b), (b, a)] {
        report(facts, from).peers.iter_mut().for_each(|link| link.is_punched |= link.id == id(to));
    }
}

#[test]
fn a_punched_connection_frees_the_uplink_but_still_depends_on_its_bridge() {
    let mut facts = with_open_ports(cluster(&[0, 1, 2], 3), &[0]);
    facts.gateway_machines = (0..2).map(|n| (format!("m{n}"), format!("z{n}"))).collect();
    let warnings = assess(&facts).warnings;
    assert!(
        warnings.len() == 1 && warnings[0].contains("Uploads from zone z0 get half of its uplink"),
        "{warnings:?}"
    );
    punch(&mut facts, 1, 2);
    let health = assess(&facts);
    assert!(health.warnings.len() == 1 && !health.warnings[0].contains("uplink"), "{health:?}");
    assert!(health.warnings[0].contains("only bridge"), "{health:?}");
    assert_eq!(health.redundancy.unwrap().zone_failures_tolerated, 0);
}

#[test]
fn the_warning_about_a_halved_uplink_names_its_cause() {
    let mut facts = with_open_ports(cluster(&[0, 1, 2], 3), &[0]);
    facts.gateway_machines = [("m0".to_owned(), "z0".to_owned())].into();
    let expect = |facts: &Facts, parts: &[&str]| {
        let warning = routes::halved_uplinks(facts)["z0"].text();
        assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");
    };
    expect(&facts, &["still trying", "rpc_public_addr"]);
    for (obstacle, cause) in [
        (
            PunchObstacle::ProxiedPort("172.17.0.1".into()),
            "m0 (00000000) sees both at 172.17.0.1, so a proxy",
        ),
        (PunchObstacle::Rootless(id(2)), "m2 (02020202) is on a rootless container network"),
        (PunchObstacle::PortChanged(id(1)), "ports of m1 (01010101) are changed"),
        (PunchObstacle::Dropped, "a router or firewall drops"),
    ] {
        let mut facts = Facts { installation: Installation::Container, ..facts.clone() };
        report(&mut facts, 1).peers.iter_mut().for_each(|link| link.punch_obstacle = Some(obstacle.clone()));
        expect(&facts, &[cause, "recreate its container"]);
    }

    let members = vec![OldMember::Node { id: id(2), host: "m2".into(), version: "0.4".into() }];
    facts.unavailable = vec![UpgradeRequired { requirement: Capability::PointReads.into(), members }];
    expect(&facts, &["upgrade them", "-p 3901:3901"]);

    node(&mut facts, 1).address = Some("m1.example.org:3901".into());
    expect(&facts, &["m1 (01010101) announces m1.example.org:3901, which cannot be reached"]);
}

#[test]
fn a_punched_connection_that_outlives_its_bridge_depends_on_the_other() {
    let mut facts = with_bridge(&[3, 0]);
    punch(&mut facts, 1, 2);
    for n in 0..3 {
        report(&mut facts, n).peers.retain(|link| link.id != id(3));
    }
    assert!(routes::sole_bridges(&facts)[&id(0)].contains(&(Some(id(1)), id(2))));
}

#[test]
fn a_reversed_connection_or_a_second_bridge_is_no_single_point_of_failure() {
    for facts in [
        with_open_ports(cluster(&[0, 1], 2), &[0]),
        with_open_ports(cluster(&[0, 1, 2], 3), &[0, 1]),
        with_bridge(&[0, 3]),
    ] {
        assert!(!bridged_routes(&facts).is_empty());
        let health = assess(&facts);
        assert_eq!((health.status, health.warnings), (HealthStatus::Healthy, vec![]));
    }
}

#[test]
fn advice_for_a_site_without_an_open_port_or_route_names_rpc_bridge() {
    for address in [None, Some("closed.example.org:3901".to_owned())] {
        let mut facts = with_open_ports(cluster(&[0, 1, 2], 3), &[0]);
        let site = node(&mut facts, 1);
        (site.connected, site.address) = (false, address);
        assert!(assess(&facts).advice.iter().any(|advice| advice.contains("rpc_bridge = false")));
    }
}

#[test]
fn a_bridge_needs_no_role_and_no_disk() {
    let mut facts = with_bridge(&[3]);
    let health = assess(&facts);
    assert_eq!(
        (health.nodes[3].state, health.redundancy.unwrap().zone_failures_tolerated),
        (NodeState::Up, 1)
    );
    assert!(health.warnings[0].contains("between this gateway, m0"), "{:?}", health.warnings);
    assert!(zone_links(&facts).iter().all(|link| link.via == [id(3)]));
    facts = with_bridge(&[0, 1, 2, 3]);
    stop(&mut facts, 3);
    for n in 0..3 {
        report(&mut facts, n).peers.retain(|link| link.id != id(3));
    }
    let warnings = assess(&facts).warnings;
    assert!(
        warnings[0].starts_with("Bridge m3") && warnings[0].contains("`hayloft remove m3 --yes`"),
        "{warnings:?}"
    );
}

#[test]
fn a_removal_is_safe_only_if_quorums_and_routes_remain() {
    let risk = |facts: &Facts, n| removal_risks(facts, id(n)).join(" ");
    assert_eq!(risk(&cluster_with_open_ports(3, 3), 2), "");
    assert_eq!(risk(&with_bridge(&[0, 3]), 3), "");
    let mut one_down = cluster_with_open_ports(3, 3);
    stop(&mut one_down, 1);
    assert_eq!(risk(&one_down, 1), "", "a down node is safe to remove");
    let mut changing = cluster_with_open_ports(4, 3);
    changing.layout = Arc::new(apply(&changing.layout, [(0, 0), (1, 1), (2, 2)].into_iter()));
    let mut bridge_down = with_bridge(&[3]);
    (0..4).for_each(|n| stop(&mut bridge_down, n));
    for (facts, n, expected) in [
        (cluster_with_open_ports(1, 1), 0, "First add another machine"),
        (cluster_with_open_ports(3, 1), 2, "only copy"),
        (cluster_with_open_ports(2, 2), 1, "never be changed again"),
        (cluster_with_open_ports(2, 2), 1, "`hayloft layout remove m1`, `hayloft layout apply --copies 1`"),
        (cluster_with_open_ports(3, 2), 2, "writes would fail. First move"),
        (one_down, 2, "16 partitions would have no quorum"),
        (changing, 3, "under way"),
        (with_open_ports(cluster(&[0, 1, 2], 3), &[0]), 0, "only bridge between m1"),
        (bridge_down, 3, "only machine with an address"),
    ] {
        assert!(risk(&facts, n).contains(expected), "{expected}: {}", risk(&facts, n));
    }
}

#[test]
fn a_new_node_replaces_one_that_is_down_in_its_zone() {
    let mut facts = cluster_with_open_ports(3, 3);
    join(&mut facts, 3);
    let role = facts.layout.newest().roles.get(&id(1)).cloned();
    facts.staged.stage_role(id(3), role, Stamp { micros: 9, writer: 1 });
    assert_eq!(commands(&facts), ["apply --copies 3"]);
    stop(&mut facts, 1);
    for peer in [0, 2, 3] {
        report(&mut facts, peer).peers.clear();
    }
    assert_eq!(commands(&facts), ["hayloft node replace m1 m3 --apply"]);

    // An invitation with --replace needs no command, unless another machine's role is staged.
    facts.replacements.insert(id(1), id(3));
    assert!(next_steps(&facts)[0].text.ends_with("No action is needed.") && commands(&facts).is_empty());
    join(&mut facts, 4);
    assert_eq!(commands(&facts), ["revert --yes"]);
}

#[test]
fn the_suggested_replication_factor_matches_the_zone_count() {
    let mut facts = cluster_with_open_ports(1, 1);
    assert_eq!(next_steps(&facts), []);
    join(&mut facts, 1);
    assert_eq!(commands(&facts), ["apply --copies 2"]);
    join(&mut facts, 2);
    assert_eq!(commands(&facts), ["apply --copies 3"]);
    stop(&mut facts, 2);
    assert!(assess(&facts).warnings.iter().all(|warning| !warning.contains("has no role")));
    assert!(
        commands(&facts).is_empty() && next_steps(&facts)[0].text.starts_with("Start the storage node on m2")
    );
}

#[test]
fn the_commands_after_a_removal_depend_on_the_remaining_nodes() {
    for (nodes, copies, expected) in [
        (4, 3, &["apply --copies 3", "wait"][..]),
        (3, 3, &["apply --copies 2", "wait"]),
        (3, 2, &["apply --copies 2", "skip-dead-nodes --version 2 --allow-missing-data", "wait"]),
        (2, 2, &[]),
    ] {
        let mut facts = cluster_with_open_ports(nodes, copies);
        remove(&mut facts, 1);
        assert_eq!(commands(&facts), expected, "{nodes} nodes, {copies} copies");
        assert!(assess(&facts).problems[0].contains("m1 (01010101) was removed"));
        assert_eq!(next_steps(&facts)[0].text.contains("force-new-cluster"), expected.is_empty());
    }
    let mut replaced = cluster_with_open_ports(3, 3);
    remove(&mut replaced, 1);
    node(&mut replaced, 2).connected = false;
    assert!(commands(&replaced).is_empty() && next_steps(&replaced)[0].text.starts_with("Bring back m2"));
    node(&mut replaced, 2).connected = true;
    assert!(removal_risks(&replaced, id(2))[0].contains("incomplete or removed: m1"));
    replaced.staged = hayloft_common::layout::StagedChanges::default();
    join(&mut replaced, 3);
    assert_eq!(commands(&replaced), ["remove 01010101", "apply --copies 3", "wait"]);
}

#[test]
fn the_registrar_is_reachable_public_and_preferably_on_a_gateway_machine() {
    let choose = |facts: &Facts, addresses: &[String]| {
        choose_registrar(facts, &BTreeSet::from(["m1"]), addresses).map(|registrar| registrar.name)
    };
    let mut facts = cluster_with_open_ports(3, 3);
    assert_eq!(choose(&facts, &[]).unwrap(), "m1");
    node(&mut facts, 1).address = Some("192.168.1.2:3901".into());
    assert_eq!(choose(&facts, &[]).unwrap(), "m0");
    stop(&mut facts, 0);
    assert_eq!(choose(&facts, &[]).unwrap(), "m2");

    let mut facts = with_bridge(&[3]);
    node(&mut facts, 1).address = Some("closed.example.org:3901".into());
    assert_eq!(choose(&facts, &[]).unwrap(), "m3");
    assert_eq!(choose(&facts, &["closed.example.org:3901".into()]).unwrap(), "m1");
    stop(&mut facts, 3);
    assert_eq!(choose(&facts, &[]), None);
    assert_eq!(choose(&facts, &["127.0.0.1:4901".into()]).unwrap(), "m0");
}

#[test]
fn a_new_bridge_is_preferred_as_registrar_over_the_only_storage_node() {
    let mut facts = cluster(&[0], 1);
    facts.nodes.insert(id(1), NodeFacts { bridge_only: true, ..healthy_node(1) });
    let mut facts = with_open_ports(facts, &[0, 1]);
    let choose = |facts: &Facts| choose_registrar(facts, &BTreeSet::from(["m0"]), &[]).unwrap().name;
    assert_eq!(choose(&facts), "m1");
    report(&mut facts, 0).peers.clear();
    assert_eq!(choose(&facts), "m1");
}

#[test]
fn addresses_are_classified() {
    use AddressScope::{Loopback, Private, Public};
    for (scope, addresses) in [
        (Some(Public), &["a.example.org:1", "203.0.113.7:1", "[2001:db8::1]:1", "100.128.0.1:1"][..]),
        (Some(Private), &["nas:1", "nas.LOCAL.:1", "10.0.0.1:1", "100.64.0.1:1", "[fd00::1]:1"]),
        (Some(Loopback), &["localhost:1", "127.0.0.2:1", "[::1]:1"]),
        (None, &["0.0.0.0:1", "[::]:1", "a,b:1", "a", "a:0", "a\u{1b}:1"]),
    ] {
        for address in addresses {
            assert_eq!(AddressScope::of(address), scope, "{address}");
        }
    }
}

#[test]
fn advice_mentions_a_wrong_recovery_key_until_a_node_accepts_the_machine() {
    let facts = Facts { is_recovering: true, ..cluster_with_open_ports(3, 3) };
    assert!(assess(&facts).encryption.is_none());
    assert_eq!(commands(&facts), ["hayloft add-peer m0.example.org:3901"]);
    assert!(next_steps(&facts)[1].text.contains("wrong recovery key"));
}

#[test]
fn an_unfinished_roster_conversion_is_a_warning() {
    let mut facts = Facts { is_converting: true, ..cluster_with_open_ports(3, 3) };
    assert!(assess(&facts).warnings[0].contains("`hayloft init --existing --finish`"));
    node(&mut facts, 2).machine = None;
    assert!(assess(&facts).warnings[0].contains("n2 (02020202)"));
}

/// Stops a node, and closes the others' connections to it.
fn disconnect(facts: &mut Facts, lost: usize) {
    stop(facts, lost);
    for n in 0..facts.nodes.len() {
        report(facts, n).peers.retain(|link| link.id != id(lost));
    }
}

#[test]
fn a_lost_bridge_is_named_as_the_cause() {
    for (mut facts, bridge) in [(with_open_ports(cluster(&[0, 1, 2], 3), &[1]), 1), (with_bridge(&[3]), 3)] {
        node(&mut facts, 2).address = Some("192.168.1.2:3901".into());
        disconnect(&mut facts, 2);
        assert_eq!(assess(&facts).problems, ["Storage node m2 (02020202) is down."]);
        disconnect(&mut facts, bridge);
        let health = assess(&facts);
        let (what, advice) = (health.problems.last().unwrap(), health.advice.last().unwrap());
        assert!(what.contains(&format!("every bridge to it is down: m{bridge}")), "{what}");
        assert!(advice.contains("hayloft add-peer") && !advice.contains("dial error"), "{advice}");
        assert!(!health.advice.concat().contains("loss of quorum"), "{health:?}");
        assert!(has_open_port(&facts, id(bridge)) && !has_open_port(&facts, id(2)));
    }
}

#[test]
fn a_recovered_node_gets_the_zone_of_its_gateway() {
    let mut facts = cluster_with_open_ports(3, 3);
    node(&mut facts, 0).is_colocated = false;
    facts
        .nodes
        .insert(id(3), NodeFacts { machine: Some("m3".into()), is_colocated: true, ..healthy_node(3) });
    facts.gateway_machines = [("m0".into(), "z0".into()), ("m3".into(), "l'Est".into())].into();
    assert!(commands(&facts).is_empty());
    disconnect(&mut facts, 0);
    let removal = "hayloft remove m0 --yes";
    assert_eq!(commands(&facts), [r"assign m3 --zone 'l'\''Est' --capacity 100000MB", removal]);
    let mut without_majority = facts.clone();
    disconnect(&mut without_majority, 1);
    assert!(commands(&without_majority).is_empty());
    join(&mut facts, 3);
    node(&mut facts, 3).is_colocated = true;
    assert_eq!(commands(&facts), [removal]);
    remove(&mut facts, 0);
    assert_eq!(commands(&facts), ["apply --copies 3", "wait"]);
}
