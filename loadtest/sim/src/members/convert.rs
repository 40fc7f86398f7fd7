//! Converts a cluster from a shared secret to a roster (a signed member list), as `hayloft init --existing` does. Machines are added one at a time,
//! the secret is retired, and daemons restart without it.
//!
//! Also makes a cluster require signed membership messages, as `hayloft require-signatures` does.

use super::publish::{RETRY_PAUSE, Signer, choose_gateway, pause, push, sign};
use crate::clients::SimContext;
use crate::faults::crash::crash;
use crate::log::FAULT;
use crate::net::HostId;
use crate::world::World;
use hayloft_proto::roster::{Roster, Statement};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

pub(super) async fn convert(ctx: SimContext) {
    let world = &ctx.world;
    let random = &mut world.rng("conversion");
    pause(world, random).await;
    let mut hosts: Vec<HostId> = world.hosts().collect();
    hosts.shuffle(random);
    for host in &hosts {
        world.log.event(FAULT, format!("{} is added to the roster", world.name(*host)));
        publish(world, random, |_| true, |_| Statement::Add(world.grant(*host), world.machine_keys(*host)))
            .await;
    }
    // Wait until every member has a roster before retiring the secret. A member needs the secret to fetch its first roster.
    let is_converted = |host: &HostId| {
        let saved = world.roster_disk(*host).load().ok().flatten();
        world.is_gone(*host) || saved.is_some_and(|saved| saved.roster.member(world.id(*host)).is_some())
    };
    while !hosts.iter().all(is_converted) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    world.log.event(FAULT, "the secret is retired");
    // The secret can only be retired with a roster that has every member.
    let is_complete = |roster: &Roster| roster.members().count() == hosts.len();
    publish(world, random, is_complete, |_| Statement::RetireSecret).await;
    ctx.tally("conversion: done");
    for host in world.victims(true, true) {
        if random.random_bool(0.5) {
            crash(world, random, host);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

pub(super) async fn require_signatures_later(ctx: SimContext) {
    let world = &ctx.world;
    let random = &mut world.rng("require signatures");
    for _ in 0..2 {
        pause(world, random).await;
    }
    // Wait until every gateway has a roster, because signing at a gateway without one would create a new roster.
    let has_roster = |host| matches!(world.roster_disk(host).load(), Ok(Some(_)));
    while !world.knobs.members.starts_with_roster() && !world.gateway_hosts().all(has_roster) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    require_signatures(world, random).await;
    ctx.tally("operator: signatures required");
}

pub(super) async fn require_signatures(world: &World, random: &mut StdRng) {
    let statement = |roster: &Roster| {
        world.log.event(FAULT, "signatures are required");
        roster.signature_requirement()
    };
    publish(world, random, Roster::is_secret_retired, statement).await;
}

/// Signs a statement with the root key at a gateway whose roster satisfies `is_suitable`. Retries until a gateway has saved it.
async fn publish(
    world: &World,
    random: &mut StdRng,
    is_suitable: impl Fn(&Roster) -> bool,
    statement: impl Fn(&Roster) -> Statement,
) {
    loop {
        let gateway = choose_gateway(world, random, &is_suitable).await;
        sign(world, gateway, Signer::Root, &statement);
        if !push(world, gateway).await.is_empty() {
            return;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
