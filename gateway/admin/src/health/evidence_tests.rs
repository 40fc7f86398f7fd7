//! Tests of the nodes' evidence, the two verdicts, and accepted warnings.

use super::tests::{cluster, id, report, stop, verdict};
use super::{Facts, assess, warnings};
use hayloft_proto::admin::HealthStatus;
use hayloft_proto::message::evidence::{Evidence, MassDeletion, Restore};

fn evidence(facts: &mut Facts, node: usize) -> &mut Evidence {
    report(facts, node).evidence.get_or_insert(Evidence { is_current: true, ..Evidence::default() })
}

fn accept_all(facts: &mut Facts) {
    for warning in warnings(facts) {
        facts.accepted.set(&warning, true);
    }
}

fn verdicts(facts: &Facts) -> String {
    let verdicts = assess(facts).verdicts.unwrap();
    format!("{} {}", verdicts.data, verdicts.service)
}

#[test]
fn the_verdicts_tell_the_data_from_the_service() {
    let mut facts = cluster(&[0, 1, 2], 3);
    assert_eq!(
        verdicts(&facts),
        "Your data survives the loss of 2 zones. S3 keeps working with any 1 zone down."
    );
    facts.gateway_machines.insert("paris".into(), "z0".into());
    assert_eq!(verdicts(&facts), "Your data survives the loss of 2 zones. S3 stops while z0 is down.");
    evidence(&mut facts, 1).is_current = false;
    assert_eq!(verdict(&assess(&facts)), (HealthStatus::Degraded, 2, 0));
    assert_eq!(
        verdicts(&facts),
        "Your data survives the loss of 1 zone. S3 works, but can stop if a zone goes down."
    );
    assert!(
        verdicts(&cluster(&[0, 0, 0], 3))
            .starts_with("Your data survives the loss of 2 nodes, but not of a zone.")
    );
    let mut two = cluster(&[0, 1], 2);
    stop(&mut two, 1);
    assert_eq!(verdicts(&two), "Your data may not survive another loss. S3 serves reads, but uploads fail.");
    report(&mut two, 0).lost_blocks = 1;
    assert_eq!(verdicts(&two), "Some of your data is lost. S3 cannot serve some objects, and uploads fail.");
}

#[test]
fn an_isolated_node_is_a_copy_only_while_the_others_are_down() {
    let mut facts = cluster(&[0, 1, 2], 3);
    evidence(&mut facts, 0).isolated_from = vec![id(1), id(2)];
    assert_eq!(verdict(&assess(&facts)), (HealthStatus::Degraded, 2, 0));
    assert!(assess(&facts).advice[0].contains("It must reach the other nodes"));
    stop(&mut facts, 1);
    stop(&mut facts, 2);
    assert_eq!(verdicts(&facts), "Your data may not survive another loss. S3 is down.");
}

#[test]
fn an_incident_needs_attention_until_it_is_accepted_and_the_next_one_does_again() {
    let incidents: [fn(&mut Evidence, u64); 3] = [
        |evidence, id| evidence.damaged_points.push(id),
        |evidence, id| evidence.mass_deletion = MassDeletion::of(id, 1 << 30, 0),
        |evidence, id| evidence.restore = Some(Restore { id, state_ms: None, is_rollback: true }),
    ];
    for incident in incidents {
        let mut facts = cluster(&[0, 1, 2], 3);
        for id in 0..2 {
            (0..3).for_each(|node| incident(evidence(&mut facts, node), id));
            assert!(assess(&facts).needs_attention);
            accept_all(&mut facts);
            assert!(!assess(&facts).needs_attention);
        }
        stop(&mut facts, 2);
        assert_eq!(assess(&facts).alerting_warnings().count(), 0, "fewer reports are no news");
    }
}

#[test]
fn a_fault_cannot_be_accepted() {
    let faults: [fn(&mut Facts); 3] = [
        |facts| facts.has_open_review = true,
        |facts| {
            let (id, took) = (hayloft_common::id::BucketId::default(), std::time::Duration::from_hours(30));
            facts.lifecycle_lags.push(super::facts::LifecycleLag { id, bucket: "logs".into(), took });
        },
        |facts| evidence(facts, 0).failing_workers.push("scrub".into()),
    ];
    for fault in faults {
        let mut facts = cluster(&[0, 1, 2], 3);
        fault(&mut facts);
        accept_all(&mut facts);
        let health = assess(&facts);
        assert_eq!(
            (health.status, health.needs_attention, health.alerting_warnings().count()),
            (HealthStatus::Healthy, true, 1)
        );
    }
}

#[test]
fn a_risk_never_needs_attention_and_stays_accepted_until_it_changes() {
    let mut facts = cluster(&[0, 1, 2], 3);
    for zone in ["z0", "z1"] {
        facts.gateway_machines.insert("paris".into(), zone.into());
        let health = assess(&facts);
        assert!(!health.needs_attention && !health.warning_details[0].is_accepted);
        accept_all(&mut facts);
        assert!(assess(&facts).warning_details[0].is_accepted);
    }
}
