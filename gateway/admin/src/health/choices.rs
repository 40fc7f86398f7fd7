//! The problems of a cluster whose owner has chosen one side of a split with the recovery key.

use super::facts::Facts;
use super::kind::Kind;
use super::next_steps::has_live_majority;
use super::problem::{Problem, Subject};
use hayloft_common::date::write_iso;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::Unit;

pub(super) fn problems(facts: &Facts) -> Vec<Problem> {
    let abandoned: Vec<NodeId> = facts.nodes.keys().copied().filter(|id| facts.is_abandoned(*id)).collect();
    conflict(facts).or_else(|| missing_layout(facts, &abandoned)).map_or_else(
        || {
            let (with_role, without): (Vec<NodeId>, Vec<NodeId>) =
                abandoned.iter().partition(|id| facts.is_member(**id));
            left_behind(facts, &without)
                .into_iter()
                .chain(with_role.into_iter().map(|id| must_rejoin(facts, id)))
                .collect()
        },
        |problem| vec![problem],
    )
}

fn choose_command(facts: &Facts, id: NodeId) -> String {
    format!("`hayloft layout choose {}`", facts.cli_name(id))
}

fn conflict(facts: &Facts) -> Option<Problem> {
    facts.choices.are_in_conflict().then(|| {
        let nodes: Vec<&NodeId> = facts.choices.in_force().filter_map(|choice| choice.nodes.first()).collect();
        let commands: Vec<String> = nodes.iter().map(|id| choose_command(facts, **id)).collect();
        let advice = format!(
            "Each side has its own writes, and a gateway that was on neither serves nothing. Copy out what you need from one, and keep the \
             other with {}.",
            commands.join(" or ")
        );
        Problem::new(Kind::ChoicesConflict, Subject::cluster(), advice).detail(facts.names(nodes))
    })
}

/// Only abandoned nodes answer, or the chosen node itself has an abandoned layout.
fn missing_layout(facts: &Facts, abandoned: &[NodeId]) -> Option<Problem> {
    let chosen = &facts.choices.in_force().next()?.nodes;
    let is_unforced = abandoned.iter().any(|id| chosen.contains(id));
    if abandoned.is_empty() || !(facts.layout.is_empty() || is_unforced && !has_live_majority(facts)) {
        return None;
    }
    let names = facts.names(chosen);
    let remedy = if is_unforced {
        format!(
            "Restart the daemons on {names}. If this stays, its metadata is older than the choice: repeat `hayloft recover --last-survivor` there."
        )
    } else {
        format!("Start {names}.")
    };
    let other = abandoned.iter().find(|id| !chosen.contains(id)).or(abandoned.first())?;
    let advice = format!(
        "{remedy} To give up what was written there, and go back to the earlier cluster, run {}.",
        choose_command(facts, *other)
    );
    Some(Problem::new(Kind::ChosenLayoutMissing, Subject::cluster(), advice).detail(names))
}

fn left_behind(facts: &Facts, nodes: &[NodeId]) -> Option<Problem> {
    let (first, choice) = (nodes.first()?, facts.choices.in_force().next()?);
    let names: Vec<String> = nodes.iter().map(|id| facts.cli_name(*id)).collect();
    let advice = format!(
        "The cluster has continued without them since {}. Keep their disks until you miss nothing, then switch them off. To replace them, run \
         `hayloft invite {} --replace --apply`. To go back to them instead, and give up what was written here since, run {}.",
        write_iso(choice.signed_ms),
        names.join(" "),
        choose_command(facts, *first)
    );
    let problem = Problem::new(Kind::SideAbandoned, Subject::cluster(), advice);
    Some(problem.detail(facts.names(nodes)).measure(nodes.len() as u64, Unit::Count))
}

fn must_rejoin(facts: &Facts, id: NodeId) -> Problem {
    let advice = format!(
        "To make it a copy again, stop it, move its metadata database and the `recovery` directory of each data disk away, and start it. That \
         erases what was written only there. Until then, {} returns to that data.",
        choose_command(facts, id)
    );
    Problem::new(Kind::NodeMustRejoin, facts.subject(id), advice)
}
