//! Tests of the health model with recovery points.

use super::model::assess;
use super::tests::{GB, cluster, id};
use hayloft_proto::admin::{ClusterHealth, HealthStatus, RecoverySummary};
use hayloft_proto::message::recovery::{RecoveryPoint, RecoveryStatus};
use std::sync::Arc;

/// The health of three nodes of 100 GB, the first of which has this state and `live` bytes of current data.
fn health(live: u64, recovery: RecoverySummary) -> ClusterHealth {
    let mut facts = cluster(&[0, 1, 2], 3);
    let report = Arc::make_mut(facts.nodes.get_mut(&id(0)).unwrap().report.as_mut().unwrap());
    let used = live + recovery.retained_bytes;
    report.status.disks[0].available -= used;
    (report.used_bytes, report.recovery) = (Some(used), Some(recovery));
    assess(&facts)
}

fn one_recovery_point(retained_bytes: u64, aged_ms: Option<u64>) -> RecoverySummary {
    let points =
        vec![RecoveryPoint { id: 1, taken_ms: 0, is_daily: true, aged_ms, retained_bytes, is_hourly: false }];
    RecoveryStatus { is_enabled: true, interval_ms: 100, points, retained_bytes, ..RecoveryStatus::default() }
        .summary(0)
}

#[test]
fn only_a_stale_mirror_or_a_large_recent_deletion_causes_a_warning() {
    let off = RecoverySummary::default;
    for (live, recovery, expected) in [
        (GB, off(), None),
        (GB, RecoverySummary { is_enabled: true, mirror_lag_secs: 60, ..off() }, None),
        (GB, RecoverySummary { mirror_lag_secs: 600, ..off() }, Some("10 min behind")),
        (GB, RecoverySummary { mirror_error: Some("I/O error".into()), ..off() }, Some("I/O error")),
        (GB, one_recovery_point(GB, None), Some("1.0 GB of 2.0 GB")),
        (GB, one_recovery_point(GB, Some(99)), Some("recently deleted")),
        (GB, one_recovery_point(GB, Some(100)), None),
        (9 * GB, one_recovery_point(GB, None), None),
        (0, one_recovery_point(GB / 20, None), None),
        (0, RecoverySummary { is_frozen: true, ..one_recovery_point(GB, None) }, None),
    ] {
        let ClusterHealth { status, warnings, .. } = health(live, recovery);
        assert_eq!(status, HealthStatus::Healthy);
        assert!(
            expected.map_or(warnings.is_empty(), |text| warnings.concat().contains(text)),
            "{expected:?}: {warnings:?}"
        );
    }
}

#[test]
fn retained_bytes_are_neither_free_nor_lost() {
    let capacity = health(10 * GB, one_recovery_point(30 * GB, None)).capacity.unwrap();
    assert_eq!((capacity.free_bytes, capacity.total_bytes), (60 * GB, 100 * GB));
    assert!(health(70 * GB, one_recovery_point(30 * GB, None)).advice[0].contains("recovery-points release"));
    assert!(!health(100 * GB, RecoverySummary::default()).advice[0].contains("recovery-points"));
}
