//! Likely mistakes in a layout: too few copies, copies that share a zone, and capacities that do not match the disks.

use super::acceptance::Warning;
use super::capacity::{has_outgrown, offered_bytes, size_of_disks};
use super::facts::{Facts, zones_of};
use super::kind::Kind;
use super::legacy;
use super::problem::{Problem, Subject};
use super::shares::is_needed_for_rebuild;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Layout, Partition, Role};
use hayloft_proto::admin::{NodeState, Unit};
use std::collections::{BTreeMap, BTreeSet};

/// A capacity below this many bytes causes a warning, because its unit was probably omitted.
const MIN_LIKELY_CAPACITY: u64 = 10_000_000;
const MB: u64 = 1_000_000;

/// The risks of the newest applied layout.
pub(super) fn layout_risks(facts: &Facts) -> Vec<Warning> {
    let newest = facts.layout.newest();
    let mut all = role_risks(facts, &newest.roles, newest.parameters.replication_factor);
    all.extend(shared_zone(newest).into_iter().chain(disk_majority(&newest.roles)).map(Warning::risk));
    all
}

/// Describes the likely mistakes in a layout with these roles, applied or not.
pub(crate) fn layout_warnings(
    facts: &Facts,
    roles: &BTreeMap<NodeId, Role>,
    replication_factor: usize,
) -> Vec<String> {
    role_risks(facts, roles, replication_factor).iter().map(|warning| warning.problem.text()).collect()
}

fn role_risks(facts: &Facts, roles: &BTreeMap<NodeId, Role>, replication_factor: usize) -> Vec<Warning> {
    let mut all = Vec::new();
    let too_few_copies = |kind, copies: usize| {
        let advice = format!("To keep {copies}, run `hayloft layout config --copies {copies}` and apply it.");
        Problem::new(kind, Subject::cluster(), advice)
    };
    if replication_factor == 1 && roles.len() > 1 {
        all.push(too_few_copies(Kind::OneCopy, roles.len().min(3)).measure(roles.len() as u64, Unit::Count));
    } else if replication_factor == 2 && zones_of(roles).len() > 2 {
        all.push(too_few_copies(Kind::TwoCopies, 3));
    }
    let leaving = || facts.layout.read_layout().roles.keys().copied().filter(|id| !roles.contains_key(id));
    all.extend(leaving().filter(|id| is_needed_for_rebuild(facts, *id)).map(|id| {
        let advice = "The change waits for it. Bring it back, and keep its disks.";
        Problem::new(Kind::LeavingNodeNeeded, facts.subject(id), advice)
    }));
    let absent: BTreeSet<NodeId> = leaving().filter(|id| facts.state(*id) == NodeState::Down).collect();
    let loss = facts.loss_without(&absent).lines();
    if !loss.is_empty() {
        let subject = Subject::new("layout", &facts.layout.newest().version.to_string(), "");
        let advice = format!("If they never return: {}", loss.join(" "));
        all.push(
            Problem::new(Kind::LeavingNodesDown, subject, advice).measure(absent.len() as u64, Unit::Count),
        );
    }
    let capacities = roles.iter().filter_map(|(id, role)| capacity_risk(facts, *id, role));
    all.into_iter().map(Warning::risk).chain(capacities).collect()
}

/// Warns if the layout puts two copies into one zone although there are enough zones for one each.
fn shared_zone(layout: &Layout) -> Option<Problem> {
    let copies = layout.parameters.replication_factor;
    let count_zones =
        |nodes: &[NodeId]| nodes.iter().map(|id| layout.zone_of(*id)).collect::<BTreeSet<_>>().len();
    let all: Vec<NodeId> = layout.roles.keys().copied().collect();
    let is_shared =
        |p: usize| layout.nodes_of(Partition(p as u16)).is_ok_and(|nodes| count_zones(&nodes) < nodes.len());
    (count_zones(&all) >= copies && (0..layout.partitions()).any(is_shared)).then(|| {
        let advice = "To spread them, run `hayloft layout config --zone-redundancy maximum` and apply it.";
        Problem::new(Kind::CopiesShareZone, Subject::cluster(), advice)
    })
}

/// Warns if a machine with one node per disk runs at least half of all nodes. Its loss would block layout changes.
fn disk_majority(roles: &BTreeMap<NodeId, Role>) -> Option<Problem> {
    let zones = Some(zones_of(roles)).filter(|zones| zones.len() >= 3)?;
    zones.into_iter().find_map(|zone| {
        let nodes = || roles.values().filter(|role| role.zone == zone);
        let (count, all) = (nodes().count(), roles.len());
        (2 * count >= all && Role::are_disks_of_one_machine(nodes())).then(|| {
            Problem::new(Kind::ZoneHasMajority, Subject::zone(zone), "Merge its disks into one node.")
                .measure_of(count as u64, all as u64, Unit::Count)
        })
    })
}

/// A size for a command line: at most `bytes`, and at most a hundredth less where that is more than a megabyte.
fn size_argument(bytes: u64) -> String {
    if bytes >= 100_000 * MB {
        format!("{}GB", bytes / (1000 * MB))
    } else {
        format!("{}MB", (bytes / MB).max(1))
    }
}

fn capacity_risk(facts: &Facts, id: NodeId, role: &Role) -> Option<Warning> {
    let (capacity, (noun, flag)) =
        (role.capacity, if role.witness { ("spool", "--witness") } else { ("capacity", "--capacity") });
    let problem = |kind, advice: String| Problem::new(kind, facts.subject(id), advice).detail(noun);
    if capacity < MIN_LIKELY_CAPACITY {
        let advice = "A number without a unit means bytes: write 500G or 2T.".to_owned();
        return Some(Warning::risk(problem(Kind::CapacityTiny, advice).measure(capacity, Unit::Bytes)));
    }
    let (report, name) = (facts.report(id)?, facts.cli_name(id));
    let lower =
        |bytes| format!("`hayloft layout assign {name} {flag} {}` and apply that", size_argument(bytes));
    let limit = report.hosting.and_then(|hosting| hosting.limit_bytes);
    if let Some(limit) = limit.filter(|limit| *limit < capacity) {
        let raise = format!("hayloft capacity {}MB", capacity.div_ceil(MB));
        let advice = format!("Lower it with {}, or have `{raise}` run on that machine.", lower(limit));
        let problem = problem(Kind::CapacityAboveLimit, advice).measure_of(capacity, limit, Unit::Bytes);
        let legacy_text = legacy::capacity_above_limit(&problem, &name, flag);
        return Some(Warning::reworded_risk(problem, &legacy_text));
    }
    // An overfull spool is reported separately.
    if let Some(used) = report.used_bytes.filter(|_| has_outgrown(report, capacity) && !role.witness) {
        let advice = format!(
            "Raise it with `hayloft layout assign {name} --capacity {}MB` and apply that, or add a node.",
            offered_bytes(report).max(used).div_ceil(MB)
        );
        return Some(Warning::risk(problem(Kind::CapacityOutgrown, advice).measure_of(
            used,
            capacity,
            Unit::Bytes,
        )));
    }
    let size = size_of_disks(report);
    // Allow 25% extra, because a file system holds less than the disk's nominal size. A failed disk is reported separately.
    let is_too_large =
        capacity > size.saturating_add(size / 4) && report.status.disks.iter().all(|disk| disk.healthy);
    is_too_large.then(|| {
        let advice = format!("Add a disk, or lower it with {}.", lower(size));
        let problem = problem(Kind::CapacityAboveDisks, advice).measure_of(capacity, size, Unit::Bytes);
        let legacy_text = legacy::capacity_above_disks(&problem, &id.short(), flag);
        Warning::reworded_risk(problem, &legacy_text)
    })
}
