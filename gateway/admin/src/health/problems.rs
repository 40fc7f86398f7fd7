//! The cluster's health problems, most severe first, each with advice for the operator.

use super::choices;
use super::facts::{
    Facts, Split, is_blocked_only_by_staged_rows, is_catching_up, is_full, is_offline, is_permission_error,
    is_unmounted, is_writable, stuck_blocks,
};
use super::kind::Kind;
use super::next_steps::has_live_majority;
use super::problem::{Problem, Subject};
use super::routes::lost_bridges;
use super::shares::is_needed_for_rebuild;
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Role;
use hayloft_common::text::shell_word;
use hayloft_gateway_http::tls::Renewal;
use hayloft_proto::admin::{NodeState, Unit};
use hayloft_proto::message::membership::DiskStatus;
use hayloft_proto::message::membership::NodeReport;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The clock skew above which a problem is reported. Request signatures are rejected at three times this skew.
const MAX_CLOCK_OFFSET: Duration = Duration::from_mins(5);
/// A certificate that expires this soon should have been renewed.
const CERTIFICATE_EXPIRY_WARNING: Duration = Duration::from_hours(14 * 24);

pub(super) fn problems(facts: &Facts, states: &BTreeMap<NodeId, NodeState>) -> Vec<Problem> {
    let members = || states.iter().filter(|(id, _)| facts.affects_health(**id));
    let mut all: Vec<Problem> = lost_blocks(facts).into_iter().collect();
    all.extend(choices::problems(facts));
    all.extend(members().filter_map(|(id, state)| connection(facts, *id, *state)));
    let reports = || facts.reports_by_node();
    let cloned: BTreeSet<&NodeId> = reports().flat_map(|(_, report)| &report.cloned_peers).collect();
    all.extend(cloned.into_iter().map(|id| {
        let advice = "At most one of them serves. Stop one for good, then restart the other. Keep the original if you can, because the copy may \
            lack writes. This warning ends a minute later.";
        Problem::new(Kind::NodeCloned, facts.subject(*id), advice)
    }));
    all.extend(reports().filter_map(|(id, report)| resync_problem(facts, id, report)));
    all.extend(facts.failed_verifications().map(|(id, count)| {
        let advice = format!(
            "Problems: {count}. {}Run `hayloft verify` and follow its advice. This ends when it passes.",
            facts.repair_advice()
        );
        Problem::new(Kind::VerificationFailed, facts.subject(id), advice).measure(count, Unit::Count)
    }));
    for (id, report) in reports().filter(|(id, _)| !facts.is_bridge_only(*id)) {
        all.extend(disk_failures(&facts.subject(id), report));
    }
    for (id, node) in &facts.nodes {
        all.extend(clock_skew_problem(facts.subject(*id), node.clock_ahead_ms, facts.is_time_disputed));
    }
    all.extend(match &facts.certificate_renewal {
        Renewal::Manual => facts.certificate_secs_left.and_then(certificate_problem),
        Renewal::Automatic { failure } => acme_problem(facts.certificate_secs_left, failure.as_deref()),
    });
    all
}

fn lost_blocks(facts: &Facts) -> Option<Problem> {
    let count = Some(facts.lost_blocks()).filter(|count| *count > 0)?;
    let names = |predicate: fn(&Facts, NodeId) -> bool| {
        let named = facts.nodes.keys().filter(|id| predicate(facts, **id));
        named.map(|id| facts.name(*id)).reduce(|all, next| all + " and " + &next)
    };
    let repair = facts.repair_advice();
    let first_step = match (names(Facts::may_hold_lost_blocks), names(Facts::may_have_last_copies)) {
        (Some(names), _) => format!(
            "Keep {names} running, and wait while that number falls: blocks found there are being fetched. "
        ),
        (None, Some(names)) => format!("First bring back {names}, which may still have them. "),
        (None, None) => String::new(),
    };
    let last_step = if facts.missing_disk().is_some() {
        "Mount any disk that is missing: it may still have them. In a container, check its volumes."
    } else {
        "If a disk or node has just returned, run `hayloft block retry --all`. `hayloft block errors` lists them, `hayloft block info` names \
         their objects, and `hayloft block purge` gives them up."
    };
    let advice = format!("Blocks: at least {count}. {first_step}{repair}{last_step}");
    Some(Problem::new(Kind::BlocksLost, Subject::cluster(), advice).measure(count, Unit::Count))
}

/// Whether the node is one disk of a machine that has a connected node.
fn is_disk_of_running_machine(facts: &Facts, id: NodeId) -> bool {
    let roles = &facts.layout.newest().roles;
    roles.get(&id).is_some_and(|own| {
        roles
            .iter()
            .any(|(other, role)| facts.is_connected(*other) && Role::are_disks_of_one_machine([own, role]))
    })
}

fn advice_while_down(facts: &Facts, id: NodeId) -> String {
    let name = facts.cli_name(id);
    let advice = if facts
        .nodes
        .keys()
        .any(|other| facts.is_member(*other) && lost_bridges(facts, *other).contains(&id))
    {
        "Other nodes need it as their bridge. Check this site's internet connection, then bring it back. If it is gone for good, \
         reconnect those nodes before you remove it."
    } else if facts.is_site_isolated() {
        "No other site can be reached, so check this site's internet connection and any bridge first. Do not remove the node: \
         the other sites may be working. Buckets with offline reads can still be read here. If the other sites are destroyed, \
         `hayloft recover --last-survivor` shows what would be lost: see \"Recover from the loss of quorum\" in the manual."
    } else if is_needed_for_rebuild(facts, id) {
        "Bring it back, and keep its disks: the other nodes cannot rebuild all data without it. Do not remove or replace it \
         unless its disks are destroyed."
    } else if !facts.layout.newest().roles.contains_key(&id) {
        "It is already being removed from the layout; `hayloft layout history` shows the progress."
    } else if is_disk_of_running_machine(facts, id) {
        "It is one disk of a machine that is up. Check that the disk is mounted and is listed in `data_dir` with its `node` number, \
         then restart the storage service. If the node stays down, read that service's log."
    } else if !has_live_majority(facts) {
        "Check that the machine and its network are up, and keep its disks: without a majority, no node can be replaced. If the nodes \
         that are down are destroyed, `hayloft recover --last-survivor` shows what would be lost: see \"Recover from the loss \
         of quorum\" in the manual."
    } else if facts.is_machine(id) {
        &format!(
            "Check that the machine, its network and any bridge that it needs are up; the node catches up by itself when it \
             returns. If it is gone for good, run `hayloft invite {name} --replace`, or `hayloft remove {name} --yes` to do without it."
        )
    } else {
        &format!(
            "Check that the machine and its network are up; the node catches up by itself when it returns. If it is gone for good, \
             start a new node, and run `hayloft node replace {name}` with the new node's ID."
        )
    };
    advice.to_owned()
}

/// The node's connectivity problem, if it has one.
pub(super) fn connection(facts: &Facts, id: NodeId, state: NodeState) -> Option<Problem> {
    let (node, links) = (facts.nodes.get(&id)?, facts.failed_links_to(id));
    let problem = |kind, advice: &str| Problem::new(kind, facts.subject(id), advice);
    if node.removed {
        let advice = "Finish the layout change: follow the next steps at the end of `hayloft status`.";
        return Some(problem(Kind::RemovedNodeInLayout, advice));
    }
    if let Some(side) = node.split {
        let is_reported = facts.is_abandoned(id) || facts.choices.are_in_conflict();
        return (!is_reported).then(|| split_problem(facts, facts.subject(id), side));
    }
    if let Some(problem) = lost_bridge_problem(facts, id) {
        return Some(problem);
    }
    let address = node.address.as_deref().unwrap_or("no address");
    let is_one_way = facts.links_to(id).any(|(_, link)| link.inbound_only && !link.connected);
    let mut found = match state {
        NodeState::Down => {
            let is_witness = facts.layout.live().any(|layout| layout.is_witness(id));
            problem(if is_witness { Kind::WitnessDown } else { Kind::NodeDown }, &advice_while_down(facts, id))
        }
        NodeState::Unreachable if node.address.is_none() => problem(
            Kind::NodeWithoutRoute,
            "If this lasts, check that it and the others can all reach one machine that has an open port and does not set \
             rpc_bridge = false.",
        ),
        NodeState::Unreachable if is_one_way => problem(
            Kind::NodeOneWay,
            &format!("Forward that port to the node, or correct its {}. Behind carrier-grade NAT, it needs a bridge that every member can reach.", facts.installation.address_setting()),
        )
        .detail(address),
        NodeState::Unreachable => {
            let callers = links.iter().map(|link| link.from.map_or("a gateway".into(), |id| facts.name(id)));
            let callers = callers.reduce(|all, next| all + " and " + &next).unwrap_or("a gateway".into());
            problem(
                Kind::NodeUnreachable,
                &format!("If this lasts, check the network and firewalls between them, and the node's {}. If its port is closed, \
                 it needs a bridge: a node with an open port that does not set rpc_bridge = false.", facts.installation.address_setting()),
            )
            .detail(format!("{callers} cannot reach it at {address}"))
        }
        NodeState::Unresponsive => {
            problem(Kind::NodeUnresponsive, "If this lasts, check its load, its disks and its log.")
        }
        NodeState::Up | NodeState::Refilling | NodeState::ReadOnly | NodeState::Unknown => return None,
    };
    found.advice.extend(links.first().map(|link| {
        let period = if link.error.ends_with(['.', '?']) { "" } else { "." };
        format!(" Last dial error ({address}): {}{period}", link.error)
    }));
    Some(found)
}

/// The problem of a node that is cut off because its bridges are down. The dial error is omitted, because the node's private address is not
/// valid from this site.
fn lost_bridge_problem(facts: &Facts, id: NodeId) -> Option<Problem> {
    let bridges = facts.names(&lost_bridges(facts, id));
    (!bridges.is_empty()).then(|| {
        Problem::new(
            Kind::BridgesLost,
            facts.subject(id),
            "It may be intact: do not remove it, and do not force a new cluster. Check this site's internet connection, then bring \
             a bridge back. If they are lost for good, open a port at another site, and run `hayloft add-peer HOST` with that \
             address on this node's machine.",
        )
        .detail(bridges)
    })
}

fn split_problem(facts: &Facts, node: Subject, side: Split) -> Problem {
    match side {
        Split::Forced => Problem::new(
            Kind::NodeForced,
            node,
            if has_live_majority(facts) {
                "The other nodes refuse its layout and keep their data. Copy out anything that was written there since. Then stop its \
             daemons, move its metadata database away, and start them."
            } else {
                "Keep its database: too few other nodes are up to refill it. Bring them back. If they are lost for good, stop all storage \
                 nodes but the forced one, and restart the gateways."
            },
        ),
        Split::Abandoned if facts.is_force_undone() => Problem::new(
            Kind::ForceUndone,
            Subject::gateway().join(node),
            "Restart this gateway. Change nothing on the node.",
        ),
        Split::Abandoned => Problem::new(
            Kind::NodeAbandoned,
            node,
            format!(
                "If `force-new-cluster` was a mistake, undo it now: what is written here exists nowhere else. Otherwise {}keep that node's \
                 disks and database until you miss nothing: without the database, it erases its blocks. To use them, see \"Fetch blocks from an abandoned node\" in the manual.",
                facts.layout.current.nodes.iter().find(|id| facts.is_machine(**id)).map_or(String::new(), |id| {
                    format!("run `hayloft layout choose {}`, or a gateway that restarts may go back to the old data. Also ", facts.cli_name(*id))
                })
            ),
        ),
    }
}

fn waits_for_resyncing_peer(facts: &Facts, id: NodeId, report: &NodeReport) -> bool {
    let waiting: BTreeSet<_> = report.not_serving.iter().collect();
    let others = facts.nodes.iter().filter(|(other, _)| **other != id).filter_map(|(_, node)| node.current());
    others.flat_map(|other| &other.not_serving).any(|partition| waiting.contains(partition))
}

fn resync_problem(facts: &Facts, id: NodeId, report: &NodeReport) -> Option<Problem> {
    if is_blocked_only_by_staged_rows(report) && facts.is_member(id) {
        let advice = format!(
            "It needs another node with free space: start the nodes that are down, free space, or overwrite or delete the keys that its \
             log names. If the other nodes are lost for good, run `hayloft meta trust {}`.",
            facts.cli_name(id)
        );
        return Some(Problem::new(Kind::UploadsInterrupted, facts.subject(id), advice));
    }
    let remaining = match (report.not_serving.len(), report.status.to_fetch) {
        _ if !facts.is_member(id) => return None,
        // A node without a writable disk cannot resync, so only the disk problem is reported.
        (0, _) if !facts.is_behind(id, report) || !is_writable(report) => return None,
        (0, None) if report.evidence.as_ref().is_some_and(|evidence| !evidence.isolated_from.is_empty()) => {
            "It must reach the other nodes to compare its data with theirs.".to_owned()
        }
        (0, None) => "It is comparing its data with the other nodes.".to_owned(),
        (0, Some(remaining)) if stuck_blocks(report) > 0 => format!(
            "Blocks left to fetch: {}. `hayloft block errors` lists those that it cannot get at present.",
            remaining.blocks
        ),
        (0, Some(remaining)) => format!("Blocks left to fetch: {}.", remaining.blocks),
        (partitions, _) if facts.nodes.iter().any(|(id, node)| facts.is_member(*id) && !node.connected) => {
            format!(
                "Partitions that it does not serve yet: {partitions}. It may be waiting for a node that is down: bring that back."
            )
        }
        (partitions, _) if waits_for_resyncing_peer(facts, id, report) => format!(
            "Partitions that it does not serve yet: {partitions}. Other replicas do not serve them either. Mount any disk that is \
             missing. If the nodes keep waiting for each other, `hayloft meta trust {}` shows what ending the wait would lose.",
            facts.cli_name(id)
        ),
        (partitions, _) if report.status.disks.iter().any(is_offline) => format!(
            "Partitions that it does not serve yet: {partitions}. It may be waiting for its missing disk, which may have its latest writes: \
             mount that."
        ),
        (partitions, _) => format!("Partitions that it does not serve yet: {partitions}."),
    };
    let is_catching_up = (is_catching_up(report) || facts.is_lagging(report)) && report.synced > 0;
    let kind = if is_catching_up { Kind::NodeCatchingUp } else { Kind::NodeRefilling };
    let advice = format!("Do not stop another node until this is over. {remaining}");
    let blocks = report.status.to_fetch.map_or(0, |remaining| remaining.blocks);
    Some(Problem::new(kind, facts.subject(id), advice).measure(blocks, Unit::Count))
}

fn disk_failures(node: &Subject, report: &NodeReport) -> Vec<Problem> {
    let failed = report.status.disks.iter().filter(|disk| !disk.healthy && !is_full(disk));
    let mut found: Vec<_> = failed
        .map(|disk| {
            leaving_disk(node, disk).unwrap_or_else(|| unwritable_disk(&disk.path, node, &disk.health))
        })
        .collect();
    if !report.metadata_writable && !matches!(report.status.metadata, (0, 1..)) {
        found.push(Problem::new(
            Kind::MetadataUnwritable,
            node.clone(),
            "See the node's log, check the disk, then restart the node.",
        ));
    }
    found
}

/// The problem of a disk that is retiring, or that `data_dir` no longer lists.
fn leaving_disk(node: &Subject, disk: &DiskStatus) -> Option<Problem> {
    let (detail, path) = (disk.detail.as_ref()?, shell_word(&disk.path));
    let give_up = format!("run `hayloft disk retire {path} --lost` on that machine");
    let (kind, advice) = match &detail.obstacle {
        _ if !detail.is_listed => (
            Kind::DiskUnlisted,
            format!(
                "Mount it, and run `hayloft disk add {path}` on that machine. If it is gone for good, {give_up}."
            ),
        ),
        _ if !detail.is_retiring => return None,
        _ if detail.is_offline => (
            Kind::DiskMissing,
            format!("Its retirement is not finished: connect it again. If it is gone for good, {give_up}."),
        ),
        Some(obstacle) => (
            Kind::DiskRetiring,
            format!(
                "Its data cannot move: {obstacle}. Keep it connected, and see `hayloft disk list` on that machine."
            ),
        ),
        None => (
            Kind::DiskRetiring,
            format!(
                "Keep it connected until `hayloft disk list` on that machine says that it is safe to remove. Left to move: {}.",
                human_size(detail.used_bytes)
            ),
        ),
    };
    Some(Problem::new(kind, node.disk(&disk.path), advice).measure(detail.used_bytes, Unit::Bytes))
}

/// Builds the problem for a disk that takes no writes. Parses `health`, which nodes report as text in the form `STATE: CAUSE`.
fn unwritable_disk(path: &str, node: &Subject, health: &str) -> Problem {
    const REPAIR: &str = "Repair it and restart the node, or mount a new disk there and run `hayloft storage accept-disk PATH` on that machine. \
         Lost blocks are fetched from the other copies.";
    let (state, cause) = health.split_once(": ").unwrap_or((health, health));
    if cause == "configured" {
        let advice = "When its blocks have moved to other disks, remove it from data_dir. To keep it, remove its read_only setting.";
        return Problem::new(Kind::DiskRetiring, node.disk(path), advice);
    }
    let (kind, advice) = if is_unmounted(cause) {
        (
            Kind::DiskMissing,
            "Mount it: it returns without a restart, unless the block index was rebuilt meanwhile. If it is lost, replace it, \
             and run `hayloft storage accept-disk PATH` on that machine, which gives up any data that only it had.",
        )
    } else if is_permission_error(cause) {
        (Kind::DiskFailed, "Let the node's user read and write all files below PATH, and restart the node.")
    } else if cause.contains("not indexed") {
        (Kind::DiskNotIndexed, "Keep it mounted, and restart the node. Its data is intact.")
    } else if state == "hanging" {
        (Kind::DiskHanging, "Check its cable and the kernel's log. It returns by itself when it responds.")
    } else if cause.contains("in many places") {
        (
            Kind::DiskReadOnly,
            "Its data is moving to the other disks. Run `hayloft disk retire PATH` on that machine, and replace it.",
        )
    } else if state.starts_with("read-only") {
        (Kind::DiskReadOnly, REPAIR)
    } else {
        (Kind::DiskFailed, REPAIR)
    };
    let advice = advice.replace("PATH", &shell_word(path));
    let period = if cause.ends_with(['.', '?']) { "" } else { "." };
    Problem::new(kind, node.disk(path), format!("{advice} The node reports: {cause}{period}"))
}

fn clock_skew_problem(node: Subject, ahead_ms: i64, is_disputed: bool) -> Option<Problem> {
    let offset = Duration::from_millis(ahead_ms.unsigned_abs());
    let (kind, advice) = if is_disputed {
        let advice = "Check the date on every node, and run a time service. Until then, buckets with lifecycle rules or a default retention refuse writes.";
        (Kind::ClocksDisputed, advice)
    } else {
        (Kind::ClockWrong, "Run a time service on it, such as systemd-timesyncd or chrony.")
    };
    let side = if ahead_ms > 0 { "ahead" } else { "behind" };
    (offset > MAX_CLOCK_OFFSET)
        .then(|| Problem::new(kind, node, advice).measure(offset.as_secs(), Unit::Seconds).detail(side))
}

fn certificate_problem(secs_left: i64) -> Option<Problem> {
    let problem =
        |kind| Problem::new(kind, Subject::gateway(), "Renew it. The gateway reloads the files by itself.");
    match u64::try_from(secs_left) {
        Err(_) => Some(problem(Kind::CertificateExpired)),
        Ok(secs) => (secs < CERTIFICATE_EXPIRY_WARNING.as_secs())
            .then(|| problem(Kind::CertificateExpiring).measure(secs, Unit::Seconds)),
    }
}

/// The problem with an ACME certificate, if any. An upcoming expiry alone is not reported, because the certificate may be short-lived.
fn acme_problem(secs_left: Option<i64>, failure: Option<&str>) -> Option<Problem> {
    let kind = match secs_left {
        None => Kind::AcmeCertificateMissing,
        Some(..0) => Kind::AcmeCertificateExpired,
        Some(_) if failure.is_some() => Kind::AcmeRenewalFailed,
        Some(_) => return None,
    };
    Some(Problem::new(kind, Subject::gateway(), failure.unwrap_or("The gateway is ordering one by ACME.")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_a_disk_depends_on_the_cause() {
        let failed = "failed, offline until it is mounted again or the node is restarted";
        for (health, what, needs_restart) in [
            (
                format!("{failed}: its file is missing; is it mounted?"),
                "is not mounted, or was emptied",
                false,
            ),
            (format!("{failed}: 5 consecutive read errors"), "has failed", true),
            ("read-only until the node is restarted: a sync failed".into(), "is read-only", true),
            (
                format!("{failed}: its blocks are not indexed"),
                "appeared after the node had rebuilt its metadata",
                true,
            ),
            ("read-only: configured".into(), "is being retired", false),
            ("hanging: I/O requests are not completing".into(), "does not respond", false),
        ] {
            let found = unwritable_disk("/mnt/a b", &Subject::node(NodeId([1; 32]), "nas"), &health);
            assert_eq!(found.what(), format!("Disk /mnt/a b on nas {what}."));
            assert_eq!(found.advice.contains("restart the node"), needs_restart, "{health}");
            assert!(what != "has failed" || found.advice.contains("storage accept-disk '/mnt/a b'"));
        }
    }
}
