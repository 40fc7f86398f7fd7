//! Changes the roster (the signed member list) at a gateway and pushes it to the storage nodes, as the admin API does.

use crate::faults::draw::any;
use crate::knobs::Signatures;
use crate::log::FAULT;
use crate::net::HostId;
use crate::world::{HostStatus, World};
use hayloft_proto::roster::trust::{Trust, TrustError};
use hayloft_proto::roster::{Roster, Statement};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// The pause before an operator repeats a command that failed.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Waits for up to a third of a round.
pub(super) async fn pause(world: &World, random: &mut StdRng) {
    tokio::time::sleep(Duration::from_millis(random.random_range(0..=world.knobs.seconds * 333))).await;
}

/// Whether a gateway may sign roster changes. In runs with signatures, a gateway that joined later must first be confirmed in the roster. This also
/// applies if signatures became required during its join.
fn may_sign(world: &World, gateway: HostId, roster: &Roster) -> bool {
    let members = &world.knobs.members;
    members.signatures == Signatures::Never
        || !members.joins_later(gateway)
        || roster.requires_signatures() && roster.gateways().any(|member| member.id == world.id(gateway))
}

/// Waits for a running gateway that has no roster yet, or whose roster satisfies `is_suitable`.
pub(super) async fn choose_gateway(
    world: &World,
    random: &mut StdRng,
    is_suitable: impl Fn(&Roster) -> bool,
) -> HostId {
    loop {
        let mut gateways = world.hosts_with_status(HostStatus::Member);
        // The callers rely on the gateway to save what it has signed.
        gateways.retain(|host| world.pool_roster(*host).is_none());
        gateways.retain(|host| {
            let running = world.membership(*host).filter(|_| !world.storage_hosts().contains(host));
            running.is_some_and(|gateway| {
                gateway
                    .cluster()
                    .pool()
                    .trust()
                    .roster()
                    .is_none_or(|roster| may_sign(world, *host, &roster) && is_suitable(&roster))
            })
        });
        if let Some(gateway) = any(random, &gateways) {
            return gateway;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Who signs a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signer {
    Root,
    Gateway,
}

/// Adds a statement to the roster of a running gateway, in memory.
pub(super) fn sign(
    world: &World,
    gateway: HostId,
    signer: Signer,
    statement: impl FnOnce(&Roster) -> Statement,
) {
    let add = |trust: &Trust| -> Result<_, TrustError> {
        let roster = trust.roster().unwrap_or_else(|| Roster::new(world.authority()).into());
        match signer {
            Signer::Root => trust.learn(&roster.signed(&statement(&roster), &world.root_key())?.encode()),
            Signer::Gateway => trust.sign(&statement(&roster)),
        }
    };
    if let Some(Err(error)) = world.membership(gateway).map(|running| add(running.cluster().pool().trust())) {
        world.fail_run(format!("{} rejects a statement by {signer:?}: {error}", world.name(gateway)));
    }
}

/// Saves a gateway's roster and pushes it. Returns the hosts that have acknowledged it as saved.
///
/// It must directly follow [`sign`], so that the gateway cannot restart in between.
pub(super) async fn push(world: &World, gateway: HostId) -> Vec<HostId> {
    let Some(membership) = world.membership(gateway) else { return Vec::new() };
    let pushed = world.run_on(gateway, |_| async move {
        membership.cluster().pool().trust().save().await.ok()?;
        Some(membership.sync_roster_everywhere().await)
    });
    let Some(answers) = pushed.await.flatten() else { return Vec::new() };
    let has_saved =
        |host: &HostId| answers.iter().any(|(id, answer)| *id == world.id(*host) && answer.is_ok());
    let saved: Vec<HostId> = world.storage_hosts().filter(has_saved).chain([gateway]).collect();
    world.log.event(FAULT, format!("the roster of {} is saved by the hosts {saved:?}", world.name(gateway)));
    saved
}
