//! A layout change that cannot finish, because a node lacks the space for its new share, and the ways out of it.

use super::capacity::free_on_disks;
use super::facts::{Facts, working_disks};
use super::kind::Kind;
use super::layout_commands::change_commands;
use super::problem::Problem;
use super::shortfall::{Shortfall, offered, partition_bytes};
use hayloft_common::capability::Capability;
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Layout, Partition, Phase, Role};
use hayloft_common::schema::StorageClass;
use hayloft_proto::admin::NextStep;

/// A node with less free space takes no more blocks.
const MIN_FREE_BYTES: u64 = 4 << 20;

/// The nodes that must store more under `next` than under `old`.
fn receivers(old: &Layout, next: &Layout) -> Vec<NodeId> {
    let gains = |class| {
        let (before, during) = (old.halves_by_node(class, None), old.halves_by_node(class, Some(next)));
        during.into_iter().filter(move |(node, halves)| *halves > before.get(node).copied().unwrap_or(0))
    };
    gains(StorageClass::Standard).chain(gains(StorageClass::Coded)).map(|(node, _)| node).collect()
}

/// The nodes that the change waits for in vain: they are full, or will be before they have their share.
fn blockers(facts: &Facts) -> Vec<Shortfall> {
    let layout = &facts.layout;
    let Some(old) = layout.old.as_ref().filter(|_| layout.phase == Phase::Introduced) else {
        return Vec::new();
    };
    let stored = facts.stored.map(|stored| stored.bytes.saturating_add(stored.upload_bytes));
    let peaks = partition_bytes(facts, stored).by_node(old, Some(&layout.current));
    let receivers = receivers(old, &layout.current);
    let moves = (0..old.partitions()).any(|p| !old.same_placement(&layout.current, Partition(p as u16)));
    let blocker = |(&node, role): (&NodeId, &Role)| {
        let report = facts.report(node).filter(|report| report.synced < layout.current.version)?;
        let (needed, offered) = (peaks.get(&node).copied().unwrap_or(0), offered(facts, node));
        let is_full = working_disks(report).next().is_some()
            && free_on_disks(report).min(report.allowed_bytes()) < MIN_FREE_BYTES;
        let is_blocked = if receivers.contains(&node) {
            needed > offered || is_full && needed > 0
        } else {
            moves && is_full && !role.witness && report.status.to_fetch.is_some()
        };
        let shortfall = Shortfall { node, needed, capacity: u64::MAX, offered, is_no_worse: false };
        (is_blocked && !layout.skipped.contains(&node)).then_some(shortfall)
    };
    layout.current.roles.iter().filter_map(blocker).collect()
}

/// A node that blocks the change, and to which the newest queued layout would not copy anything.
pub(crate) fn relieved_by_queue(facts: &Facts) -> Option<NodeId> {
    let (old, newest) = (facts.layout.old.as_ref()?, facts.layout.queued.last()?);
    let (now, then) = (receivers(old, &facts.layout.current), receivers(old, newest));
    let is_relieved =
        |node: &NodeId| !newest.roles.contains_key(node) || now.contains(node) && !then.contains(node);
    blockers(facts).into_iter().map(|blocker| blocker.node).find(is_relieved)
}

/// A lost node whose role the change hands to its successor.
pub(crate) fn interrupted_replacement(facts: &Facts) -> Option<NodeId> {
    let old = facts.layout.old.as_ref().filter(|_| facts.layout.phase == Phase::Introduced)?;
    facts.replacements.keys().copied().find(|lost| old.roles.contains_key(lost))
}

fn needs_upgrade(facts: &Facts) -> bool {
    facts.unavailable.iter().any(|refusal| refusal.requirement.capability == Capability::AbandonedChanges)
}

/// The command that cancels the change, unless it would be refused.
fn cancel_command(facts: &Facts) -> Option<String> {
    (facts.layout.may_abandon() && interrupted_replacement(facts).is_none())
        .then(|| format!("hayloft layout cancel --version {} --yes", facts.layout.current.version))
}

/// The commands that take `node` out of the layout, if the change has added it. The former nodes held all data without it.
fn removal_commands(facts: &Facts, node: NodeId) -> Option<Vec<String>> {
    let mut roles = facts.staged.apply_to(facts.layout.newest());
    roles.remove(&node)?;
    let is_new = facts.layout.old.as_ref().is_some_and(|old| !old.roles.contains_key(&node));
    let apply = change_commands(facts, &roles).filter(|_| is_new && facts.layout.may_abandon())?;
    Some([vec![format!("hayloft layout remove {}", facts.cli_name(node))], apply].concat())
}

/// The ways out that abandon the change, as sentences.
fn ways_out(facts: &Facts, node: NodeId) -> String {
    if needs_upgrade(facts) {
        return " To take it out or to cancel the change, first finish the upgrade.".to_owned();
    } else if !facts.layout.may_abandon() {
        return String::new();
    }
    let name = facts.cli_name(node);
    let replace = format!(
        " Or invite a larger machine, and run `hayloft node replace {name} NEW --capacity SIZE --apply`."
    );
    let remove = removal_commands(facts, node)
        .map(|commands| format!(" Or continue without it: `{}`.", commands.join("`, `")));
    let cancel =
        cancel_command(facts).map(|command| format!(" Or return to the former layout: `{command}`."));
    [Some(replace), remove, cancel].into_iter().flatten().collect()
}

pub(super) fn problems(facts: &Facts) -> Vec<Problem> {
    let problem = |blocker: Shortfall| {
        let space = if blocker.needed > blocker.offered {
            format!(
                "It must store about {}, but offers {}. {}",
                human_size(blocker.needed),
                human_size(blocker.offered),
                blocker.remedy(facts)
            )
        } else {
            "Give it more space, and the change continues.".to_owned()
        };
        Problem::new(
            Kind::LayoutChangeBlocked,
            facts.subject(blocker.node),
            space + &ways_out(facts, blocker.node),
        )
        .detail(facts.layout.current.version.to_string())
    };
    blockers(facts).into_iter().map(problem).collect()
}

/// The shortest way out that keeps the rest of the change, or else the way back.
pub(super) fn next_step(facts: &Facts) -> Option<NextStep> {
    let blockers = blockers(facts);
    let node = blockers.first().filter(|_| !needs_upgrade(facts))?.node;
    let name = facts.name(node);
    let (way, mut commands) = match removal_commands(facts, node).filter(|_| blockers.len() == 1) {
        Some(commands) => ("continue without it", commands),
        None => ("return to the former layout", vec![cancel_command(facts)?]),
    };
    commands.push("hayloft layout wait".to_owned());
    Some(NextStep {
        text: format!("The layout change cannot finish. Give {name} more space, or {way}:"),
        commands,
    })
}
