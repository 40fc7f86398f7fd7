//! Which replacements of lost machines are pending, and what blocks them. The status and the job that carries them out share these rules.

use super::facts::Facts;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ActiveLayout;
use hayloft_proto::machines;
use hayloft_proto::roster::Roster;
use std::collections::BTreeMap;

/// The name of the job that hands a lost machine's role to its successor.
pub(crate) const REPLACEMENTS_JOB: &str = "replacements";

/// Each replaced node that still has a role or is a member, with its successor.
pub(crate) fn pending_replacements(roster: &Roster, layout: &ActiveLayout) -> BTreeMap<NodeId, NodeId> {
    let mut pending = machines::replacements(roster);
    pending.retain(|old, _| layout.is_empty() || layout.has_role(*old) || roster.member(*old).is_some());
    pending
}

/// Whether applying the pending replacements would also apply staged changes that are not part of them.
pub(crate) fn has_unrelated_changes(facts: &Facts) -> bool {
    let newest = facts.layout.newest();
    let staged = facts.staged.apply_to(newest);
    let is_involved = |node: &NodeId| facts.replacements.iter().any(|(old, new)| node == old || node == new);
    let is_unrelated = |node: &NodeId| !is_involved(node) && staged.get(node) != newest.roles.get(node);
    staged.keys().chain(newest.roles.keys()).any(is_unrelated)
        || facts.staged.parameters_for(newest) != newest.parameters
}
