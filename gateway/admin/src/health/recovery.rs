//! Warnings about mass deletions, and about stale metadata mirrors (the copies of a node's metadata on its data disks). They do not degrade
//! the cluster's status, but are sent as alerts.

use super::facts::Facts;
use super::problems::{Problem, problem};
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{ClusterHealth, RecoverySummary};
use hayloft_proto::message::membership::NodeReport;
use std::time::Duration;

/// The mirror lag that causes a warning. The lag is normally under a minute.
const MAX_MIRROR_LAG: Duration = Duration::from_mins(5);
/// A deletion causes a warning if it affects at least 1/4 of a node's data and at least 100 MB, apart from regular churn. The Prometheus
/// alert `HayloftMassDeletion` uses the same thresholds.
const MASS_DELETION: (u64, u64) = (4, 100_000_000);

const MIRROR: &str = "recovery-points.md#the-metadata-mirror";
const RANSOMWARE: &str = "recovery-points.md#recover-from-ransomware";

pub(super) fn recovery_warnings(facts: &Facts) -> Vec<Problem> {
    let mirrors = facts
        .reports_by_node()
        .filter_map(|(id, report)| stale_mirror(&facts.name(id), report.recovery.as_ref()?));
    mass_deletion(facts).into_iter().chain(mirrors).collect()
}

pub(crate) fn has_recovery_warning(health: &ClusterHealth) -> bool {
    health.warning_manual.iter().any(|manual| [MIRROR, RANSOMWARE].contains(&manual.as_str()))
}

fn stale_mirror(name: &str, recovery: &RecoverySummary) -> Option<Problem> {
    let lag = Duration::from_secs(recovery.mirror_lag_secs);
    let cause = match &recovery.mirror_error {
        Some(error) => format!("The node reports: {error}."),
        None if lag > MAX_MIRROR_LAG => format!("It is {} behind.", human_duration(lag)),
        None => return None,
    };
    Some(problem(
        MIRROR,
        format!("The metadata mirror on {name} is not up to date."),
        format!(
            "A recovery from its data disks could lack recent changes. Check those disks and the node's log. {cause}"
        ),
    ))
}

/// Warns about a recent mass deletion. Reports only the most affected node, because a deletion affects all replicas.
fn mass_deletion(facts: &Facts) -> Option<Problem> {
    let deleted = |(id, report): (NodeId, &NodeReport)| {
        // A witness and a removed node are expected to drop all their blocks.
        let recovery = report
            .recovery
            .as_ref()
            .filter(|recovery| !recovery.is_frozen && !facts.layout.current.is_witness(id))?;
        let bytes = recovery
            .recently_retained_bytes
            .saturating_sub(report.space.map_or(0, |space| space.regular_churn_bytes));
        let total = report.current_bytes()?.saturating_add(bytes);
        (bytes >= (total / MASS_DELETION.0).max(MASS_DELETION.1)).then_some((bytes, total, id))
    };
    let (bytes, total, id) = facts.reports_by_node().filter_map(deleted).max()?;
    Some(problem(
        RANSOMWARE,
        "A large part of the data was recently deleted, overwritten or moved.".to_owned(),
        format!(
            "On {}, it is {} of {}. Layout changes, erasure coding and `hayloft encrypt` also cause this. If it is unexpected, restore \
             the data with `hayloft extract` before the recovery points expire: `hayloft recovery-points` shows when.",
            facts.name(id),
            human_size(bytes),
            human_size(total)
        ),
    ))
}
