//! Removes a machine from the cluster while that machine keeps running and sending RPCs.
//!
//! Checks that once a member has acknowledged the removal, no call between that member and the removed machine succeeds, even after restarts.

use super::publish::{RETRY_PAUSE, Signer, choose_gateway, push, sign};
use crate::faults::crash::crash;
use crate::faults::draw::any;
use crate::faults::slow::pause_host;
use crate::log::FAULT;
use crate::net::HostId;
use crate::world::{HostStatus, Promise, World};
use hayloft_proto::error::RpcError;
use hayloft_proto::message::Message;
use hayloft_proto::message::membership::SyncRoster;
use hayloft_proto::transport::body::Body;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// The interval between two rounds of calls to and from a removed machine.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Removes a machine in the background. Another member may be down or paused meanwhile, and some restart afterwards.
pub(crate) fn start_removal(world: &World, host: HostId) {
    world.set_host_status(host, HostStatus::Removed);
    let world = world.clone();
    world.clone().spawn_round_task("removal", async move {
        let random = &mut world.rng(&format!("removal of host {host}"));
        match (any(random, &world.victims(true, true)), random.random_range(0..3)) {
            (Some(offline_host), 0) => crash(&world, random, offline_host),
            (Some(offline_host), 1) => pause_host(&world, random, offline_host),
            _ => {}
        }
        let saved = remove(&world, random, host).await;
        for restarted in saved.into_iter().chain([host]) {
            if world.knobs.may_fail(restarted) && random.random_bool(0.3) {
                crash(&world, random, restarted);
            }
        }
    });
}

/// Retries the removal until a gateway and a node have saved it, and returns the hosts that saved it. A background task then checks that these hosts
/// and the removed machine cannot call each other.
pub(super) async fn remove(world: &World, random: &mut StdRng, host: HostId) -> Vec<HostId> {
    world.set_host_status(host, HostStatus::Removed);
    world.tester.spawn("watch a removed machine", watch(world.clone(), host));
    let id = world.id(host);
    let signer =
        if world.grant(host).gateway || random.random_bool(0.3) { Signer::Root } else { Signer::Gateway };
    loop {
        let gateway =
            choose_gateway(world, random, |roster| roster.member(id).is_some() || roster.is_removed(id))
                .await;
        world.log.event(FAULT, format!("{} removes {}", world.name(gateway), world.name(host)));
        sign(world, gateway, signer, |roster| roster.removal(vec![id]));
        let saved = push(world, gateway).await;
        for member in &saved {
            world.record_promise(*member, Promise::Removed(host));
        }
        if saved.len() > 1 {
            return saved;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn watch(world: World, removed: HostId) {
    while world.host_status(removed) == HostStatus::Removed {
        let mut informed = world.hosts_with_status(HostStatus::Member);
        informed.retain(|host| world.promises(*host).contains(&Promise::Removed(removed)));
        if let Some(call) = successful_calls(&world, removed, &informed).await.first() {
            return world
                .fail_run(format!("{call} after the removal of {} was acknowledged", world.name(removed)));
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Makes calls between a removed machine and each of `members`, in both directions, and describes those that succeed.
pub(super) async fn successful_calls(world: &World, removed: HostId, members: &[HostId]) -> Vec<String> {
    let pairs = members.iter().flat_map(|member| [(removed, *member), (*member, removed)]);
    let calls = pairs.filter(|(_, to)| world.storage_hosts().contains(to)).map(|(from, to)| async move {
        // `SyncRoster` without a roster is a good probe: every member may send it, and it changes nothing.
        call(world, from, to, SyncRoster { roster: None }).await?.ok()?;
        Some(format!("a call from {} to {} succeeded", world.name(from), world.name(to)))
    });
    futures::future::join_all(calls).await.into_iter().flatten().collect()
}

/// Sends an RPC through the connection pool of `from`. Returns `None` if that daemon is not running.
pub(super) async fn call<M: Message>(
    world: &World,
    from: HostId,
    to: HostId,
    message: M,
) -> Option<Result<(), RpcError>> {
    let (cluster, to) = (world.membership(from)?.cluster().clone(), world.id(to));
    world
        .run_on(
            from,
            |_| async move { cluster.call(to, &message, Body::empty(), CALL_DEADLINE).await.map(drop) },
        )
        .await
}
