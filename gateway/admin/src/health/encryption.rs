//! The state of encryption and its problems: missing keys, rejected rows, and a conversion or rotation that cannot finish.

use super::facts::Facts;
use super::kind::Kind;
use super::problem::{Problem, Subject};
use hayloft_common::crypt::{KeyState, PLAINTEXT, Rejection};
use hayloft_common::id::NodeId;
use hayloft_gateway_jobs::reseal::{Stage, Wait};
use hayloft_proto::admin::{
    EncryptionProgress, EncryptionStage, EncryptionState, EncryptionStatus, RejectedRows, RejectionCause,
    Unit,
};
use hayloft_proto::roster::row_keys::Rejections;
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) fn encryption_state(facts: &Facts) -> EncryptionState {
    let keys = facts.encryption.keys;
    match (EncryptionState::from(keys), facts.encryption.progress.stage) {
        (EncryptionState::On, Stage::Blocks) => EncryptionState::Converting,
        // The old keys are retired, but the worker has not reported its next stage yet. Generation 1 identifies the initial encryption,
        // because a rotation always produces a higher generation.
        (EncryptionState::On, Stage::Rows) if keys.newest == 1 => EncryptionState::Converting,
        (EncryptionState::On, Stage::Rows) => EncryptionState::Rotating,
        (state, _) => state,
    }
}

pub(crate) fn encryption_status(facts: &Facts) -> EncryptionStatus {
    let (encryption, state) = (&facts.encryption, encryption_state(facts));
    let progress = &encryption.progress;
    let needs_operator = |wait: &Wait| matches!(wait, Wait::Uploads { .. } | Wait::Objects { .. });
    EncryptionStatus {
        state,
        generation: encryption.keys.newest,
        oldest_generation: encryption.keys.oldest,
        has_keys: !encryption.lacks_keys,
        progress: state.is_changing().then(|| EncryptionProgress {
            stage: if progress.stage == Stage::Blocks {
                EncryptionStage::Blocks
            } else {
                EncryptionStage::Rows
            },
            done: progress.done.count,
            done_bytes: progress.done.bytes,
            remaining: progress.remaining.map(|remaining| remaining.count),
            remaining_bytes: progress.remaining.map(|remaining| remaining.bytes),
            waiting_for: progress.waiting.iter().map(|wait| describe_wait(facts, wait)).collect(),
            is_blocked: !progress.waiting.is_empty() && progress.waiting.iter().all(needs_operator),
            error: progress.last_error.clone(),
        }),
    }
}

fn describe_wait(facts: &Facts, wait: &Wait) -> String {
    match wait {
        Wait::WritesInFlight => "writes in flight to end".to_owned(),
        Wait::LayoutChange => "the layout change".to_owned(),
        Wait::Node { node, .. } => format!("node {}", facts.name(*node)),
        Wait::Uploads { .. } => "open multipart uploads".to_owned(),
        Wait::Objects { .. } => "objects that cannot be read".to_owned(),
    }
}

/// The nodes whose last rejected row would be accepted under `keys`, each with the time of that rejection.
pub(super) fn readmitted(keys: KeyState, all: &BTreeMap<NodeId, Rejections>) -> Vec<(NodeId, Duration)> {
    let accepted = all.iter().filter(|(_, rejections)| match rejections.last.reason {
        Rejection::Retired(generation) => generation >= keys.oldest,
        Rejection::Unauthenticated => keys.oldest == PLAINTEXT,
        // Anti-entropy can bring a node rows of a new key before gossip brings it the roster.
        Rejection::UnknownGeneration(generation) => generation <= keys.newest,
        Rejection::Altered | Rejection::Misplaced => false,
    });
    accepted.map(|(node, rejections)| (*node, rejections.last_at)).collect()
}

/// The rejections that are a current problem. Those of removed nodes are left out.
pub(super) fn recent_rejections(facts: &Facts) -> Vec<RejectedRows> {
    rejected_rows(facts).into_iter().filter(|rows| rows.is_recent && !facts.is_removed(rows.node)).collect()
}

/// Summarizes the rejected rows of each node, ordered by the time of the node's first rejection.
pub(crate) fn rejected_rows(facts: &Facts) -> Vec<RejectedRows> {
    let mut all: Vec<(&NodeId, &Rejections)> = facts.encryption.rejections.iter().collect();
    all.sort_by_key(|(_, rejections)| rejections.first_at);
    let to_api = |(node, rejections): (&NodeId, &Rejections)| {
        let age = facts.encryption.now.saturating_sub(rejections.last_at);
        RejectedRows {
            node: *node,
            name: facts.name(*node),
            count: rejections.count,
            cause: match rejections.last.reason {
                Rejection::Retired(_) => RejectionCause::Retired,
                Rejection::Unauthenticated => RejectionCause::Unauthenticated,
                Rejection::Altered | Rejection::Misplaced | Rejection::UnknownGeneration(_) => {
                    RejectionCause::Forged
                }
            },
            last_row: rejections.last.to_string(),
            last_secs_ago: age.as_secs(),
            is_recent: age < Rejections::RECENT
                && facts.encryption.readmitted.get(node) != Some(&rejections.last_at),
        }
    };
    all.into_iter().map(to_api).collect()
}

/// Lists the encryption problems with their advice, then the warnings. Unlike the health report, this list may contain object keys.
pub(crate) fn encryption_notes(facts: &Facts) -> Vec<String> {
    let problems = problems(facts).into_iter().chain(stalled_change(facts));
    let mut notes: Vec<String> = problems.map(|problem| problem.text()).collect();
    for wait in &facts.encryption.progress.waiting {
        if let Wait::Uploads { examples, .. } = wait {
            notes.extend(examples.iter().map(|upload| format!("Open upload: {upload}")));
        }
    }
    notes.extend(warnings(facts).iter().map(Problem::text));
    notes
}

/// The problems with keys and rows, the worst first.
pub(super) fn problems(facts: &Facts) -> Vec<Problem> {
    let mut all = Vec::new();
    if facts.encryption.lacks_keys {
        all.push(Problem::new(
            Kind::KeysMissing,
            Subject::gateway(),
            "Start another gateway, which passes them on. If there is none, run `hayloft recover` on this machine, with the recovery key.",
        ));
    }
    let mut recent = rejected_rows(facts);
    recent.retain(|rows| rows.is_recent);
    // `recent` includes removed nodes, because the rows may have come from one.
    all.extend(recent_rejections(facts).iter().map(|rows| rejection(facts, rows, &recent)));
    all.extend(facts.encryption.removed_gateways_with_key.iter().map(|name| {
        Problem::new(
            Kind::RemovedGatewayHasKey,
            Subject::new("machine", name, name),
            "Run `hayloft rotate --yes`, so that it cannot read new data.",
        )
    }));
    all
}

pub(super) fn warnings(facts: &Facts) -> Vec<Problem> {
    let names = &facts.encryption.gateways_without_key;
    // If this gateway lacks the keys, that is already reported as a problem, with the same advice.
    let without_key = (!names.is_empty() && !facts.encryption.lacks_keys).then(|| {
        let advice = "If this lasts, it may have joined with an expired token: remove it, or if it is yours, run `hayloft rotate --yes`.";
        Problem::new(Kind::GatewaysWithoutKey, Subject::new("machines", &names.join(","), names.join(", ")), advice)
    });
    let cleanup = (facts.encryption.progress.stage == Stage::Cleanup).then(|| {
        let advice = "That takes about 30 minutes, and needs every node. Recovery points keep theirs until they expire.";
        Problem::new(Kind::PlaintextRemains, Subject::cluster(), advice)
    });
    without_key.into_iter().chain(cleanup).collect()
}

/// The health problem for one node's rejected rows. `recent` lists all nodes with recent rejections, earliest first.
fn rejection(facts: &Facts, rows: &RejectedRows, recent: &[RejectedRows]) -> Problem {
    let (kind, cause) = match rows.cause {
        RejectionCause::Forged => {
            (Kind::RowsForged, "Its metadata is damaged, or somebody has tampered with it.")
        }
        RejectionCause::Unauthenticated => (
            Kind::RowsNotEncrypted,
            "If you have restored metadata from before the cluster was encrypted, run `hayloft encrypt --readmit --yes`. Otherwise do \
             not: the rows may be forged.",
        ),
        RejectionCause::Retired => (
            Kind::RowsRetired,
            "If you have restored metadata from before a key rotation, run `hayloft rotate --readmit --yes`. Otherwise do not: the \
             rows may be replayed or forged.",
        ),
    };
    let suspect = match recent.first().filter(|first| first.node != rows.node) {
        Some(first) => format!("Honest nodes copy such rows, and {} sent one before this node.", first.name),
        None if recent.len() > 1 => {
            "It was the first node to send one to this gateway, which is no proof: honest nodes copy such rows.".to_owned()
        }
        None => format!(
            "It may have copied them from another node. If you do not trust its host, run `hayloft remove {}`.",
            facts.cli_name(rows.node)
        ),
    };
    let advice = format!("{cause} {suspect} `hayloft encryption` names the last row.");
    Problem::new(kind, facts.subject(rows.node), advice).measure(rows.count, Unit::Count)
}

/// The problems that block a conversion or rotation. Empty while it makes progress.
pub(super) fn stalled_change(facts: &Facts) -> Vec<Problem> {
    let (blocked, failing) = match encryption_state(facts) {
        EncryptionState::Converting => (Kind::EncryptionBlocked, Kind::EncryptionFailing),
        EncryptionState::Rotating => (Kind::RotationBlocked, Kind::RotationFailing),
        EncryptionState::Off | EncryptionState::On => return Vec::new(),
    };
    let progress = &facts.encryption.progress;
    let to_problem = |wait: &Wait| {
        let subject = match wait {
            Wait::Node { node, .. } => facts.subject(*node),
            Wait::Uploads { .. } => Subject::new("data", "uploads", ""),
            Wait::Objects { .. } => Subject::new("data", "objects", ""),
            Wait::WritesInFlight | Wait::LayoutChange => return None,
        };
        Some(Problem::new(blocked, subject, remedy(facts, wait)?).detail(describe_wait(facts, wait)))
    };
    let mut all: Vec<Problem> = progress.waiting.iter().filter_map(to_problem).collect();
    if let Some(error) = progress.last_error.as_ref().filter(|_| all.is_empty()) {
        all.push(Problem::new(failing, Subject::cluster(), format!("Last error: {error}")));
    }
    all
}

/// Advice for unblocking a conversion or rotation. `None` if no operator action is needed.
fn remedy(facts: &Facts, wait: &Wait) -> Option<String> {
    match wait {
        Wait::WritesInFlight | Wait::LayoutChange => None,
        Wait::Node { node, .. } if facts.is_removed(*node) => Some(
            "Apply the layout without it: follow the next steps at the end of `hayloft status`.".to_owned(),
        ),
        Wait::Node { node, reason } if facts.is_connected(*node) => Some(format!(
            "The node is up, and the work continues by itself when it is ready. Reason: {reason}"
        )),
        Wait::Node { node, reason } => Some(format!(
            "It needs every node of the layout, and continues by itself. If this one is gone for good, run `hayloft remove {} --yes`. \
             Reason: {reason}",
            facts.cli_name(*node)
        )),
        Wait::Uploads { parts, .. } => Some(format!(
            "Parts that are not encrypted: {}. `hayloft encryption` names the first uploads. Let them complete, or abort them \
             with an S3 client or `hayloft bucket abort-uploads`. Then run `hayloft encryption --wait`.",
            parts.count
        )),
        Wait::Objects { count } => Some(format!(
            "Versions that are not encrypted: {count}. `hayloft encryption` names them. Repair or delete them, then run `hayloft \
             encryption --wait`."
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::assess;
    use super::super::tests::{cluster, id, node};
    use super::*;
    use hayloft_common::schema::TableId;
    use hayloft_common::sealing::RejectedRow;
    use hayloft_gateway_jobs::reseal::{Amount, Progress};
    use hayloft_proto::admin::HealthStatus;

    fn encrypted(newest: u16, oldest: u16) -> Facts {
        let mut facts = cluster(&[0, 1, 2], 3);
        facts.encryption.keys = KeyState { newest, oldest };
        facts
    }

    fn reject(facts: &mut Facts, node: usize, reason: Rejection, secs: u64) {
        let (last, at) = (
            RejectedRow { table: TableId::Object, name: "diary".into(), bucket: None, reason },
            Duration::from_secs(secs),
        );
        facts
            .encryption
            .rejections
            .insert(id(node), Rejections { count: 2, last, last_at: at, first_at: at });
        facts.encryption.now = at;
    }

    #[test]
    fn a_conversion_or_rotation_is_a_problem_only_if_blocked_or_failing() {
        for (newest, oldest, stage, state) in [
            (0, 0, Stage::Idle, EncryptionState::Off),
            (2, 0, Stage::Rows, EncryptionState::Converting),
            (2, 2, Stage::Blocks, EncryptionState::Converting),
            (2, 1, Stage::Rows, EncryptionState::Rotating),
            (2, 2, Stage::Cleanup, EncryptionState::On),
        ] {
            let mut facts = encrypted(newest, oldest);
            let running = Progress { stage, waiting: vec![Wait::WritesInFlight], ..Progress::default() };
            facts.encryption.progress = running.clone();
            let health = assess(&facts);
            assert_eq!((health.status, health.encryption.unwrap().state), (HealthStatus::Healthy, state));
            for progress in [
                Progress {
                    waiting: vec![Wait::Node { node: id(1), reason: "down".into() }],
                    ..running.clone()
                },
                Progress { waiting: vec![Wait::Objects { count: 1 }], ..running.clone() },
                Progress { last_error: Some("no space".into()), ..running },
            ] {
                facts.encryption.progress = progress;
                assert_eq!(assess(&facts).problems.len(), usize::from(state.is_changing()));
            }
        }
    }

    #[test]
    fn a_gateway_without_keys_is_unavailable() {
        let mut facts = encrypted(1, 1);
        facts.encryption.lacks_keys = true;
        let health = assess(&facts);
        assert_eq!(health.status, HealthStatus::Unavailable);
        assert!(
            health.summary.contains("keys") && health.advice[0].contains("hayloft recover"),
            "{health:?}"
        );
    }

    #[test]
    fn rejected_rows_name_the_first_node_and_expire() {
        let mut facts = encrypted(1, 1);
        reject(&mut facts, 2, Rejection::Altered, 10);
        reject(&mut facts, 0, Rejection::Altered, 20);
        let health = assess(&facts);
        assert!(
            health.problems[0].starts_with("Storage node n2 ") && health.advice[0].contains("the first node")
        );
        assert!(health.advice[1].contains("n2 (") && !health.advice[1].contains("--readmit"), "{health:?}");
        assert_eq!(
            health.nodes.iter().map(|node| node.rejected_rows).collect::<Vec<_>>(),
            [Some(2), None, Some(2)]
        );
        assert!(!format!("{health:?}").contains("diary"), "object names stay out of the event log");
        node(&mut facts, 2).removed = true;
        assert_eq!(problems(&facts).len(), 1);
        facts.encryption.now += Rejections::RECENT;
        assert!(problems(&facts).is_empty());
        assert_eq!(rejected_rows(&facts).len(), 2);
    }

    #[test]
    fn rows_of_a_retired_key_generation_are_a_problem_until_readmitted() {
        let mut facts = encrypted(2, 2);
        reject(&mut facts, 1, Rejection::Retired(1), 10);
        assert!(encryption_notes(&facts)[0].contains("hayloft rotate --readmit"));
        assert!(assess(&facts).summary.starts_with("Rows were rejected"));
        let accepted = |oldest| readmitted(KeyState { newest: 3, oldest }, &facts.encryption.rejections);
        assert!(accepted(2).is_empty());
        facts.encryption.readmitted = accepted(1).into_iter().collect();
        assert!(problems(&facts).is_empty());
        reject(&mut facts, 1, Rejection::Retired(1), 20);
        assert_eq!(problems(&facts).len(), 1, "a rejection after the readmission");
    }

    #[test]
    fn rows_of_an_unknown_key_generation_are_a_problem_until_it_is_known() {
        let mut facts = encrypted(2, 2);
        reject(&mut facts, 1, Rejection::UnknownGeneration(3), 10);
        for (newest, count) in [(2, 1), (3, 0)] {
            let accepted = readmitted(KeyState { newest, oldest: 2 }, &facts.encryption.rejections);
            facts.encryption.readmitted = accepted.into_iter().collect();
            assert_eq!(problems(&facts).len(), count);
        }
    }

    #[test]
    fn removal_is_suggested_only_for_a_node_that_is_down() {
        let mut facts = encrypted(2, 1);
        facts.encryption.progress.waiting = vec![Wait::Node { node: id(1), reason: "busy".into() }];
        assert!(!stalled_change(&facts)[0].advice.contains("hayloft remove"));
        node(&mut facts, 1).connected = false;
        assert!(stalled_change(&facts)[0].advice.contains("hayloft remove"));
    }

    #[test]
    fn remaining_plaintext_is_reported() {
        let mut facts = encrypted(1, 1);
        let waiting = vec![Wait::Uploads { parts: Amount::default(), examples: vec!["diary".into()] }];
        facts.encryption.progress = Progress { stage: Stage::Blocks, waiting, ..Progress::default() };
        assert_eq!(encryption_notes(&facts)[1], "Open upload: diary");
        assert!(!format!("{:?}", assess(&facts)).contains("diary"));
        facts.encryption.progress = Progress { stage: Stage::Cleanup, ..Progress::default() };
        assert!(assess(&facts).warnings[0].contains("still hold plaintext"));
    }
}
