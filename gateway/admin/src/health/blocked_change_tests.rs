//! Tests of the space that a layout needs: which layouts are refused, and the advice for a change that cannot finish.

use super::tests::{BITS, GB, cluster, healthy_node, id, node, report};
use super::*;
use hayloft_common::layout::{Layout, Parameters, Role, compute};
use std::sync::Arc;

/// Nodes with a capacity of 100 GB and large disks, each in its own zone and with a full copy of `stored` GB. Node 5 has joined with `offered` GB.
fn storing(nodes: u8, stored: u64, offered: u64) -> Facts {
    let mut facts = cluster(&(0..nodes).collect::<Vec<_>>(), nodes.into());
    for n in 0..nodes.into() {
        report(&mut facts, n).used_bytes = Some(stored * GB);
    }
    facts.nodes.insert(id(5), healthy_node(5));
    let disk = &mut report(&mut facts, 5).status.disks[0];
    (disk.available, disk.total) = (offered * GB, offered * GB);
    facts
}

/// The next layout, in which each `(node, capacity in GB)` has a full copy.
fn next(facts: &Facts, nodes: &[(usize, u64)]) -> Layout {
    let role = |&(n, size): &(usize, u64)| {
        (id(n), Role { zone: format!("z{n}"), capacity: size * GB, tags: Vec::new(), witness: false })
    };
    let newest = facts.layout.newest();
    let parameters = Parameters { replication_factor: nodes.len(), ..newest.parameters };
    compute(Some(newest), &nodes.iter().map(role).collect(), &parameters, BITS).unwrap().0
}

fn is_refused(facts: &Facts, nodes: &[(usize, u64)]) -> bool {
    let all = shortfalls(facts, &facts.layout, &next(facts, nodes), partition_bytes(facts, None));
    all.iter().any(|shortfall| !shortfall.is_no_worse)
}

fn apply(facts: &mut Facts, nodes: &[(usize, u64)]) {
    facts.layout = Arc::new(facts.layout.apply(next(facts, nodes)).unwrap());
}

#[test]
fn a_node_needs_both_the_capacity_and_the_disks_for_its_share() {
    assert!(!is_refused(&storing(1, 80, 90), &[(0, 100), (5, 90)]));
    assert!(is_refused(&storing(1, 80, 90), &[(0, 100), (5, 50)]));
    assert!(is_refused(&storing(1, 80, 50), &[(0, 100), (5, 90)]));
    assert!(is_refused(&storing(1, 80, 90), &[(0, 50)]));
}

#[test]
fn blocks_of_deleted_objects_do_not_count() {
    let facts = storing(1, 80, 50);
    let layout = next(&facts, &[(0, 100), (5, 50)]);
    assert_eq!(shortfalls(&facts, &facts.layout, &layout, partition_bytes(&facts, Some(40 * GB))), []);
}

#[test]
fn an_overfull_cluster_may_change_unless_that_makes_it_worse() {
    let facts = storing(2, 150, 200);
    assert!(!is_refused(&facts, &[(0, 100), (1, 120)]), "a capacity is raised too little");
    assert!(!is_refused(&facts, &[(0, 100)]), "fewer copies");
    assert!(!is_refused(&facts, &[(0, 100), (5, 100)]), "the new node's disks are large enough");
    assert!(is_refused(&facts, &[(0, 100), (5, 90)]));
    assert!(is_refused(&storing(2, 150, 120), &[(0, 100), (5, 120)]), "the move would never finish");
}

#[test]
fn a_lost_node_may_be_replaced_by_one_of_its_size() {
    for (offered, expected) in [(100, false), (90, true)] {
        let mut facts = storing(3, 150, offered);
        node(&mut facts, 2).connected = false;
        assert_eq!(is_refused(&facts, &[(0, 100), (1, 100), (5, offered)]), expected);
    }
}

#[test]
fn a_change_that_cannot_finish_names_the_ways_out_and_yields_to_them() {
    let mut fitting = storing(2, 80, 90);
    apply(&mut fitting, &[(0, 100), (1, 100), (5, 90)]);
    apply(&mut fitting, &[(0, 100), (1, 100)]);
    assert!(blocked_change::problems(&fitting).is_empty() && relieved_by_queue(&fitting).is_none());

    let mut facts = storing(2, 80, 50);
    apply(&mut facts, &[(0, 100), (1, 100), (5, 50)]);
    let health = assess(&facts);
    let at = health.problems.iter().position(|text| text.contains("version 2 cannot finish")).unwrap();
    for part in ["about 80.0 GB, but offers 50.0 GB", "`hayloft layout cancel --version 2 --yes`"] {
        assert!(health.advice[at].contains(part), "{}", health.advice[at]);
    }
    let commands =
        ["hayloft layout remove 05050505", "hayloft layout apply --copies 2", "hayloft layout wait"];
    assert_eq!(next_steps(&facts)[0].commands, commands);
    assert!(removal_risks(&facts, id(5)).concat().contains(&commands.join("`, `")));
    apply(&mut facts, &[(0, 200), (1, 100), (5, 50)]);
    assert_eq!(relieved_by_queue(&facts), None);
    apply(&mut facts, &[(0, 200), (1, 100)]);
    assert_eq!(relieved_by_queue(&facts), Some(id(5)));
}
