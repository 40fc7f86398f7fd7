//! The commands that the operator should run after machines have joined or been removed.

use super::blocked_change;
use super::capacity::size_of_disks;
use super::facts::{Facts, zones_of};
use super::layout_commands::{
    RECOMMENDED_COPIES, apply_commands, change_commands, copies_for, without_misplaced_witnesses,
};
use super::replacements::{REPLACEMENTS_JOB, has_unrelated_changes};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Acks, ConsistencyMode, Layout, Partition, Role, read_quorum, risk};
use hayloft_common::text::shell_word;
use hayloft_proto::admin::{NextStep, NodeState};
use std::collections::{BTreeMap, BTreeSet};

const WAIT_COMMAND: &str = "hayloft layout wait";

/// Whether the layout's nodes can agree on a change without the removed ones and those that match `is_lost`.
pub(super) fn has_majority(facts: &Facts, is_lost: impl Fn(NodeId) -> bool) -> bool {
    let nodes = facts.layout.storage_nodes();
    2 * nodes.iter().filter(|id| !facts.is_removed(**id) && !is_lost(**id)).count() > nodes.len()
}

/// Whether the nodes that are up could agree on another layout.
pub(crate) fn has_live_majority(facts: &Facts) -> bool {
    has_majority(facts, |id| !facts.is_connected(id))
}

fn step(text: impl Into<String>, commands: Vec<String>) -> NextStep {
    NextStep { text: text.into(), commands }
}

fn skip_command(version: u64) -> String {
    format!("hayloft layout skip-dead-nodes --version {version} --allow-missing-data")
}

/// The operator's next steps, in order. Empty if no action is needed.
pub(crate) fn next_steps(facts: &Facts) -> Vec<NextStep> {
    if facts.is_recovering {
        let dial_advice = "Wait for the surviving nodes. They dial the lost machine's address. If this machine has another, run this on each of them:";
        let key_advice = "If none appears, read this machine's logs: \"belongs to another cluster\" means that the recovery used the \
                   wrong recovery key, or needs --cluster-id. Repeat it with the right ones, in a container on an empty volume.";
        let address =
            facts.nodes.values().filter(|node| node.is_colocated).find_map(|node| node.address.as_deref());
        return vec![
            step(dial_advice, vec![format!("hayloft add-peer {}", shell_word(address.unwrap_or("HOST")))]),
            step(key_advice, Vec::new()),
        ];
    }
    if let Some(risk) = facts.first_layout_risk() {
        return vec![step(risk, Vec::new())];
    }
    let (layout, newest) = (&facts.layout, facts.layout.newest());
    let removed: BTreeSet<NodeId> =
        facts.nodes.keys().copied().filter(|id| facts.is_removed(*id) && layout.has_role(*id)).collect();
    if !removed.is_empty() && !has_majority(facts, |_| false) {
        let text = "The layout cannot be changed, because at least half of its nodes were removed. To continue with one \
                    surviving node, use `hayloft storage force-new-cluster`: see \"Recover from the loss of quorum\" in the manual.";
        return vec![step(text, Vec::new())];
    }
    if !removed.is_empty() && !has_live_majority(facts) {
        let nodes = layout.storage_nodes();
        let down = facts.names(nodes.iter().filter(|id| !facts.is_connected(**id) && !removed.contains(*id)));
        let text = format!(
            "Bring back {down}: too few nodes are up to agree on a layout without the removed machine."
        );
        return vec![step(text, Vec::new())];
    }
    if let Some(step) = blocked_change::next_step(facts) {
        return vec![step];
    }
    let mut steps = Vec::new();
    if layout.is_changing() && !removed.is_empty() {
        let waited_for = &removed - &layout.skipped;
        let must_skip = !waited_for.is_empty() && risk(layout, &Acks::new(), &waited_for) > 0;
        let commands = must_skip
            .then(|| skip_command(layout.current.version))
            .into_iter()
            .chain([WAIT_COMMAND.to_owned()]);
        steps.push(step(
            "Let the layout change that is under way finish without the removed machine.",
            commands.collect(),
        ));
    }
    let mut roles = facts.staged.apply_to(newest);
    let unstaged: Vec<NodeId> = removed.iter().copied().filter(|id| roles.contains_key(id)).collect();
    roles.retain(|id, _| !facts.is_removed(*id));
    let joined: Vec<NodeId> =
        roles.keys().copied().filter(|id| !newest.roles.contains_key(id) && facts.is_machine(*id)).collect();
    let is_leaving = removed.iter().any(|id| newest.roles.contains_key(id));
    let not_started = facts.names(joined.iter().filter(|id| !facts.is_connected(**id)));
    if !not_started.is_empty() {
        let text = format!("Start the storage node on {not_started}: it has joined, but is not connected.");
        steps.push(step(text, Vec::new()));
    }
    if let Some(step) = pending_replacement(facts).or_else(|| after_recovery(facts, &roles)) {
        steps.push(step);
    } else if is_leaving {
        steps.push(after_removal(facts, &roles, &unstaged));
    } else if !joined.is_empty() && not_started.is_empty() {
        steps.extend(replacement(facts, &roles, &joined).or_else(|| after_joining(facts, &roles)));
    }
    steps
}

/// A gateway applies a replacement that was requested in advance, so the operator only has to remove obstacles.
fn pending_replacement(facts: &Facts) -> Option<NextStep> {
    let (old, new) = facts.replacements.iter().find(|(old, new)| {
        facts.layout.newest().roles.contains_key(old) && facts.is_connected(**new) && has_live_majority(facts)
    })?;
    let (old, new) = (facts.name(*old), facts.name(*new));
    let job = facts.workers.iter().find(|job| job.name == REPLACEMENTS_JOB);
    Some(if has_unrelated_changes(facts) {
        let text = format!(
            "{new} cannot replace {old} while other layout changes are staged. Discard them, and repeat them after the replacement:"
        );
        step(text, vec!["hayloft layout revert --yes".to_owned()])
    } else if let Some((error, _)) =
        job.filter(|job| job.errors_in_a_row > 0).and_then(|job| job.last_error.as_ref())
    {
        step(format!("{new} cannot replace {old} yet: {error}."), Vec::new())
    } else {
        step(format!("{new} is about to replace {old}. No action is needed."), Vec::new())
    })
}

/// After `hayloft recover`, suggests assigning a role to this machine's node and removing the lost gateway machines. `roles` includes the
/// staged changes.
fn after_recovery(facts: &Facts, roles: &BTreeMap<NodeId, Role>) -> Option<NextStep> {
    let (id, own) = facts
        .nodes
        .iter()
        .find(|(id, node)| node.is_colocated && !node.bridge_only && !facts.layout.has_role(**id))?;
    let zone = facts.gateway_machines.get(own.machine.as_ref()?)?;
    let is_down = |id: NodeId| facts.state(id) == NodeState::Down;
    let has_gateway = |id: &NodeId| {
        let machine = facts.nodes.get(id).and_then(|node| node.machine.as_ref());
        machine.is_some_and(|name| facts.gateway_machines.contains_key(name))
    };
    let lost: Vec<NodeId> = roles.keys().copied().filter(has_gateway).filter(|other| other != id).collect();
    if lost.is_empty() || !lost.iter().copied().all(is_down) || !has_majority(facts, is_down) {
        return None;
    }
    let megabytes = size_of_disks(own.current()?) / 1_000_000;
    let assign = (!roles.contains_key(id)).then(|| {
        format!(
            "hayloft layout assign {} --zone {} --capacity {megabytes}MB",
            facts.cli_name(*id),
            shell_word(zone)
        )
    });
    let removals = lost.iter().map(|lost| format!("hayloft remove {} --yes", facts.cli_name(*lost)));
    let text = "If this machine replaces one that is lost for good, run the following. The removal shows how to apply the layout.";
    Some(step(text, assign.into_iter().chain(removals).collect()))
}

/// Suggests `node replace` if a new node has joined the zone of a node that is down. Merely adding the new node could leave all partitions
/// on the old one.
fn replacement(facts: &Facts, roles: &BTreeMap<NodeId, Role>, joined: &[NodeId]) -> Option<NextStep> {
    let mut down =
        roles.iter().filter(|(id, _)| facts.is_member(**id) && facts.state(**id) == NodeState::Down);
    let (old, new) = down.find_map(|(old, role)| {
        let can_replace = |other: &Role| other.zone == role.zone && other.witness == role.witness;
        let new = joined.iter().find(|id| roles.get(*id).is_some_and(can_replace))?;
        Some((facts.cli_name(*old), facts.cli_name(*new)))
    })?;
    if !has_live_majority(facts) {
        return Some(step(
            format!("Bring back {old}: too few nodes are up to agree on a layout with {new}."),
            Vec::new(),
        ));
    }
    let text = format!(
        "{new} has joined the zone of {old}, which is down. To keep both, bring back {old} first. If {new} replaces it, run this, \
         then check the status again:"
    );
    // `--apply` is refused while other nodes' roles are staged.
    let apply = if joined.len() == 1 { " --apply" } else { "" };
    Some(step(text, vec![format!("hayloft node replace {old} {new}{apply}")]))
}

fn after_joining(facts: &Facts, roles: &BTreeMap<NodeId, Role>) -> Option<NextStep> {
    let (usable, removals) = without_misplaced_witnesses(facts, roles);
    if !removals.is_empty() && zones_of(&usable).len() < 2 {
        return Some(step(
            "A witness needs storage nodes in 2 other zones: invite a machine at another site.",
            Vec::new(),
        ));
    }
    let has_witness = usable.values().any(|role| role.witness);
    if has_witness || !removals.is_empty() {
        let text = if has_witness {
            "Apply the staged roles. Two sites hold the data, and the witness lets writes continue while one of them is down."
        } else {
            "Three zones can now hold a copy each, so the witness is no longer needed."
        };
        return Some(step(text, [removals, apply_commands(facts, &usable, RECOMMENDED_COPIES)].concat()));
    }
    let (current_copies, zones) =
        (facts.staged.parameters_for(facts.layout.newest()).replication_factor, zones_of(roles).len());
    // With one copy, raise the replication factor even within a zone: spreading unreplicated data over more nodes makes loss more likely.
    let failure_domains = if current_copies == 1 { roles.len() } else { zones };
    let wanted = current_copies.max(failure_domains.min(RECOMMENDED_COPIES));
    let copies = copies_for(wanted, roles.len())?;
    let text = match (copies, zones) {
        (1, _) => "Apply the staged role to start storing data, with 1 copy for now.".to_owned(),
        (2, 2) => "There are 2 zones. With a third or a witness, any one of them can fail, so invite it first if you can. Otherwise keep 2 \
                   copies: each zone has all data, but while either is down, writes fail and the layout cannot be changed."
            .to_owned(),
        (_, RECOMMENDED_COPIES..) => format!("There are {zones} zones. Keep {copies} copies, so that the data survives the loss of any one."),
        _ => format!("Apply the staged roles with {copies} copies. Until there are 3 zones, a zone's failure can stop writes."),
    };
    Some(step(text, apply_commands(facts, roles, copies)))
}

/// The next step after a machine's removal. `unstaged` lists the removed nodes whose removal from the layout is not staged yet.
fn after_removal(facts: &Facts, roles: &BTreeMap<NodeId, Role>, unstaged: &[NodeId]) -> NextStep {
    let newest = facts.layout.newest();
    let current_copies = facts.staged.parameters_for(newest).replication_factor;
    let nodes = without_misplaced_witnesses(facts, roles).0.len();
    let Some((copies, change)) = copies_for(current_copies, nodes).zip(change_commands(facts, roles)) else {
        return step("No storage node is left: invite another machine.", Vec::new());
    };
    let mut commands: Vec<String> =
        unstaged.iter().map(|id| format!("hayloft layout remove {}", id.short())).collect();
    commands.extend(change);
    let mut text = if copies < current_copies {
        format!(
            "Too few nodes are left for {current_copies} copies, so another failure or restart can interrupt service. Invite a replacement, \
             after which the status shows the next command, or continue with {copies}."
        )
    } else {
        "Apply the staged changes, which restores the missing copies on the other nodes.".to_owned()
    };
    if loses_read_quorum(facts, newest) {
        text +=
            " The change must be told not to wait for the removed machine; data that only it held is lost.";
        commands.push(skip_command(newest.version.saturating_add(1)));
    }
    commands.push(WAIT_COMMAND.to_owned());
    step(text, commands)
}

/// Whether removed nodes form a read quorum of any partition. If so, a layout change does not skip them automatically.
fn loses_read_quorum(facts: &Facts, layout: &Layout) -> bool {
    let quorum = read_quorum(ConsistencyMode::Consistent, layout.parameters.replication_factor);
    let sets =
        (0..layout.partitions()).filter_map(|partition| layout.nodes_of(Partition(partition as u16)).ok());
    sets.into_iter().any(|set| set.iter().filter(|id| facts.is_removed(**id)).count() >= quorum)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{cluster, id};
    use super::*;
    use hayloft_common::layout::Parameters;
    use hayloft_common::stamp::Stamp;

    /// Builds roles from `(zone, is_witness)` pairs.
    fn roles(nodes: &[(&str, bool)]) -> BTreeMap<NodeId, Role> {
        let role = |&(zone, witness): &(&str, bool)| Role {
            zone: zone.into(),
            capacity: 1,
            tags: Vec::new(),
            witness,
        };
        (0..).map(id).zip(nodes.iter().map(role)).collect()
    }

    #[test]
    fn witness_is_kept_only_with_exactly_two_storage_zones() {
        let facts = cluster(&[0, 1], 2);
        let joined = |nodes: &[(&str, bool)]| after_joining(&facts, &roles(nodes)).unwrap().commands;
        let (remove, apply) = ("hayloft layout remove 00000000", "hayloft layout apply --copies 3");
        let nodes = [("w", true), ("a", false), ("b", false), ("c", false)];
        assert!(joined(&nodes[..2]).is_empty());
        assert_eq!(joined(&nodes[..3]), [apply]);
        assert_eq!(joined(&nodes), [remove, apply]);
        let left = change_commands(&facts, &roles(&nodes[..2])).unwrap();
        assert_eq!(left, [remove, "hayloft layout apply --copies 1"]);
    }

    #[test]
    fn coding_is_switched_off_when_two_zones_are_left() {
        let mut facts = cluster(&[0, 1, 2], 3);
        let coding = Parameters { coding: true, ..facts.layout.current.parameters };
        facts.staged.stage_parameters(coding, Stamp { micros: 1, writer: 1 });
        let commands = change_commands(&facts, &roles(&[("a", false), ("b", false)])).unwrap();
        assert_eq!(commands, ["hayloft layout config --coding off", "hayloft layout apply --copies 2"]);
    }
}
