//! Tests of the health rules for erasure coding and witnesses, with synthetic `Facts`. A share is a node's copy or fragment of a block.

use super::spool_trend::SpoolTrend;
use super::tests::{BITS, GB, cluster, id, lose_metadata, node, report, stop, verdict};
use super::*;
use hayloft_common::layout::{ActiveLayout, Parameters, Role, ZoneRedundancy, compute};
use hayloft_proto::admin::{HealthStatus, SpoolState};
use hayloft_proto::message::block::{ShareStats, Spool};
use hayloft_proto::message::membership::ToFetch;
use std::sync::Arc;
use std::time::Duration;

const WITNESS: usize = 2;

/// Three zones with these capacities in GB. Without coding, the last node is a witness.
fn with_shares(capacities: [u64; 3], coding: bool) -> Facts {
    let role = |n: usize| Role {
        zone: format!("z{n}"),
        capacity: capacities[n] * GB,
        tags: vec![],
        witness: !coding && n == WITNESS,
    };
    let roles = (0..3).map(|n| (id(n), role(n))).collect();
    let parameters = Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding };
    let (layout, _) = compute(None, &roles, &parameters, BITS).unwrap();
    let layout = ActiveLayout::empty(parameters, BITS).apply(layout).unwrap();
    Facts { layout: Arc::new(layout), ..cluster(&[0, 1, 2], 3) }
}

fn coded() -> Facts {
    with_shares([100, 100, 100], true)
}

/// Two zones, and a witness with a spool of 10 GB.
fn with_witness(used: u64) -> Facts {
    let mut facts = with_shares([100, 100, 10], false);
    let spool = Some(Spool { used, limit: 10 * GB });
    report(&mut facts, WITNESS).shares = Some(ShareStats { spool, ..ShareStats::default() });
    facts
}

#[test]
fn a_cluster_with_whole_copies_reports_neither_feature() {
    let json = serde_json::to_string(&assess(&cluster(&[0, 1, 2], 3))).unwrap();
    assert!(["shares", "witness", "coded"].iter().all(|field| !json.contains(field)), "{json}");
}

#[test]
fn data_has_no_redundancy_while_a_zone_with_a_share_is_unavailable() {
    for (facts, failed_node, data_at_risk) in [
        (coded(), 1, Some("coded data")),
        (with_witness(0), 1, Some("data with two copies")),
        (with_witness(0), WITNESS, None),
    ] {
        let healthy = assess(&facts);
        assert_eq!((verdict(&healthy), healthy.warnings.len()), ((HealthStatus::Healthy, 3, 1), 0));
        assert_eq!(healthy.shares.unwrap().partitions_without_spare, 0);
        for fault in [stop, lose_metadata] {
            let mut facts = facts.clone();
            fault(&mut facts, failed_node);
            let health = assess(&facts);
            assert_eq!(verdict(&health), (HealthStatus::Degraded, 2, 0));
            let expected =
                data_at_risk.map_or("a zone failure now could interrupt service.".to_owned(), |data| {
                    format!(
                        "All data is available, but {data} has no spare: another failure could lose data."
                    )
                });
            assert!(health.summary.ends_with(&expected), "{}", health.summary);
            assert_eq!(
                health.shares.unwrap().partitions_without_spare,
                if data_at_risk.is_some() { 16 } else { 0 }
            );
        }
    }
}

#[test]
fn a_quorum_does_not_make_blocks_readable() {
    for mut facts in [coded(), with_witness(0)] {
        stop(&mut facts, 0);
        let mut unresponsive = facts.clone();
        node(&mut unresponsive, 1).answered = false;
        assert_eq!(assess(&unresponsive).shares.unwrap().partitions_unreadable, 0);
        report(&mut facts, 1).status.to_fetch = Some(ToFetch { blocks: 50_000, secs: None, stuck: None });
        let health = assess(&facts);
        assert_eq!((health.partitions_quorum, health.shares.unwrap().partitions_unreadable), (16, 16));
        assert!(health.summary.contains("may be unreadable"), "{}", health.summary);
    }
}

#[test]
fn a_node_that_cannot_fetch_its_shares_makes_the_one_that_is_down_indispensable() {
    for mut facts in [coded(), with_witness(0)] {
        stop(&mut facts, 0);
        report(&mut facts, 1).status.to_fetch = Some(ToFetch { blocks: 5, secs: None, stuck: None });
        let health = assess(&facts);
        assert!(health.summary.contains("All data is available"), "a few blocks in flight are normal");
        assert!(health.advice[0].contains("gone for good"));
        assert!(removal_risks(&facts, id(0))[0].contains("still fetching"));

        report(&mut facts, 1).status.to_fetch = Some(ToFetch { blocks: 5, secs: None, stuck: Some(1) });
        let health = assess(&facts);
        assert!(
            health.summary.ends_with("cannot be read until n0 (00000000) returns. Keep its disks."),
            "{}",
            health.summary
        );
        assert!(health.advice[0].starts_with("Bring it back") && !health.advice[0].contains("`hayloft"));
        assert!(health.problems[1].contains("n1 (01010101) is being refilled"));
        assert_eq!(verdict(&health), (HealthStatus::Degraded, 1, 0));
        assert!(removal_risks(&facts, id(0))[0].contains("cannot rebuild"));

        node(&mut facts, 0).removed = true;
        assert!(assess(&facts).summary.contains("cannot be rebuilt without the removed machine"));
    }
}

#[test]
fn no_zone_can_fail_while_a_node_lacks_a_share() {
    for mut facts in [coded(), with_witness(0)] {
        report(&mut facts, 1).status.to_fetch = Some(ToFetch { blocks: 2, secs: None, stuck: Some(2) });
        let health = assess(&facts);
        assert_eq!(verdict(&health), (HealthStatus::Degraded, 2, 0));
        assert!(health.summary.contains("no spare"), "{}", health.summary);
    }
}

#[test]
fn a_witness_that_is_down_is_called_a_witness() {
    let mut facts = with_witness(0);
    stop(&mut facts, WITNESS);
    let health = assess(&facts);
    assert_eq!(health.problems, ["Witness n2 (02020202) is down."]);
    assert!(health.summary.starts_with("The witness is down. All data is available"), "{}", health.summary);
}

#[test]
fn no_zone_can_fail_once_blocks_are_lost() {
    let mut facts = coded();
    report(&mut facts, 0).lost_blocks = 1;
    assert_eq!(verdict(&assess(&facts)), (HealthStatus::Degraded, 3, 0));
}

#[test]
fn fragments_and_waiting_trims_are_added_up() {
    let mut facts = coded();
    for n in [0, 1] {
        report(&mut facts, n).shares = Some(ShareStats {
            fragments: 4,
            fragment_bytes: 2 * GB,
            trim_blocks: 3,
            trim_bytes: GB,
            trim_waits_for: vec![id(2)],
            spool: None,
        });
    }
    stop(&mut facts, 2);
    let health = assess(&facts);
    let shares = health.shares.unwrap();
    assert_eq!((shares.fragment_bytes, shares.trim_blocks, shares.trim_bytes), (4 * GB, 6, 2 * GB));
    assert_eq!(shares.trim_waits_for, ["n2 (02020202)"]);
    let fragments: Vec<_> =
        health.nodes.into_iter().map(|node| node.shares.map(|shares| shares.fragments)).collect();
    assert_eq!(fragments, [Some(4), Some(4), None]);
}

#[test]
fn capacity_is_given_for_both_classes_and_a_spool_is_not_part_of_it() {
    let mut facts = coded();
    report(&mut facts, 0).used_bytes = Some(40 * GB);
    let capacity = assess(&facts).capacity.unwrap();
    let space = capacity.coded.unwrap();
    assert_eq!((capacity.free_bytes, space.free_bytes, space.total_bytes), (60 * GB, 120 * GB, 200 * GB));
    let unequal = assess(&with_shares([50, 100, 100], true)).capacity.unwrap();
    assert_eq!(unequal.total_bytes, 50 * GB);
    assert!((140 * GB..=150 * GB).contains(&unequal.coded.unwrap().total_bytes), "{unequal:?}");

    let mut facts = with_witness(0);
    stop(&mut facts, WITNESS);
    let capacity = assess(&facts).capacity.unwrap();
    assert_eq!((capacity.free_bytes, capacity.estimated, capacity.coded), (100 * GB, false, None));
}

#[test]
fn a_nearly_full_spool_is_a_warning_and_a_full_one_a_problem() {
    let health_during_outage = |used| {
        let mut facts = with_witness(used);
        stop(&mut facts, 1);
        assess(&facts)
    };
    let health = health_during_outage(GB);
    assert_eq!((health.problems.len(), health.warnings.len()), (1, 0));
    assert_eq!(health.witness.unwrap().held_for, ["n1 (01010101)"]);
    let health = health_during_outage(8 * GB);
    assert!(health.warnings[0].starts_with("The spool of witness n2 (02020202) is nearly full."));
    assert_eq!(health.alerting_warnings().count(), 1);
    assert_eq!(assess(&with_witness(8 * GB)).alerting_warnings().count(), 0, "it is draining");
    let health = health_during_outage(10 * GB - 500_000);
    assert_eq!(health.problems[1], "The spool of witness n2 (02020202) is full.");
    assert!(health.advice[1].contains("Bring back n1") && health.advice[1].contains("--witness SIZE"));
    assert!(
        health.summary.contains("the spool of witness n2 (02020202) is full")
            && health.summary.contains("no spare"),
        "{}",
        health.summary
    );

    let health = assess(&with_witness(10 * GB));
    assert_eq!(
        verdict(&health),
        (HealthStatus::Degraded, 3, 0),
        "no zone can fail until the spool has space"
    );
    let mut facts = with_witness(10 * GB);
    stop(&mut facts, WITNESS);
    assert_eq!(assess(&facts).witness.unwrap().spool_state, SpoolState::Unknown);
}

#[test]
fn the_time_until_a_spool_is_full_follows_its_growth_since_it_last_shrank() {
    let estimate = |samples: &[(u64, u64)], is_down: bool| {
        let mut facts = with_witness(2 * GB);
        node(&mut facts, WITNESS).spool_trend = samples.iter().fold(None, |trend, (secs, used)| {
            Some(SpoolTrend::observe(trend, Duration::from_secs(*secs), used * GB))
        });
        node(&mut facts, 1).connected = !is_down;
        assess(&facts).witness.unwrap().full_in_secs
    };
    assert_eq!(estimate(&[(0, 0), (900, 0), (1000, 1), (1100, 2)], true), Some(800));
    assert_eq!(estimate(&[(0, 5), (100, 1), (200, 2)], true), Some(800));
    assert_eq!(estimate(&[(0, 1), (100, 2)], false), None, "both zones are up");
    assert_eq!(estimate(&[(0, 1), (10, 2)], true), None, "too few seconds of history");
    assert_eq!(estimate(&[(0, 2), (100, 2)], true), None, "the spool is not growing");
}

#[test]
fn removing_a_running_node_must_preserve_redundancy() {
    for mut facts in [coded(), with_witness(0)] {
        assert!(removal_risks(&facts, id(1))[0].contains("no spare"));
        stop(&mut facts, 1);
        assert!(removal_risks(&facts, id(1)).is_empty(), "it is down already");
        assert!(!removal_risks(&facts, id(2)).is_empty());
    }
    assert!(removal_risks(&with_witness(0), id(WITNESS)).is_empty());
}

#[test]
fn a_witness_is_suggested_only_to_two_replicated_zones() {
    assert!(
        suggest_witness(&cluster(&[0, 1], 2)).is_some() && suggest_witness(&cluster(&[0, 0, 1], 3)).is_some()
    );
    for facts in
        [cluster(&[], 3), cluster(&[0, 0], 2), cluster(&[0, 1], 1), cluster(&[0, 1, 2], 3), with_witness(0)]
    {
        assert_eq!(suggest_witness(&facts), None);
    }
}
