//! Health warnings: everything that an operator should know, and that does not make the cluster degraded. This file gives each its level.

use super::acceptance::Warning;
use super::encryption;
use super::facts::{Facts, is_permission_error};
use super::feeds::feed_problems;
use super::hosts::leave_requests;
use super::kind::Kind;
use super::layout_risks::layout_risks;
use super::losses::loss_warnings;
use super::other_cluster::other_cluster_warning;
use super::problem::{Problem, Subject};
use super::problems::connection;
use super::recovery::recovery_warnings;
use super::single_points::single_points;
use super::space::{forecasts, unreturned_space};
use super::spool::{nearly_full_spool, witness_status};
use hayloft_common::capability::{Capability, OldMember, list_members};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::text::shell_word;
use hayloft_proto::admin::{NodeState, Unit, WarningLevel};
use hayloft_proto::message::operate::WorkerInfo;
use std::collections::BTreeMap;

/// All warnings, the most urgent first.
pub(crate) fn warnings(facts: &Facts) -> Vec<Warning> {
    let feeds = feed_problems(facts.feeds.as_deref().unwrap_or_default());
    let mut all = loss_warnings(facts);
    all.extend(other_cluster_warning(facts));
    all.extend(recovery_warnings(facts));
    all.extend(failing_workers(facts).chain(feeds).chain(open_review(facts)).map(Warning::fault));
    all.extend(lifecycle_lags(facts).map(Warning::fault));
    all.extend(disk_errors(facts));
    all.extend(leave_requests(facts));
    all.extend(unreturned_space(facts).into_iter().chain(forecasts(facts)).map(Warning::notice));
    if let Some(spool) = witness_status(facts).as_ref().and_then(nearly_full_spool) {
        // With all nodes up, the spool is already draining.
        let is_draining = facts.layout.storage_nodes().into_iter().all(|id| facts.state(id) == NodeState::Up);
        let mut warning = Warning::notice(spool);
        if is_draining {
            warning.level = WarningLevel::Risk;
        }
        all.push(warning);
    }
    all.extend(setting_mistakes(facts).into_iter().chain(encryption::warnings(facts)).map(Warning::risk));
    all.extend(layout_risks(facts));
    all.extend(facts.nodes.keys().filter_map(|id| node_without_role(facts, *id)).map(Warning::risk));
    all.extend(single_points(facts));
    all.extend(super::pools::pool_risks(facts).map(Warning::risk));
    let unfinished = [recovery_key(facts), upgrade(facts), conversion(facts)];
    all.extend(unfinished.into_iter().flatten().map(Warning::risk));
    all.sort_by_key(|warning| warning.level);
    all
}

/// An acceptance covers one count, so a further error raises the warning again. An offline disk is a problem of its own.
fn disk_errors(facts: &Facts) -> impl Iterator<Item = Warning> {
    let disks = facts
        .reports_by_node()
        .flat_map(|(id, report)| report.status.disks.iter().map(move |disk| (id, disk)));
    disks.filter_map(|(id, disk)| {
        let detail = disk.detail.as_ref().filter(|detail| detail.errors > 0 && !detail.is_offline && !detail.is_retiring)?;
        let (error, path) = (detail.last_error.as_deref()?, shell_word(&disk.path));
        let advice = if is_permission_error(error) {
            format!("Most recently, {error}. Let the node's user read and write all files below {path}, then run `hayloft block retry --all`.")
        } else {
            format!(
                "Most recently, {error}. Check its cable and its SMART values. If the count keeps rising, run `hayloft disk replace {path} NEW` on that machine."
            )
        };
        let problem = Problem::new(Kind::DiskErrors, facts.subject(id).disk(&disk.path), advice);
        let occurrence = format!("errors of disk {} of {id}: {}", detail.id.as_deref()?, detail.errors);
        Some(Warning::incident(problem.measure(detail.errors, Unit::Count), [occurrence]))
    })
}

/// The errors themselves are left out, because they can name objects.
fn failing_workers(facts: &Facts) -> impl Iterator<Item = Problem> {
    let own = WorkerInfo::failing(&facts.workers).map(|worker| Subject::gateway().worker(worker));
    let of_nodes = facts.reports_by_node().flat_map(move |(id, report)| {
        let workers = report.evidence.iter().flat_map(|evidence| &evidence.failing_workers);
        workers.map(move |worker| facts.subject(id).worker(worker))
    });
    own.chain(of_nodes)
        .map(|worker| Problem::new(Kind::WorkerFailing, worker, "`hayloft worker list --errors` shows why."))
}

fn lifecycle_lags(facts: &Facts) -> impl Iterator<Item = Problem> {
    facts.lifecycle_lags.iter().map(|lag| {
        let advice = "Expired objects stay, and take space. `hayloft worker list --errors` shows if the pass fails. Otherwise, give \
                      the rules a prefix, or spread the objects over several buckets.";
        let subject = Subject::new("bucket", &lag.id.to_string(), format!("\"{}\"", lag.bucket));
        Problem::new(Kind::LifecycleBehind, subject, advice).measure(lag.took.as_secs(), Unit::Seconds)
    })
}

fn open_review(facts: &Facts) -> Option<Problem> {
    let advice = "`hayloft review` lists what is paused until then.";
    facts.has_open_review.then(|| Problem::new(Kind::ReviewOpen, Subject::cluster(), advice))
}

/// Mistakes in settings arrive as text, so the first sentence of each stands for its subject.
fn setting_mistakes(facts: &Facts) -> Vec<Problem> {
    let mistake = |kind, owner: Subject, name: String, text: &str| {
        let (what, advice) = text.split_at(text.find(". ").map_or(text.len(), |end| end + 1));
        let setting = Subject::new("setting", &Hash::of(what.as_bytes()).to_string()[..12], name);
        Problem::new(kind, owner.join(setting), advice.trim_start()).detail(what)
    };
    // A node's text is attributed and cut short, because its host may write anything. The nodes of one machine all report the same.
    let mut of_nodes = BTreeMap::new();
    for (id, report) in facts.reports_by_node() {
        for text in report.evidence.iter().flat_map(|evidence| &evidence.warnings).take(20) {
            of_nodes.entry(&text[..text.floor_char_boundary(600)]).or_insert(id);
        }
    }
    let own = facts.setting_warnings.iter();
    own.map(|text| mistake(Kind::GatewaySetting, Subject::gateway(), String::new(), text))
        .chain(
            of_nodes
                .into_iter()
                .map(|(text, id)| mistake(Kind::NodeSetting, facts.subject(id), facts.name(id), text)),
        )
        .collect()
}

fn node_without_role(facts: &Facts, id: NodeId) -> Option<Problem> {
    if facts.affects_health(id) {
        return None;
    }
    let state = facts.state(id);
    if state != NodeState::Down || facts.layout.has_role(id) {
        return connection(facts, id, state);
    }
    // No warning for a machine that has just joined: the next steps already tell the operator to start it.
    if facts.is_machine(id) && facts.staged.roles().any(|(node, role)| node == id && role.is_some()) {
        return None;
    }
    let (kind, advice) = if facts.may_have_last_copies(id) {
        let advice = "It may have blocks that the other nodes lack: bring it back, and keep its disks.";
        (Kind::NeededNodeDown, advice.to_owned())
    } else {
        let (command, flag) = if facts.is_machine(id) { ("remove", " --yes") } else { ("node forget", "") };
        let loss = facts.abandoned_writes(id).map_or_default(|loss| format!("{loss} "));
        let kind = if facts.is_bridge_only(id) { Kind::BridgeDown } else { Kind::UnassignedNodeDown };
        (kind, format!("{loss}If it is gone for good, run `hayloft {command} {}{flag}`.", facts.cli_name(id)))
    };
    let cause = facts.failed_links_to(id).first().map(|link| format!(" ({})", link.error));
    Some(Problem::new(kind, facts.subject(id), advice).detail(cause.unwrap_or_default()))
}

fn recovery_key(facts: &Facts) -> Option<Problem> {
    let advice = "Anyone who takes the machine could also erase all recovery points. Save it elsewhere with `hayloft recovery-key \
                  export`, then delete it here with `hayloft recovery-key remove`.";
    facts.has_recovery_key.then(|| Problem::new(Kind::RecoveryKeyOnMachine, Subject::gateway(), advice))
}

fn conversion(facts: &Facts) -> Option<Problem> {
    facts.is_converting.then(|| {
        let unconverted = facts.names(facts.nodes.keys().filter(|id| !facts.is_machine(**id)));
        let first = if unconverted.is_empty() {
            "When `hayloft machines` lists every gateway,".to_owned()
        } else {
            format!("Run `hayloft init --existing` on {unconverted}. Then")
        };
        let advice = format!("{first} run `hayloft init --existing --finish`.");
        Problem::new(Kind::ConversionUnfinished, Subject::cluster(), advice)
    })
}

fn upgrade(facts: &Facts) -> Option<Problem> {
    let members: Vec<OldMember> = facts.old_members().into_iter().cloned().collect();
    let missing = || facts.unavailable.iter().map(|refusal| refusal.requirement.capability);
    let release = missing().map(Capability::since).max()?;
    let waiting: Vec<&str> = missing().map(Capability::description).collect();
    let advice = format!("Not available until it is: {}.", waiting.join("; "));
    let problem =
        Problem::new(Kind::UpgradeUnfinished, Subject::new("release", &release.to_string(), ""), advice);
    Some(problem.measure(members.len() as u64, Unit::Count).detail(list_members(&members)))
}
