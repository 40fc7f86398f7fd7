//! Warnings about mass deletions, restored metadata, damaged recovery points, and stale metadata mirrors (the copies of a node's metadata on
//! its data disks).

use super::acceptance::Warning;
use super::facts::Facts;
use super::kind::Kind;
use super::problem::{Problem, Subject};
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::date::write_iso;
use hayloft_common::id::NodeId;
use hayloft_common::text::shell_word;
use hayloft_gateway_data::restore::Loss;
use hayloft_proto::admin::{RecoverySummary, Unit, WarningLevel};
use hayloft_proto::message::evidence::{MassDeletion, Restore};
use hayloft_proto::message::membership::NodeReport;
use std::time::Duration;

/// The mirror lag that causes a warning. The lag is normally under a minute.
const MAX_MIRROR_LAG: Duration = Duration::from_mins(5);

pub(super) fn recovery_warnings(facts: &Facts) -> Vec<Warning> {
    let mut all = Vec::from_iter(mass_deletion(facts));
    for (id, report) in facts.reports_by_node() {
        let node = facts.subject(id);
        if let Some(evidence) = &report.evidence {
            all.extend(evidence.restore.map(|restore| restored(node.clone(), restore)));
            all.extend(damaged_points(node.clone(), &evidence.damaged_points));
            all.extend(evidence.lost_point.map(|point| lost_points(node.clone(), point)));
        }
        all.extend(
            report
                .recovery
                .as_ref()
                .and_then(|recovery| stale_mirror(node.clone(), recovery))
                .map(Warning::fault),
        );
        all.extend(report.recovery.as_ref().and_then(|recovery| paused_hourly_points(node, recovery)));
    }
    all
}

fn restored(node: Subject, restore: Restore) -> Warning {
    let state = restore
        .state_ms
        .map_or("an earlier state".to_owned(), |ms| format!("its state of {}", write_iso(ms)));
    let advice = format!(
        "The node continues from {state}, and no other node has a copy. Any later writes are lost, and later deletions undone: repeat \
         them, and run `hayloft verify`."
    );
    let (level, kind) = if restore.is_rollback {
        (WarningLevel::Attention, Kind::MetadataRolledBack)
    } else {
        (WarningLevel::Notice, Kind::MetadataRestored)
    };
    let problem = Problem::new(kind, node, advice);
    let mut warning = Warning::incident(problem, [format!("restore {}", restore.id)]);
    warning.level = level;
    warning
}

fn damaged_points(node: Subject, points: &[u64]) -> Option<Warning> {
    let advice = "Some objects cannot be extracted from them; `hayloft recovery-points` marks them. Check that node's disks.";
    let problem = Problem::new(Kind::PointsDamaged, node, advice).measure(points.len() as u64, Unit::Count);
    (!points.is_empty())
        .then(|| Warning::incident(problem, points.iter().map(|point| format!("point {point}"))))
}

/// Only a notice, because scripts that replace a disk wait for the strict check.
fn lost_points(node: Subject, point: u64) -> Warning {
    let advice = "What was deleted before can no longer be extracted there. Check that node's disks, unless you have replaced them.";
    let problem = Problem::new(Kind::PointsLost, node, advice);
    let mut warning = Warning::incident(problem, [format!("lost point {point}")]);
    warning.level = WarningLevel::Notice;
    warning
}

fn stale_mirror(node: Subject, recovery: &RecoverySummary) -> Option<Problem> {
    let lag = Duration::from_secs(recovery.mirror_lag_secs);
    let cause = match &recovery.mirror_error {
        Some(error) => format!("The node reports: {error}."),
        None if lag > MAX_MIRROR_LAG => format!("It is {} behind.", human_duration(lag)),
        None => return None,
    };
    let advice = format!(
        "A recovery from its data disks could lack recent changes. Check those disks and the node's log. {cause}"
    );
    Some(Problem::new(Kind::MirrorStale, node, advice).measure(lag.as_secs(), Unit::Seconds))
}

/// Names only the most affected node, because a deletion affects all replicas.
fn mass_deletion(facts: &Facts) -> Option<Warning> {
    let of_node = |(id, report): (NodeId, &NodeReport)| match &report.evidence {
        Some(evidence) => Some((evidence.mass_deletion?, id)),
        None => Some((deletion_on_old_node(facts, id, report)?, id)),
    };
    let deletions: Vec<_> = facts.reports_by_node().filter_map(of_node).collect();
    let (largest, id) = deletions.iter().max()?;
    let problem = Problem::new(
        Kind::MassDeletion,
        Subject::cluster(),
        format!(
            "On {}, it is {} of {}. {}",
            facts.name(*id),
            human_size(largest.bytes),
            human_size(largest.total_bytes),
            undo_advice(facts.loss.as_ref())
        ),
    )
    .measure_of(largest.bytes, largest.total_bytes, Unit::Bytes);
    Some(Warning::incident(
        problem,
        deletions.iter().map(|(deletion, id)| format!("deletion {id} {}", deletion.id)),
    ))
}

fn undo_advice(loss: Option<&Loss>) -> String {
    let Some(loss) = loss else {
        return "`hayloft encrypt` also causes this. If it is unexpected, restore the data before the recovery points expire: \
                `hayloft bucket restore BUCKET` shows what is missing."
            .to_owned();
    };
    let (bucket, folder) = (&loss.bucket, loss.folder.escape_debug());
    let place = if loss.folder.is_empty() { String::new() } else { format!(", under \"{folder}\"") };
    // Whoever can write a key chooses the folder's name, so the command has only names that cannot end it.
    let is_plain = !loss.folder.is_empty() && !loss.folder.contains(|it: char| it == '`' || it.is_control());
    let prefix = if is_plain { format!(" --prefix={}", shell_word(&loss.folder)) } else { String::new() };
    let (verb, at) = if loss.is_overwritten {
        ("overwritten", format!(" --at {}", write_iso(loss.first_ms.saturating_sub(1))))
    } else {
        ("deleted", String::new())
    };
    format!(
        "Most was {verb} in the bucket \"{bucket}\"{place}, from {} on. If that is unexpected, `hayloft bucket restore {}{prefix}{at}` shows \
         what can come back, until the recovery points expire.",
        write_iso(loss.first_ms),
        shell_word(&loss.bucket)
    )
}

fn paused_hourly_points(node: Subject, recovery: &RecoverySummary) -> Option<Warning> {
    let advice = "Until it has more, what exists for less than a day may not be restorable there. The daily points continue.";
    let mut warning = Warning::fault(Problem::new(Kind::HourlyPointsPaused, node, advice));
    warning.level = WarningLevel::Risk;
    recovery.hourly.is_paused.then_some(warning)
}

/// Release 0.4 reports only the recently retained bytes, which include moved data.
fn deletion_on_old_node(facts: &Facts, id: NodeId, report: &NodeReport) -> Option<MassDeletion> {
    // A witness and a removed node are expected to drop all their blocks.
    let recovery = report
        .recovery
        .as_ref()
        .filter(|recovery| !recovery.is_frozen && !facts.layout.current.is_witness(id))?;
    let bytes = recovery.recently_retained_bytes;
    // The ID changes when the deletion doubles.
    MassDeletion::of(bytes.checked_ilog2()?.into(), bytes, report.current_bytes()?)
}
