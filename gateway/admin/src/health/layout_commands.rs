//! The commands that turn a set of roles into a valid layout, for use in advice.

use super::facts::{Facts, zones_of};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Role, ZoneRedundancy};
use hayloft_common::limits::REPLICATION_FACTORS;
use std::collections::BTreeMap;

/// The fewest copies with which a zone can fail without interrupting service.
pub(super) const RECOMMENDED_COPIES: usize = 3;

/// The highest replication factor up to `wanted` that `nodes` nodes can hold.
pub(super) fn copies_for(wanted: usize, nodes: usize) -> Option<usize> {
    REPLICATION_FACTORS.iter().copied().filter(|copies| *copies <= wanted.min(nodes)).max()
}

/// The commands that apply the staged changes with this replication factor.
pub(super) fn apply_commands(facts: &Facts, roles: &BTreeMap<NodeId, Role>, copies: usize) -> Vec<String> {
    let parameters = facts.staged.parameters_for(facts.layout.newest());
    let redundancy = parameters.zone_redundancy;
    let is_too_strict =
        matches!(redundancy, ZoneRedundancy::AtLeast(needed) if needed > copies.min(zones_of(roles).len()));
    let relax = is_too_strict.then(|| "hayloft layout config --zone-redundancy maximum".to_owned());
    let cannot_code = parameters.coding
        && zones_of(roles).len() < RECOMMENDED_COPIES
        && !Role::are_disks_of_one_machine(roles.values());
    let stop_coding = cannot_code.then(|| "hayloft layout config --coding off".to_owned());
    relax.into_iter().chain(stop_coding).chain([format!("hayloft layout apply --copies {copies}")]).collect()
}

/// The commands that turn the staged changes into a valid layout with these roles, and apply it. `None` if no node is left.
pub(super) fn change_commands(facts: &Facts, roles: &BTreeMap<NodeId, Role>) -> Option<Vec<String>> {
    let (roles, mut commands) = without_misplaced_witnesses(facts, roles);
    let current_copies = facts.staged.parameters_for(facts.layout.newest()).replication_factor;
    commands.extend(apply_commands(facts, &roles, copies_for(current_copies, roles.len())?));
    Some(commands)
}

/// Drops invalid witness roles. Returns the remaining roles and the removal commands. A new witness is preferred to an existing one.
pub(super) fn without_misplaced_witnesses(
    facts: &Facts,
    roles: &BTreeMap<NodeId, Role>,
) -> (BTreeMap<NodeId, Role>, Vec<String>) {
    let (mut witnesses, mut usable): (BTreeMap<NodeId, Role>, BTreeMap<NodeId, Role>) =
        roles.clone().into_iter().partition(|(_, role)| role.witness);
    let retained_witness = witnesses.keys().copied().min_by_key(|id| facts.layout.newest().is_witness(*id));
    if zones_of(&usable).len() == 2 {
        usable.extend(retained_witness.and_then(|id| witnesses.remove_entry(&id)));
    }
    (usable, witnesses.keys().map(|id| format!("hayloft layout remove {}", id.short())).collect())
}
