//! The risks of permanently removing a storage node, and what a removed gateway reports.
//!
//! A removal cannot be undone, so a node that is down is treated like one that is up: it may hold a needed copy.

use super::facts::Facts;
use super::kind::Kind;
use super::layout_commands::change_commands;
use super::next_steps::has_majority;
use super::problem::{Problem, Subject};
use super::routes::{endpoint_names, sole_bridges};
use super::shares::{is_needed_for_rebuild, shares_of};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ConsistencyMode, Share, read_quorum, write_quorum};
use hayloft_proto::admin::NodeState;
use std::collections::BTreeSet;

const ADD_A_BRIDGE: &str =
    "First open the RPC port of another machine, or add a bridge with `hayloft invite NAME --bridge`.";

/// The only problem of a removed gateway. To it every node seems down, and the advice for that would harm a cluster that works.
pub(super) fn own_removal(facts: &Facts) -> Option<Problem> {
    let advice = "Run `hayloft status` on another machine. This one can return only with a new invitation.";
    facts.is_gateway_removed().then(|| Problem::new(Kind::GatewayRemoved, Subject::gateway(), advice))
}

/// Lists the risks of removing `node`, each with a safer alternative. Empty if the removal is safe.
pub(crate) fn removal_risks(facts: &Facts, node: NodeId) -> Vec<String> {
    let loss = facts.loss_without(&[node].into()).lines();
    data_risk(facts, node).into_iter().chain(loss).chain(bridge_risk(facts, node)).collect()
}

impl Facts {
    /// Whether the cluster may depend on `nodes` for some data, now or once the applied layouts are in force.
    pub(crate) fn needs_any(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.layout.live().chain(&self.layout.queued).any(|layout| self.loss_in(layout, nodes).affected > 0)
            || nodes.iter().any(|node| {
                self.may_hold_lost_blocks(*node)
                    || self.may_have_last_copies(*node)
                    || self.layout.has_role(*node) && is_needed_for_rebuild(self, *node)
            })
    }
}

/// Whether removing `node` would permanently leave the layout without the majority that a layout change needs.
pub(crate) fn removal_ends_majority(facts: &Facts, node: NodeId) -> bool {
    facts.layout.has_role(node) && !has_majority(facts, |id| id == node)
}

/// Whether a removed gateway could still reach a quorum of some partition through members that have not `confirmed` its removal. Removed nodes count
/// towards that quorum, because they may run on the stolen machine.
pub(crate) fn removed_gateway_can_reach_quorum(facts: &Facts, confirmed: &[NodeId]) -> bool {
    facts.layout.live().any(|layout| {
        let (mode, copies) = (ConsistencyMode::Consistent, layout.parameters.replication_factor);
        let quorum = read_quorum(mode, copies).min(write_quorum(mode, copies));
        let unconfirmed = layout.roles.keys().filter(|id| !confirmed.contains(id) && !facts.is_removed(**id));
        let mut sets = unconfirmed
            .flat_map(|id| layout.partitions_of(*id))
            .filter_map(|partition| layout.nodes_of(partition).ok());
        sets.any(|set| set.iter().filter(|id| !confirmed.contains(id)).count() >= quorum)
    })
}

fn data_risk(facts: &Facts, node: NodeId) -> Option<String> {
    let layout = &facts.layout;
    if facts.may_hold_lost_blocks(node) {
        return Some(
            "It may have the only copy of blocks that the other nodes are still fetching. First mount any disk that it lacks, and wait \
             until `hayloft verify` succeeds."
                .to_owned(),
        );
    }
    if !layout.has_role(node) {
        return facts.may_have_last_copies(node).then(|| {
            "It may have the only copy of data that the other nodes lack, and could never offer it again. First bring it back into the \
             cluster, and wait until `hayloft verify` succeeds."
                .to_owned()
        });
    }
    if is_needed_for_rebuild(facts, node) {
        return Some(
            "The other nodes cannot rebuild all data without it, so that data would be lost. First bring it back, and wait until \
             `hayloft verify` succeeds."
                .to_owned(),
        );
    }
    if let Some(step) = super::blocked_change::next_step(facts) {
        return Some(format!("{} `{}`. Then remove the machine.", step.text, step.commands.join("`, `")));
    }
    if layout.is_changing() {
        return Some(
            "A layout change is under way, and may still need this machine's copies. First run `hayloft layout wait`."
                .to_owned(),
        );
    }
    let copies = layout.current.parameters.replication_factor;
    // Moving data needs the quorums of the consistent mode, even if the cluster uses a weaker consistency mode.
    let quorum = write_quorum(ConsistencyMode::Consistent, copies);
    let others = layout.current.roles.keys().copied().filter(|id| *id != node);
    let unhealthy: BTreeSet<NodeId> = others.filter(|id| facts.state(*id) != NodeState::Up).collect();
    if copies <= quorum {
        let effect = if copies == 1 {
            "It holds the only copy of some data, which would be lost."
        } else {
            "The layout keeps 2 copies and a write needs both, so writes would fail."
        };
        let majority_warning = if has_majority(facts, |id| id == node) {
            ""
        } else {
            " The layout could never be changed again, because that needs a majority of its nodes."
        };
        return Some(format!("{effect}{majority_warning} {}", drain_advice(facts, node)));
    }
    let lacks_quorum =
        |set: Vec<NodeId>| set.iter().filter(|id| **id != node && !unhealthy.contains(id)).count() < quorum;
    let partitions = layout.current.partitions_of(node).into_iter();
    let at_risk =
        partitions.filter(|partition| layout.current.nodes_of(*partition).is_ok_and(lacks_quorum)).count();
    let effect = if at_risk > 0 {
        format!("{at_risk} partitions would have no quorum, and could lose recent writes")
    } else if !has_majority(facts, |id| id == node || unhealthy.contains(&id)) {
        "Too few nodes would be left to agree on the next layout".to_owned()
    } else {
        return backlog_risk(facts, node).or_else(|| redundancy_risk(facts, node));
    };
    Some(format!(
        "{effect}, because other nodes are down, incomplete or removed: {}. First repair them, or finish their replacement; see `hayloft status`.",
        facts.names(&unhealthy)
    ))
}

/// The risk that a resyncing peer needs block copies or fragments that only this node has. Such a peer still counts as complete until a
/// fetch fails.
fn backlog_risk(facts: &Facts, node: NodeId) -> Option<String> {
    let layout = &facts.layout.current;
    let partitions = layout.partitions_of(node).into_iter().filter(|partition| layout.has_shares(*partition));
    let mut peers = partitions.flat_map(|partition| layout.nodes_of(partition).unwrap_or_default());
    let is_fetching = |id: &NodeId| facts.report(*id).is_some_and(|report| report.status.to_fetch.is_some());
    let peer = peers.find(|id| *id != node && is_fetching(id))?;
    Some(format!(
        "{} is still fetching blocks, and may need this machine to rebuild them. First wait until `hayloft status` shows no resync.",
        facts.name(peer)
    ))
}

/// The risk that removal leaves blocks without redundancy, in a layout with erasure coding or a witness. It is not reported for a node that
/// is down, because the redundancy is then already lost.
fn redundancy_risk(facts: &Facts, node: NodeId) -> Option<String> {
    let mut remaining = shares_of(&facts.layout.current, |id| id != node);
    (facts.state(node) != NodeState::Down && remaining.any(|shares| !Share::has_spare(&shares))).then(|| {
        format!(
            "Some data would have no spare until it is rebuilt, so one more failure would lose it. First let a new machine take \
             over while this one is running: `hayloft node replace {} NEW --apply`, `hayloft layout wait`.",
            facts.cli_name(node)
        )
    })
}

fn drain_advice(facts: &Facts, node: NodeId) -> String {
    let mut roles = facts.staged.apply_to(facts.layout.newest());
    roles.remove(&node);
    match change_commands(facts, &roles) {
        None => "First add another machine with `hayloft invite`.".to_owned(),
        Some(commands) => format!(
            "First move its data while it is running: `hayloft layout remove {}`, `{}`, `hayloft layout wait`.",
            facts.cli_name(node),
            commands.join("`, `")
        ),
    }
}

fn bridge_risk(facts: &Facts, node: NodeId) -> Option<String> {
    if let Some(pairs) = sole_bridges(facts).get(&node) {
        return Some(format!(
            "It is the only bridge between {}. {ADD_A_BRIDGE}",
            endpoint_names(facts, pairs)
        ));
    }
    // Fall back on addresses, because the reports do not show which nodes depend on a bridge that is down.
    let others = || facts.nodes.iter().filter(|(id, other)| **id != node && !other.removed);
    let is_last_address =
        facts.nodes.get(&node)?.address.is_some() && others().all(|(_, other)| other.address.is_none());
    (is_last_address && others().count() > 1).then(|| {
        format!(
            "It is the only machine with an address, so the others could not reach each other. {ADD_A_BRIDGE}"
        )
    })
}
