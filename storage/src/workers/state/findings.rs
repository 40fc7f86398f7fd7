//! Holds the findings and the progress of `hayloft verify` on this node. The verify worker updates them, and request handlers report them. A
//! *round* is one complete run of the verification.

use hayloft_common::id::NodeId;
use hayloft_common::layout::Partition;
use hayloft_proto_rpc::message::operate::Findings;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// The most findings that are listed in full.
const MAX_SAMPLES: usize = 20;
/// The size limit of the list of objects to restore (about 25,000 objects), which is separate from the other findings.
const MAX_LOST_BYTES: usize = 4 << 20;
pub(crate) const LOST_BLOCK: &str = "block without a good copy on any node";
/// A live version lacks a block reference. The object counts as lost, because nodes do not keep unreferenced blocks.
pub(crate) const LOST_REFERENCE: &str = "version without its reference";
pub(crate) const NEEDS_UNREACHABLE_NODE: &str = "block that needs an unreachable node";
pub(crate) const MISSING_BLOCK: &str = "missing block";
pub(crate) const UNREADABLE_COPY: &str = "unreadable copy";
pub(crate) const NO_REDUNDANCY: &str = "block without a spare";
pub(crate) const UNREFERENCED_BLOCK: &str = "block without reference";
pub(crate) const REPLICAS_DIFFER: &str = "replicas differ";
const ACKNOWLEDGED: &str = "acknowledged loss";
const ACKNOWLEDGED_UNLISTED: &str = "further acknowledged losses do not fit in the list";
const UNLISTED: &str = "block whose object does not fit in the list";
const UNREACHABLE: &str = "replica unreachable";

/// The findings of the last verification, and the position of the current one.
#[derive(Default)]
pub struct Verification(Mutex<State>);

#[derive(Default)]
struct State {
    findings: Findings,
    cursor: Option<Cursor>,
    lost: ObjectList,
    acknowledged: ObjectList,
    /// The problems of the last finished round.
    problems: u64,
    acknowledged_losses: u64,
    requirement: Requirement,
}

/// Whether a recovery command has required a verification.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Requirement {
    #[default]
    None,
    /// The required verification has not started. Any running round began too early to count.
    Waiting,
    /// The latest round satisfies the requirement once it finishes.
    Begun,
}

/// One example finding for each unreadable object, keyed by the text that names the object.
#[derive(Default)]
struct ObjectList {
    samples: BTreeMap<String, String>,
    bytes: usize,
    unlisted: u64,
}

impl ObjectList {
    /// Adds a finding, unless its object is already listed. `text` names a block and its object, separated by ", of ".
    fn add(&mut self, kind: &str, text: &str) {
        let object = text.split_once(", of ").map_or(text, |(_, object)| object);
        if self.samples.contains_key(object) {
            return;
        }
        if self.bytes < MAX_LOST_BYTES {
            let sample = format!("{kind}: {text}");
            self.bytes += sample.len();
            self.samples.insert(object.to_owned(), sample);
        } else {
            self.unlisted += 1;
        }
    }
}

/// What a verification reports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Everything,
    /// Omits problems that the automatic repairs after a disaster recovery will fix. Cluster health would otherwise keep reporting them after they
    /// are fixed.
    PersistentDamage,
}

/// The position of a verification.
#[derive(Clone)]
pub(crate) struct Cursor {
    pub(crate) round: u64,
    pub(crate) scope: Scope,
    pub(crate) partitions: Vec<Partition>,
    /// Index into `partitions`. After the last one, the disks are checked.
    pub(crate) at: usize,
    /// Index into [`TableId::ALL`].
    pub(crate) table: usize,
    /// The stored key to continue from, within the partition and table.
    pub(crate) from: Option<Vec<u8>>,
    /// The peers that were reported as unreachable in this round.
    pub(crate) unreachable_peers: BTreeSet<NodeId>,
}

impl Verification {
    /// Returns the findings so far. The list of objects to restore is omitted until the verification ends, to keep progress polls small.
    pub fn findings(&self) -> Findings {
        let state = self.0.lock();
        let mut findings = state.findings.clone();
        if !findings.running {
            let samples = &mut findings.samples;
            samples.extend(state.lost.samples.values().chain(state.acknowledged.samples.values()).cloned());
            samples.extend((state.acknowledged.unlisted > 0).then(|| ACKNOWLEDGED_UNLISTED.to_owned()));
        }
        findings
    }

    /// The problem count of the last finished verification, excluding problems that resolve when a node returns or catches up.
    pub fn problems(&self) -> u64 {
        self.0.lock().problems
    }

    /// The unreadable versions in the last finished verification whose loss an operator has acknowledged.
    pub fn acknowledged_losses(&self) -> u64 {
        self.0.lock().acknowledged_losses
    }

    /// Whether a disaster recovery command has required a verification that has not finished yet. In such a verification, this node runs every
    /// check itself instead of leaving some to other replicas.
    pub fn is_required(&self) -> bool {
        self.0.lock().requirement != Requirement::None
    }

    pub(crate) fn set_required(&self, is_required: bool) {
        self.0.lock().requirement = if is_required { Requirement::Waiting } else { Requirement::None };
    }

    /// Whether a complete round has run since a recovery command required a verification.
    pub(crate) fn is_fulfilled(&self) -> bool {
        let state = self.0.lock();
        state.requirement == Requirement::Begun && state.cursor.is_none()
    }

    /// Restores the result of a verification from before this process started.
    pub(crate) fn restore_result(&self, problems: u64, acknowledged_losses: u64) {
        let mut state = self.0.lock();
        (state.problems, state.acknowledged_losses) = (problems, acknowledged_losses);
    }

    /// Starts a new round. `is_synced` says whether the node has synced with its peers.
    pub(crate) fn begin(&self, partitions: Vec<Partition>, is_synced: bool, scope: Scope) {
        let mut state = self.0.lock();
        if state.requirement != Requirement::None {
            state.requirement = if is_synced { Requirement::Begun } else { Requirement::Waiting };
        }
        let round = state.findings.round + 1;
        let progress = (0, partitions.len() as u64 + 1);
        state.findings = Findings { round, running: true, progress, ..Findings::default() };
        (state.lost, state.acknowledged) = (ObjectList::default(), ObjectList::default());
        state.cursor = Some(Cursor {
            round,
            scope,
            partitions,
            at: 0,
            table: 0,
            from: None,
            unreachable_peers: BTreeSet::new(),
        });
    }

    pub(crate) fn cursor(&self) -> Option<Cursor> {
        self.0.lock().cursor.clone()
    }

    /// Adds a step's findings and continues at `next` (`None` ends the round), unless another round has begun.
    pub(crate) fn add(&self, round: u64, found: StepFindings, next: Option<Cursor>) {
        let state = &mut *self.0.lock();
        if state.findings.round != round {
            return;
        }
        let findings = &mut state.findings;
        findings.rows += found.rows;
        findings.references += found.references;
        findings.blocks += found.blocks;
        findings.block_bytes += found.block_bytes;
        for (kind, text) in found.problems {
            *findings.wrong.entry(kind.into()).or_default() += 1;
            if [LOST_BLOCK, LOST_REFERENCE, NEEDS_UNREACHABLE_NODE].contains(&kind) {
                state.lost.add(kind, &text);
            } else if findings.samples.len() < MAX_SAMPLES {
                findings.samples.push(format!("{kind}: {text}"));
            }
        }
        if state.lost.unlisted > 0 {
            findings.wrong.insert(UNLISTED.into(), state.lost.unlisted);
        }
        for text in found.acknowledged {
            state.acknowledged.add(ACKNOWLEDGED, &text);
        }
        for (kind, count) in found.pending {
            *findings.pending.entry(kind.into()).or_default() += count;
        }
        findings.running = next.is_some();
        if next.is_none() {
            state.acknowledged_losses = state.acknowledged.samples.len() as u64;
            let is_persistent = |kind: &str| {
                ![UNREACHABLE, NEEDS_UNREACHABLE_NODE, UNLISTED, REPLICAS_DIFFER].contains(&kind)
            };
            let problems =
                findings.wrong.iter().filter(|(kind, _)| is_persistent(kind)).map(|(_, count)| count).sum();
            // A round that could not reach every replica may have missed the earlier problems.
            let is_incomplete =
                [UNREACHABLE, NEEDS_UNREACHABLE_NODE].iter().any(|kind| findings.wrong.contains_key(*kind));
            state.problems = if is_incomplete { state.problems.max(problems) } else { problems };
        }
        findings.progress.0 = next.as_ref().map_or(findings.progress.1, |next| next.at as u64);
        state.cursor = next.map(|next| Cursor { unreachable_peers: found.unreachable_peers, ..next });
    }
}

/// What one step found.
#[derive(Default)]
pub(crate) struct StepFindings {
    pub(crate) rows: u64,
    pub(crate) references: u64,
    pub(crate) blocks: u64,
    pub(crate) block_bytes: u64,
    pub(crate) problems: Vec<(&'static str, String)>,
    /// Lost blocks that are not counted as problems, because an operator has acknowledged them.
    pub(crate) acknowledged: Vec<String>,
    pub(crate) pending: BTreeMap<&'static str, u64>,
    /// [`Cursor::unreachable_peers`], and the peers that this step adds.
    pub(crate) unreachable_peers: BTreeSet<NodeId>,
}

impl StepFindings {
    pub(crate) fn add_problem(&mut self, kind: &'static str, what: impl Into<String>) {
        self.problems.push((kind, what.into()));
    }

    pub(crate) fn unreachable(&mut self, peer: NodeId, partition: Partition, error: &str) {
        self.unreachable_peers.insert(peer);
        self.add_problem(UNREACHABLE, format!("partition {} on {}: {error}", partition.0, peer.short()));
    }

    pub(crate) fn pending(&mut self, kind: &'static str) {
        *self.pending.entry(kind).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_round_on_a_synced_node_fulfils_a_requirement() {
        let verification = Verification::default();
        let is_fulfilled_after = |round| {
            verification.add(round, StepFindings::default(), None);
            verification.is_fulfilled()
        };
        verification.begin(Vec::new(), true, Scope::Everything);
        verification.set_required(true);
        assert!(!is_fulfilled_after(1), "the round began before it was required");
        verification.begin(Vec::new(), false, Scope::Everything);
        assert!(!is_fulfilled_after(2), "the node was not synced");
        verification.begin(Vec::new(), true, Scope::Everything);
        verification.begin(Vec::new(), true, Scope::Everything);
        assert!(!is_fulfilled_after(3), "its findings were discarded");
        assert!(is_fulfilled_after(4));
    }

    #[test]
    fn a_lagging_replica_is_no_damage_and_an_unreachable_one_clears_none() {
        let verification = Verification::default();
        let rounds = [
            (Some(REPLICAS_DIFFER), 0),
            (Some(UNREACHABLE), 0),
            (Some(LOST_BLOCK), 1),
            (Some(UNREACHABLE), 1),
            (Some(NEEDS_UNREACHABLE_NODE), 1),
            (None, 0),
        ];
        for (round, (kind, expected)) in (1..).zip(rounds) {
            verification.begin(Vec::new(), true, Scope::Everything);
            let problems = kind.map(|kind| (kind, String::new())).into_iter().collect();
            verification.add(round, StepFindings { problems, ..StepFindings::default() }, None);
            assert_eq!(verification.problems(), expected, "round {round}");
        }
    }

    #[test]
    fn lost_objects_are_listed_once_and_truncation_is_reported() {
        for (objects, is_truncated) in [(500, false), (100_000, true)] {
            let (verification, mut found) = (Verification::default(), StepFindings::default());
            verification.begin(Vec::new(), true, Scope::Everything);
            for kind in [MISSING_BLOCK, LOST_BLOCK] {
                (0..2 * objects).for_each(|n| found.add_problem(kind, format!("{n}, of object {}", n / 2)));
            }
            found.acknowledged = (0..2 * objects).map(|n| format!("{n}, of object {n}")).collect();
            found.unreachable(NodeId([1; 32]), Partition(0), "down");
            verification.add(1, found, None);
            let findings = verification.findings();
            let named =
                findings.samples.iter().filter(|sample| sample.starts_with(LOST_BLOCK)).count() as u64;
            let unlisted = findings.wrong.get(UNLISTED).copied().unwrap_or(0);
            assert_eq!((named + unlisted / 2, unlisted > 0), (objects, is_truncated));
            assert_eq!(findings.samples.last().unwrap() == ACKNOWLEDGED_UNLISTED, is_truncated);
            assert_eq!(verification.problems(), 4 * objects);
        }
    }
}
