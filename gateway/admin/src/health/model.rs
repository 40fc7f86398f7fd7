//! Assesses the cluster from the facts: quorums, copies, and how many more zones can fail.
//!
//! A node *serves* a partition if it answers requests for it; that decides whether the cluster is available. It is a *copy* only if it also has
//! all of the partition, takes writes and is reachable by all members; that decides whether another node may be stopped. A node in an unknown
//! state counts as serving, so that a slow report does not take a gateway out of its load balancer, but not as a copy.

use super::capacity::capacity;
use super::encryption::{self, encryption_status};
use super::facts::{Facts, is_blocked_only_by_staged_rows, is_writable};
use super::losses::unaccepted_losses;
use super::problem::Problem;
use super::problems::problems;
use super::removal::own_removal;
use super::routes::critical_zone;
use super::shares::{cluster_shares, node_shares, unreadable_summary};
use super::space::{forecast, space_problems};
use super::spool::{full_spool, witness_status};
use super::verdicts::{PartitionStats, verdicts};
use super::warnings::warnings;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Partition, read_quorum, write_quorum};
use hayloft_proto::admin::{
    ClusterHealth, ClusterShares, HealthStatus, NodeHealth, NodeState, Redundancy, SpoolState, WarningDetail,
    WarningLevel, WitnessStatus,
};
use std::collections::{BTreeMap, BTreeSet};

/// What a connected node contributes to its partitions.
struct Replica<'a> {
    zone: &'a str,
    not_serving: BTreeSet<Partition>,
    writable: bool,
    /// Whether the node counts as a complete copy of every partition that it serves.
    complete: bool,
}

pub fn assess(facts: &Facts) -> ClusterHealth {
    let states: BTreeMap<NodeId, NodeState> = facts.nodes.keys().map(|id| (*id, facts.state(*id))).collect();
    let (shares, witness) = (cluster_shares(facts), witness_status(facts));
    let full_witness = witness.as_ref().filter(|witness| witness.spool_state == SpoolState::Full);
    let stats = partition_stats(facts, &states, full_witness.map(|witness| witness.id));
    let mut problems = [encryption::problems(facts), problems(facts, &states), space_problems(facts)]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>();
    // A full spool and a stalled encryption change are listed after the node problems that cause them.
    problems.extend(witness.as_ref().and_then(full_spool));
    problems.extend(encryption::stalled_change(facts));
    problems.extend(super::blocked_change::problems(facts));
    let removal = own_removal(facts);
    let is_member = removal.is_none();
    let problems = removal.map_or(problems, |removal| vec![removal]);
    let problems: Vec<_> = problems.into_iter().map(Problem::into_detail).collect();
    let status = status(facts, &stats, !problems.is_empty());
    let members = facts.layout.storage_nodes();
    let up: Vec<NodeId> = members.iter().copied().filter(|id| facts.is_connected(*id)).collect();
    let zones = |nodes: &[NodeId]| nodes.iter().map(|id| facts.zone(*id)).collect::<BTreeSet<_>>().len();
    let redundancy = stats.min_copies.map(|copies| Redundancy {
        replication_factor: facts.layout.read_layout().parameters.replication_factor,
        copies,
        zones: zones(&members),
        zones_up: zones(&up),
        zone_failures_tolerated: stats
            .min_tolerated_zone_failures
            .filter(|_| critical_zone(facts).is_none() && full_witness.is_none())
            .filter(|_| shares.is_none() || facts.lost_blocks() == 0)
            .unwrap_or(0),
    });
    let node = |(id, state): (NodeId, NodeState)| {
        let rejected_rows = facts.encryption.rejections.get(&id).map(|rejections| rejections.count);
        let recovery = facts.report(id).and_then(|report| report.recovery.clone());
        let hosting = facts.report(id).and_then(|report| report.hosting);
        let (space, forecast) =
            (facts.report(id).and_then(|report| Some(report.space?.account)), forecast(facts, id));
        NodeHealth {
            id,
            state,
            rejected_rows,
            shares: node_shares(facts, id),
            recovery,
            hosting,
            space,
            forecast,
        }
    };
    let mut warnings: Vec<_> = warnings(facts)
        .into_iter()
        .filter(|_| is_member)
        .map(|warning| warning.into_detail(&facts.accepted))
        .collect();
    for warning in &mut warnings {
        super::kind::manual_for(facts.installation, &mut warning.manual);
    }
    // Omit the feed status during an outage: it cannot be refreshed, and stale data would look current.
    let feeds = facts.feeds.as_deref().filter(|_| status != HealthStatus::Unavailable);
    ClusterHealth {
        status,
        known_nodes: facts.nodes.len(),
        connected_nodes: facts.nodes.values().filter(|node| node.connected).count(),
        storage_nodes: members.len(),
        storage_nodes_up: up.len(),
        storage_nodes_ok: up.len(),
        partitions: stats.partitions,
        partitions_quorum: stats.with_quorum,
        partitions_all_ok: stats.with_every_copy,
        summary: summary(facts, &stats, redundancy, shares.as_ref(), witness.as_ref()),
        advice: problems.iter().map(|problem| problem.advice.clone()).collect(),
        manual: problems.iter().map(|problem| problem.manual.clone()).collect(),
        problems: problems.iter().map(|problem| problem.what.clone()).collect(),
        problem_details: problems,
        needs_attention: status != HealthStatus::Healthy
            || warnings
                .iter()
                .any(|warning| warning.level == WarningLevel::Attention && !warning.is_accepted),
        warnings: warnings.iter().map(WarningDetail::text).collect(),
        warning_manual: warnings.iter().map(|warning| warning.manual.clone()).collect(),
        warning_details: warnings,
        verdicts: redundancy.map(|redundancy| verdicts(facts, &stats, redundancy)),
        redundancy,
        capacity: capacity(facts),
        stored: facts.stored,
        failed_links: facts.nodes.keys().flat_map(|id| facts.failed_links_to(*id)).collect(),
        nodes: states.into_iter().map(node).collect(),
        encryption: (!facts.is_recovering).then(|| encryption_status(facts)),
        feeds: feeds.unwrap_or_default().to_vec(),
        shares,
        witness,
    }
}

fn status(facts: &Facts, stats: &PartitionStats, has_problems: bool) -> HealthStatus {
    if stats.partitions == 0 || stats.with_quorum < stats.partitions || facts.encryption.lacks_keys {
        HealthStatus::Unavailable
    } else if stats.with_every_copy < stats.partitions || has_problems {
        HealthStatus::Degraded
    } else {
        HealthStatus::Healthy
    }
}

fn replica(facts: &Facts, id: NodeId, state: NodeState) -> Option<Replica<'_>> {
    let report = facts.nodes.get(&id).filter(|node| node.connected)?.current();
    Some(Replica {
        zone: facts.zone(id)?,
        not_serving: report
            .iter()
            .filter(|report| !is_blocked_only_by_staged_rows(report))
            .flat_map(|report| &report.not_serving)
            .copied()
            .collect(),
        writable: report.is_none_or(is_writable),
        complete: matches!(state, NodeState::Up | NodeState::Refilling)
            && report.is_some_and(|report| !facts.is_behind(id, report) && !report.has_staged_rows),
    })
}

/// Whether a node has all data of its partitions, so that another may be stopped. Unlike a copy, it may be full.
pub(super) fn has_all_data(facts: &Facts, id: NodeId) -> bool {
    let state = match facts.state(id) {
        NodeState::ReadOnly => NodeState::Up,
        state => state,
    };
    facts.layout.read_layout().roles.contains_key(&id)
        && replica(facts, id, state).is_some_and(|replica| replica.complete && replica.not_serving.is_empty())
}

/// Counts the quorums and copies of all partitions. `full_witness` is a witness whose block spool is full; it counts as not writable.
fn partition_stats(
    facts: &Facts,
    states: &BTreeMap<NodeId, NodeState>,
    full_witness: Option<NodeId>,
) -> PartitionStats {
    let layout = &facts.layout;
    let mut replicas: BTreeMap<NodeId, Replica<'_>> =
        states.iter().filter_map(|(id, state)| Some((*id, replica(facts, *id, *state)?))).collect();
    if let Some(witness) = full_witness.and_then(|id| replicas.get_mut(&id)) {
        witness.writable = false;
    }
    let partitions = if layout.is_empty() { 0 } else { layout.current.partitions() };
    let mut stats = PartitionStats { partitions, ..PartitionStats::default() };
    let update_min =
        |minimum: &mut Option<usize>, n: usize| *minimum = Some(minimum.map_or(n, |old| old.min(n)));
    for partition in (0..partitions).map(|p| Partition(p as u16)) {
        let serving = |set: &[NodeId]| -> Vec<&Replica<'_>> {
            let connected = set.iter().filter_map(|id| replicas.get(id));
            connected.filter(|replica| !replica.not_serving.contains(&partition)).collect()
        };
        let (mut has_quorum, mut has_write_quorum, mut has_every_copy) = (true, true, true);
        for set in layout.write_sets(partition).unwrap_or_default() {
            let writes = write_quorum(facts.mode, set.len());
            let quorum = writes.max(read_quorum(facts.mode, set.len()));
            let serving = serving(&set);
            let copies: Vec<&str> = serving.iter().filter(|r| r.complete).map(|r| r.zone).collect();
            has_quorum &= serving.len() >= quorum;
            has_write_quorum &= serving.iter().filter(|r| r.writable).count() >= writes;
            has_every_copy &= copies.len() == set.len();
            update_min(&mut stats.min_tolerated_zone_failures, tolerated_zone_failures(&copies, quorum));
        }
        let read_set = layout.read_set(partition).unwrap_or_default();
        let read = serving(&read_set);
        stats.with_read_quorum += usize::from(read.len() >= read_quorum(facts.mode, read_set.len()));
        update_min(&mut stats.min_copies, read.iter().filter(|r| r.complete).count());
        stats.with_quorum += usize::from(has_quorum);
        stats.with_write_quorum += usize::from(has_write_quorum);
        stats.with_every_copy += usize::from(has_every_copy);
    }
    stats
}

/// How many zones can fail in the worst case while `quorum` copies remain. `copies` lists the zone of each copy.
fn tolerated_zone_failures(copies: &[&str], quorum: usize) -> usize {
    let mut by_zone: BTreeMap<&str, usize> = BTreeMap::new();
    for zone in copies {
        *by_zone.entry(zone).or_default() += 1;
    }
    let mut counts: Vec<usize> = by_zone.into_values().collect();
    counts.sort_unstable();
    let (mut remaining, mut tolerated) = (copies.len(), 0);
    while let Some(count) = counts.pop().filter(|count| remaining - count >= quorum) {
        remaining -= count;
        tolerated += 1;
    }
    tolerated
}

/// The summary when no layout is known. A gateway that reaches no node cannot tell whether a layout exists.
fn summary_without_layout(facts: &Facts) -> &'static str {
    if facts.is_recovering {
        "No surviving node has accepted this recovered machine yet."
    } else if facts.awaits_chosen_layout() {
        "Requests fail until this gateway has the layout that was chosen with the recovery key."
    } else if facts.node_with_unaccepted_layout().is_some() {
        "The cluster has a layout, but too few storage nodes have confirmed it to this gateway."
    } else if facts.is_any_connected() {
        "No layout has been applied yet, so the cluster cannot store data."
    } else {
        "No layout is known, because this gateway cannot reach any storage node. Check that the nodes are \
         running, and that storage_peers and rpc_secret are correct."
    }
}

/// The start of the summary sentence about available data, when every partition has a quorum and no block is reported lost.
fn available_data(facts: &Facts) -> &'static str {
    if facts.reports().any(is_blocked_only_by_staged_rows) {
        "The keys of interrupted uploads may be unreadable. All other data"
    } else if !unaccepted_losses(facts).is_empty() {
        "Some writes were given up. The remaining data"
    } else if facts.reports().any(|report| report.has_acknowledged_losses) {
        "Some versions were acknowledged as lost; `hayloft verify` lists them. All other data"
    } else {
        "All data"
    }
}

fn summary(
    facts: &Facts,
    stats: &PartitionStats,
    redundancy: Option<Redundancy>,
    shares: Option<&ClusterShares>,
    witness: Option<&WitnessStatus>,
) -> String {
    if facts.is_gateway_removed() {
        return "The storage nodes refuse this gateway, because it was removed from the cluster. Use another gateway.".to_owned();
    }
    let Some(Redundancy { replication_factor, zones, zones_up, zone_failures_tolerated, .. }) = redundancy
    else {
        return summary_without_layout(facts).to_owned();
    };
    let down = match zones - zones_up {
        0 => String::new(),
        1 if witness.is_some_and(|witness| facts.state(witness.id) == NodeState::Down) => {
            "The witness is down. ".to_owned()
        }
        1 if zones == 1 => "The only zone is down. ".to_owned(),
        1 => format!("1 of {zones} zones is down. "),
        down => format!("{down} of {zones} zones are down. "),
    };
    let total = stats.partitions;
    let data_at_risk =
        if shares.is_some_and(|shares| shares.coding) { "coded data" } else { "data with two copies" };
    let redundancy_warning = shares
        .filter(|shares| shares.partitions_without_spare > 0)
        .map(|_| format!("{data_at_risk} has no spare: another failure could lose data."));
    let data = available_data(facts);
    let availability = match zone_failures_tolerated {
        _ if facts.encryption.lacks_keys => {
            "Requests to this gateway fail until it has the cluster's keys.".to_owned()
        }
        _ if stats.with_quorum < total => {
            format!(
                "{} fail for {} of {total} partitions, which have no quorum.",
                if stats.with_read_quorum < total { "Requests" } else { "Writes" },
                total - stats.with_quorum
            )
        }
        _ if facts.lost_blocks() > 0 => match facts.missing_disk() {
            Some(disk) => format!("Some objects cannot be read, and {disk} is missing."),
            None => "Some objects cannot be read: blocks of them are lost.".to_owned(),
        },
        _ if !encryption::recent_rejections(facts).is_empty() => {
            "Rows were rejected. Data without a genuine copy on other nodes can be neither read nor counted."
                .to_owned()
        }
        _ if shares.is_some_and(|shares| shares.partitions_unreadable > 0) => {
            unreadable_summary(facts, data_at_risk)
        }
        _ if stats.with_write_quorum < total => {
            let suffix = redundancy_warning.map_or_default(|text| format!(" Also, {text}"));
            let reason = witness.filter(|witness| witness.spool_state == SpoolState::Full).map_or(
                "uploads fail: too few nodes take writes".to_owned(),
                |witness| {
                    format!(
                        "the spool of witness {} is full: uploads and copies over 16 KiB can fail",
                        witness.name
                    )
                },
            );
            format!("{data} can be read, but {reason}.{suffix}")
        }
        _ if facts.failed_verifications().next().is_some() => {
            "Some data may be damaged: the last verification failed.".to_owned()
        }
        _ if redundancy_warning.is_some() => {
            format!("{data} is available, but {}", redundancy_warning.unwrap_or_default())
        }
        0 if replication_factor == 1 => {
            format!("{data} is available, but it has only one copy: a disk failure would lose data.")
        }
        0 => format!("{data} is available; a zone failure now could interrupt service."),
        1 => format!("{data} is available, and any one zone can fail."),
        n => format!("{data} is available, and any {n} zones can fail."),
    };
    down + &availability
}
