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

use super::clients::Site;
use super::options::Encryption;
use hayloft_common::crypt::ledger;
use marked::Phase;
use std::time::Duration;

/// The number of audits per round. An audit rewrites and reads the test data of `marked`, and checks that no forged row takes effect.
const AUDITS: u32 = 3;

fn is_off(site: &Site) -> bool {
    site.world.knobs.encryption.mode == Encryption::Off
}

/// Stores the marked data and the dishonest node's targets, before any fault.
pub(super) async fn set_up(site: &Site) -> anyhow::Result<()> {
    if is_off(site) {
        return Ok(());
    }
    if site.world.knobs.encryption.mode.is_on_from_start() {
        secrecy::watch_network(&site.world);
    }
    marked::store(site).await?;
    dishonest::set_up(site).await
}

/// Starts the tasks that run during a round's fault phase: the key change, the forgery and the audits.
pub(super) fn start_round(site: &Site, until: Duration) {
    if is_off(site) {
        return;
    }
    let world = &site.world;
    if world.knobs.encryption.mode.changes_keys() {
        world.spawn_round_task("key change", keys::change(site.clone()));
    }
    dishonest::start(site);
    world.spawn_round_task("audits", audits(site.clone(), until));
}

async fn audits(site: Site, until: Duration) {
    let world = &site.world;
    let interval = until.saturating_sub(world.log.now()) / (AUDITS + 1);
    for gateway in (0..world.knobs.gateways.len()).cycle().take(AUDITS as usize) {
        tokio::time::sleep(interval).await;
        if world.log.now() >= until {
            return;
        }
        marked::rewrite(&site, gateway).await;
        marked::check(&site, gateway, Phase::Faults).await;
        dishonest::check_forged_rows(&site, gateway, Phase::Faults).await;
    }
}

/// Waits for a key change to end, once the faults are healed. Returns false if the run has failed, and should stop.
pub(super) async fn finish_round(site: &Site) -> bool {
    if is_off(site) {
        return true;
    }
    // Stop forging: while another node is being refilled or replaced, the dishonest node is needed for a quorum.
    site.world.forger.set_active(false);
    if site.world.knobs.encryption.mode.changes_keys()
        && let Err(error) = keys::finish(site).await
    {
        site.world.fault(format!("the key change fails after all faults were healed: {error:#}"));
    }
    site.world.faults().is_empty()
}

/// Prepares the final reads of a round, on a cluster that has converged. Some runs first replace all gateways.
pub(super) async fn before_reads(site: &Site, is_last_round: bool) {
    if is_last_round && site.world.knobs.encryption.ends_with_recovery {
        recover::replace_gateways(site).await;
    }
    site.world.forger.set_active(true);
}

/// Runs the encryption checks that follow the final reads of a round.
pub(super) async fn after_reads(site: &Site) {
    if is_off(site) {
        return;
    }
    for gateway in 0..site.world.knobs.gateways.len() {
        marked::check(site, gateway, Phase::Quiescent).await;
        dishonest::check_forged_rows(site, gateway, Phase::Quiescent).await;
    }
    dishonest::check_forger_reported(site).await;
    site.world.forger.set_active(false);
}

/// Runs the checks that cover a whole run. `ledger` summarizes the keys and nonces of all its encryptions.
pub(super) fn check_run(site: &Site, ledger: ledger::Summary) {
    if is_off(site) {
        return;
    }
    let world = &site.world;
    if world.knobs.encryption.mode.is_on_from_start() {
        secrecy::check(world);
    }
    if ledger.reused > 0 {
        world.fault(format!(
            "E2: {} encryptions reused a key and nonce for a different plaintext",
            ledger.reused
        ));
    }
    if ledger.encryptions == 0 {
        world.fault("E2: no encryption was recorded".into());
    }
    dishonest::check_honest_nodes(world);
    site.counts.lock().extend(world.forger.counts());
}
