//! Nodes that are full or will be, with the causes and the remedies.

use super::capacity::free_on_disks;
use super::facts::{Facts, is_full};
use super::kind::Kind;
use super::problem::{Problem, Subject};
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::date::write_iso;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ZoneRedundancy;
use hayloft_proto::admin::{NodeState, SpaceForecast, Unit};
use hayloft_proto::message::membership::NodeReport;
use std::collections::BTreeSet;
use std::time::Duration;

/// A disk is nearly full when less than a twentieth of it is free, and less than 10 GiB.
const NEARLY_FULL: (u64, u64) = (20, 10 << 30);
const DAY_SECS: u64 = 86_400;

pub(super) fn space_problems(facts: &Facts) -> Vec<Problem> {
    let nodes = facts.reports_by_node().filter(|(id, _)| !facts.is_bridge_only(*id));
    nodes.flat_map(|(id, report)| node_problems(facts, id, report)).collect()
}

fn node_problems(facts: &Facts, id: NodeId, report: &NodeReport) -> Vec<Problem> {
    let (node, mut found) = (facts.subject(id), Vec::new());
    let causes = quota(report).to_owned() + &snapshots(facts, id, report);
    let advice = |first: &str| [&causes, first, &remedies(facts, id), &other_files(report)].concat();
    if let Some(bytes) = report.space.and_then(|space| space.shortfall_bytes) {
        let advice =
            format!("{causes}Move at least {} of other files off it, or enlarge it.", human_size(bytes));
        return vec![Problem::new(Kind::MetadataExhausted, node, advice).measure(bytes, Unit::Bytes)];
    }
    for disk in &report.status.disks {
        if is_full(disk) || disk.healthy && is_low(disk.available, disk.total) {
            let (kinds, advice) =
                ([Kind::DiskFull, Kind::DiskNearlyFull], advice(free_space_advice(facts, id)));
            let available = if disk.healthy { disk.available } else { 0 };
            found.push(low_space(kinds, node.disk(&disk.path), advice, available, disk.total));
        }
    }
    let (available, total) = report.status.metadata;
    let is_reported = !found.is_empty() && report.status.disks.iter().all(|disk| disk.total == total);
    if is_low(available, total) && !is_reported {
        let advice = advice("It also holds small objects and K2V items. Delete data, or enlarge it.");
        found.push(low_space([Kind::MetadataFull, Kind::MetadataNearlyFull], node, advice, available, total));
    }
    found.extend(host_limit_problem(facts, id, report));
    found
}

fn host_limit_problem(facts: &Facts, id: NodeId, report: &NodeReport) -> Option<Problem> {
    let hosting = report.hosting?;
    let limit = hosting.limit_bytes.filter(|_| facts.is_member(id))?;
    // The last part of the limit is only for small objects.
    let available = if hosting.free_bytes == Some(0) { 0 } else { limit.saturating_sub(hosting.used_bytes) };
    if available > 0 && !is_low(available, limit) {
        return None;
    }
    let advice = format!(
        "The node uses {} of {}, and keeps the last part for small objects. Have `hayloft capacity SIZE` run on that machine, delete data, or \
         replace the node with a larger one.{}",
        human_size(hosting.used_bytes),
        human_size(limit),
        remedies(facts, id)
    );
    Some(low_space(
        [Kind::HostLimitReached, Kind::HostLimitNear],
        facts.subject(id),
        advice,
        available,
        limit,
    ))
}

/// Whether a disk is full or nearly full. A total of 0 is an unknown size.
fn is_low(available: u64, total: u64) -> bool {
    available < (total / NEARLY_FULL.0).min(NEARLY_FULL.1)
}

fn low_space(
    [full, nearly_full]: [Kind; 2],
    subject: Subject,
    advice: String,
    available: u64,
    total: u64,
) -> Problem {
    Problem::new(if available == 0 { full } else { nearly_full }, subject, advice).measure_of(
        available,
        total,
        Unit::Bytes,
    )
}

/// Advice for a full disk. Suggests lowering the node's capacity only if the other nodes can hold every copy, in enough zones.
fn free_space_advice(facts: &Facts, id: NodeId) -> &'static str {
    let layout = facts.layout.newest();
    let copies = layout.parameters.replication_factor;
    let zones = |without: Option<NodeId>| {
        let roles = layout.roles.iter().filter(|(node, _)| Some(**node) != without);
        roles.map(|(_, role)| &role.zone).collect::<BTreeSet<_>>().len()
    };
    let required = match layout.parameters.zone_redundancy {
        ZoneRedundancy::AtLeast(required) => required,
        ZoneRedundancy::Maximum => zones(None).min(copies),
    };
    if layout.roles.len() > copies && zones(Some(id)) >= required {
        "Delete data, enlarge the volume, add a disk or a node, or reduce this node's capacity in the layout."
    } else {
        "Delete data, enlarge the volume, add a disk to this node, or add a node to its zone."
    }
}

/// What holds space on a node although its objects are deleted, and how to free it. Each sentence begins with a space.
fn remedies(facts: &Facts, id: NodeId) -> String {
    let size = |bytes: u64| (bytes > 0).then(|| human_size(bytes));
    let stored = facts.stored.unwrap_or_default();
    let buckets =
        " `hayloft bucket list` shows the buckets' sizes; in a versioned bucket, delete old versions too.";
    let locked = stored.locked_bytes.and_then(size).map(|size| {
        format!(" {size} is locked, and cannot be deleted until its retention or legal hold ends.")
    });
    let uploads = size(stored.upload_bytes).map(|size| {
        format!(" Unfinished uploads hold {size}: `hayloft bucket abort-uploads --all` aborts the old ones.")
    });
    let recovery = facts.report(id).and_then(|report| report.recovery.as_ref());
    let points = recovery.filter(|recovery| recovery.point_count > 0).map(|recovery| {
        let kept = format!(
            " Its recovery points keep deleted data until they expire: {} of blocks so far, and whatever you delete next.",
            human_size(recovery.retained_bytes)
        );
        match facts.loss.as_ref().filter(|loss| loss.is_overwritten) {
            Some(loss) => format!(
                "{kept} If the overwrite in the bucket \"{}\" is unexpected, restore that first: it needs no space. Then \
                 `hayloft recovery-points release --after {}` frees what was written over it.",
                loss.bucket,
                write_iso(loss.first_ms)
            ),
            None => format!(
                "{kept} If nothing has to be restored, `hayloft recovery-points release --all --node {}` frees that space.",
                facts.cli_name(id)
            ),
        }
    });
    let delay = " Deleted blocks are freed after `block_grace`, by default 10 minutes, and those of an interrupted upload after an hour.";
    [Some(buckets.to_owned()), locked, uploads, points, Some(delay.to_owned())]
        .into_iter()
        .flatten()
        .collect()
}

/// Like [`snapshots`], a cause that comes first in the advice, and ends with a space.
fn quota(report: &NodeReport) -> &'static str {
    if report.space.is_some_and(|space| space.observed.has_hidden_limit) {
        "Its file system refuses writes although it reports free space, as at a quota or on a pool's full branch. Raise the quota, or free \
         space as follows. "
    } else {
        ""
    }
}

fn snapshots(facts: &Facts, id: NodeId, report: &NodeReport) -> String {
    let bytes = report.space.map_or(0, |space| space.observed.unreturned_bytes);
    if bytes == 0 {
        return String::new();
    }
    format!(
        "Deleting {} there has freed no space, most likely because snapshots of the file system keep it. Delete the ZFS or btrfs snapshots of \
         the volume on {}, and exclude it from scheduled ones. ",
        human_size(bytes),
        facts.cli_name(id)
    )
}

/// Nodes on which deleting frees no space.
pub(super) fn unreturned_space(facts: &Facts) -> Vec<Problem> {
    let warning = |(id, report): (NodeId, &NodeReport)| {
        let bytes = report.space?.observed.unreturned_bytes;
        // The advice for a full disk has it already.
        (bytes > 0 && !report.status.disks.iter().any(is_full)).then(|| {
            let advice = snapshots(facts, id, report).trim_end().to_owned();
            Problem::new(Kind::SpaceNotFreed, facts.subject(id), advice).measure(bytes, Unit::Bytes)
        })
    };
    facts.reports_by_node().filter_map(warning).collect()
}

/// Names other programs' files, unless they are so small that they may be the file system's overhead.
fn other_files(report: &NodeReport) -> String {
    let account = report.space.unwrap_or_default().account;
    if account.other_bytes <= account.parts().iter().map(|(_, bytes)| bytes / 6).sum() {
        return String::new();
    }
    format!(
        " Other files take {} of this node's disks: move them away if you can. That includes \
         snapshots of the file system, which keep deleted data until you delete them.",
        human_size(account.other_bytes)
    )
}

/// A node's own forecast, unless it is full already, or grows only because it is fetching its share.
pub(super) fn forecast(facts: &Facts, id: NodeId) -> Option<SpaceForecast> {
    let is_settled =
        || facts.is_member(id) && facts.state(id) == NodeState::Up && !facts.layout.is_changing();
    facts.report(id)?.space?.forecast.filter(|_| is_settled())
}

/// Warnings that do not degrade the cluster's status, but are sent as alerts.
pub(super) fn forecasts(facts: &Facts) -> Vec<Problem> {
    let warning = |id: NodeId| {
        let SpaceForecast { full_in_secs, interval_secs, growth_bytes, churn_bytes } = forecast(facts, id)?;
        let time = |secs| human_duration(Duration::from_secs(secs));
        let each = if interval_secs == DAY_SECS {
            "a day".to_owned()
        } else {
            format!("every {}", time(interval_secs))
        };
        let growth = (growth_bytes > churn_bytes / 100)
            .then(|| format!("Its data grows by {} {each}. ", human_size(growth_bytes)));
        let churn = (churn_bytes > growth_bytes / 100).then(|| {
            format!(
                "Its recovery points retain {} of deleted data {each}; a shorter `recovery_point_retention` on that machine keeps less. ",
                human_size(churn_bytes)
            )
        });
        let report = facts.report(id)?;
        let remedy = if report.allowed_bytes() <= free_on_disks(report) {
            "Delete data, or have `hayloft capacity SIZE` run on that machine."
        } else {
            free_space_advice(facts, id)
        };
        let advice = growth.into_iter().chain(churn).collect::<String>() + remedy;
        Some(
            Problem::new(Kind::NodeFillingUp, facts.subject(id), advice).measure(full_in_secs, Unit::Seconds),
        )
    };
    facts.nodes.keys().copied().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::super::assess;
    use super::super::tests::{GB, cluster, report};
    use super::*;
    use hayloft_proto::admin::{HealthStatus, StoredData};

    #[test]
    fn low_space_uses_relative_and_absolute_thresholds() {
        let gib = 1 << 30;
        assert!(!is_low(0, 0), "not known");
        assert!(!is_low(gib / 10, gib) && !is_low(20 * gib, 20_000 * gib));
        for (available, condition) in [(0, "is full."), (gib / 30, "is nearly full: 35.8 MB of 1.1 GB left.")]
        {
            let mut facts = cluster(&[0], 1);
            let disk = &mut report(&mut facts, 0).status.disks[0];
            (disk.available, disk.total) = (available, gib);
            assert_eq!(assess(&facts).problems, [format!("Disk /data on n0 (00000000) {condition}")]);
        }
    }

    #[test]
    fn a_lower_capacity_is_advised_only_if_data_can_move() {
        assert!(!free_space_advice(&cluster(&[0, 1, 2], 3), NodeId([0; 32])).contains("reduce"));
        for (zones, node, can_move) in
            [([0, 1, 2, 3], 0, true), ([0, 1, 2, 2], 2, true), ([0, 1, 2, 2], 0, false)]
        {
            assert_eq!(
                free_space_advice(&cluster(&zones, 3), NodeId([node; 32])).contains("reduce"),
                can_move
            );
        }
    }

    #[test]
    fn a_full_node_names_what_deleting_objects_does_not_free() {
        let mut facts = cluster(&[0], 1);
        report(&mut facts, 0).status.disks[0].available = 0;
        let causes = ["2.0 GB is locked", "uploads hold 3.0 GB", "Other files take 4.0 GB"];
        assert!(["locked", "uploads", "Other"].iter().all(|cause| !assess(&facts).advice[0].contains(cause)));
        facts.stored =
            Some(StoredData { locked_bytes: Some(2 * GB), upload_bytes: 3 * GB, ..StoredData::default() });
        report(&mut facts, 0).space.get_or_insert_default().account.other_bytes = 4 * GB;
        assert!(causes.iter().all(|cause| assess(&facts).advice[0].contains(cause)));
    }

    #[test]
    fn snapshots_and_quotas_are_named_when_a_node_has_observed_them() {
        let mut facts = cluster(&[0], 1);
        report(&mut facts, 0).space.get_or_insert_default().observed.unreturned_bytes = 2 * GB;
        assert!(assess(&facts).warnings[0].contains("Delete the ZFS or btrfs snapshots"));
        report(&mut facts, 0).status.disks[0].available = 0;
        report(&mut facts, 0).space.get_or_insert_default().observed.has_hidden_limit = true;
        let advice = assess(&facts).advice.concat();
        assert!(
            advice.contains("Raise the quota") && advice.contains("Deleting 2.0 GB there has freed no space")
        );
    }

    #[test]
    fn a_forecast_warns_and_missed_writes_degrade() {
        let mut facts = cluster(&[0, 1, 2], 3);
        let forecast = SpaceForecast {
            full_in_secs: 5 * DAY_SECS,
            interval_secs: DAY_SECS,
            growth_bytes: 0,
            churn_bytes: GB,
        };
        report(&mut facts, 0).space.get_or_insert_default().forecast = Some(forecast);
        let health = assess(&facts);
        assert_eq!(health.status, HealthStatus::Healthy);
        assert!(
            health.warnings[0]
                .contains("full in about 5 days. Its recovery points retain 1.0 GB of deleted data a day")
        );
        report(&mut facts, 0).space.get_or_insert_default().has_missed_writes = true;
        let health = assess(&facts);
        assert!(health.problems[0].contains("catching up") && health.redundancy.unwrap().copies == 2);
    }

    #[test]
    fn failed_disks_leave_usable_space_while_a_quorum_works() {
        let mut facts = cluster(&[0, 1, 2], 3);
        report(&mut facts, 2).used_bytes = Some(101 * GB);
        assert!(assess(&facts).warnings[0].contains("--capacity 201000MB"));
        for (node, free) in [(0, 100 * GB), (1, 0)] {
            let disk = &mut report(&mut facts, node).status.disks[0];
            (disk.healthy, disk.health) = (false, "failed".into());
            assert_eq!(assess(&facts).capacity.unwrap().free_bytes, free);
        }
    }
}
