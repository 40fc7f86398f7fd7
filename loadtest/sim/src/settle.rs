//! After all faults have ended, the cluster must converge within a bounded time, and every replica must hold exactly the data that the objects need
//! ([`hayloft_loadtest_core::check::replicas`], [`hayloft_loadtest_core::check::copies`], [`hayloft_loadtest_core::check::leaks`]).

use super::faults::ledger::Ledger;
use super::inspect;
use super::lies::Lying;
use super::log::FAULT;
use super::operator;
use super::world::World;
use hayloft_loadtest_core::check;
use std::time::Duration;

/// The time allowed for the layout to stabilize.
const LAYOUT_TIMEOUT: Duration = Duration::from_mins(10);
/// The initial and the maximum interval between checks. It doubles after each check.
const POLL_BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_mins(1));
/// Replaces [`POLL_BACKOFF`] in runs that do not wait for tombstone collection, and so converge within seconds.
const FAST_POLL_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(6));
/// The maximum number of violations that are printed.
const MAX_REPORTED: usize = 12;

/// Waits until the cluster has converged. Violations that remain at the deadline fail the run.
pub(super) async fn settle(world: &World, ledger: &Ledger) {
    let start = world.log.now();
    let finished = operator::finish(world, LAYOUT_TIMEOUT).await;
    world.lies.set_lying(Lying::Off);
    if let Err(error) = finished {
        return world.fail_run(error.to_string());
    }
    converge(world, ledger, start).await;
}

/// As [`settle`], once the layout is stable. The faults ended at `start`.
pub(super) async fn converge(world: &World, ledger: &Ledger, start: Duration) {
    let stable_since = world.log.now();
    world.log.event(FAULT, format!("the layout is stable after {:.0?}", stable_since.saturating_sub(start)));
    let end = stable_since + world.knobs.convergence_timeout();
    let (mut pause, max_pause) =
        if world.knobs.keeps_tombstones() { FAST_POLL_BACKOFF } else { POLL_BACKOFF };
    let violations = loop {
        let violations = find_violations(world).await;
        if violations.is_empty() {
            world.log.event(FAULT, format!("converged after {:.0?}", world.log.now().saturating_sub(start)));
            if !world.storage_hosts().any(|host| world.may_have_corrupt_blocks(host)) {
                ledger.mark_all_restored();
            }
            return;
        }
        world
            .log
            .event("t", format!("not converged: {} findings, such as {}", violations.len(), violations[0]));
        if world.log.now() >= end {
            break violations;
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(max_pause);
    };
    let total = violations.len();
    for line in violations.into_iter().take(MAX_REPORTED) {
        world.fail_run(format!("not converged after {:.0?}: {line}", world.log.now().saturating_sub(start)));
    }
    if total > MAX_REPORTED {
        world.fail_run(format!("and {} more violations", total - MAX_REPORTED));
    }
}

/// The current violations. Blocks are read only if all other checks pass.
async fn find_violations(world: &World) -> Vec<String> {
    for with_blocks in [false, true] {
        let view = match inspect::cluster(world, with_blocks).await {
            Ok(view) => view,
            Err(error) => return vec![format!("{error:#}")],
        };
        let mut found = check::replicas(&view);
        found.extend(check::copies(&view));
        found.extend(check::leaks(&view, world.knobs.waits_for_uncommitted()));
        if !found.is_empty() {
            return found;
        }
    }
    Vec::new()
}
