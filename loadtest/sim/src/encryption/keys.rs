//! Enables encryption on a running cluster, or rotates its keys, while clients work. Checks invariant E5: no row needs a key that was retired.
//!
//! The simulator only publishes the new key, to a single member. Gossip, re-encryption by the gateways (resealing) and key retirement run the
//! production code.

use super::marked;
use crate::clients::{BUCKET, SimContext};
use crate::faults::crash::crash;
use crate::faults::draw::any;
use crate::log::FAULT;
use crate::net::HostId;
use crate::world::{HostStatus, RunningGateway, World, WritePhase};
use crate::{faults, inspect, operator};
use hayloft_common::crypt::{Generation, KeyState};
use hayloft_gateway::data::{DomainError, ListUploads, Listed, UploadEntry, UploadRef};
use hayloft_gateway::jobs::reseal::{Progress, Wait};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::time::Duration;

/// The timeout of each step after the faults: the layout stabilizes, the old keys are retired, and the blocks are encrypted.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause before a second key change, and before each crash during the resealing.
const LONGEST_PAUSE_MS: u64 = 20_000;

async fn pause(random: &mut StdRng, max_ms: u64) {
    tokio::time::sleep(Duration::from_millis(random.random_range(0..=max_ms))).await;
}

/// Publishes one or two new keys, and then crashes a few hosts. The extra crashes are needed because resealing usually continues after the round's
/// regular faults have ended.
pub(super) async fn change(ctx: SimContext) {
    let world = &ctx.world;
    let random = &mut world.rng("key change");
    pause(random, world.knobs.seconds * 500).await;
    let generation = publish(&ctx, random).await;
    if random.random_bool(0.5) {
        crash_at_retirement(world, random, generation);
    }
    if random.random_bool(0.3) {
        pause(random, LONGEST_PAUSE_MS).await;
        publish(&ctx, random).await;
    }
    for _ in 0..random.random_range(0..=3) {
        pause(random, LONGEST_PAUSE_MS).await;
        let with_nodes = random.random_bool(0.5);
        if let Some(host) = any(random, &world.victims(with_nodes, true)) {
            crash(world, random, host);
        }
    }
}

/// Starts a key generation at one member, and returns once a gateway has saved it. That member's roster (its signed list of members and keys)
/// may be outdated, as when two operators rotate keys concurrently.
async fn publish(ctx: &SimContext, random: &mut StdRng) -> Generation {
    let world = &ctx.world;
    loop {
        if let Some(host) = any(random, &world.hosts_with_status(HostStatus::Member))
            && world.pool_roster(host).is_none()
            && let Some(generation) = start_generation(world, host).await
        {
            // Wait for a gateway to save the key, because faults can destroy a storage node permanently but never a gateway.
            while !world.is_gone(host) {
                if world.gateway_hosts().any(|gateway| {
                    world.pool_roster(gateway).is_none() && has_saved(world, gateway, generation)
                }) {
                    ctx.tally("keys: published");
                    return generation;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        tokio::time::sleep(POLL_INTERVAL / 4).await;
    }
}

/// Adds a new key generation to the host's roster. Returns `None` if the host did not save it.
async fn start_generation(world: &World, host: HostId) -> Option<Generation> {
    let trust = world.membership(host)?.cluster().pool().trust().clone();
    let roster = trust.roster().filter(|roster| roster.is_secret_retired())?;
    let changed =
        roster.with_new_key(&world.recovery_key(), roster.key_state().oldest, &*world.tester.entropy);
    let learned =
        changed.map_err(anyhow::Error::from).and_then(|changed| Ok(trust.learn(&changed.encode())?));
    let state = match learned {
        Ok(roster) => roster.key_state(),
        Err(error) => {
            world.fail_run(format!("{} rejects a new key: {error}", world.name(host)));
            return None;
        }
    };
    world.log.event(FAULT, format!("{} is given the keys {state:?}", world.name(host)));
    let is_saved = world.run_on(host, |_| async move { trust.save().await.is_ok() }).await?;
    is_saved.then_some(state.newest)
}

fn has_saved(world: &World, host: HostId, generation: Generation) -> bool {
    let saved = world.roster_disk(host).load().ok().flatten();
    saved.is_some_and(|saved| saved.roster.key_state().newest >= generation)
}

/// Crashes one host just before or after it saves the roster that retires the keys older than `generation`.
fn crash_at_retirement(world: &World, random: &mut StdRng, generation: Generation) {
    let with_nodes = random.random_bool(0.3);
    let Some(host) = any(random, &world.victims(with_nodes, true)) else { return };
    let when = if random.random_bool(0.5) { WritePhase::BeforeWrite } else { WritePhase::AfterWrite };
    let (this, once) = (world.clone(), Mutex::new(Some(StdRng::from_rng(random))));
    world.roster_disk(host).observe(move |roster, moment| {
        if moment != when || roster.key_state().oldest < generation {
            return;
        }
        let random = once.lock().take();
        if let Some(mut random) = random {
            crash(&this, &mut random, host);
        }
    });
}

/// The key state of each member, or `None` if it is not running.
fn key_states(world: &World) -> Vec<Option<KeyState>> {
    let state_of = |host: HostId| world.membership(host).map(|running| running.cluster().key_state());
    world.hosts_with_status(HostStatus::Member).into_iter().map(state_of).collect()
}

/// The only generation in use, once all members have retired the others.
fn final_generation(world: &World) -> Option<Generation> {
    let key_states = key_states(world);
    let first = (*key_states.first()?)?;
    let is_final = first.is_encrypted() && !first.is_changing();
    (is_final && key_states.iter().all(|state| *state == Some(first))).then_some(first.newest)
}

/// Waits until the old keys are retired, and checks that no replica holds a row that needs them. Then waits until all blocks are encrypted. The later
/// convergence checks verify that no plaintext block remains.
pub(super) async fn finish(ctx: &SimContext) -> anyhow::Result<()> {
    let world = &ctx.world;
    // No key is retired while the layout changes.
    operator::finish(world, COMPLETION_TIMEOUT).await?;
    let generation = wait_for_retirement(world).await?;
    world.log.event(FAULT, format!("the keys before generation {generation} are retired"));
    ctx.tally("keys: retired");
    check_no_old_rows(world, generation).await?;
    faults::heal(world);
    wait_for_block_encryption(ctx).await
}

/// A node that has restored its metadata from the mirror may hold old rows again, but must replace them before it serves them.
async fn check_no_old_rows(world: &World, generation: Generation) -> anyhow::Result<()> {
    let end = world.log.now() + COMPLETION_TIMEOUT;
    while !inspect::rows_of_other_generations(world, generation, false)?.is_empty() {
        let may_resync = world.log.now() < end;
        let remaining = inspect::rows_of_other_generations(world, generation, may_resync)?;
        anyhow::ensure!(remaining.is_empty(), "E5: the old keys are retired, but {}", remaining.join("; "));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn wait_for_retirement(world: &World) -> anyhow::Result<Generation> {
    let (end, mut before) = (world.log.now() + COMPLETION_TIMEOUT, None::<Generation>);
    loop {
        let now = final_generation(world);
        // Require the same result from two consecutive polls, because a host may crash while it saves the retirement.
        if let Some(generation) = now.filter(|_| now == before) {
            return Ok(generation);
        }
        anyhow::ensure!(
            world.log.now() < end,
            "keys {:?}, progress {:?}",
            key_states(world),
            progress(world)
        );
        before = now;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn running_gateways(world: &World) -> impl Iterator<Item = RunningGateway> {
    (0..world.knobs.gateways.len()).filter_map(|gateway| world.running_gateway(gateway))
}

fn progress(world: &World) -> Vec<Progress> {
    running_gateways(world).map(|daemon| daemon.resealer.progress()).collect()
}

/// Waits until all blocks are encrypted. Open multipart uploads with plaintext parts block the conversion. If a gateway reports such uploads, they
/// are aborted, as an operator would do.
async fn wait_for_block_encryption(ctx: &SimContext) -> anyhow::Result<()> {
    let world = &ctx.world;
    let (end, mut has_aborted) = (world.log.now() + COMPLETION_TIMEOUT, false);
    loop {
        let progress = progress(world);
        if progress.iter().any(|progress| progress.stage.is_done()) {
            break;
        }
        anyhow::ensure!(world.log.now() < end, "progress {progress:?}");
        let mut waits = progress.iter().flat_map(|progress| &progress.waiting);
        if waits.any(|wait| matches!(wait, Wait::Uploads { .. })) {
            ctx.count("abort of open uploads", &ctx.call(0, abort_uploads).await);
            has_aborted = true;
            for daemon in running_gateways(world) {
                daemon.resealer.check_now();
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    world.log.event(FAULT, "all blocks are encrypted");
    if has_aborted { marked::retry_set_up(ctx, marked::store_uploads).await } else { Ok(()) }
}

async fn abort_uploads(daemon: RunningGateway) -> Result<(), DomainError> {
    let objects = &daemon.gateway.objects;
    for name in [BUCKET, marked::BUCKET] {
        let bucket = daemon.gateway.control.resolve(name).await?;
        let open = objects.list_uploads(&bucket, ListUploads { max: 1000, ..ListUploads::default() }).await?;
        for listed in open.entries {
            if let Listed::Entry(UploadEntry { key, upload, .. }) = listed {
                objects.abort_upload(&UploadRef { bucket: bucket.clone(), key, upload }).await?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::knobs::Knobs;
    use crate::options::{Encryption, Members};
    use crate::quiet::{MINUTE, QuietCluster};
    use crate::regressions::wait_until;

    #[test]
    fn a_node_restored_from_its_mirror_replaces_rows_of_retired_keys_before_it_serves_them() {
        let change = |knobs: &mut Knobs| {
            (knobs.members.kind, knobs.victims) = (Members::Roster, None);
            (knobs.encryption.mode, knobs.workers.recovery_points) = (Encryption::On, Some(true));
        };
        QuietCluster::with(change).run(|ctx| async move {
            let world = &ctx.world;
            assert!(ctx.put("t", 0, "key", 100, 0).await);
            tokio::time::sleep(2 * MINUTE).await;
            // Keep the re-encrypted rows out of the mirror.
            world.disk(0, 0).fail_syncs(1000);
            let generation = publish(&ctx, &mut world.rng("key change")).await;
            let is_retired = || final_generation(world) == Some(generation);
            wait_until("the old keys are retired", COMPLETION_TIMEOUT, is_retired).await;
            world.crash(0, true, 0);
            world.disk(0, 0).fail_syncs(0);
            world.metadata(0).wipe();
            world.start(0);
            let has_old_rows =
                || !inspect::rows_of_other_generations(world, generation, false).unwrap().is_empty();
            wait_until("the node has restored old rows", MINUTE, has_old_rows).await;
            check_no_old_rows(world, generation).await.unwrap();
        });
    }
}
