//! Converts a cluster from the secret to a roster, as `hayloft init --existing` does: one machine at a time, then the secret
//! is retired, and then daemons restart without it. Also switches a roster over to signatures, as `hayloft require-signatures` does.

use super::publish::{RETRY_PAUSE, Signer, choose_gateway, pause, push, sign};
use crate::sim::clients::Site;
use crate::sim::faults::crash::crash;
use crate::sim::log::FAULT;
use crate::sim::net::HostId;
use crate::sim::world::World;
use hayloft_proto::roster::{Roster, Statement};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

pub(super) async fn convert(site: Site) {
    let world = &site.world;
    let random = &mut world.rng("conversion");
    pause(world, random).await;
    let mut hosts: Vec<HostId> = world.hosts().collect();
    hosts.shuffle(random);
    for host in &hosts {
        world.log.event(FAULT, format!("{} is added to the roster", world.name(*host)));
        publish(world, random, |_| true, |_| Statement::Add(world.grant(*host), world.machine_keys(*host)))
            .await;
    }
    // A member without a roster can only get one from a peer that still has the secret.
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
    site.tally("conversion: done");
    for host in world.victims(true, true) {
        if random.random_bool(0.5) {
            crash(world, random, host);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

pub(super) async fn switch_over(site: Site) {
    let world = &site.world;
    let random = &mut world.rng("require signatures");
    for _ in 0..2 {
        pause(world, random).await;
    }
    // A gateway without a roster would start one.
    let has_roster = |host| matches!(world.roster_disk(host).load(), Ok(Some(_)));
    while !world.knobs.members.starts_with_roster() && !world.gateway_hosts().all(has_roster) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    require_signatures(world, random).await;
    site.tally("operator: signatures required");
}

pub(super) async fn require_signatures(world: &World, random: &mut StdRng) {
    let statement = |roster: &Roster| {
        world.log.event(FAULT, "signatures are required");
        roster.signature_requirement()
    };
    publish(world, random, Roster::is_secret_retired, statement).await;
}

/// Repeats a statement of the root key until a gateway has saved it whose roster fulfils `is_suitable`.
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
