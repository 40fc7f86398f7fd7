//! Sends false membership requests from a dishonest storage node and bridge (the liars), and checks that no member accepts their gossip.

use super::remove::call;
use crate::clients::SimContext;
use crate::faults::draw::any;
use crate::lies::{BRIDGE_AHEAD_MS, FALSE_ADDRESS, FALSE_NUMBER, Lying, MAX_BALLOT, NODE_AHEAD_MS, YEAR_MS};
use crate::net::HostId;
use crate::world::{HostStatus, World};
use hayloft_common::capability::Capability;
use hayloft_proto::membership::Membership;
use hayloft_proto::message::Message;
use hayloft_proto::message::membership::{AcceptLayout, Exchange, LearnLayout, PrepareLayout, StageChanges};
use hayloft_proto::roster::signed::Decision;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// The interval between two requests of a liar, and between two checks.
const INTERVAL: Duration = Duration::from_millis(500);

/// The liars send requests until `until`. Some of their replies stay false until the layout is stable.
pub(crate) fn start_byzantine_faults(ctx: &SimContext, lying: Lying, until: Duration) {
    let world = &ctx.world;
    if world.knobs.members.liars.is_empty() {
        return;
    }
    world.lies.set_lying(lying);
    world.tester.spawn("check beliefs", watch(world.clone(), until));
    for liar in world.knobs.members.liars.iter().copied() {
        let ctx = ctx.clone();
        world.tester.spawn("liar", async move {
            let random = &mut ctx.world.rng(&format!("requests of liar {liar}"));
            while ctx.world.log.now() < until {
                send_request(&ctx, random, liar).await;
                tokio::time::sleep(INTERVAL).await;
            }
        });
    }
}

/// Restarts the gateways while only the liars answer quickly, so that the first layout that each one is offered may be an old one.
pub(crate) async fn restart_gateways_beside_liars(world: &World, start_time: Duration) {
    let liars = &world.knobs.members.liars;
    let is_exposed = |host: &HostId| world.is_up(*host) && world.lies.verifies_signatures(world.id(*host));
    let gateways: Vec<HostId> = world.gateway_hosts().filter(is_exposed).collect();
    if liars.is_empty() || gateways.is_empty() || !world.violations().is_empty() {
        return;
    }
    world.lies.set_lying(Lying::WithFaults);
    for gateway in gateways {
        for node in world.storage_hosts().filter(|node| !liars.contains(node)) {
            world.network.set_extra_delay(gateway, node, INTERVAL);
        }
        world.crash(gateway, true, 0);
        world.start(gateway);
    }
    tokio::time::sleep(start_time).await;
    world.lies.set_lying(Lying::Off);
    world.network.heal_all();
    tokio::time::sleep(start_time).await;
}

async fn send_request(ctx: &SimContext, random: &mut StdRng, from: HostId) -> Option<()> {
    let (world, lies) = (&ctx.world, &ctx.world.lies);
    let nodes: Vec<HostId> =
        world.storage_hosts().filter(|to| *to != from && lies.verifies_signatures(world.id(*to))).collect();
    let pair = (from, any(random, &nodes)?);
    let epoch = world.membership(from)?.cluster().layout().epoch + 1;
    let name = match random.random_range(0..9) {
        0 => send(ctx, pair, PrepareLayout { epoch, ballot: MAX_BALLOT }).await?,
        1 => {
            send(
                ctx,
                pair,
                lies.forge_message(from, |liar| AcceptLayout {
                    ballot: MAX_BALLOT,
                    layout: liar.invented_layout(Decision::Proposed),
                })?,
            )
            .await?
        }
        2 => {
            send(ctx, pair, lies.forge_message(from, |liar| StageChanges { staged: liar.staged() })?).await?
        }
        // Any member may send `LearnLayout` and `Exchange`, so serving them is not a violation.
        3..6 => {
            return send(ctx, pair, lies.forge_message(from, |liar| LearnLayout { layout: liar.layout() })?)
                .await
                .map(drop);
        }
        _ => {
            return send(
                ctx,
                pair,
                lies.forge_message(from, |liar| Some(Exchange { epoch, ..liar.forged_gossip()? }))??,
            )
            .await
            .map(drop);
        }
    };
    lies.report(&format!("{} has served {name} for {}", world.name(pair.1), world.name(from)));
    Some(())
}

/// Returns the message's name if it was served.
async fn send<M: Message>(
    ctx: &SimContext,
    (from, to): (HostId, HostId),
    message: M,
) -> Option<&'static str> {
    ctx.tally(&format!("lie: {}", M::NAME));
    call(&ctx.world, from, to, message).await?.ok().map(|()| M::NAME)
}

/// Whether the host is running, and its roster requires signatures both in memory and on disk.
fn requires_signatures(world: &World, host: HostId) -> bool {
    world.membership(host).is_some_and(|member| member.cluster().pool().trust().requires_signatures())
        && world
            .roster_disk(host)
            .load()
            .ok()
            .flatten()
            .is_some_and(|saved| saved.roster.requires_signatures())
}

async fn watch(world: World, until: Duration) {
    let lies = &world.lies;
    loop {
        for (host, member) in world.hosts().filter_map(|host| Some((host, world.membership(host)?))) {
            // The gateways of a pool share one ID, so a lie to one of them may reach any.
            let mut with_same_id = world.hosts().filter(|other| world.id(*other) == world.id(host));
            if lies.verifies_signatures(world.id(host)) {
                for belief in false_beliefs(&world, host, &member) {
                    lies.report(&format!("{} {belief}", world.name(host)));
                }
            } else if with_same_id.all(|other| requires_signatures(&world, other)) {
                lies.add_verifier(world.id(host));
            }
        }
        if lies.lying() == Lying::Off {
            return;
        }
        if world.log.now() >= until {
            lies.set_lying(Lying::WhileSettling);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn false_beliefs(world: &World, host: HostId, member: &Membership) -> impl Iterator<Item = &'static str> {
    let (cluster, peers) = (member.cluster(), member.peers());
    let has_false_address =
        |node| cluster.pool().addresses(node).iter().any(|address| address == FALSE_ADDRESS);
    let own_incarnation = peers.iter().find(|info| info.id == world.id(host)).map(|info| info.incarnation);
    let is_staged =
        member.staged().roles().any(|(_, role)| role.is_some_and(|role| role.capacity == FALSE_NUMBER));
    // Skip the time check for a node without a layout role. With sparse gossip, the liar may be its only clock source. That is harmless, because such
    // a node deletes nothing.
    let has_other_clock_sources =
        own_incarnation.is_none() || cluster.layout().storage_nodes().contains(&world.id(host));
    let false_time_ms = world.tester.wall_millis() + NODE_AHEAD_MS - YEAR_MS / 2;
    let beliefs = [
        (peers.iter().any(|info| has_false_address(info.id)), "believes a false address"),
        (
            member.progress().values().any(|progress| progress.synced == FALSE_NUMBER),
            "believes false progress",
        ),
        (
            own_incarnation.max(member.newer_incarnation()) >= Some(FALSE_NUMBER),
            "distrusts its disks for a false incarnation",
        ),
        (is_staged, "holds a false staged change"),
        (cluster.require(Capability::PointReads).is_err(), "believes in a member of an old release"),
        (
            has_other_clock_sources && member.confirmed_time_ms() > Some(false_time_ms),
            "confirms a false time",
        ),
        (member.clock_offset_ms().unsigned_abs() > BRIDGE_AHEAD_MS / 2, "follows the clock of a bridge"),
    ];
    beliefs.into_iter().filter_map(|(is_held, belief)| is_held.then_some(belief))
}

/// Checks on a quiescent cluster that no forged `Forgotten` entry has made a gateway drop a running node.
pub(crate) fn check_nodes_are_listed(world: &World) {
    if world.knobs.members.liars.is_empty() {
        return;
    }
    let (nodes, gateways): (Vec<HostId>, Vec<HostId>) = world
        .hosts_with_status(HostStatus::Member)
        .into_iter()
        .partition(|host| world.storage_hosts().contains(host));
    for (gateway, peers) in
        gateways.into_iter().filter_map(|host| Some((host, world.membership(host)?.peers())))
    {
        for node in nodes.iter().filter(|node| !peers.iter().any(|info| info.id == world.id(**node))) {
            world.lies.report(&format!("{} does not list {}", world.name(gateway), world.name(*node)));
        }
    }
}
