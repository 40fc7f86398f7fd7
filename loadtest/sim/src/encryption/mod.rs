//! Tests encryption under load and faults, with key changes, a dishonest storage node and gateway recovery. Checks the invariants E1 to E5
//! (`common/docs/encryption.md`).
//!
//! Each function here is one step of a run, and does nothing in a run without encryption.

mod dishonest;
mod keys;
mod marked;
pub(super) mod recover;
mod secrecy;
#[cfg(test)]
mod tests;

use super::clients::SimContext;
use super::options::Encryption;
use hayloft_common::crypt::ledger;
use marked::Phase;
use std::time::Duration;

/// The number of audits per round. An audit rewrites and reads the test data of `marked`, and checks that no forged row takes effect.
const AUDITS: u32 = 3;

fn is_off(ctx: &SimContext) -> bool {
    ctx.world.knobs.encryption.mode == Encryption::Off
}

/// Stores the marked data and the dishonest node's targets, before any fault.
pub(super) async fn set_up(ctx: &SimContext) -> anyhow::Result<()> {
    if is_off(ctx) {
        return Ok(());
    }
    if ctx.world.knobs.encryption.mode.is_on_from_start() {
        secrecy::watch_network(&ctx.world);
    }
    marked::store(ctx).await?;
    dishonest::set_up(ctx).await
}

/// Starts the tasks that run during a round's fault phase: the key change, the forgery and the audits.
pub(super) fn start_round(ctx: &SimContext, until: Duration) {
    if is_off(ctx) {
        return;
    }
    let world = &ctx.world;
    if world.knobs.encryption.mode.changes_keys() {
        world.spawn_round_task("key change", keys::change(ctx.clone()));
    }
    dishonest::start(ctx);
    world.spawn_round_task("audits", audits(ctx.clone(), until));
}

async fn audits(ctx: SimContext, until: Duration) {
    let world = &ctx.world;
    let interval = until.saturating_sub(world.log.now()) / (AUDITS + 1);
    for gateway in (0..world.knobs.gateways.len()).cycle().take(AUDITS as usize) {
        tokio::time::sleep(interval).await;
        if world.log.now() >= until {
            return;
        }
        marked::rewrite(&ctx, gateway).await;
        marked::check(&ctx, gateway, Phase::Faults).await;
        dishonest::check_forged_rows(&ctx, gateway, Phase::Faults).await;
    }
}

/// Waits for a key change to end, once the faults are healed. Returns false if the run has failed, and should stop.
pub(super) async fn finish_round(ctx: &SimContext) -> bool {
    if is_off(ctx) {
        return true;
    }
    // Stop forging: while another node is being refilled or replaced, the dishonest node is needed for a quorum.
    ctx.world.forger.set_active(false);
    if ctx.world.knobs.encryption.mode.changes_keys()
        && let Err(error) = keys::finish(ctx).await
    {
        ctx.world.fail_run(format!("the key change fails after all faults were healed: {error:#}"));
    }
    ctx.world.violations().is_empty()
}

/// Prepares the final reads of a round, on a cluster that has converged. Some runs first replace all gateways.
pub(super) async fn before_reads(ctx: &SimContext, is_last_round: bool) {
    if is_last_round && ctx.world.knobs.encryption.ends_with_recovery {
        recover::replace_gateways(ctx).await;
    }
    ctx.world.forger.set_active(true);
}

/// Runs the encryption checks that follow the final reads of a round.
pub(super) async fn after_reads(ctx: &SimContext) {
    if is_off(ctx) {
        return;
    }
    for gateway in 0..ctx.world.knobs.gateways.len() {
        marked::check(ctx, gateway, Phase::Quiescent).await;
        dishonest::check_forged_rows(ctx, gateway, Phase::Quiescent).await;
    }
    dishonest::check_forger_reported(ctx).await;
    ctx.world.forger.set_active(false);
}

/// Runs the checks that cover a whole run. `ledger` summarizes the keys and nonces of all its encryptions.
pub(super) fn check_run(ctx: &SimContext, ledger: ledger::Summary) {
    if is_off(ctx) {
        return;
    }
    let world = &ctx.world;
    if world.knobs.encryption.mode.is_on_from_start() {
        secrecy::check(world);
    }
    if ledger.reused > 0 {
        world.fail_run(format!(
            "E2: {} encryptions reused a key and nonce for a different plaintext",
            ledger.reused
        ));
    }
    if ledger.encryptions == 0 {
        world.fail_run("E2: no encryption was recorded".into());
    }
    dishonest::check_honest_nodes(world);
    ctx.counts.lock().extend(world.forger.counts());
}
