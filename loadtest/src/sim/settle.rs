//! After all faults have ended, the cluster must converge within a bounded time, and every replica must hold exactly the data that the objects need
//! ([`crate::check::replicas`], [`crate::check::copies`], [`crate::check::leaks`]).

use super::faults::ledger::Ledger;
use super::inspect;
use super::lies::Lying;
use super::log::FAULT;
use super::operator;
use super::world::World;
use crate::check;
use std::time::Duration;

/// The time allowed for the layout to stabilize.
const LAYOUT_WITHIN: Duration = Duration::from_mins(10);
/// The initial and the maximum interval between checks. It doubles after each check.
const POLL_BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_mins(1));
/// The same, for runs that do not wait for tombstones to be collected, and so converge within seconds.
const FAST_POLL_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(6));
/// The maximum number of violations that are printed.
const SHOWN: usize = 12;

/// Waits until the cluster has converged. Violations that remain at the deadline fail the run.
pub(super) async fn settle(world: &World, ledger: &Ledger) {
    let start = world.log.now();
    let is_at_rest = operator::finish(world, LAYOUT_WITHIN).await;
    world.lies.set_lying(Lying::Off);
    if !is_at_rest {
        let state = inspect::cluster(world, false).await.err().map(|error| error.to_string());
        return world.fault(format!("the layout does not come to rest: {}", state.unwrap_or_default()));
    }
    converge(world, ledger, start).await;
}

/// As [`settle`], once the layout is stable. The faults ended at `start`.
pub(super) async fn converge(world: &World, ledger: &Ledger, start: Duration) {
    let stable_since = world.log.now();
    world.log.event(FAULT, format!("the layout is at rest after {:.0?}", stable_since.saturating_sub(start)));
    let end = stable_since + world.knobs.settles_within();
    let (mut pause, longest) = if world.knobs.keeps_tombstones() { FAST_POLL_BACKOFF } else { POLL_BACKOFF };
    let wrong = loop {
        let wrong = wrong(world).await;
        if wrong.is_empty() {
            world.log.event(FAULT, format!("converged after {:.0?}", world.log.now().saturating_sub(start)));
            if !world.storage_hosts().any(|host| world.may_be_rotten(host)) {
                ledger.whole();
            }
            return;
        }
        world.log.event("t", format!("not at rest: {} findings, such as {}", wrong.len(), wrong[0]));
        if world.log.now() >= end {
            break wrong;
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(longest);
    };
    let all = wrong.len();
    for line in wrong.into_iter().take(SHOWN) {
        world.fault(format!("not at rest after {:.0?}: {line}", world.log.now().saturating_sub(start)));
    }
    if all > SHOWN {
        world.fault(format!("and {} more that is not at rest", all - SHOWN));
    }
}

/// The current violations. Blocks are read only if all other checks pass.
async fn wrong(world: &World) -> Vec<String> {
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
