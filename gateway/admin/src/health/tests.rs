//! Tests of the health model with synthetic facts: each kind of fault, and a brute-force check of zone failure tolerance.

use super::*;
use hayloft_common::capability::{Capability, OldMember, UpgradeRequired};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    ActiveLayout, ConsistencyMode, Parameters, Partition, Role, StagedChanges, ZoneRedundancy, compute,
};
use hayloft_proto::admin::{ClusterHealth, HealthStatus, NodeState};
use hayloft_proto::message::membership::{DiskStatus, NodeReport, NodeStatus, PeerInfo, PeerLink, ToFetch};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const GB: u64 = 1_000_000_000;
pub(super) const BITS: u8 = 4;

pub(super) fn id(node: usize) -> NodeId {
    NodeId([node as u8; 32])
}

fn disk(available: u64, healthy: bool) -> DiskStatus {
    let health = if healthy { "healthy" } else { "failed" }.to_owned();
    DiskStatus { path: "/data".into(), available, total: available, health, healthy, detail: None }
}

pub(super) fn healthy_node(node: usize) -> NodeFacts {
    let (hostname, address) = (format!("n{node}"), format!("n{node}:3901"));
    let info = PeerInfo {
        id: id(node),
        addresses: vec![],
        hostname: hostname.clone(),
        program: String::new(),
        incarnation: 1,
        signature: None,
    };
    let disks = vec![disk(100 * GB, true)];
    let status = NodeStatus {
        info,
        epoch: 1,
        uptime_secs: 1,
        metadata: (GB, GB),
        disks,
        retired_disks: Vec::new(),
        to_fetch: None,
    };
    let report = NodeReport {
        status,
        synced: 1,
        not_serving: vec![],
        metadata_writable: true,
        used_bytes: Some(0),
        peers: vec![],
        lost_blocks: 0,
        shares: None,
        is_catching_up: false,
        verify_problems: 0,
        has_staged_rows: false,
        cloned_peers: vec![],
        has_acknowledged_losses: false,
        recovery: None,
        hosting: None,
        space: None,
        evidence: None,
    };
    NodeFacts {
        hostname: Some(hostname),
        address: Some(address),
        connected: true,
        answered: true,
        report: Some(Arc::new(report)),
        ..NodeFacts::default()
    }
}

/// Applies a layout in which each of the nodes offers 100 GB in its zone.
pub(super) fn apply(before: &ActiveLayout, zones: impl Iterator<Item = (usize, u8)>) -> ActiveLayout {
    let role = |zone| Role { zone: format!("z{zone}"), capacity: 100 * GB, tags: vec![], witness: false };
    let roles: BTreeMap<NodeId, Role> = zones.map(|(node, zone)| (id(node), role(zone))).collect();
    before.apply(compute(Some(before.newest()), &roles, &before.current.parameters, BITS).unwrap().0).unwrap()
}

/// A cluster without a fault; node `n` is in zone `zones[n]`.
pub(super) fn cluster(zones: &[u8], replication_factor: usize) -> Facts {
    let parameters =
        Parameters { replication_factor, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
    let empty = ActiveLayout::empty(parameters, BITS);
    Facts {
        layout: Arc::new(if zones.is_empty() {
            empty
        } else {
            apply(&empty, zones.iter().copied().enumerate())
        }),
        staged: StagedChanges::default(),
        is_converting: false,
        is_recovering: false,
        mode: ConsistencyMode::Consistent,
        nodes: (0..zones.len()).map(|node| (id(node), healthy_node(node))).collect(),
        certificate_secs_left: None,
        certificate_renewal: hayloft_gateway_http::tls::Renewal::Manual,
        stored: None,
        unavailable: Vec::new(),
        encryption: EncryptionFacts::default(),
        feeds: None,
        gateway_machines: BTreeMap::new(),
        workers: Vec::new(),
        stopped_gateways: [].into(),
        is_time_disputed: false,
        secret_gateway_zones: [].into(),
        has_recovery_key: false,
        setting_warnings: Vec::new(),
        loss: None,
        has_open_review: false,
        lifecycle_lags: Vec::new(),
        pool_peers: [].into(),
        installation: hayloft_common::installation::Installation::Package,
        choices: hayloft_proto::roster::Choices::default(),
        is_revoked: false,
        replacements: BTreeMap::new(),
        accepted: super::Accepted::default(),
    }
}

pub(super) fn node(facts: &mut Facts, node: usize) -> &mut NodeFacts {
    facts.nodes.get_mut(&id(node)).unwrap()
}

pub(super) fn report(facts: &mut Facts, n: usize) -> &mut NodeReport {
    Arc::make_mut(node(facts, n).report.as_mut().unwrap())
}

pub(super) fn stop(facts: &mut Facts, n: usize) {
    let node = node(facts, n);
    (node.connected, node.dial_error) = (false, Some("connection refused".into()));
}

pub(super) fn lose_metadata(facts: &mut Facts, n: usize) {
    let not_serving = facts.layout.current.partitions_of(id(n));
    let report = report(facts, n);
    (report.synced, report.not_serving) = (0, not_serving);
}

/// Returns `(status, number of serving replicas, zone failures tolerated)`.
pub(super) fn verdict(health: &ClusterHealth) -> (HealthStatus, usize, usize) {
    let redundancy = health.redundancy.unwrap();
    (health.status, redundancy.copies, redundancy.zone_failures_tolerated)
}

#[test]
fn zone_failure_tolerance_depends_on_replica_count_and_placement() {
    for (zones, copies, tolerated) in [
        (&[0][..], 1, 0),
        (&[0, 1], 2, 0),
        (&[0, 0, 0], 3, 0),
        (&[0, 0, 1], 3, 0),
        (&[0, 1, 2], 3, 1),
        (&[0, 0, 1, 1, 2], 5, 1),
        (&[0, 1, 2, 3, 4], 5, 2),
    ] {
        let health = assess(&cluster(zones, copies));
        assert_eq!(verdict(&health), (HealthStatus::Healthy, copies, tolerated), "{zones:?}");
        assert!(health.warnings.is_empty(), "{:?}", health.warnings);
    }
}

#[test]
fn a_resyncing_node_is_reported_and_not_counted_as_a_copy() {
    let mut facts = cluster(&[0, 1, 2], 3);
    lose_metadata(&mut facts, 1);
    let health = assess(&facts);
    assert_eq!(verdict(&health), (HealthStatus::Degraded, 2, 0));
    assert!(health.problems[0].starts_with("Storage node n1 (01010101) is being refilled"));
    stop(&mut facts, 2);
    assert_eq!(verdict(&assess(&facts)), (HealthStatus::Unavailable, 1, 0));
    report(&mut facts, 1).not_serving.clear();
    assert_eq!(verdict(&assess(&facts)), (HealthStatus::Degraded, 1, 0), "it serves rows, but lacks blocks");
}

#[test]
fn a_few_blocks_to_fetch_are_normal_and_a_backlog_is_not() {
    let mut facts = cluster(&[0, 1, 2], 3);
    for (blocks, status) in [(5, HealthStatus::Healthy), (50_000, HealthStatus::Degraded)] {
        report(&mut facts, 0).status.to_fetch = Some(ToFetch { blocks, secs: None, stuck: None });
        assert_eq!(assess(&facts).status, status);
    }
}

#[test]
fn a_link_between_zones_has_the_shortest_round_trip_of_its_open_connections() {
    let mut facts = cluster(&[0, 1, 1, 2, 3], 3);
    let link = |to, connected, micros| PeerLink {
        id: id(to),
        connected,
        dial_error: None,
        inbound_only: false,
        rtt_micros: Some(micros),
        via: None,
        is_punched: false,
        punch_obstacle: None,
    };
    report(&mut facts, 0).peers = vec![link(1, true, 30_000), link(2, false, 1), link(3, false, 5)];
    report(&mut facts, 2).peers = vec![link(0, true, 12_500), link(1, true, 100)];
    let links = zone_links(&facts);
    let found: Vec<_> = links.iter().map(|link| (link.zones.join("-"), link.is_up, link.rtt_ms)).collect();
    assert_eq!(found.len(), 6);
    assert_eq!(found[0], ("z0-z1".to_owned(), Some(true), Some(12.5)));
    assert_eq!(found[1], ("z0-z2".to_owned(), Some(false), None));
    assert_eq!(found[5], ("z2-z3".to_owned(), None, None), "neither end reports its connections");
}

#[test]
fn one_way_reachability_is_described_alike_from_both_sides() {
    let mut connected_view = cluster(&[0, 1, 2], 3);
    let link = PeerLink {
        id: id(2),
        connected: false,
        dial_error: Some("timed out".into()),
        inbound_only: true,
        rtt_micros: None,
        via: None,
        is_punched: false,
        punch_obstacle: None,
    };
    report(&mut connected_view, 0).peers.push(link);
    let mut disconnected_view = connected_view.clone();
    stop(&mut disconnected_view, 2);
    for health in [assess(&connected_view), assess(&disconnected_view)] {
        assert_eq!(verdict(&health), (HealthStatus::Degraded, 2, 0));
        assert_eq!(
            health.problems,
            ["Storage node n2 (02020202) reaches us, but we cannot reach it at n2:3901."]
        );
        assert!(health.advice[0].starts_with("Forward that port"));
        assert_eq!(health.nodes[2].state, NodeState::Unreachable);
    }
}

#[test]
fn the_advice_for_a_dead_node_follows_its_replacement() {
    let mut facts = cluster(&[0, 1, 2], 3);
    stop(&mut facts, 2);
    let advice = &assess(&facts).advice[0];
    assert!(
        advice.contains("node replace") && advice.ends_with("(n2:3901): connection refused."),
        "{advice}"
    );
    facts.nodes.insert(id(3), healthy_node(3));
    facts.layout = Arc::new(apply(&facts.layout, [(0, 0), (1, 1), (3, 2)].into_iter()));
    let health = assess(&facts);
    assert_eq!(health.problems.len(), 1, "the new node is expected to be empty");
    assert!(health.advice[0].starts_with("It is already being removed"));
    facts.layout = Arc::new(facts.layout.next_phase().unwrap().next_phase().unwrap());
    for n in [0, 1, 3] {
        report(&mut facts, n).synced = 2;
    }
    let health = assess(&facts);
    assert_eq!(health.status, HealthStatus::Healthy);
    assert!(health.warnings[0].contains("`hayloft node forget 02020202`"));
}

#[test]
fn the_fullest_node_limits_the_free_space() {
    let mut facts = cluster(&[0, 1, 2], 3);
    report(&mut facts, 2).status.disks = vec![disk(GB, true), disk(50 * GB, false)];
    let capacity = assess(&facts).capacity.unwrap();
    assert_eq!((capacity.free_bytes, capacity.limited_by.as_str()), (GB, "n2 (02020202)"));
    stop(&mut facts, 2);
    let capacity = assess(&facts).capacity.unwrap();
    assert_eq!((capacity.free_bytes, capacity.estimated), (GB, true), "uses the node's last report");

    let mut facts = cluster(&[0, 0, 1, 1, 2, 2], 3);
    assert_eq!(assess(&facts).capacity.unwrap().free_bytes, 200 * GB);
    report(&mut facts, 0).used_bytes = Some(70 * GB);
    assert_eq!(assess(&facts).capacity.unwrap().free_bytes, 60 * GB, "uses the capacity in the layout");
}

#[test]
fn likely_mistakes_in_a_layout_are_warnings() {
    let mut facts = cluster(&[0, 1, 2], 1);
    report(&mut facts, 0).status.disks = vec![disk(2 * GB, true)];
    let health = assess(&facts);
    assert_eq!(verdict(&health), (HealthStatus::Healthy, 1, 0));
    assert!(health.warnings[0].starts_with("The layout keeps only 1 copy, spread over 3 nodes"));
    assert!(health.warnings[1].contains("100.0 GB in the layout, but its disks can hold only 2.0 GB"));
    let tiny =
        BTreeMap::from([(id(1), Role { zone: "z".into(), capacity: 2000, tags: vec![], witness: false })]);
    assert!(layout_warnings(&facts, &tiny, 1)[0].contains("without a unit"));
}

#[test]
fn the_summary_says_that_a_single_copy_can_be_lost() {
    let health = assess(&cluster(&[0], 1));
    assert_eq!(health.status, HealthStatus::Healthy);
    assert!(health.summary.contains("only one copy"), "{}", health.summary);
}

#[test]
fn without_a_layout_there_are_no_statistics() {
    let mut facts = cluster(&[], 3);
    assert!(assess(&facts).summary.contains("cannot reach any storage node"));
    facts.nodes.insert(id(0), healthy_node(0));
    let health = assess(&facts);
    assert_eq!((health.status, health.redundancy, health.capacity), (HealthStatus::Unavailable, None, None));
    assert!(health.summary.starts_with("The cluster has a layout") && facts.first_layout_risk().is_some());
    report(&mut facts, 0).status.epoch = 0;
    assert!(assess(&facts).summary.starts_with("No layout has been applied"));
}

/// Whether every partition has a majority of nodes that answer and take writes, without the zones in the bit set `lost`.
fn serves_without(facts: &Facts, zones: &[u8], lost: u32) -> bool {
    (0..1 << BITS).map(Partition).all(|partition| {
        let set = facts.layout.current.nodes_of(partition).unwrap();
        let is_serving = |id: &&NodeId| {
            let node = &facts.nodes[*id];
            let report = node.report.as_ref().unwrap();
            let is_lost = lost & (1 << zones[usize::from(id.0[0])]) != 0;
            node.connected
                && !is_lost
                && report.status.disks[0].healthy
                && !report.not_serving.contains(&partition)
        };
        2 * set.iter().filter(is_serving).count() > set.len()
    })
}

proptest! {
    #[test]
    fn the_tolerance_is_exact_and_every_fault_is_named(
        nodes in prop::collection::vec((0..5_u8, 0..12_u8), 5..9),
        copies in prop::sample::select(vec![1_usize, 2, 3, 5]),
    ) {
        let zones: Vec<u8> = nodes.iter().map(|(zone, _)| *zone).collect();
        let mut facts = cluster(&zones, copies);
        for (n, (_, fault)) in nodes.iter().enumerate() {
            match fault {
                0 => stop(&mut facts, n),
                1 => lose_metadata(&mut facts, n),
                2 => report(&mut facts, n).status.disks = vec![disk(GB, false)],
                _ => {}
            }
        }
        let health = assess(&facts);
        let (status, serving, tolerated) = verdict(&health);
        let survives = |count: usize| {
            (0..32_u32).filter(|lost| lost.count_ones() as usize == count).all(|lost| serves_without(&facts, &zones, lost))
        };
        prop_assert!(tolerated == 0 || survives(tolerated));
        prop_assert!(!survives(tolerated + 1));
        let faulty: Vec<usize> = (0..nodes.len()).filter(|n| nodes[*n].1 < 3).collect();
        prop_assert_eq!(status == HealthStatus::Healthy, faulty.is_empty());
        for n in faulty {
            let name = facts.name(id(n));
            prop_assert!(health.problems.iter().any(|problem| problem.contains(&name)));
        }
        if status == HealthStatus::Healthy {
            prop_assert_eq!(serving, copies);
            prop_assert!(tolerated > 0 || copies < 3 || health.redundancy.unwrap().zones < copies);
        }
        let capacity = health.capacity.unwrap();
        prop_assert!(capacity.free_bytes <= capacity.total_bytes);
        prop_assert!(capacity.total_bytes <= 100 * GB * nodes.len() as u64 / copies as u64);
    }
}

#[test]
fn a_failed_disk_never_adds_usable_space() {
    let zones = [4, 1, 0, 4, 1, 1];
    for (copies, failed) in
        [1, 2, 3, 5].into_iter().flat_map(|copies| (0..zones.len()).map(move |n| (copies, n)))
    {
        let mut facts = cluster(&zones, copies);
        let before = assess(&facts).capacity.unwrap();
        report(&mut facts, failed).status.disks = vec![disk(GB, false)];
        let after = assess(&facts).capacity.unwrap();
        assert!(after.total_bytes <= before.total_bytes, "{copies} copies, node {failed}");
    }
}

#[test]
fn an_unfinished_upgrade_is_one_warning_that_names_each_member_once() {
    let mut facts = cluster(&[0, 1, 2], 3);
    let members = vec![OldMember::Gateway { id: id(7), host: "lyon".into() }];
    facts.unavailable = [Capability::AbandonedChanges, Capability::KeyTrusts]
        .map(|capability| UpgradeRequired { requirement: capability.into(), members: members.clone() })
        .into();
    let health = assess(&facts);
    assert_eq!((health.status, health.warnings.len()), (HealthStatus::Healthy, 1));
    let warning = &health.warnings[0];
    assert_eq!(warning.matches("lyon").count(), 1, "{warning}");
    assert!(warning.contains("layout cancel") && warning.contains("key trust"), "{warning}");
}

#[test]
fn an_isolated_site_is_not_advised_to_remove_the_others() {
    let mut facts = cluster(&[0, 1, 2], 3);
    let advice = |facts: &Facts| problems::connection(facts, id(1), NodeState::Down).unwrap().advice;
    stop(&mut facts, 1);
    assert!(advice(&facts).contains("gone for good"));
    stop(&mut facts, 2);
    assert!(
        advice(&facts).contains("this site's internet connection")
            && !advice(&facts).contains("gone for good")
    );
}

#[test]
fn a_failed_verification_degrades_the_cluster() {
    let mut facts = cluster(&[0, 1, 2], 3);
    report(&mut facts, 1).verify_problems = 172;
    let health = assess(&facts);
    assert_eq!(health.status, HealthStatus::Degraded);
    assert!(!health.summary.contains("All data") && health.advice[0].contains("172"), "{health:?}");
}

#[test]
fn gateways_in_a_single_zone_tolerate_no_zone_failure() {
    let mut facts = cluster(&[0, 1, 2], 3);
    for n in 0..3 {
        node(&mut facts, n).machine = Some(format!("m{n}"));
    }
    for (machines, tolerated) in
        [(&["m0"][..], 0), (&["m0", "m2"], 1), (&["m0", "laptop"], 1), (&["m0", "z0"], 0)]
    {
        // Each machine has joined with its name as its zone.
        facts.gateway_machines = machines.iter().map(|&name| (name.to_owned(), name.to_owned())).collect();
        let health = assess(&facts);
        assert_eq!(verdict(&health), (HealthStatus::Healthy, 3, tolerated));
        assert_eq!(health.warnings.iter().any(|text| text.contains("only gateway")), tolerated == 0);
    }
    facts.gateway_machines.insert("m2".into(), "m2".into());
    facts.stopped_gateways.insert("m2".into());
    let health = assess(&facts);
    assert_eq!(verdict(&health), (HealthStatus::Healthy, 3, 0));
    assert!(health.warnings.iter().any(|text| text.contains("The gateway on m2 is down")), "{health:?}");
    facts.gateway_machines.clear();
    for (other, tolerated) in [(Some("z0"), 0), (Some("z1"), 1), (None, 1)] {
        facts.secret_gateway_zones = [Some("z0".to_owned()), other.map(str::to_owned)].into();
        assert_eq!(verdict(&assess(&facts)), (HealthStatus::Healthy, 3, tolerated));
    }
}

#[test]
fn a_node_with_a_forced_layout_is_reported_and_not_counted_as_a_copy() {
    let mut facts = cluster(&[0, 1, 2], 3);
    let forced = node(&mut facts, 2);
    (forced.connected, forced.split) = (false, Split::of(1, 1004));
    let health = assess(&facts);
    assert_eq!(verdict(&health), (HealthStatus::Degraded, 2, 0));
    assert!(health.problems[0].contains("forced into a cluster of its own"), "{health:?}");
}

#[test]
fn a_forced_cluster_is_degraded_while_an_abandoned_node_is_up() {
    let mut facts = cluster(&[0], 1);
    facts
        .nodes
        .insert(id(1), NodeFacts { connected: false, split: Some(Split::Abandoned), ..healthy_node(1) });
    let health = assess(&facts);
    assert_eq!(health.status, HealthStatus::Degraded);
    assert!(health.problems[0].contains("refuses this cluster's forced layout"), "{health:?}");
    let forced = node(&mut facts, 0);
    (forced.connected, forced.split) = (false, Some(Split::Abandoned));
    let health = assess(&facts);
    assert_eq!(
        health.advice.iter().filter(|text| text.starts_with("Restart this gateway")).count(),
        2,
        "{health:?}"
    );
}

#[test]
fn uploads_interrupted_by_a_crash_leave_the_cluster_available() {
    let mut facts = cluster(&[0, 1, 2], 3);
    stop(&mut facts, 2);
    let partition = facts.layout.current.partitions_of(id(0))[0];
    let crashed = report(&mut facts, 0);
    (crashed.has_staged_rows, crashed.not_serving) = (true, vec![partition]);
    let health = assess(&facts);
    assert_eq!(health.status, HealthStatus::Degraded);
    assert!(health.problems[1].contains("withholds their keys"), "{:?}", health.problems);
    lose_metadata(&mut facts, 0);
    assert_eq!(assess(&facts).status, HealthStatus::Unavailable);
}
