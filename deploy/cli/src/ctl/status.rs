//! `hayloft status`: shows the cluster's nodes, disks, routes and health.

use super::layout_text::show_warnings;
use super::progress::{get_history, one_line};
use super::report::{Report, ago, fields, format_secs, show_steps};
use super::table::{Table, printable};
use super::{encryption, feed, recovery_points, space, status_bandwidth};
use crate::client::{Client, read};
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{
    Capacity, ClusterHealth, ClusterLayoutHistory, ClusterStatus, Endpoint, HealthStatus, Node, NodeState,
    SpoolState, WarningDetail, WarningLevel, WitnessStatus,
};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

/// The number of lines that a healthy status aims for, and one with a problem.
const BRIEF_LINES: usize = 15;
const PROBLEM_LINES: usize = 20;
/// The fields that only `--details` shows.
const DETAIL_FIELDS: [&str; 6] =
    ["Copies", "Storage nodes", "Partitions", "Unfinished uploads", "Encryption", "Layout version"];
/// The fields that make way for problems.
const FIGURE_FIELDS: [&str; 4] = ["Stored", "Locked", "Usable space", "Erasure coding"];

/// Which of the less important parts a status without `--details` shows.
#[derive(Clone, Copy)]
struct Shown {
    figures: bool,
    risks: bool,
    /// The nodes that are up and have a role.
    working_nodes: bool,
}

impl Shown {
    const ALL: Self = Self { figures: true, risks: true, working_nodes: true };
    /// The choices for a healthy status, and for one with a problem. The first that fits is taken, or else the last.
    const HEALTHY: [Self; 2] = [Self::ALL, Self { working_nodes: false, ..Self::ALL }];
    const PROBLEM: [Self; 5] = [
        Self::ALL,
        Self { figures: false, ..Self::ALL },
        Self { figures: false, risks: false, working_nodes: true },
        Self { figures: false, risks: true, working_nodes: false },
        Self { figures: false, risks: false, working_nodes: false },
    ];

    fn includes(self, warning: &WarningDetail) -> bool {
        self.risks || warning.level != WarningLevel::Risk
    }
}

/// Where this machine's configuration is, for commands that act on its daemons.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ConfigLocation {
    /// Configuration file of the daemon [env: HAYLOFT_STORAGE_CONFIG, HAYLOFT_GATEWAY_CONFIG] [default: the files in
    /// /etc/hayloft]
    #[arg(short, long, value_name = "FILE", conflicts_with = "prefix")]
    pub(crate) config: Option<PathBuf>,
    /// The directory that was given to `hayloft init` or `hayloft join` as --dir
    #[arg(long = "dir", alias = "prefix", value_name = "DIR")]
    pub(crate) prefix: Option<PathBuf>,
    /// Also show disks, space, recovery points, routes, traffic and the accepted warnings
    // Only `status` uses and lists it. It is here because the type of `Command::Status` is released.
    #[arg(long, hide = true)]
    pub(crate) details: bool,
}

pub(super) async fn run(client: &Client, details: bool) -> anyhow::Result<Report> {
    let mut json = client.get(Endpoint::GetClusterStatus, &[]).await?;
    let health = client.get(Endpoint::GetClusterHealth, &[]).await?;
    let (_, history) = get_history(client).await?;
    let status = read(Endpoint::GetClusterStatus, &json)?;
    let text = show(&status, &read(Endpoint::GetClusterHealth, &health)?, &history, details);
    if let Some(fields) = json.as_object_mut() {
        fields.insert("health".to_owned(), health);
    }
    Ok(Report::new(json, text))
}

fn state(node: &Node, health: &ClusterHealth) -> String {
    let state = health.nodes.iter().find(|reported| reported.id == node.id).map(|reported| reported.state);
    let up = match state {
        _ if node.removed => return "REMOVED".into(),
        Some(NodeState::Unreachable) => return "UNREACHABLE".into(),
        Some(NodeState::Unresponsive) => return "UNRESPONSIVE".into(),
        Some(NodeState::Refilling) => "REFILLING",
        Some(NodeState::ReadOnly) => "READ-ONLY",
        _ => "up",
    };
    let blocks = node.resync_queue_len.unwrap_or(0);
    match (node.is_up, node.last_seen_secs_ago) {
        (true, _) if blocks > 0 => {
            let left = node.resync_secs_left.map(|secs| format!(", about {}", format_secs(secs)));
            format!("{up}, resyncing {blocks} blocks{}", left.unwrap_or_default())
        }
        (true, _) if node.draining => format!("{up}, draining"),
        (true, _) => up.into(),
        (false, Some(seconds)) => format!("DOWN, seen {}", ago(seconds)),
        (false, None) => "DOWN".into(),
    }
}

fn nodes(status: &ClusterStatus, health: &ClusterHealth, shown: Shown) -> String {
    if status.nodes.is_empty() {
        return "\nNo storage node is known yet.\n".to_owned();
    }
    let is_working = |node: &Node| (node.role.is_some() || node.bridge_only) && state(node, health) == "up";
    let name = if status.nodes.iter().any(|node| node.machine.is_some()) { "Machine" } else { "Hostname" };
    let mut table =
        Table::new(&["ID", name, "Address", "Zone", ">Capacity", ">Free", "Tags", "State", "Version"]);
    for node in status.nodes.iter().filter(|node| shown.working_nodes || !is_working(node)) {
        let role = node.role.as_ref().or(node.staged_role.as_ref());
        let staged = if node.role.is_none() { " (staged)" } else { "" };
        let spool = if role.is_some_and(|role| role.witness) { " spool" } else { "" };
        let no_role = if node.bridge_only { "bridge only" } else { "no role" };
        let free = node
            .data_partition
            .filter(|_| !node.bridge_only)
            .map(|disk| format!("{} ({}%)", human_size(disk.available), percent(disk.available, disk.total)));
        // A node that has announced its host name but no address has no open port.
        let address = node.addr.clone().or_else(|| node.hostname.as_ref().map(|_| "no open port".into()));
        let hosting =
            health.nodes.iter().find(|reported| reported.id == node.id).and_then(|reported| reported.hosting);
        let capacity = role.and_then(|role| role.capacity).map(|bytes| {
            let limit = hosting.and_then(|hosting| hosting.limit_bytes).filter(|limit| *limit != bytes);
            let offer = limit.map(|limit| format!(" (host offers {})", human_size(limit)));
            human_size(bytes) + spool + staged + &offer.unwrap_or_default()
        });
        table.row([
            node.id.to_string()[..16].to_owned(),
            node.name().unwrap_or_default().to_owned(),
            address.unwrap_or_default(),
            role.map_or(no_role.into(), |role| role.zone.clone()),
            capacity.unwrap_or_default(),
            free.unwrap_or_default(),
            role.map_or_default(|role| role.tags.join(", ")),
            state(node, health),
            node.garage_version.clone().unwrap_or_default(),
        ]);
    }
    if table.is_empty() { String::new() } else { format!("\n{table}") }
}

/// Formats the table of indirect connections: those relayed through a bridge node, and those that the destination dialled in reverse.
/// Returns an empty string if every connection is direct.
fn routes(status: &ClusterStatus) -> String {
    let name = |id: NodeId| {
        status.nodes.iter().find(|node| node.id == id).and_then(Node::name).map_or(id.short(), str::to_owned)
    };
    let mut callers: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for route in &status.routes {
        let description = if route.from == Some(route.via) {
            "reversed: it dials the caller".to_owned()
        } else if route.punched {
            format!("direct, introduced by {}", name(route.via))
        } else {
            format!("through {}", name(route.via))
        };
        let caller = route.from.map_or("this gateway".into(), name);
        callers.entry((name(route.to), description)).or_default().push(caller);
    }
    let mut table = Table::new(&["Node", "Reached from", "Route"]);
    for ((to, description), from) in callers {
        table.row([to, from.join(", "), description]);
    }
    if table.is_empty() { String::new() } else { format!("\n{table}") }
}

fn show(
    status: &ClusterStatus,
    health: &ClusterHealth,
    history: &ClusterLayoutHistory,
    details: bool,
) -> String {
    let (summary, steps) = (summary(status, health, history), next_steps(status));
    if details {
        let (messages, tables) = (messages(health, Shown::ALL), tables(status, health));
        return [fields(&summary), messages, tables, accepted(health), steps].concat();
    }
    let brief = |shown: &Shown| {
        let mut summary = summary.clone();
        summary.retain(|(name, _)| {
            !DETAIL_FIELDS.contains(name) && (shown.figures || !FIGURE_FIELDS.contains(name))
        });
        let hidden =
            health.warning_details.iter().filter(|warning| !warning.is_accepted && !shown.includes(warning));
        let warnings = match hidden.count() {
            0 => "accepted warnings".to_owned(),
            1 => "1 more warning".to_owned(),
            count => format!("{count} more warnings"),
        };
        let end =
            format!("\n`hayloft status --details` shows all nodes, disks, recovery points and {warnings}.\n");
        [fields(&summary), messages(health, *shown), nodes(status, health, *shown), steps.clone(), end]
            .concat()
    };
    let is_healthy = !needs_attention(health) && steps.is_empty();
    let (choices, limit) =
        if is_healthy { (&Shown::HEALTHY[..], BRIEF_LINES) } else { (&Shown::PROBLEM[..], PROBLEM_LINES) };
    let mut text = String::new();
    for shown in choices {
        text = brief(shown);
        if text.lines().count() <= limit {
            break;
        }
    }
    text
}

fn tables(status: &ClusterStatus, health: &ClusterHealth) -> String {
    let accounts = status.nodes.iter().filter(|node| !node.bridge_only).filter_map(|node| {
        let account = health.nodes.iter().find(|reported| reported.id == node.id)?.space?;
        Some((node.name().map_or_else(|| node.id.short(), str::to_owned), account))
    });
    nodes(status, health, Shown::ALL)
        + &disks(&status.nodes)
        + &space::accounts(accounts)
        + &recovery_points::status_section(status, health)
        + &routes(status)
        + &status_bandwidth::section(&status.bandwidth)
        + &feed::status_section(&health.feeds)
}

fn summary(
    status: &ClusterStatus,
    health: &ClusterHealth,
    history: &ClusterLayoutHistory,
) -> Vec<(&'static str, String)> {
    let verdicts = health
        .verdicts
        .iter()
        .flat_map(|verdicts| [("Data", verdicts.data.clone()), ("Service", verdicts.service.clone())]);
    let mut pairs: Vec<_> = verdicts.chain([("Health", verdict(health))]).collect();
    if let Some(redundancy) = health.redundancy {
        let (serving, replication_factor) = (redundancy.copies, redundancy.replication_factor);
        let scope = match &health.shares {
            Some(shares) if shares.coding => " (coded data survives one loss, not two)",
            Some(_) => " (the witness is a copy of metadata only)",
            None => "",
        };
        pairs.push(("Copies", format!("{serving} of {replication_factor} serving{scope}")));
        let (up, total, tolerated) =
            (redundancy.zones_up, redundancy.zones, redundancy.zone_failures_tolerated);
        pairs.push(("Zones", format!("{up} of {total} up, {tolerated} more can fail without stopping S3")));
    }
    if health.partitions > 0 {
        pairs.push(("Storage nodes", format!("{} of {} up", health.storage_nodes_up, health.storage_nodes)));
        let (total, quorum, full) = (health.partitions, health.partitions_quorum, health.partitions_all_ok);
        pairs.push(("Partitions", format!("{total} in all, {quorum} with a quorum, {full} with every copy")));
    }
    if let Some(stored) = health.stored {
        let size = human_size(stored.bytes);
        pairs.push(("Stored", format!("{size} (objects: {}, buckets: {})", stored.objects, stored.buckets)));
        let held =
            [("Locked", stored.locked_bytes.unwrap_or(0)), ("Unfinished uploads", stored.upload_bytes)];
        pairs.extend(
            held.into_iter().filter(|(_, bytes)| *bytes > 0).map(|(name, bytes)| (name, human_size(bytes))),
        );
    }
    pairs.extend(health.capacity.as_ref().map(|capacity| ("Usable space", usable_space(capacity))));
    pairs.extend(coding_and_witness_fields(health));
    pairs.extend(health.encryption.as_ref().map(|status| ("Encryption", encryption::one_line(status))));
    pairs.push(("Layout version", status.layout_version.to_string()));
    pairs.extend(one_line(history).map(|line| ("Layout change", line)));
    pairs
}

fn messages(health: &ClusterHealth, shown: Shown) -> String {
    let heading = if health.problems.is_empty() { "" } else { "\nProblems:\n" };
    heading.to_owned() + &problems_and_warnings(health, shown)
}

fn next_steps(status: &ClusterStatus) -> String {
    let mut text = show_steps(&status.next_steps);
    if status.layout_version == 0 && status.next_steps.is_empty() {
        let hint = if status.nodes.iter().any(|node| node.machine.is_some()) {
            "Next, if this cluster is new, repeat `hayloft init` on its first machine to apply the first layout."
        } else {
            "Next, give each node a role with `hayloft layout assign`, then run `hayloft layout apply`."
        };
        let _ = writeln!(text, "\n{hint}");
    }
    text
}

fn usable_space(capacity: &Capacity) -> String {
    let qualifier = if capacity.estimated { "about " } else { "" };
    let space = |free, total| format!("{qualifier}{} free of {}", human_size(free), human_size(total));
    let coded =
        capacity.coded.map(|coded| format!("; if coded, {}", space(coded.free_bytes, coded.total_bytes)));
    let standard = space(capacity.free_bytes, capacity.total_bytes);
    format!("{standard}, limited by {}{}", capacity.limited_by, coded.unwrap_or_default())
}

/// The status fields for erasure coding (to *trim* is to replace a full copy with a fragment) and for the witness, which spools blocks in an outage.
fn coding_and_witness_fields(health: &ClusterHealth) -> Vec<(&'static str, String)> {
    let Some(shares) = &health.shares else { return Vec::new() };
    let mut pairs = Vec::new();
    if shares.coding {
        let trim = match (shares.trim_blocks, shares.trim_waits_for.join(", ")) {
            (0, _) if health.storage_nodes_up < health.storage_nodes => {
                "nothing to trim on the nodes that are up".to_owned()
            }
            (0, _) => "nothing to trim".to_owned(),
            (_, nodes) if nodes.is_empty() => format!("{} to trim", human_size(shares.trim_bytes)),
            (_, nodes) => format!("{} to trim, waiting for {nodes}", human_size(shares.trim_bytes)),
        };
        pairs.push(("Erasure coding", format!("{} in fragments; {trim}", human_size(shares.fragment_bytes))));
    }
    pairs.extend(health.witness.as_ref().map(|witness| ("Witness", spool(witness))));
    if shares.partitions_unreadable > 0 {
        let (unreadable, total) = (shares.partitions_unreadable, health.partitions);
        let reason = "too few nodes are up and complete to read all data";
        pairs.push(("Spare", format!("NONE; in {unreadable} of {total} partitions, {reason}")));
    } else if shares.partitions_without_spare > 0 {
        let (without_redundancy, total) = (shares.partitions_without_spare, health.partitions);
        let text = format!(
            "NONE in {without_redundancy} of {total} partitions, until every node is back and complete"
        );
        pairs.push(("Spare", text));
    }
    pairs
}

fn spool(witness: &WitnessStatus) -> String {
    let (name, limit) = (&witness.name, human_size(witness.spool_limit_bytes));
    let Some(used) = witness.spool_used_bytes else {
        return format!("{name}: no report on its spool of {limit}");
    };
    let mut text = format!("{name}: spool {} of {limit}", human_size(used));
    if !witness.held_for.is_empty() {
        let _ = write!(text, ", for {}", witness.held_for.join(", "));
    }
    if witness.spool_state == SpoolState::Full {
        text += "; FULL";
    } else if let Some(secs) = witness.full_in_secs {
        let _ = write!(text, "; full in about {}", format_secs(secs));
    }
    text
}

/// Formats the health status, followed by the gateway's summary.
pub(super) fn verdict(health: &ClusterHealth) -> String {
    let mut kinds = health.problem_details.iter().map(|problem| problem.key.kind.as_str());
    let is_split = kinds.any(|kind| matches!(kind, "ChosenLayoutMissing" | "ChoicesConflict"));
    let label = match health.status {
        HealthStatus::Healthy if health.needs_attention => {
            return "NEEDS ATTENTION. All nodes are serving, but see the warnings.".to_owned();
        }
        HealthStatus::Healthy => "healthy",
        HealthStatus::Degraded => "degraded",
        HealthStatus::Unavailable if health.partitions == 0 && !is_split => "not set up",
        HealthStatus::Unavailable => "UNAVAILABLE",
    };
    // Gateways before 0.3 send no summary.
    if health.summary.is_empty() { label.to_owned() } else { format!("{label}. {}", health.summary) }
}

/// Formats each problem with its advice, followed by the warnings.
pub(super) fn problems(health: &ClusterHealth) -> String {
    problems_and_warnings(health, Shown::ALL)
}

fn problems_and_warnings(health: &ClusterHealth, shown: Shown) -> String {
    let mut text = String::new();
    for (i, problem) in health.problems.iter().enumerate() {
        let _ = writeln!(text, "- {}", printable(problem));
        if let Some(advice) = health.advice.get(i) {
            let _ = writeln!(text, "  {}", printable(advice));
        }
    }
    let open =
        health.warning_details.iter().filter(|warning| !warning.is_accepted && shown.includes(warning)).map(
            |warning| match &warning.id {
                Some(id) => format!("{} To accept this: `hayloft accept {id}`.", warning.text()),
                None => warning.text(),
            },
        );
    // Gateways before 0.5 send only the texts.
    let warnings = if health.warning_details.is_empty() { health.warnings.clone() } else { open.collect() };
    text + &show_warnings(&warnings)
}

fn accepted(health: &ClusterHealth) -> String {
    let mut table = Table::new(&["ID", "Accepted warning"]);
    for warning in health.warning_details.iter().filter(|warning| warning.is_accepted) {
        table.row([warning.id.clone().unwrap_or_default(), warning.what.clone()]);
    }
    if table.is_empty() { String::new() } else { format!("\n{table}") }
}

/// Gateways before 0.5 send only the status.
pub(super) fn needs_attention(health: &ClusterHealth) -> bool {
    health.needs_attention || health.status != HealthStatus::Healthy
}

fn disks(nodes: &[Node]) -> String {
    let mut table = Table::new(&["Node", "Disk", ">Free", ">Size", "State"]);
    for node in nodes.iter().filter(|node| !node.bridge_only) {
        let name = node.name().map_or_else(|| node.id.short(), str::to_owned);
        for disk in &node.disks {
            table.row([
                name.clone(),
                disk.path.clone(),
                format!("{} ({}%)", human_size(disk.available), percent(disk.available, disk.total)),
                human_size(disk.total),
                disk.trouble.clone().unwrap_or("good".into()),
            ]);
        }
    }
    if table.is_empty() { String::new() } else { format!("\n{table}") }
}

fn percent(part: u64, total: u64) -> u64 {
    if total == 0 { 0 } else { u64::try_from(u128::from(part) * 100 / u128::from(total)).unwrap_or(100) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn routes_show_the_bridge_or_a_reversed_connection() {
        let [paris, lyon, nice] = ["aa", "bb", "cc"].map(|byte| byte.repeat(32));
        let node = |id: &str, name: &str| json!({"id": id, "isUp": true, "draining": false, "hostname": "pi", "machine": name});
        let status = json!({
            "layoutVersion": 1,
            "nodes": [node(&paris, "paris"), node(&lyon, "lyon"), node(&nice, "nice")],
            "routes": [
                {"from": null, "to": lyon, "via": paris},
                {"from": paris, "to": lyon, "via": paris},
                {"from": nice, "to": lyon, "via": paris},
            ],
        });
        let text = routes(&serde_json::from_value(status).unwrap());
        assert!(text.contains("lyon  this gateway, nice  through paris\n"), "{text}");
        assert!(text.contains("lyon  paris               reversed"), "{text}");
    }

    #[test]
    fn coding_witness_and_lost_redundancy_each_have_a_line() {
        let health = json!({"status": "degraded", "knownNodes": 3, "connectedNodes": 2, "storageNodes": 3,
            "storageNodesUp": 2, "storageNodesOk": 2, "partitions": 256, "partitionsQuorum": 256, "partitionsAllOk": 0,
            "shares": {"coding": true, "fragmentBytes": 7_000_000, "trimBlocks": 2, "trimBytes": 2_000_000,
                "trimWaitsFor": ["barn"], "partitionsWithoutSpare": 256, "partitionsUnreadable": 0},
            "witness": {"id": "ab".repeat(32), "name": "pi", "spoolUsedBytes": 31_000_000, "spoolLimitBytes": 200_000_000,
                "spoolState": "ok", "heldFor": ["barn"], "fullInSecs": 9 * 86_400}});
        assert_eq!(
            fields(&coding_and_witness_fields(&serde_json::from_value(health).unwrap())),
            "Erasure coding: 7.0 MB in fragments; 2.0 MB to trim, waiting for barn\n\
             Witness:        pi: spool 31.0 MB of 200.0 MB, for barn; full in about 9 days\n\
             Spare:          NONE in 256 of 256 partitions, until every node is back and complete\n"
        );
    }

    #[test]
    fn unreadable_data_is_reported_instead_of_lost_redundancy() {
        let health = json!({"status": "unavailable", "knownNodes": 3, "connectedNodes": 1, "storageNodes": 3,
            "storageNodesUp": 1, "storageNodesOk": 1, "partitions": 256, "partitionsQuorum": 0, "partitionsAllOk": 0,
            "shares": {"coding": true, "fragmentBytes": 0, "trimBlocks": 0, "trimBytes": 0,
                "trimWaitsFor": [], "partitionsWithoutSpare": 256, "partitionsUnreadable": 256}});
        let text = fields(&coding_and_witness_fields(&serde_json::from_value(health).unwrap()));
        assert!(text.contains("on the nodes that are up") && text.contains("to read all data"), "{text}");
    }

    /// The status of `count` nodes, of which the first is down, with this many standing risks.
    fn degraded(count: usize, risks: usize) -> String {
        let node = |n: usize| {
            json!({"id": format!("{n:02x}").repeat(32), "isUp": n > 0, "draining": false, "machine": format!("m{n}"),
                "role": {"zone": "a", "capacity": 1, "tags": []},
                "disks": [{"path": "/disk1", "available": 1, "total": 2}]})
        };
        let status = json!({"layoutVersion": 1, "nodes": (0..count).map(node).collect::<Vec<_>>()});
        let risk = json!({"level": "risk", "what": "A risk.", "advice": "", "manual": "", "id": "abc", "isAccepted": false});
        let health = json!({"status": "degraded", "knownNodes": count, "connectedNodes": count - 1, "storageNodes": count,
            "storageNodesUp": count - 1, "storageNodesOk": count - 1, "partitions": 256, "partitionsQuorum": 256, "partitionsAllOk": 0,
            "verdicts": {"data": "Survives.", "service": "Works.", "zoneLossesSurvived": 1},
            "redundancy": {"replicationFactor": 3, "copies": 2, "zones": 3, "zonesUp": 2, "zoneFailuresTolerated": 0},
            "stored": {"buckets": 1, "objects": 1, "bytes": 1, "uploadBytes": 0},
            "capacity": {"freeBytes": 1, "totalBytes": 2, "limitedBy": "m1", "estimated": true},
            "problems": ["Storage node m0 is down."], "advice": ["Start it."], "warningDetails": vec![risk; risks]});
        let history = json!({"currentVersion": 1, "minAck": 1, "versions": [], "phase": "stable"});
        show(
            &serde_json::from_value(status).unwrap(),
            &serde_json::from_value(health).unwrap(),
            &serde_json::from_value(history).unwrap(),
            false,
        )
    }

    #[test]
    fn a_node_that_is_down_comes_first_and_fits_into_20_lines() {
        for (count, risks) in
            [3, 6, 30].into_iter().flat_map(|count| [0, 1, 3, 12].map(|risks| (count, risks)))
        {
            let text = degraded(count, risks);
            assert!(text.lines().count() <= 20 && text.starts_with("Data:"), "{text}");
            assert!(
                text.find("Problems:\n- Storage node m0").unwrap() < text.find("DOWN").unwrap(),
                "{text}"
            );
            assert!(count > 3 || text.contains(" m2 "), "{text}");
            let is_counted = text.contains(&format!("{risks} more warning"));
            assert!(text.matches("A risk.").count() == risks || is_counted, "{text}");
        }
    }

    #[test]
    fn nodes_are_shown_with_role_and_state() {
        let status = json!({"layoutVersion": 1, "nodes": [
            {"id": "ab".repeat(32), "isUp": true, "draining": false, "hostname": "home1", "addr": "10.0.0.1:3901",
             "garageVersion": "0.1.0", "role": {"zone": "a", "capacity": 10_000_000_000_u64, "tags": ["ssd", "x"]},
             "dataPartition": {"available": 5_000_000_000_u64, "total": 20_000_000_000_u64}},
            {"id": "ef".repeat(32), "isUp": true, "draining": false, "resyncQueueLen": 900, "resyncSecsLeft": 300},
            {"id": "cd".repeat(32), "isUp": false, "draining": false, "lastSeenSecsAgo": 180},
        ]});
        let health = json!({"status": "degraded", "knownNodes": 2, "connectedNodes": 1, "storageNodes": 2,
            "storageNodesUp": 1, "storageNodesOk": 1, "partitions": 256, "partitionsQuorum": 256, "partitionsAllOk": 3,
            "problems": ["Disk /data on home1 is full."]});
        let history = json!({"currentVersion": 1, "minAck": 0, "versions": [], "phase": "synced"});
        let text = show(
            &serde_json::from_value(status).unwrap(),
            &serde_json::from_value(health).unwrap(),
            &serde_json::from_value(history).unwrap(),
            true,
        );
        let lines: Vec<_> = text.lines().skip_while(|line| !line.starts_with("ID")).collect();
        assert_eq!(
            lines[1],
            "abababababababab  home1     10.0.0.1:3901  a         10.0 GB  5.0 GB (25%)  ssd, x  up                                     0.1.0"
        );
        assert!(lines[2].contains("up, resyncing 900 blocks, about 5 min"), "{text}");
        assert!(
            lines[3].starts_with("cdcdcdcdcdcdcdcd")
                && lines[3].ends_with("no role                                  DOWN, seen 3 min ago"),
            "{text}"
        );
        assert!(text.contains("Health:         degraded"), "{text}");
        assert!(text.contains("Problems:\n- Disk /data on home1 is full."), "{text}");
        assert!(text.contains("Layout change:  moving from version 0 to 1: all new copies exist"), "{text}");
        assert!(text.contains("256 in all, 256 with a quorum, 3 with every copy"), "{text}");
    }
}
