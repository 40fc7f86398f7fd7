//! An operator who has second thoughts: abandons some layout changes while they are still copying, by cancelling them or by moving straight to
//! the newest queued layout. All other checks of a run apply unchanged.

use super::clients::SimContext;
use super::log::FAULT;
use super::operator::{any_running_gateway, command, log_result};
use hayloft_common::layout::Phase;
use rand::RngExt as _;
use std::time::Duration;

/// A change of a small cluster copies for well under a second, unless faults delay it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_DELAY_MS: u64 = 800;

/// Abandons two in five changes until `until`, in half of the runs.
pub(super) async fn run(ctx: SimContext, until: Duration) {
    let (world, random) = (&ctx.world, &mut ctx.world.rng("abandoned changes"));
    if random.random_bool(0.5) {
        return;
    }
    let mut considered = 0;
    while world.log.now() < until {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some((gateway, daemon)) = any_running_gateway(world, random) else { continue };
        let layout = daemon.membership.cluster().layout();
        let (version, newest) = (layout.current.version, layout.newest().version);
        if layout.phase != Phase::Introduced || newest <= considered {
            continue;
        }
        considered = newest;
        if random.random_bool(0.6) {
            continue;
        }
        let longest = random.random_range(1..MAX_DELAY_MS);
        tokio::time::sleep(Duration::from_millis(random.random_range(0..longest))).await;
        let (manager, supersedes) = (daemon.layout.clone(), newest > version && random.random_bool(0.6));
        let verb = if supersedes { "superseded" } else { "cancelled" };
        let abandoned = command(&daemon, async move {
            if supersedes { manager.supersede(&layout).await } else { manager.cancel(version).await }
        });
        if log_result(world, abandoned.await.map(drop)) {
            world.log.event(FAULT, format!("the change to version {version} is {verb} at gateway {gateway}"));
            ctx.tally(&format!("operator: changes {verb}"));
        }
    }
}
