//! The two sentences that come first in a status: what the data survives, and what the service survives.

use super::facts::{Facts, working_disks, zones_of};
use super::losses::loss_sentence;
use super::pools::pools_needing_a_zone;
use super::routes::critical_zone;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Partition, Role, Share};
use hayloft_common::schema::StorageClass;
use hayloft_proto::admin::{Redundancy, Verdicts};
use std::collections::{BTreeMap, BTreeSet};

/// Sums and minima over all partitions.
#[derive(Default)]
pub(super) struct PartitionStats {
    pub(super) partitions: usize,
    pub(super) with_quorum: usize,
    pub(super) with_read_quorum: usize,
    pub(super) with_write_quorum: usize,
    pub(super) with_every_copy: usize,
    pub(super) min_copies: Option<usize>,
    pub(super) min_tolerated_zone_failures: Option<usize>,
}

pub(super) fn verdicts(facts: &Facts, stats: &PartitionStats, redundancy: Redundancy) -> Verdicts {
    let zone_losses = survivable_losses(facts, |id| facts.zone(id));
    let data = data(facts, zone_losses);
    Verdicts {
        data: loss_sentence(facts).into_iter().chain([data]).collect::<Vec<_>>().join(" "),
        service: service(facts, stats, redundancy),
        zone_losses_survived: zone_losses.filter(|_| facts.lost_blocks() == 0).unwrap_or(0),
    }
}

/// How many failure domains can be destroyed in the worst case. `None` if the nodes that show their data do not have all of it.
fn survivable_losses<D: Ord>(facts: &Facts, domain: impl Fn(NodeId) -> D) -> Option<usize> {
    let layout = facts.layout.read_layout();
    let has_missed_writes =
        |id| facts.report(id).and_then(|report| report.space).is_some_and(|space| space.has_missed_writes);
    let complete = facts.reports_by_node().filter(|(id, report)| {
        !facts.is_behind(*id, report) && !has_missed_writes(*id) && working_disks(report).next().is_some()
    });
    let unserved: BTreeMap<NodeId, BTreeSet<&Partition>> =
        complete.map(|(id, report)| (id, report.not_serving.iter().collect())).collect();
    let of_partition = |partition: Partition| {
        let mut nodes = layout.nodes_of(partition).ok()?;
        nodes.retain(|id| unserved.get(id).is_some_and(|unserved| !unserved.contains(&partition)));
        let domains: BTreeSet<D> = nodes.iter().map(|id| domain(*id)).collect();
        if !layout.has_shares(partition) {
            return domains.len().checked_sub(1);
        }
        let survives = |lost: Option<&D>| {
            let others = nodes.iter().filter(|id| Some(&domain(**id)) != lost);
            Share::can_rebuild(
                &others.map(|id| layout.share(*id, partition, StorageClass::Coded)).collect::<Vec<_>>(),
            )
        };
        survives(None).then(|| usize::from(domains.iter().all(|lost| survives(Some(lost)))))
    };
    (0..layout.partitions()).map(|partition| of_partition(Partition(partition as u16))).min()?
}

/// Groups one machine's working nodes that share a device, directly or through others. `None` if the devices of any are unknown.
fn disk_groups(facts: &Facts) -> Option<BTreeMap<NodeId, usize>> {
    let mut groups: Vec<(Vec<NodeId>, BTreeSet<&String>)> = Vec::new();
    for (id, report) in facts
        .reports_by_node()
        .filter(|(id, report)| facts.is_member(*id) && working_disks(report).next().is_some())
    {
        let own = report
            .evidence
            .as_ref()
            .map(|evidence| &evidence.devices)
            .filter(|devices| !devices.is_empty())?;
        let (mut nodes, mut devices) = (vec![id], own.iter().collect::<BTreeSet<_>>());
        for (others, theirs) in
            groups.extract_if(.., |(_, theirs)| own.iter().any(|device| theirs.contains(device)))
        {
            nodes.extend(others);
            devices.extend(theirs);
        }
        groups.push((nodes, devices));
    }
    Some(
        groups
            .iter()
            .enumerate()
            .flat_map(|(group, (nodes, _))| nodes.iter().map(move |id| (*id, group)))
            .collect(),
    )
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn data(facts: &Facts, zone_losses: Option<usize>) -> String {
    let layout = facts.layout.read_layout();
    match (zone_losses, survivable_losses(facts, |id| id)) {
        _ if facts.lost_blocks() > 0 && facts.missing_disk().is_some() => {
            "Some of your data cannot be read while a disk is missing.".to_owned()
        }
        _ if facts.lost_blocks() > 0 => "Some of your data is lost.".to_owned(),
        _ if facts.failed_verifications().next().is_some() => "Some of your data may be damaged.".to_owned(),
        (None, _) => "A complete copy of your data cannot be confirmed at present.".to_owned(),
        (Some(zones @ 1..), _) => format!("Your data survives the loss of {}.", counted(zones, "zone")),
        (_, Some(1..)) if Role::are_disks_of_one_machine(layout.roles.values()) => {
            match disk_groups(facts).and_then(|groups| survivable_losses(facts, |id| groups.get(&id))) {
                None => "Your data has several copies on one machine. Whether they are on separate disks is unknown.".to_owned(),
                Some(0) => "Copies of your data share a disk, so it may not survive the loss of one.".to_owned(),
                Some(disks) => format!("Your data survives the loss of {}, but not of the machine.", counted(disks, "disk")),
            }
        }
        (_, Some(nodes @ 1..)) => {
            format!("Your data survives the loss of {}, but not of a zone.", counted(nodes, "node"))
        }
        _ if layout.parameters.replication_factor == 1 => {
            "Your data has one copy, and does not survive the loss of a disk.".to_owned()
        }
        _ => "Your data may not survive another loss.".to_owned(),
    }
}

fn service(facts: &Facts, stats: &PartitionStats, redundancy: Redundancy) -> String {
    let zones = zones_of(&facts.layout.current.roles);
    let sole_zone = zones.first().copied().filter(|_| zones.len() == 1);
    let critical = sole_zone.or(critical_zone(facts).filter(|_| stats.min_tolerated_zone_failures > Some(0)));
    match (redundancy.zone_failures_tolerated, critical) {
        _ if facts.encryption.lacks_keys => "S3 is down at this gateway.".to_owned(),
        _ if stats.with_read_quorum == 0 => "S3 is down.".to_owned(),
        _ if stats.with_read_quorum < stats.partitions => "S3 is down for a part of your data.".to_owned(),
        _ if stats.with_write_quorum < stats.partitions && facts.lost_blocks() > 0 => {
            "S3 cannot serve some objects, and uploads fail.".to_owned()
        }
        _ if stats.with_write_quorum < stats.partitions => "S3 serves reads, but uploads fail.".to_owned(),
        (0, Some(zone)) => format!("S3 stops while {zone} is down."),
        (0, None) if redundancy.zones_up < redundancy.zones => {
            "S3 works, but can stop if another zone goes down.".to_owned()
        }
        (0, None) => "S3 works, but can stop if a zone goes down.".to_owned(),
        (count, _) => {
            let pool = pools_needing_a_zone(facts).pop_first().map(|(pool, zone)| {
                format!(", but the gateways of the pool {pool} cannot start while {zone} is down")
            });
            format!("S3 keeps working with any {} down{}.", counted(count, "zone"), pool.unwrap_or_default())
        }
    }
}
