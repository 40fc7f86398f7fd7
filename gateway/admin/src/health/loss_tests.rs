//! Tests of the warnings about stated losses, and about the machines of another cluster.

use super::tests::{cluster, id, node, report, stop};
use super::{Facts, assess, unaccepted_losses, warnings};
use hayloft_proto::admin::StoredData;
use hayloft_proto::message::completeness::{LossCause, StatedLoss};
use hayloft_proto::message::evidence::Evidence;

const DAY_MS: u64 = 86_400_000;

fn evidence(facts: &mut Facts, node: usize) -> &mut Evidence {
    report(facts, node).evidence.get_or_insert(Evidence { is_current: true, ..Evidence::default() })
}

fn add(facts: &mut Facts, node: usize, loss: StatedLoss) {
    evidence(facts, node).completeness.get_or_insert_default().losses.push(loss);
}

fn loss(node: usize, day: u64) -> StatedLoss {
    StatedLoss {
        node: id(node),
        decided_ms: (day + 1) * DAY_MS,
        cause: LossCause::TrustedMetadata,
        layout_version: 1,
        complete_ms: Some(day * DAY_MS),
        lost_partitions: 0,
        is_recovered: false,
    }
}

#[test]
fn a_loss_qualifies_every_claim_until_it_is_accepted_and_the_next_one_does_again() {
    let mut facts = cluster(&[0, 1, 2], 3);
    for (day, date) in [(1, "1970-01-02"), (5, "1970-01-06")] {
        for node in 0..3 {
            add(&mut facts, node, loss(0, day));
            add(&mut facts, node, loss(1, day));
        }
        let (health, sentence) = (assess(&facts), format!("Writes after {date}T00:00:00.000Z may be lost"));
        assert!(health.needs_attention && !health.summary.contains("All data"), "{health:?}");
        assert!(health.verdicts.unwrap().data.starts_with(&sentence));
        assert!(matches!(&unaccepted_losses(&facts)[..], [one] if one.what.starts_with(&sentence)));
        for warning in warnings(&facts) {
            facts.accepted.set(&warning, true);
        }
        let health = assess(&facts);
        assert!(!health.needs_attention && health.summary.starts_with("All data"), "{health:?}");
    }
}

#[test]
fn a_loss_says_what_is_unknown_and_which_partitions_are_gone() {
    let mut facts = cluster(&[0], 1);
    let cause = LossCause::ForcedLayout;
    add(&mut facts, 0, StatedLoss { cause, complete_ms: None, lost_partitions: 64, ..loss(0, 1) });
    let what = &unaccepted_losses(&facts)[0].what;
    assert!(what.starts_with("Writes of any age, and all data of 64 partitions, may be lost"), "{what}");
}

#[test]
fn a_peer_reports_the_loss_of_a_node_that_is_down_but_cannot_overrule_it() {
    for (own, copy, is_down, is_open) in [
        (false, true, false, true),
        (true, false, false, false),
        (false, false, true, true),
        (true, true, true, false),
    ] {
        let mut facts = cluster(&[0, 1, 2], 3);
        add(&mut facts, 1, StatedLoss { is_recovered: own, ..loss(1, 1) });
        add(&mut facts, 2, StatedLoss { is_recovered: copy, ..loss(1, 1) });
        if is_down {
            stop(&mut facts, 1);
        }
        assert_eq!(unaccepted_losses(&facts).len(), usize::from(is_open));
    }
}

#[test]
fn only_an_empty_cluster_of_one_machine_reports_foreign_dials() {
    type Change = fn(&mut Facts);
    let changes: [(Change, bool); 5] = [
        (|_| {}, true),
        (|facts| facts.stored = Some(StoredData { objects: 1, ..StoredData::default() }), false),
        (|facts| facts.is_recovering = true, false),
        (|facts| node(facts, 1).is_colocated = false, false),
        (|facts| stop(facts, 1), false),
    ];
    for (change, is_reported) in changes {
        let mut facts = cluster(&[0, 0], 1);
        for node in facts.nodes.values_mut() {
            (node.machine, node.is_colocated) = (Some("paris".into()), true);
        }
        evidence(&mut facts, 0).is_dialled_by_other_cluster = true;
        change(&mut facts);
        let warnings = assess(&facts).warning_details;
        assert_eq!(warnings.iter().any(|warning| warning.key.kind == "OtherClusterDials"), is_reported);
    }
}
