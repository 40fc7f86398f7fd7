//! Health warnings: everything that an operator should know, and that does not make the cluster degraded. This file gives each its level.

use super::acceptance::Warning;
use super::capacity::{has_outgrown, offered_bytes, size_of_disks};
use super::encryption;
use super::facts::{Facts, zones_of};
use super::feeds::feed_problems;
use super::hosts::leave_requests;
use super::problems::{NODE_DOWN, Problem, connection, problem};
use super::recovery::recovery_warnings;
use super::routes::{ANNOUNCE_PORT, endpoint_names, halved_uplinks, sole_bridges};
use super::shares::is_needed_for_rebuild;
use super::space::forecasts;
use super::spool::{nearly_full_spool, witness_status};
use hayloft_common::capability::{OldMember, list_members};
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Layout, Partition, Role};
use hayloft_proto::admin::{NodeState, WarningLevel};
use hayloft_proto::message::operate::WorkerInfo;
use std::collections::{BTreeMap, BTreeSet};

/// A capacity below this many bytes causes a warning, because its unit was probably omitted.
const MIN_LIKELY_CAPACITY: u64 = 10_000_000;

/// All warnings, the most urgent first.
pub(crate) fn warnings(facts: &Facts) -> Vec<Warning> {
    let feeds = feed_problems(facts.feeds.as_deref().unwrap_or_default());
    let mut all = recovery_warnings(facts);
    all.extend(failing_workers(facts).chain(feeds).chain(open_review(facts)).map(Warning::fault));
    all.extend(leave_requests(facts));
    all.extend(forecasts(facts).into_iter().map(Warning::notice));
    if let Some(spool) = witness_status(facts).as_ref().and_then(nearly_full_spool) {
        // With all nodes up, the spool is already draining.
        let is_draining = facts.layout.storage_nodes().into_iter().all(|id| facts.state(id) == NodeState::Up);
        let mut warning = Warning::notice(spool);
        if is_draining {
            warning.level = WarningLevel::Risk;
        }
        all.push(warning);
    }
    all.extend(risks(facts).iter().map(|(manual, text)| Warning::risk(manual, text)));
    all.sort_by_key(|warning| warning.level);
    all
}

/// The errors themselves are left out, because they can name objects.
fn failing_workers(facts: &Facts) -> impl Iterator<Item = Problem> {
    let own = WorkerInfo::failing(&facts.workers).map(|worker| (worker, "this gateway".to_owned()));
    let of_nodes = facts.reports_by_node().flat_map(move |(id, report)| {
        let workers = report.evidence.iter().flat_map(|evidence| &evidence.failing_workers);
        workers.map(move |worker| (worker.as_str(), facts.name(id)))
    });
    own.chain(of_nodes).map(|(worker, host)| {
        let what = format!("The worker \"{worker}\" of {host} keeps failing.");
        problem("monitoring.md#background-workers", what, "`hayloft worker list --errors` shows why.")
    })
}

fn open_review(facts: &Facts) -> Option<Problem> {
    let what = "The review after a gateway's removal is not confirmed.";
    let advice = "`hayloft review` lists what is paused until then.";
    facts.has_open_review.then(|| problem("encryption.md#revoke-a-stolen-gateway", what.to_owned(), advice))
}

/// A node's text is attributed and cut short, because its host may write anything. The nodes of one machine all report the same.
fn setting_warnings(facts: &Facts) -> Vec<String> {
    let mut of_nodes = BTreeMap::new();
    for (id, report) in facts.reports_by_node() {
        for text in report.evidence.iter().flat_map(|evidence| &evidence.warnings).take(20) {
            of_nodes.entry(&text[..text.floor_char_boundary(600)]).or_insert(id);
        }
    }
    let of_nodes = of_nodes.into_iter().map(|(text, id)| format!("Node {} reports: {text}", facts.name(id)));
    facts.setting_warnings.iter().cloned().chain(of_nodes).collect()
}

/// Each standing risk, with the section of the manual that covers it.
fn risks(facts: &Facts) -> Vec<(&'static str, String)> {
    let with_manual = |manual: &'static str| move |text: String| (manual, text);
    let to_warning = |problem: Problem| (problem.manual, format!("{} {}", problem.what, problem.advice));
    let newest = facts.layout.newest();
    let mut all: Vec<_> = setting_warnings(facts)
        .into_iter()
        .map(with_manual("configuration.md#warnings-about-settings"))
        .collect();
    all.extend(encryption::warnings(facts).into_iter().map(with_manual("encryption.md")));
    let layout_issues = layout_warnings(facts, &newest.roles, newest.parameters.replication_factor);
    all.extend(layout_issues.into_iter().chain(shared_zone_warning(newest)).map(with_manual("layout.md")));
    all.extend(disk_majority_warning(&newest.roles).map(with_manual("several-disks.md#grow-to-three-homes")));
    for id in facts.nodes.keys().filter(|id| !facts.affects_health(**id)) {
        let state = facts.state(*id);
        if state == NodeState::Down && !facts.layout.has_role(*id) {
            // No warning for a machine that has just joined: the next steps already tell the operator to start it.
            if facts.is_machine(*id) && facts.staged.roles().any(|(node, role)| node == *id && role.is_some())
            {
                continue;
            }
            let cause = facts.failed_links_to(*id).first().map(|link| format!(" ({})", link.error));
            all.push((NODE_DOWN, down_without_role(facts, *id, &cause.unwrap_or_default())));
        } else if let Some(problem) = connection(facts, *id, state) {
            all.push(to_warning(problem));
        }
    }
    all.extend(sole_bridges(facts).iter().map(|(bridge, pairs)| {
        let text = format!(
            "{} is a single point of failure: it is the only bridge between {}. Forward the RPC port of a second machine and \
             {ANNOUNCE_PORT}, or add a bridge with `hayloft invite NAME --bridge`.",
            facts.name(*bridge),
            endpoint_names(facts, pairs)
        );
        ("installation.md#open-a-second-port", text)
    }));
    all.extend(halved_uplinks(facts).into_iter().map(with_manual("networking.md#direct-connections")));
    all.extend(facts.sole_gateway_zone().map(|zone| {
        let advice = match facts.gateways().find(|(_, other)| *other != zone) {
            Some((machine, _)) => format!("The gateway on {machine} is down: start it."),
            None if facts.gateway_machines.is_empty() => "Start a gateway in another zone.".to_owned(),
            None => "Add one in another zone with `hayloft invite NAME --gateway`.".to_owned(),
        };
        let text = format!(
            "Zone {zone} is a single point of failure: it has the only gateway, so its failure stops S3 and all alerts. {advice}"
        );
        ("installation.md#add-a-gateway", text)
    }));
    all.extend(facts.has_recovery_key.then(|| {
        let text = "The recovery key is still on this gateway's machine, and would be lost with it. Anyone who takes the machine could also erase all recovery points. \
         Save it elsewhere with `hayloft recovery-key \
         export`, then delete it here with `hayloft recovery-key remove`.";
        ("guide/first-bucket.md#save-the-recovery-key", text.to_owned())
    }));
    all.extend(upgrade_warning(facts).map(with_manual("upgrading.md#rolling-upgrade")));
    all.extend(facts.is_converting.then(|| ("upgrading.md#convert-to-a-roster", conversion_warning(facts))));
    all
}

fn down_without_role(facts: &Facts, id: NodeId, cause: &str) -> String {
    let name = facts.name(id);
    let what = if facts.is_bridge_only(id) {
        format!("Bridge {name} is down")
    } else {
        format!("Node {name} has no role and is down")
    };
    if facts.may_have_last_copies(id) {
        return format!(
            "{what}{cause}. It may have blocks that the other nodes lack: bring it back, and keep its disks."
        );
    }
    let (command, flag) = if facts.is_machine(id) { ("remove", " --yes") } else { ("node forget", "") };
    let loss = facts.abandoned_writes(id).map(|loss| format!(" {loss}")).unwrap_or_default();
    format!(
        "{what}{cause}.{loss} If it is gone for good, run `hayloft {command} {}{flag}`.",
        facts.cli_name(id)
    )
}

fn conversion_warning(facts: &Facts) -> String {
    let unconverted = facts.names(facts.nodes.keys().filter(|id| !facts.is_machine(**id)));
    let first = if unconverted.is_empty() {
        "When `hayloft machines` lists every gateway,".to_owned()
    } else {
        format!("Run `hayloft init --existing` on {unconverted}. Then")
    };
    format!(
        "The conversion to a roster is not finished: rpc_secret still gives full access. {first} run `hayloft init --existing --finish`."
    )
}

/// Warns if the layout puts two copies into one zone although there are enough zones for one each.
fn shared_zone_warning(layout: &Layout) -> Option<String> {
    let copies = layout.parameters.replication_factor;
    let count_zones =
        |nodes: &[NodeId]| nodes.iter().map(|id| layout.zone_of(*id)).collect::<BTreeSet<_>>().len();
    let all: Vec<NodeId> = layout.roles.keys().copied().collect();
    let is_shared =
        |p: usize| layout.nodes_of(Partition(p as u16)).is_ok_and(|nodes| count_zones(&nodes) < nodes.len());
    (count_zones(&all) >= copies && (0..layout.partitions()).any(is_shared)).then(|| {
        "The layout keeps several copies of some data in one zone, so that zone's failure can interrupt service. To spread them, run \
         `hayloft layout config --zone-redundancy maximum` and apply it."
            .to_owned()
    })
}

/// Warns if a machine with one node per disk runs at least half of all nodes. Its loss would block layout changes.
fn disk_majority_warning(roles: &BTreeMap<NodeId, Role>) -> Option<String> {
    let zones = Some(zones_of(roles)).filter(|zones| zones.len() >= 3)?;
    zones.into_iter().find_map(|zone| {
        let nodes = || roles.values().filter(|role| role.zone == zone);
        let (count, all) = (nodes().count(), roles.len());
        (2 * count >= all && Role::are_disks_of_one_machine(nodes())).then(|| {
            format!("Zone {zone} has {count} of {all} nodes, so the layout could not be changed after its loss. Merge its disks into one node.")
        })
    })
}

fn upgrade_warning(facts: &Facts) -> Option<String> {
    let members: Vec<OldMember> = facts.old_members().into_iter().cloned().collect();
    let waiting: Vec<&str> =
        facts.unavailable.iter().map(|refusal| refusal.requirement.capability.description()).collect();
    (!members.is_empty()).then(|| {
        format!(
            "The upgrade is not finished: {}. Not available until it is: {}.",
            list_members(&members),
            waiting.join("; ")
        )
    })
}

/// Likely mistakes in a layout with these roles, applied or not.
pub(crate) fn layout_warnings(
    facts: &Facts,
    roles: &BTreeMap<NodeId, Role>,
    replication_factor: usize,
) -> Vec<String> {
    let mut all = Vec::new();
    let zones = zones_of(roles).len();
    let raise_advice = |copies: usize| {
        format!("To keep {copies}, run `hayloft layout config --copies {copies}` and apply it.")
    };
    if replication_factor == 1 && roles.len() > 1 {
        all.push(format!(
            "The layout keeps only 1 copy, spread over {} nodes: losing any of them loses data. {}",
            roles.len(),
            raise_advice(roles.len().min(3))
        ));
    } else if replication_factor == 2 && zones > 2 {
        all.push(format!(
            "The layout keeps only 2 copies: writes fail while any zone is down. {}",
            raise_advice(3)
        ));
    }
    let leaving = facts.layout.read_layout().roles.keys().filter(|id| !roles.contains_key(id));
    all.extend(leaving.filter(|id| is_needed_for_rebuild(facts, **id)).map(|id| {
        format!(
            "This layout leaves out {}, but the other nodes cannot rebuild all data without it. The change waits for it. Bring it \
             back, and keep its disks.",
            facts.name(*id)
        )
    }));
    let is_absent = |id: &NodeId| !roles.contains_key(id) && facts.state(*id) == NodeState::Down;
    let absent: BTreeSet<NodeId> =
        facts.layout.read_layout().roles.keys().copied().filter(is_absent).collect();
    let loss = facts.loss_without(&absent).lines();
    if !loss.is_empty() {
        all.push(format!(
            "This layout leaves out nodes that are down. If they never return: {}",
            loss.join(" ")
        ));
    }
    all.extend(roles.iter().filter_map(|(id, role)| capacity_warning(facts, *id, role)));
    all
}

fn capacity_warning(facts: &Facts, id: NodeId, role: &Role) -> Option<String> {
    let (capacity, (noun, flag)) =
        (role.capacity, if role.witness { ("spool", "--witness") } else { ("capacity", "--capacity") });
    let subject = format!("Node {} has a {noun} of {} in the layout", facts.name(id), human_size(capacity));
    if capacity < MIN_LIKELY_CAPACITY {
        return Some(format!("{subject}. A number without a unit means bytes: write 500G or 2T."));
    }
    let report = facts.report(id)?;
    let limit = report.hosting.and_then(|hosting| hosting.limit_bytes);
    if let Some(limit) = limit.filter(|limit| *limit < capacity) {
        return Some(format!(
            "{subject}, but its host offers only {}. Lower it with `hayloft layout assign {} {flag} SIZE`, or have `hayloft capacity SIZE` \
             run on that machine.",
            human_size(limit),
            facts.cli_name(id)
        ));
    }
    // An overfull spool is reported separately.
    if let Some(used) = report.used_bytes.filter(|_| has_outgrown(report, capacity) && !role.witness) {
        return Some(format!(
            "{subject}, but already stores {}. Raise it with `hayloft layout assign {} --capacity {}MB` and apply that, or add a node.",
            human_size(used),
            facts.cli_name(id),
            offered_bytes(report).max(used).div_ceil(1_000_000)
        ));
    }
    let size = size_of_disks(report);
    // Allow 25% extra, because a file system holds less than the disk's nominal size. A failed disk is reported separately.
    let is_too_large =
        capacity > size.saturating_add(size / 4) && report.status.disks.iter().all(|disk| disk.healthy);
    is_too_large.then(|| {
        format!(
            "{subject}, but its disks can hold only {}. Add a disk, or lower it with `hayloft layout assign {} {flag} SIZE`.",
            human_size(size),
            id.short()
        )
    })
}
