//! Explains a computed layout to the operator: sizes per node and zone, what moves, and why some capacity stays unused.

use super::assignment::Layout;
use super::partition::Partition;
use super::share::Share;
use super::solve::Problem;
use crate::id::NodeId;
use crate::schema::StorageClass;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Partitions smaller than this (100 MB) trigger a warning, because nodes then fill unevenly.
const LOW_PARTITION_SIZE: u64 = 100_000_000;
/// A usable capacity below this percentage of the total triggers a warning.
const LOW_USABLE_PERCENT: u128 = 80;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Explanation {
    pub statistics: Statistics,
    /// Human-readable lines.
    pub lines: Vec<String>,
}

/// Statistics of a layout. Sizes and capacities are in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "LayoutStatistics")]
pub struct Statistics {
    /// Omitted by ApplyClusterLayout with `extended=false`.
    #[schemars(with = "Option<usize>")]
    pub replication_factor: usize,
    /// The minimum number of distinct zones that hold each partition.
    pub effective_zone_redundancy: usize,
    pub partition_size: u64,
    pub previous_partition_size: Option<u64>,
    /// The raw capacity of all nodes, excluding a witness's spool.
    pub total_capacity: u64,
    /// The raw capacity that the partition assignment can use, counting all copies.
    pub usable_capacity: u64,
    /// The amount of data that the cluster can store, before replication.
    pub effective_capacity: u64,
    /// Whether partitions are so small that nodes fill unevenly.
    pub low_partition_size: bool,
    /// Whether much capacity stays unused.
    pub low_usable_capacity: bool,
    /// Copies that nodes must fetch; none for the first layout, when there is nothing to fetch.
    pub total_moved_partitions: Option<usize>,
    pub zones: Vec<ZoneStatistics>,
    /// With erasure coding: the effective capacity if all data is coded. Coded data survives one loss, not two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coded_capacity: Option<u64>,
    /// With erasure coding: the upper bound of `codedCapacity` for any partition assignment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coded_capacity_bound: Option<u64>,
    /// If this layout or the previous one has erasure coding: the shares of coded data that nodes must fetch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_shares: Option<usize>,
}

/// Layout statistics of one zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZoneStatistics {
    pub name: String,
    pub total_capacity: u64,
    pub usable_capacity: u64,
    /// Partitions with at least one copy in this zone.
    pub unique_partitions: usize,
    /// The number of partition copies in this zone.
    pub total_replicated_partitions: usize,
    pub nodes: Vec<NodeStatistics>,
}

/// Layout statistics of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatistics {
    pub id: NodeId,
    pub tags: Vec<String>,
    pub stored_partitions: usize,
    /// Stored partitions that the node did not hold in the previous version.
    pub new_partitions: usize,
    pub total_capacity: u64,
    pub usable_capacity: u64,
    /// A witness holds the metadata of its partitions. Its capacities are 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl Explanation {
    /// Explains `layout`, computed from `problem`. `previous_holders` lists the previous nodes of each partition.
    pub(super) fn new(
        layout: &Layout,
        previous: Option<&Layout>,
        problem: &Problem,
        previous_holders: &[Vec<u16>],
    ) -> Self {
        let statistics = statistics(layout, previous, problem, previous_holders);
        let lines = lines(layout, previous, &statistics, problem);
        Self { statistics, lines }
    }
}

fn zone_statistics(layout: &Layout, problem: &Problem, previous_holders: &[Vec<u16>]) -> Vec<ZoneStatistics> {
    let size = layout.partition_size;
    let mut nodes: Vec<NodeStatistics> = Vec::with_capacity(layout.nodes.len());
    for (&id, role) in &layout.roles {
        nodes.push(NodeStatistics {
            id,
            tags: role.tags.clone(),
            stored_partitions: 0,
            new_partitions: 0,
            total_capacity: if role.witness { 0 } else { role.capacity },
            usable_capacity: 0,
            witness: role.witness,
        });
    }
    let empty_zone = |name: &String| ZoneStatistics { name: name.clone(), ..ZoneStatistics::default() };
    let mut zones: Vec<ZoneStatistics> = problem.zones.iter().map(empty_zone).collect();
    for (copies, previous_holders) in layout.assignment.iter().zip(previous_holders) {
        for &node in copies {
            nodes[usize::from(node)].stored_partitions += 1;
            nodes[usize::from(node)].new_partitions += usize::from(!previous_holders.contains(&node));
        }
        let spanned_zones: BTreeSet<usize> =
            copies.iter().map(|&node| problem.zone[usize::from(node)]).collect();
        for zone in spanned_zones {
            zones[zone].unique_partitions += 1;
        }
    }
    for node in nodes.iter_mut().filter(|node| !node.witness) {
        node.usable_capacity = node.stored_partitions as u64 * size;
    }

    for (node, &zone) in nodes.into_iter().zip(&problem.zone) {
        let zone = &mut zones[zone];
        zone.total_capacity = zone.total_capacity.saturating_add(node.total_capacity);
        zone.usable_capacity = zone.usable_capacity.saturating_add(node.usable_capacity);
        zone.total_replicated_partitions += node.stored_partitions;
        zone.nodes.push(node);
    }
    zones
}

fn statistics(
    layout: &Layout,
    previous: Option<&Layout>,
    problem: &Problem,
    previous_holders: &[Vec<u16>],
) -> Statistics {
    let (size, coding) = (layout.partition_size, layout.parameters.coding);
    let mut zones = zone_statistics(layout, problem, previous_holders);
    let moved = zones.iter().flat_map(|zone| &zone.nodes).map(|node| node.new_partitions).sum();
    // A witness that becomes a storage node has the metadata of its partitions, but must fetch all their blocks.
    let old_witness = previous.and_then(Layout::witness);
    for node in zones.iter_mut().flat_map(|zone| &mut zone.nodes) {
        if old_witness == Some(node.id) && !node.witness {
            node.new_partitions = node.stored_partitions;
        }
    }
    let total_capacity = zones.iter().fold(0u64, |sum, zone| sum.saturating_add(zone.total_capacity));
    let usable_capacity = zones.iter().fold(0u64, |sum, zone| sum.saturating_add(zone.usable_capacity));
    let percent = u128::from(usable_capacity) * 100 / u128::from(total_capacity.max(1));
    Statistics {
        replication_factor: problem.copies,
        effective_zone_redundancy: problem.redundancy,
        partition_size: size,
        previous_partition_size: previous.map(|layout| layout.partition_size),
        total_capacity,
        usable_capacity,
        effective_capacity: size.saturating_mul(problem.partitions as u64),
        low_partition_size: size < LOW_PARTITION_SIZE,
        // Do not warn if erasure coding is on, because coded data can use the capacity that whole copies leave unused.
        low_usable_capacity: percent < LOW_USABLE_PERCENT && !coding,
        total_moved_partitions: previous.map(|_| moved),
        zones,
        coded_capacity: coding.then(|| layout.usable(StorageClass::Coded)),
        coded_capacity_bound: coding.then(|| layout.coded_bound()),
        changed_shares: previous
            .filter(|old| coding || old.parameters.coding)
            .map(|old| changed_shares(old, layout)),
    }
}

/// Counts the shares (fragments or whole copies) of coded partitions that nodes must fetch, because they cannot derive them from what they store.
fn changed_shares(previous: &Layout, layout: &Layout) -> usize {
    let in_partition = |partition: Partition| {
        let share = |layout: &Layout, node: NodeId| layout.share(node, partition, StorageClass::Coded);
        let nodes = layout.nodes_of(partition).into_iter().flatten();
        nodes.filter(|node| !share(previous, *node).covers(share(layout, *node))).count()
    };
    (0..layout.partitions()).map(|partition| in_partition(Partition(partition as u16))).sum()
}

/// Output lines that explain how erasure coding or a witness affects space, safety and upgrades.
fn share_lines(layout: &Layout, previous: Option<&Layout>, statistics: &Statistics) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some((coded, upper_bound)) = statistics.coded_capacity.zip(statistics.coded_capacity_bound) {
        let mirrored = layout.shares.iter().filter(|shares| shares.contains(&Share::Nothing)).count();
        lines.push(format!(
            "Erasure coding: {} of coded data fit (upper bound: {}), or {} of standard data, or a mix in proportion. Coded \
             data survives one loss, not two.",
            bytes(coded),
            bytes(upper_bound),
            bytes(statistics.effective_capacity),
        ));
        lines.push(format!(
            "Coded data is stored as 2+1 fragments in {} partition(s), and as two whole copies in {mirrored}.",
            layout.partitions() - mirrored
        ));
    }
    lines.extend(statistics.changed_shares.map(|changed| match changed {
        0 => "Shares of coded data to fetch: none.".to_owned(),
        _ => format!(
            "Shares of coded data to fetch: {changed}. Nodes free their old shares when the change has ended."
        ),
    }));
    match (previous.map(|old| old.parameters.coding), layout.parameters.coding) {
        (Some(false), true) => lines.push(
            "Standard objects stay as they are. If coding was on before, the objects that were coded then are trimmed to \
             fragments again."
                .into(),
        ),
        (Some(true), false) => lines.push(
            "Coded objects get whole copies, which take up to twice the space. They keep their class, and are trimmed to \
             fragments again if coding is switched back on."
                .into(),
        ),
        _ => {}
    }
    if layout.witness().is_some() {
        lines.push("With a witness, the data has two copies: it survives one loss, not two.".into());
    }
    lines
}

fn version_line(layout: &Layout, problem: &Problem) -> String {
    let (version, nodes, zones) = (layout.version, layout.nodes.len(), problem.zones.len());
    let (copies, partitions) = (problem.copies, problem.partitions);
    if layout.witness().is_some() {
        return format!(
            "Version {version}: {partitions} partitions, each with 3 copies of its metadata and 2 of its data; {} storage \
             nodes and a witness in {zones} zones.",
            nodes - 1
        );
    }
    format!(
        "Version {version}: {partitions} partitions, {copies} copies of each, in {} zone(s) at least; {nodes} storage \
         node(s) in {zones} zone(s).",
        problem.redundancy
    )
}

fn moves_line(layout: &Layout, previous: Option<&Layout>, statistics: &Statistics) -> String {
    let has_witness = layout.witness().or(previous.and_then(Layout::witness)).is_some();
    let nodes = statistics.zones.iter().flat_map(|zone| &zone.nodes);
    let data_copies: usize = nodes.filter(|node| !node.witness).map(|node| node.new_partitions).sum();
    match statistics.total_moved_partitions {
        None => "Copies to move: none, this is the first layout.".into(),
        Some(moved) if has_witness && moved + data_copies > 0 => {
            format!("Copies to move: {moved} of metadata, {data_copies} of data.")
        }
        Some(0) if statistics.changed_shares.is_some_and(|changed| changed > 0) => {
            "Copies to move: none of standard data.".into()
        }
        Some(0) => "Copies to move: none.".into(),
        Some(moved) => {
            format!("Copies to move: {moved} of {}.", layout.partitions() * statistics.replication_factor)
        }
    }
}

fn lines(
    layout: &Layout,
    previous: Option<&Layout>,
    statistics: &Statistics,
    problem: &Problem,
) -> Vec<String> {
    let size = bytes(statistics.partition_size);
    let mut lines = vec![version_line(layout, problem)];
    lines.push(match statistics.previous_partition_size {
        Some(before) => format!("Partition size: {size} (was {}).", bytes(before)),
        None => format!("Partition size: {size}."),
    });
    lines.push(format!(
        "Usable capacity: {} of {} ({}); that is {} of data, each byte stored {} time(s).",
        bytes(statistics.usable_capacity),
        bytes(statistics.total_capacity),
        percentage(statistics.usable_capacity, statistics.total_capacity),
        bytes(statistics.effective_capacity),
        problem.copies - usize::from(layout.witness().is_some()),
    ));
    lines.push(moves_line(layout, previous, statistics));
    lines.extend(limiting_zones_line(statistics, problem));
    lines.extend(share_lines(layout, previous, statistics));
    for zone in &statistics.zones {
        if let Some(node) = zone.nodes.iter().find(|node| node.witness) {
            let spool = layout.roles.get(&node.id).map_or(0, |role| role.capacity);
            lines.push(format!(
                "Zone {}: witness {}, with all metadata and a spool of {}.",
                zone.name,
                node.id.short(),
                bytes(spool)
            ));
            continue;
        }
        lines.push(format!(
            "Zone {}: {} partition(s) in {} copies; uses {} of {} ({}).",
            zone.name,
            zone.unique_partitions,
            zone.total_replicated_partitions,
            bytes(zone.usable_capacity),
            bytes(zone.total_capacity),
            percentage(zone.usable_capacity, zone.total_capacity),
        ));
        for node in &zone.nodes {
            lines.push(node_line(node, zone, statistics, problem));
        }
    }
    if statistics.low_partition_size {
        lines.push(format!(
            "Warning: a partition takes only {size}; with so little capacity the nodes fill unevenly."
        ));
    }
    if statistics.low_usable_capacity {
        lines.push(
            "Warning: much of the capacity stays unused: even out the capacities of nodes and zones, or see \
             whether a lower zone redundancy uses more of it."
                .into(),
        );
    }
    lines
}

/// An output line naming the full zones that limit the partition size. `None` if all zones are full.
fn limiting_zones_line(statistics: &Statistics, problem: &Problem) -> Option<String> {
    let larger = statistics.partition_size.checked_add(1)?;
    let limit = problem.shortfall(larger)?.zone_limit;
    let slots = problem.zone_slots(larger);
    let full: Vec<&str> = (problem.zones.iter().zip(&slots))
        .filter(|&(_, &slots)| slots < limit)
        .map(|(name, _)| name.as_str())
        .collect();
    let data_zones = statistics.zones.iter().filter(|zone| zone.total_capacity > 0).count();
    if full.len() == data_zones {
        return None;
    }
    Some(format!(
        "Limited by zone(s) {}: add capacity there to increase the usable capacity.",
        full.join(", ")
    ))
}

fn node_line(
    node: &NodeStatistics,
    zone: &ZoneStatistics,
    statistics: &Statistics,
    problem: &Problem,
) -> String {
    let unused = node.total_capacity.saturating_sub(node.usable_capacity);
    let tags = if node.tags.is_empty() { String::new() } else { format!(" ({})", node.tags.join(", ")) };
    let line = format!(
        "  {}{tags}: {} partition(s), {} new; uses {} of {} ({})",
        node.id.short(),
        node.stored_partitions,
        node.new_partitions,
        bytes(node.usable_capacity),
        bytes(node.total_capacity),
        percentage(node.usable_capacity, node.total_capacity),
    );
    let zone_is_full = zone.total_replicated_partitions as u64 >= problem.zone_limit();
    let why = if unused < statistics.partition_size {
        if unused > 0 && node.stored_partitions == 0 {
            return format!("{line}; it is smaller than one partition");
        }
        return line;
    } else if node.stored_partitions == problem.partitions {
        "it holds a copy of every partition already"
    } else if zone_is_full {
        "its zone holds as many copies as the zone redundancy allows"
    } else if node.stored_partitions == 0 && problem.partitions * problem.copies < problem.capacity.len() {
        "there are more nodes than copies of partitions"
    } else {
        "every partition has its copies, and the other nodes cannot take larger ones"
    };
    format!("{line}; {} unused: {why}", bytes(unused))
}

fn percentage(part: u64, whole: u64) -> String {
    let permille = u128::from(part) * 1000 / u128::from(whole.max(1));
    format!("{}.{} %", permille / 10, permille % 10)
}

/// A human-readable size, in decimal units as disks are sold.
fn bytes(size: u64) -> String {
    let (mut whole, mut rest, mut unit) = (size, 0, 0);
    while whole >= 1000 && unit < 5 {
        (rest, whole, unit) = (whole % 1000, whole / 1000, unit + 1);
    }
    let name = ["B", "kB", "MB", "GB", "TB", "PB"][unit];
    if unit == 0 { format!("{whole} B") } else { format!("{whole}.{} {name}", rest / 100) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_decimal_units() {
        let texts = [0, 999, 1_000, 1_550, 4_000_000_000_000, u64::MAX].map(bytes);
        assert_eq!(texts, ["0 B", "999 B", "1.0 kB", "1.5 kB", "4.0 TB", "18446.7 PB"]);
        assert_eq!(percentage(1, 3), "33.3 %");
    }
}
