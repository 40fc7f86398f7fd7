//! Runs membership changes (joins, removals and conversion to a signed member list) while clients work and faults are injected, through the real code
//! in `proto`.
//!
//! The simulator takes the place of the command line and the admin API: it signs entries at a gateway, and repeats every step that was interrupted,
//! as an operator would.

mod checks;
mod convert;
mod join;
mod liars;
mod publish;
mod remove;
#[cfg(test)]
mod signed_tests;
#[cfg(test)]
mod tests;

pub(super) use checks::{check_quiescent, check_roles};
pub(super) use liars::{check_nodes_are_listed, restart_gateways_beside_liars, start_byzantine_faults};
pub(super) use remove::start_removal;

use super::clients::SimContext;
use super::faults;
use super::knobs::{JoinPlan, Signatures};
use super::options::Members;
use super::world::World;
use publish::pause;
use rand::RngExt as _;
use std::time::Duration;

/// The time allowed for all changes to be complete, once the faults have ended.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(5);

/// Starts the changes that the seed has planned.
pub(super) fn start(ctx: &SimContext) {
    let world = &ctx.world;
    if world.knobs.members.kind == Members::Conversion {
        world.spawn_round_task("conversion", convert::convert(ctx.clone()));
    }
    if world.knobs.members.signatures == Signatures::Later {
        world.spawn_round_task("require signatures", convert::require_signatures_later(ctx.clone()));
    }
    for plan in &world.knobs.members.joins {
        world.spawn_round_task("join", join_and_leave(ctx.clone(), *plan));
    }
}

async fn join_and_leave(ctx: SimContext, plan: JoinPlan) {
    let world = &ctx.world;
    let random = &mut world.rng(&format!("join of host {}", plan.applicant));
    pause(world, random).await;
    if random.random_bool(0.3) {
        join::try_expired_token(&ctx, random, plan.applicant).await;
    }
    let crashes = (0..random.random_range(0..=3)).map(|_| join::Crash::draw(random)).collect();
    let admitted = join::join(&ctx, random, plan, crashes).await;
    if let Some(host) = admitted.filter(|_| plan.leaves) {
        pause(world, random).await;
        start_removal(world, host);
    }
}

/// Waits for the membership changes that are still running after a round's fault phase, and heals the faults that those changes injected.
pub(super) async fn finish(world: &World) {
    if world.knobs.members.kind == Members::Secret {
        return;
    }
    let end = world.log.now() + COMPLETION_TIMEOUT;
    while world.has_round_tasks() {
        if world.log.now() >= end {
            return world.fail_run(
                "a join, removal, conversion or new key does not end after all faults were healed".into(),
            );
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    faults::heal(world);
}
