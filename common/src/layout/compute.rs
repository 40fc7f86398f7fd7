//! Computes the next layout version from roles and parameters. Deterministic: the same input gives the same layout on every machine.
//!
//! The first objective is the largest partition size that the zone redundancy allows. The second is to move the fewest copies from the
//! previous version. The third is to spread those moves over the nodes by capacity, which uses a local search and is not always optimal.
//! See [`super::solve`].
//!
//! Once the replica sets are fixed, [`super::shapes`] chooses each node's share of a block: all of it, a fragment, or nothing.

use super::assignment::Layout;
use super::error::{InvalidLayout, LayoutError};
use super::explain::Explanation;
use super::role::{Parameters, Role, ZoneRedundancy};
use super::solve::Problem;
use super::{place, shapes, share_rules};
use crate::id::NodeId;
use crate::limits::{MAX_PARTITION_BITS, REPLICATION_FACTORS};
use std::collections::{BTreeMap, BTreeSet};

/// Computes the layout that follows `previous` (none, or version 0, for a new cluster) with `2^bits`
/// partitions, and explains it.
pub fn compute(
    previous: Option<&Layout>,
    roles: &BTreeMap<NodeId, Role>,
    parameters: &Parameters,
    bits: u8,
) -> Result<(Layout, Explanation), LayoutError> {
    check(roles, parameters, bits)?;
    let version = previous.map_or(0, |layout| layout.version);
    let previous = previous.filter(|layout| !layout.is_empty());
    if let Some(previous) = previous.filter(|previous| previous.bits != bits) {
        return Err(LayoutError::PartitionBitsChanged { fixed: previous.bits, requested: bits });
    }
    let mut problem = Problem::new(roles, parameters, bits);
    // Erasure coding needs the nodes of each zone to be filled evenly. Skip that step if the change only switches coding on, so that no
    // metadata has to move.
    if parameters.coding
        && problem.redundancy == problem.copies
        && previous.is_none_or(|old| old.parameters.coding || old.roles != *roles)
    {
        problem.fill_zones_evenly();
    }
    let partition_size = problem
        .largest_size()
        .ok_or(LayoutError::CapacityTooSmall { partitions: problem.partitions, copies: problem.copies })?;
    let nodes: Vec<NodeId> = roles.keys().copied().collect();
    let held = previous_holders(previous, &nodes, problem.partitions);
    let assignment = place::assign(&problem, partition_size, &held).ok_or_else(|| {
        LayoutError::Internal(InvalidLayout("the flow is smaller than its minimum cut".into()))
    })?;
    let mut layout = Layout {
        version: version.checked_add(1).ok_or(LayoutError::VersionExhausted { version })?,
        bits,
        parameters: *parameters,
        roles: roles.clone(),
        nodes,
        assignment,
        shares: Vec::new(),
        partition_size,
        applied_by: 0,
    };
    layout.shares = shapes::choose(&layout, previous);
    layout.validate()?;
    let explanation = Explanation::new(&layout, previous, &problem, &held);
    Ok((layout, explanation))
}

/// For each partition, its current holders as indexes into the new node list.
fn previous_holders(previous: Option<&Layout>, nodes: &[NodeId], partitions: usize) -> Vec<Vec<u16>> {
    let Some(previous) = previous else { return vec![Vec::new(); partitions] };
    let renumbered: Vec<Option<u16>> =
        previous.nodes.iter().map(|node| nodes.binary_search(node).ok().map(|i| i as u16)).collect();
    let translate = |old: &u16| renumbered.get(usize::from(*old)).copied().flatten();
    previous.assignment.iter().map(|copies| copies.iter().filter_map(translate).collect()).collect()
}

fn check(roles: &BTreeMap<NodeId, Role>, parameters: &Parameters, bits: u8) -> Result<(), LayoutError> {
    let copies = parameters.replication_factor;
    if bits > MAX_PARTITION_BITS {
        return Err(LayoutError::PartitionBits { bits });
    }
    if !REPLICATION_FACTORS.contains(&copies) {
        return Err(LayoutError::ReplicationFactor { found: copies });
    }
    if let ZoneRedundancy::AtLeast(requested) = parameters.zone_redundancy
        && !(1..=copies).contains(&requested)
    {
        return Err(LayoutError::ZoneRedundancyRange { requested, replication_factor: copies });
    }
    share_rules::check(roles, parameters)?;
    if roles.len() < copies {
        return Err(LayoutError::TooFewNodes { found: roles.len(), needed: copies });
    }
    if roles.len() > usize::from(u16::MAX) + 1 {
        return Err(LayoutError::TooManyNodes { found: roles.len() });
    }
    for (&node, role) in roles {
        if role.capacity == 0 {
            return Err(LayoutError::ZeroCapacity { node });
        }
        if role.zone.is_empty() {
            return Err(LayoutError::NoZone { node });
        }
    }
    let zones = roles.values().map(|role| &role.zone).collect::<BTreeSet<_>>().len();
    let needed = parameters.effective_zone_redundancy(zones);
    if zones < needed {
        return Err(LayoutError::TooFewZones { found: zones, needed });
    }
    Ok(())
}
