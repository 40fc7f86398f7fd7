//! Warnings for nodes whose host (the machine's owner) has asked to leave the cluster. A request needs attention until a layout grants it.

use super::acceptance::Warning;
use super::facts::Facts;
use super::kind::Kind;
use super::layout_commands::change_commands;
use super::problem::Problem;
use hayloft_common::id::NodeId;

/// Returns a warning for each node that is leaving. Stale reports count too, because the host may already have switched the node off.
pub(super) fn leave_requests(facts: &Facts) -> Vec<Warning> {
    let requests = facts.nodes.iter().filter(|(_, node)| !node.removed).filter_map(|(id, node)| {
        let hosting = node.report.as_ref()?.hosting.filter(|hosting| hosting.is_leaving)?;
        let request =
            Problem::new(Kind::HostLeaving, facts.subject(*id), advice(facts, *id, hosting.is_drained));
        let is_granted = !facts.layout.newest().roles.contains_key(id);
        Some(if is_granted {
            Warning::notice(request)
        } else {
            Warning::incident(request, [format!("leave {id}")])
        })
    });
    requests.collect()
}

fn advice(facts: &Facts, id: NodeId, is_drained: bool) -> String {
    let (name, newest) = (facts.cli_name(id), facts.layout.newest());
    let final_step = if facts.is_machine(id) {
        format!("run `hayloft remove {name} --yes`")
    } else {
        format!("have it stopped, and run `hayloft node forget {name}`")
    };
    if is_drained && !facts.layout.has_role(id) {
        return format!("Its data has moved: {final_step}.");
    }
    let follow_up = format!("When the status says that its data has moved, {final_step}.");
    if !newest.roles.contains_key(&id) {
        return format!(
            "It waits for the other nodes to confirm their copies; `hayloft layout wait` shows the progress. {follow_up}"
        );
    }
    let mut roles = facts.staged.apply_to(newest);
    roles.remove(&id);
    let replace = format!("Invite a replacement, and run `hayloft node replace {name} NEW --apply`.");
    let Some(commands) = change_commands(facts, &roles) else { return format!("{replace} {follow_up}") };
    let alternative = if roles.len() < newest.parameters.replication_factor {
        "continue with fewer copies"
    } else {
        "move its data to the other nodes"
    };
    format!(
        "{replace} Or {alternative}: `hayloft layout remove {name}`, `{}`. {follow_up}",
        commands.join("`, `")
    )
}
