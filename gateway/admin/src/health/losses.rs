//! Warnings about writes that an operator has given up, by forcing a layout or by trusting a node's metadata (`common/docs/data-safety.md`,
//! "Stated losses"). Nothing in the cluster shows what is missing, so they last until they are accepted.

use super::acceptance::Warning;
use super::facts::Facts;
use super::kind::Kind;
use super::problem::{Problem, Subject};
use hayloft_common::date::write_iso;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{Unit, WarningDetail, WarningLevel};
use hayloft_proto::message::completeness::{LossCause, MAX_LOSSES, StatedLoss};
use std::collections::{BTreeMap, BTreeSet};

/// Decisions of one kind that follow each other within this time are steps of one recovery, and give one warning.
const SAME_RECOVERY_MS: u64 = 3_600_000;

/// The losses that are not recovered, grouped by recovery. Nodes copy each other's losses, but a node's word about its own prevails.
fn open_losses(facts: &Facts) -> Vec<Vec<StatedLoss>> {
    let mut all: BTreeMap<(u64, NodeId), ((bool, bool), StatedLoss)> = BTreeMap::new();
    for (id, report) in facts.reports_by_node().filter(|(id, _)| facts.is_member(*id)) {
        let completeness = report.evidence.as_ref().and_then(|evidence| evidence.completeness.as_ref());
        for loss in completeness.iter().flat_map(|completeness| &completeness.losses).take(MAX_LOSSES) {
            let rank = (loss.node == id, loss.is_recovered);
            let known = all.entry((loss.decided_ms, loss.node)).or_insert((rank, *loss));
            if known.0 < rank {
                *known = (rank, *loss);
            }
        }
    }
    let open: Vec<StatedLoss> =
        all.into_values().map(|(_, loss)| loss).filter(|loss| !loss.is_recovered).collect();
    let is_same_recovery = |first: &StatedLoss, next: &StatedLoss| {
        (first.cause, first.layout_version) == (next.cause, next.layout_version)
            && next.decided_ms.abs_diff(first.decided_ms) < SAME_RECOVERY_MS
    };
    open.chunk_by(is_same_recovery).map(<[_]>::to_vec).collect()
}

/// What these losses may have cost, as the subject of a sentence.
fn extent(losses: &[StatedLoss]) -> String {
    let writes = match losses.iter().map(|loss| loss.complete_ms).min().flatten() {
        Some(ms) => format!("Writes after {}", write_iso(ms)),
        None => "Writes of any age".to_owned(),
    };
    match losses.iter().map(|loss| loss.lost_partitions).max() {
        Some(partitions @ 1..) => format!("{writes}, and all data of {partitions} partitions,"),
        _ => writes,
    }
}

fn warning(facts: &Facts, losses: &[StatedLoss]) -> Option<Warning> {
    const COMPARE: &str = "Objects can be missing or outdated, and deleted ones can be back. Compare the buckets with your originals or a \
        backup, and upload what is missing.";
    let first = losses.first()?;
    let decided = write_iso(first.decided_ms);
    let (kind, level, remedy) = match first.cause {
        LossCause::ForcedLayout => (Kind::WritesAbandoned, WarningLevel::Attention, ""),
        LossCause::TrustedMetadata => (
            Kind::MetadataTrusted,
            WarningLevel::Attention,
            " If another node still has those writes, bring it back: they then return by themselves.",
        ),
        // As for the restore of a single node: the operator had no choice, and the setup command has named the time.
        LossCause::RestoredMachine => (Kind::MachineRestored, WarningLevel::Notice, ""),
    };
    let nodes: BTreeSet<NodeId> = losses.iter().map(|loss| loss.node).collect();
    let subject = Subject::new("loss", &format!("{}-{}", first.node, first.decided_ms), facts.names(&nodes));
    let mut problem = Problem::new(kind, subject, format!("That was on {decided}. {COMPARE}{remedy}"))
        .detail(extent(losses));
    if let Some(complete_ms) = losses.iter().map(|loss| loss.complete_ms).min().flatten() {
        problem = problem.measure(first.decided_ms.saturating_sub(complete_ms) / 1000, Unit::Seconds);
    }
    let events = losses.iter().map(|loss| format!("loss {} {}", loss.node, loss.decided_ms));
    let mut warning = Warning::incident(problem, events);
    warning.level = level;
    Some(warning)
}

pub(super) fn loss_warnings(facts: &Facts) -> Vec<Warning> {
    open_losses(facts).iter().filter_map(|losses| warning(facts, losses)).collect()
}

/// The recoveries whose loss needs attention and is not accepted, each with its warning.
fn unaccepted(facts: &Facts) -> impl Iterator<Item = (Vec<StatedLoss>, WarningDetail)> {
    open_losses(facts).into_iter().filter_map(|losses| {
        let detail = warning(facts, &losses)?.into_detail(&facts.accepted);
        (detail.level == WarningLevel::Attention && !detail.is_accepted).then_some((losses, detail))
    })
}

/// The warnings that make a verification fail.
pub(crate) fn unaccepted_losses(facts: &Facts) -> Vec<WarningDetail> {
    unaccepted(facts).map(|(_, detail)| detail).collect()
}

/// The sentence that comes before any claim about the data, while a loss is not accepted.
pub(super) fn loss_sentence(facts: &Facts) -> Option<String> {
    let losses: Vec<StatedLoss> = unaccepted(facts).flat_map(|(losses, _)| losses).collect();
    (!losses.is_empty()).then(|| format!("{} may be lost.", extent(&losses)))
}
