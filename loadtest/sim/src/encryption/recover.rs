//! Checks that the recovery key restores access to the data (invariant E3). Destroys all gateways, and makes new ones from the recovery key and the
//! nodes' rosters, as `hayloft recover` does.
//!
//! The final reads of the run then go through the new gateways.

use crate::clients::SimContext;
use crate::log::FAULT;
use crate::net::HostId;
use crate::world::{HostStatus, World};
use hayloft_proto::roster::file::{Addresses, SavedRoster};
use hayloft_proto::roster::{Grant, Roster, SigningKey, Statement};
use rand::RngExt as _;
use std::time::Duration;

/// The time allowed for a new gateway to connect to all nodes, through bridges if necessary.
const CONNECT_TIME: Duration = Duration::from_secs(30);

pub(super) async fn replace_gateways(ctx: &SimContext) {
    let world = &ctx.world;
    world.log.event(FAULT, "all gateways are destroyed, and recovered with the recovery key");
    for host in world.gateway_hosts() {
        world.crash(host, true, 0);
    }
    for host in world.gateway_hosts() {
        if let Err(error) = replace_gateway(world, host) {
            return world.fail_run(format!("E3: no gateway can be recovered: {error:#}"));
        }
    }
    for host in world.gateway_hosts() {
        world.start(host);
    }
    tokio::time::sleep(CONNECT_TIME).await;
    ctx.tally("recovery: gateways replaced");
}

/// Gives a stopped gateway a new identity key, and a roster (the signed member list) that includes this key.
pub(crate) fn replace_gateway(world: &World, host: HostId) -> anyhow::Result<()> {
    world.set_key(host, SigningKey::from_seed(&world.rng(&format!("recovered key {host}")).random()));
    let mut roster = Roster::new(world.authority());
    for node in world.storage_hosts().filter(|node| world.host_status(*node) == HostStatus::Member) {
        if let Some(node_roster) =
            world.membership(node).and_then(|node| node.cluster().pool().trust().roster())
        {
            roster = roster.merged(&node_roster.encode())?;
        }
    }
    let key = world.recovery_key();
    let grant = Grant { name: format!("recovered{host}"), ..world.grant(host) };
    let roster = roster.signed(&Statement::Add(grant, world.machine_keys(host)), &key.root_key())?;
    let roster = roster.with_wrapped_keys(&key, &*world.tester.entropy)?;
    world.roster_disk(host).install(&SavedRoster { roster, addresses: Addresses::new(), epoch: 0 });
    Ok(())
}
