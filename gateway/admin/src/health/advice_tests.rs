//! Tests that health advice never leads an operator to destroy the last copy of any data.

use super::tests::{cluster, healthy_node, id, lose_metadata, node, report, stop};
use super::*;
use hayloft_proto::message::operate::{WorkerInfo, WorkerState};

#[test]
fn a_former_node_is_needed_while_members_lack_blocks() {
    let mut facts = cluster(&[0, 1, 2], 3);
    facts.nodes.insert(id(3), healthy_node(3));
    stop(&mut facts, 3);
    assert!(removal_risks(&facts, id(3)).is_empty());
    report(&mut facts, 0).lost_blocks = 1;
    assert!(removal_risks(&facts, id(3))[0].contains("only copy"));
    let health = assess(&facts);
    assert!(health.advice[0].contains("First bring back n3"), "{health:?}");
    assert!(health.warnings.iter().all(|warning| !warning.contains("gone for good")), "{health:?}");
}

#[test]
fn blocks_are_not_given_up_while_a_disk_is_missing() {
    for is_missing in [false, true] {
        let mut facts = cluster(&[0], 1);
        let report = report(&mut facts, 0);
        report.lost_blocks = 1;
        if is_missing {
            let disk = &mut report.status.disks[0];
            (disk.healthy, disk.health) = (false, "offline: is the disk mounted?".into());
        }
        let health = format!("{:?}", assess(&facts));
        for text in ["block purge", "is lost.", "are lost"] {
            assert_eq!(health.contains(text), !is_missing, "{health}");
        }
    }
}

#[test]
fn a_former_node_is_needed_while_members_fetch_lost_blocks_from_it() {
    let mut facts = cluster(&[0], 1);
    facts.nodes.insert(id(1), healthy_node(1));
    for (used_bytes, lost_blocks, is_needed) in [(1, 0, false), (0, 1, false), (1, 1, true)] {
        report(&mut facts, 1).used_bytes = Some(used_bytes);
        report(&mut facts, 0).lost_blocks = lost_blocks;
        assert_eq!(!removal_risks(&facts, id(1)).is_empty(), is_needed);
        assert_eq!(assess(&facts).advice.iter().any(|advice| advice.contains("Keep n1")), is_needed);
    }
}

#[test]
fn a_former_node_is_needed_while_its_missing_disk_may_have_lost_blocks() {
    let mut facts = cluster(&[0], 1);
    facts.nodes.insert(id(1), healthy_node(1));
    let former = report(&mut facts, 1);
    former.used_bytes = Some(0);
    (former.status.disks[0].healthy, former.status.disks[0].health) = (false, "failed".into());
    assert!(removal_risks(&facts, id(1)).is_empty());
    report(&mut facts, 0).lost_blocks = 1;
    assert!(removal_risks(&facts, id(1))[0].contains("mount any disk"));
}

#[test]
fn a_node_that_serves_nothing_while_its_disk_is_missing_asks_for_that_disk() {
    let mut facts = cluster(&[0, 1], 1);
    lose_metadata(&mut facts, 1);
    let asks = |facts: &Facts| assess(facts).advice.concat().contains("waiting for its missing disk");
    assert!(!asks(&facts));
    let disk = &mut report(&mut facts, 1).status.disks[0];
    (disk.healthy, disk.health) = (false, "failed".into());
    assert!(asks(&facts));
}

#[test]
fn removing_a_node_that_refuses_a_forced_layout_is_reported_as_a_risk() {
    let mut facts = cluster(&[0], 1);
    facts
        .nodes
        .insert(id(1), NodeFacts { connected: false, split: Some(Split::Abandoned), ..healthy_node(1) });
    assert!(removal_risks(&facts, id(1))[0].contains("only copy"));
}

#[test]
fn advice_after_force_new_cluster_discards_only_data_that_peers_can_restore() {
    let mut facts = cluster(&[0, 1, 2], 3);
    let forced = node(&mut facts, 0);
    (forced.connected, forced.split) = (false, Some(Split::Forced));
    assert!(assess(&facts).advice[0].contains("database away"));
    stop(&mut facts, 2);
    assert!(assess(&facts).advice[0].starts_with("Keep its database"));
}

#[test]
fn meta_trust_is_advised_only_if_several_nodes_lost_their_metadata() {
    let mut facts = cluster(&[0, 1, 2], 3);
    for (lost, is_advised) in [(0, false), (1, true)] {
        lose_metadata(&mut facts, lost);
        assert_eq!(assess(&facts).advice[0].contains("meta trust"), is_advised);
    }
}

#[test]
fn a_gateway_worker_that_keeps_failing_is_a_warning() {
    for (errors_in_a_row, is_warned) in [(2, false), (3, true)] {
        let mut facts = cluster(&[0, 1, 2], 3);
        facts.workers.push(WorkerInfo {
            name: "lifecycle".into(),
            state: WorkerState::Idle,
            errors: 9,
            errors_in_a_row,
            last_error: None,
            progress: None,
            eta_secs: None,
            queue: None,
            items: 0,
            bytes: 0,
            tranquility: 0,
            notes: Vec::new(),
        });
        let health = assess(&facts);
        assert!(health.problems.is_empty());
        assert_eq!(health.warnings.iter().any(|text| text.contains("\"lifecycle\"")), is_warned);
    }
}
