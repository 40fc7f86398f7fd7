//! Reports the state of the witness, and suggests one for clusters with two zones.
//!
//! A witness is a small node at a third site. It stores metadata, and buffers new blocks in its *spool* while a storage zone is down.

use super::facts::{Facts, zones_of};
use super::kind::Kind;
use super::problem::{Problem, Subject};
use super::shares::node_shares;
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{NextStep, NodeState, SpoolState, Unit, WitnessStatus};
use std::time::Duration;

/// The bounds of the free space below which a spool counts as full, because the next block may not fit. The margin is 1% of the spool, but
/// at least one default-sized block with its header, and at most the largest block.
const FULL_MARGIN: (u64, u64) = ((1 << 20) + 4096, 16 << 20);

fn state(used: u64, limit: u64) -> SpoolState {
    let free = limit.saturating_sub(used);
    if used > 0 && free < (limit / 100).clamp(FULL_MARGIN.0, FULL_MARGIN.1) {
        SpoolState::Full
    } else if free <= limit / 5 {
        SpoolState::NearlyFull
    } else {
        SpoolState::Ok
    }
}

/// Suggests a witness if the cluster is replicated across two zones and no layout change is staged or in progress.
pub(crate) fn suggest_witness(facts: &Facts) -> Option<NextStep> {
    let layout = &facts.layout.current;
    let zones = zones_of(&layout.roles);
    let is_layout_stable = !facts.layout.is_changing() && facts.staged.apply_to(layout) == layout.roles;
    (is_layout_stable && zones.len() == 2 && layout.parameters.replication_factor > 1).then(|| NextStep {
        text: "With 2 zones, a zone's failure can stop writes. A witness, a small machine at a third site, keeps them going: see \
               \"Two sites and a witness\" in the manual."
            .to_owned(),
        commands: Vec::new(),
    })
}

pub(super) fn witness_status(facts: &Facts) -> Option<WitnessStatus> {
    let (id, layout) = facts.layout.live().filter_map(|layout| Some((layout.witness()?, layout))).last()?;
    let (node, role) = (facts.nodes.get(&id)?, layout.roles.get(&id)?);
    let spool = node.current().and_then(|report| report.shares.as_ref()?.spool.as_ref());
    let (used, limit) = (spool.map(|spool| spool.used), spool.map_or(role.capacity, |spool| spool.limit));
    let spool_state = used.map_or(SpoolState::Unknown, |used| state(used, limit));
    let others = || layout.roles.keys().copied().filter(|other| *other != id);
    let is_unhealthy = |other: NodeId| facts.state(other) != NodeState::Up;
    // The witness lists the nodes that have not confirmed its spooled blocks, but only after a delay. Include unhealthy nodes too, so that
    // the list is not empty early in an outage.
    let unconfirmed = node_shares(facts, id).unwrap_or_default().trim_waits_for;
    let held_for =
        others().filter(|other| used > Some(0) && (is_unhealthy(*other) || unconfirmed.contains(other)));
    let is_filling =
        matches!(spool_state, SpoolState::Ok | SpoolState::NearlyFull) && others().any(is_unhealthy);
    Some(WitnessStatus {
        id,
        name: facts.name(id),
        spool_used_bytes: used,
        spool_limit_bytes: limit,
        spool_state,
        held_for: held_for.map(|other| facts.name(other)).collect(),
        full_in_secs: node.spool_trend.filter(|_| is_filling).and_then(|trend| trend.secs_until(limit)),
    })
}

pub(super) fn full_spool(witness: &WitnessStatus) -> Option<Problem> {
    (witness.spool_state == SpoolState::Full).then(|| {
        let advice =
            format!("While a zone is down, uploads and copies of objects over 16 KiB can fail; reads and deletions continue. {}", advice(witness));
        spool_problem(Kind::SpoolFull, witness, advice)
    })
}

/// The warning for a nearly full spool. It is also sent as an alert, so that the operator can act before uploads fail.
pub(crate) fn nearly_full_spool(witness: &WitnessStatus) -> Option<Problem> {
    (witness.spool_state == SpoolState::NearlyFull)
        .then(|| spool_problem(Kind::SpoolNearlyFull, witness, advice(witness)))
}

fn spool_problem(kind: Kind, witness: &WitnessStatus, advice: String) -> Problem {
    let used = witness.spool_used_bytes.unwrap_or(0);
    Problem::new(kind, Subject::node(witness.id, &witness.name), advice).measure_of(
        used,
        witness.spool_limit_bytes,
        Unit::Bytes,
    )
}

fn advice(witness: &WitnessStatus) -> String {
    let (used, limit) =
        (human_size(witness.spool_used_bytes.unwrap_or(0)), human_size(witness.spool_limit_bytes));
    let estimate = witness
        .full_in_secs
        .map(|secs| format!(", and will be full in about {}", human_duration(Duration::from_secs(secs))));
    let remedy = if witness.held_for.is_empty() {
        "It empties by itself once both zones have its blocks. To enlarge it, run".to_owned()
    } else {
        format!("Bring back {}, or enlarge the spool: run", witness.held_for.join(" and "))
    };
    format!(
        "It holds {used} of {limit}{}. {remedy} `hayloft layout assign {} --witness SIZE` and apply it.",
        estimate.unwrap_or_default(),
        witness.id.short()
    )
}
