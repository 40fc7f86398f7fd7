//! Membership checks that run after all faults have ended: members agree on the roster (the signed member list), removed machines are disconnected,
//! and role permissions are enforced.

use super::remove::{call, successful_calls};
use crate::clients::SimContext;
use crate::knobs::Signatures;
use crate::log::FAULT;
use crate::net::HostId;
use crate::options::Members;
use crate::world::{HostStatus, World};
use hayloft_common::hash::Hash;
use hayloft_common::layout::StagedChanges;
use hayloft_common::schema::TableId;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::message::Message;
use hayloft_proto::message::block::GetBlock;
use hayloft_proto::message::membership::StageChanges;
use hayloft_proto::message::operate::ListWorkers;
use hayloft_proto::message::table::{ReadRow, WriteMode, WriteRows};
use hayloft_proto::roster::{InvitationState, MemberRole};
use std::time::Duration;

/// The time allowed for all members to save the roster. A failed save is retried within a minute.
const SAVE_TIMEOUT: Duration = Duration::from_secs(90);

/// Checks the rosters and the removed machines, and then shuts the removed machines down.
pub(crate) async fn check_quiescent(ctx: &SimContext) {
    let world = &ctx.world;
    if world.knobs.members.kind == Members::Secret {
        return;
    }
    let end = world.log.now() + SAVE_TIMEOUT;
    while let Err(problem) = rosters_agree(world) {
        if world.log.now() >= end {
            return world.fail_run(format!("the rosters do not converge: {problem}"));
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    for removed in world.hosts_with_status(HostStatus::Removed) {
        for contact in remaining_contacts(world, removed).await {
            world.fail_run(format!("{} was removed, but {contact}", world.name(removed)));
        }
        ctx.tally("removal: cut off");
        world.log.event(FAULT, format!("{} is switched off", world.name(removed)));
        world.crash(removed, false, 0);
        world.set_host_status(removed, HostStatus::Gone);
    }
}

/// Every member has the same roster, in memory and in its file, and that roster has the right machines.
pub(super) fn rosters_agree(world: &World) -> Result<(), String> {
    let mut common = None;
    for host in world.hosts_with_status(HostStatus::Member) {
        let name = world.name(host);
        let roster = world.membership(host).and_then(|running| running.cluster().pool().trust().roster());
        let roster = roster.ok_or_else(|| format!("{name} does not run with a roster"))?;
        let saved = world.roster_disk(host).load().map_err(|error| format!("{name}: {error}"))?;
        if saved.is_none_or(|saved| saved.roster.digest() != roster.digest()) {
            return Err(format!("{name} has not saved its roster"));
        }
        if common.get_or_insert_with(|| roster.clone()).digest() != roster.digest() {
            return Err(format!("{name} has a different roster from the hosts before it"));
        }
    }
    let roster = common.ok_or("there is no member")?;
    if roster.invitations().any(|invited| invited.state == InvitationState::UsedTwice) {
        return Err("an invitation was used twice".into());
    }
    if world.knobs.members.kind == Members::Conversion && !roster.is_secret_retired() {
        return Err("the secret is not retired".into());
    }
    if roster.requires_signatures() == (world.knobs.members.signatures == Signatures::Never) {
        return Err(format!("signatures are not required as planned: {:?}", world.knobs.members.signatures));
    }
    if let Some(pending) = roster.members().find(|member| member.role == MemberRole::PendingGateway) {
        return Err(format!("{} is not confirmed", pending.name));
    }
    for host in world.hosts() {
        let (id, status) = (world.id(host), world.host_status(host));
        let is_correct = match status {
            HostStatus::Member | HostStatus::Spare => roster.member(id).is_some(),
            HostStatus::Removed => roster.is_removed(id),
            HostStatus::Applicant => roster.member(id).is_none(),
            // A machine that was refused has no roster of its own, unlike a member that died.
            HostStatus::Gone => {
                let was_refused = world.knobs.members.joins_later(host)
                    && matches!(world.roster_disk(host).load(), Ok(None));
                !was_refused || roster.member(id).is_none()
            }
        };
        if !is_correct {
            return Err(format!("{} is {status:?}, but the roster disagrees", world.name(host)));
        }
    }
    Ok(())
}

/// Describes every way in which a removed machine still takes part in the cluster.
pub(super) async fn remaining_contacts(world: &World, removed: HostId) -> Vec<String> {
    let members = world.hosts_with_status(HostStatus::Member);
    let mut found = successful_calls(world, removed, &members).await;
    for member in members {
        for (from, to) in [(removed, member), (member, removed)] {
            let is_connected = world.membership(from).is_some_and(|from| {
                let (pool, to) = (from.cluster().pool(), world.id(to));
                pool.peer_stats(to).connected && !pool.is_undialled(to)
            });
            if is_connected {
                found.push(format!("{} is connected to {}", world.name(from), world.name(to)));
            }
        }
        if world.bridges_of(member).contains(&removed) {
            found.push(format!("{} uses it as a bridge", world.name(member)));
        }
    }
    found
}

/// Checks that no honest request was refused because of its sender's role, and that nodes refuse requests which the role does not permit.
pub(crate) async fn check_roles(ctx: &SimContext) {
    let world = &ctx.world;
    if let count @ 1.. = world.forbidden().saturating_sub(world.lies.forbidden()) {
        world.fail_run(format!("{count} requests of honest members were forbidden; -vv shows them"));
    }
    let Some(daemon) = world.running_gateway(0) else { return };
    if world.knobs.members.kind == Members::Secret || !world.violations().is_empty() {
        return;
    }
    let layout = daemon.membership.cluster().layout();
    let has_role = |host: HostId| layout.has_role(world.id(host));
    let nodes: Vec<HostId> =
        world.storage_hosts().filter(|host| world.host_status(*host) == HostStatus::Member).collect();
    for from in nodes.iter().copied() {
        let Some(to) = nodes.iter().copied().find(|to| *to != from && has_role(*to)) else { continue };
        let pair = (from, to);
        let is_bridge = world.knobs.members.bridges.contains(&from);
        let data_refusal =
            if has_role(from) || is_bridge { RemoteCode::Forbidden } else { RemoteCode::NotReady };
        expect_refusal(ctx, pair, WriteRows::new(WriteMode::Put, Vec::new()), data_refusal).await;
        expect_refusal(ctx, pair, ListWorkers {}, RemoteCode::Forbidden).await;
        expect_refusal(ctx, pair, StageChanges { staged: StagedChanges::default() }, RemoteCode::Forbidden)
            .await;
        if !has_role(from) {
            let row = ReadRow { table: TableId::Object, partition_key: vec![0; 32], sort_key: Vec::new() };
            expect_refusal(ctx, pair, row, data_refusal).await;
            expect_refusal(ctx, pair, GetBlock { block: Hash::of(b"") }, data_refusal).await;
        }
    }
}

async fn expect_refusal<M: Message>(
    ctx: &SimContext,
    (from, to): (HostId, HostId),
    message: M,
    expected: RemoteCode,
) {
    let world = &ctx.world;
    match call(world, from, to, message).await {
        // Check the message too, because nodes also answer `NotReady` for reasons other than the sender's role.
        Some(Err(RpcError::Remote { code, message })) if code == expected && message.contains(" send ") => {
            ctx.tally("roles: refused");
        }
        other => world.fail_run(format!(
            "{} from {} to {} must be refused with {expected:?}, but ended with {other:?}",
            M::NAME,
            world.name(from),
            world.name(to)
        )),
    }
}
