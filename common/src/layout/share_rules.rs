//! Validates the use of erasure coding or a witness (a metadata-only node) in a layout: the roles and parameters that each requires, and
//! the share of a block that each node stores.

use super::error::{InvalidLayout, LayoutError};
use super::role::{Parameters, Role};
use super::share::Share;
use crate::id::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The number of nodes per partition in a layout with erasure coding or a witness.
pub(super) const SHARE_HOLDERS: usize = 3;

/// Checks that erasure coding or a witness, if asked for, is possible with these roles and parameters.
pub(super) fn check(roles: &BTreeMap<NodeId, Role>, parameters: &Parameters) -> Result<(), LayoutError> {
    let zones = roles.values().map(|role| &role.zone).collect::<BTreeSet<_>>().len();
    let copies = parameters.replication_factor;
    let mut witnesses = roles.iter().filter(|(_, role)| role.witness);
    match (witnesses.next(), witnesses.next()) {
        (Some((&first, _)), Some((&second, _))) => return Err(LayoutError::TwoWitnesses { first, second }),
        (Some((&node, _)), None) if parameters.coding => return Err(LayoutError::WitnessWithCoding { node }),
        (Some((&node, role)), None) => {
            if roles.values().any(|other| !other.witness && other.zone == role.zone) {
                return Err(LayoutError::WitnessNotAlone { node, zone: role.zone.clone() });
            }
            if zones != SHARE_HOLDERS {
                return Err(LayoutError::WitnessZones { node, found: zones - 1 });
            }
            if copies != SHARE_HOLDERS {
                return Err(LayoutError::WitnessReplicationFactor { found: copies });
            }
        }
        (None, _) if !parameters.coding => return Ok(()),
        (None, _) if copies == SHARE_HOLDERS && Role::are_disks_of_one_machine(roles.values()) => {
            return Ok(());
        }
        (None, _) if zones < SHARE_HOLDERS => return Err(LayoutError::CodingZones { found: zones }),
        (None, _) if copies != SHARE_HOLDERS => {
            return Err(LayoutError::CodingReplicationFactor { found: copies });
        }
        (None, _) => {}
    }
    match parameters.effective_zone_redundancy(zones) {
        SHARE_HOLDERS => Ok(()),
        found => Err(LayoutError::SharesZoneRedundancy { found }),
    }
}

/// Checks that blocks survive the loss of any one node. The replica sets must already be valid.
///
/// The nodes of a set are in different zones, so blocks then also survive the loss of any zone. The exception is a layout of the disks
/// of one machine, which all share a zone.
pub(super) fn validate(
    roles: &BTreeMap<NodeId, Role>,
    parameters: &Parameters,
    sets: &[Vec<u16>],
    shares: &[Vec<Share>],
) -> Result<(), InvalidLayout> {
    let fail = |why: String| Err(InvalidLayout(why));
    check(roles, parameters).map_err(|error| InvalidLayout(error.to_string()))?;
    let witness = roles.values().position(|role| role.witness);
    let expected = if parameters.coding || witness.is_some() { sets.len() } else { 0 };
    if shares.len() != expected {
        return fail(format!("it has shares for {} partitions instead of {expected}", shares.len()));
    }
    for (partition, (set, shares)) in sets.iter().zip(shares).enumerate() {
        let is_allowed = |(node, share): (&u16, &Share)| match (witness, share) {
            (Some(witness), _) if witness == usize::from(*node) => *share == Share::Nothing,
            (Some(_), _) => *share == Share::Whole,
            (None, Share::Fragment(index)) => usize::from(*index) < SHARE_HOLDERS,
            (None, _) => true,
        };
        if shares.len() != set.len() || !set.iter().zip(shares).all(is_allowed) {
            return fail(format!("the shares of partition {partition} do not match its nodes"));
        }
        if !Share::has_spare(shares) {
            return fail(format!("the shares of partition {partition} do not survive the loss of a node"));
        }
    }
    Ok(())
}
