//! Scripted joins and removals on a cluster without other faults.

use super::checks::{check_roles, remaining_contacts, rosters_agree};
use super::join::{self, Crash, Join, PARTIES, Party, STEPS};
use super::remove::remove;
use crate::clients::SimContext;
use crate::faults;
use crate::knobs::{JoinPlan, Knobs, Rival, Signatures};
use crate::net::HostId;
use crate::options::Members;
use crate::quiet::{QuietCluster, put};
use crate::world::{World, WriteFault};
use hayloft_proto::transport::join::{JoinError, JoinRefusal};
use std::time::Duration;
use tokio::time::sleep;

const NO_DELAY: Duration = Duration::ZERO;
/// The time allowed for every member to reconnect and to gossip.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The time allowed for a removed machine to be cut off from a member that is connected to the cluster.
const DISCONNECT_TIME: Duration = Duration::from_secs(3);
const REGISTRAR: HostId = 0;
/// The first two hosts after the three nodes.
const APPLICANT: HostId = 3;
const RIVAL: HostId = 4;

/// Three nodes with a roster, two gateways, and two machines that have not joined.
fn with_applicants<F: Future<Output = ()>>(test: impl FnOnce(SimContext) -> F) {
    let change = |knobs: &mut Knobs| {
        (knobs.members.kind, knobs.members.anchor, knobs.victims) = (Members::Joining, REGISTRAR, None);
        knobs.members.signatures = Signatures::FromStart;
        let (applicant, rival) = (knobs.add_node(1, 0), knobs.add_node(2, 0));
        knobs.members.joins = vec![JoinPlan { applicant, rival: Some((rival, Rival::Later)), leaves: false }];
    };
    QuietCluster::with(change).gateways(&[NO_DELAY, NO_DELAY]).run(test);
}

/// Three nodes and two gateways with a roster; `change` may add more.
fn with_roster<F: Future<Output = ()>>(change: impl FnOnce(&mut Knobs), test: impl FnOnce(SimContext) -> F) {
    let change = |knobs: &mut Knobs| {
        (knobs.members.kind, knobs.victims) = (Members::Roster, None);
        knobs.members.signatures = Signatures::FromStart;
        change(knobs);
    };
    QuietCluster::with(change).gateways(&[NO_DELAY, NO_DELAY]).run(test);
}

pub(super) fn restart(world: &World, host: HostId) {
    world.crash(host, true, 0);
    world.start(host);
}

fn crashes_at_each_step(party: Party) {
    for step in STEPS {
        with_applicants(|ctx| async move {
            let (world, plan) = (&ctx.world, ctx.world.knobs.members.joins[0]);
            let random = &mut world.rng(&format!("{party:?} {step:?}"));
            let admitted = join::join(&ctx, random, plan, vec![Crash(party, step)]).await;
            assert_eq!(admitted, Some(APPLICANT), "{step:?}");
            assert!(
                ctx.counts.lock().contains_key(&format!("join: crash of the {party:?} at {step:?}")),
                "{step:?}"
            );
            faults::heal(world);
            sleep(SETTLE_TIME).await;
            assert_eq!(rosters_agree(world), Ok(()), "{step:?}");
            let gateway = world.running_gateway(0).unwrap().membership;
            assert!(gateway.cluster().pool().peer_stats(world.id(APPLICANT)).connected, "{step:?}");
            let staged: Vec<_> = gateway.staged().roles().map(|(node, _)| node).collect();
            assert_eq!(staged, [world.id(APPLICANT)], "{step:?}");
        });
    }
}

#[test]
fn a_join_survives_a_crash_of_each_party_at_each_step() {
    PARTIES.into_iter().for_each(crashes_at_each_step);
}

#[test]
fn one_of_two_racing_machines_is_admitted_while_the_registrar_cannot_save() {
    for fault in [WriteFault::FailsBefore, WriteFault::FailsAfter, WriteFault::Slow(Duration::from_secs(25))]
    {
        with_applicants(|ctx| async move {
            let world = &ctx.world;
            let (random, disk) = (&mut world.rng("test"), world.roster_disk(REGISTRAR));
            let join = Join::new(&ctx, random, Vec::new());
            let token = join.invite(random, APPLICANT, u64::MAX).await;
            disk.set_fault(Some(fault));
            let repair = async {
                sleep(SETTLE_TIME).await;
                disk.set_fault(None);
                restart(world, REGISTRAR);
            };
            let (one, other, ()) =
                tokio::join!(biased; join.apply(&token, APPLICANT), join.apply(&token, RIVAL), repair);
            let refusals: Vec<JoinError> = [one.err(), other.err()].into_iter().flatten().collect();
            assert!(
                matches!(refusals[..], [JoinError::Refused(JoinRefusal::Used)]),
                "{fault:?}: {refusals:?}"
            );
        });
    }
}

#[test]
fn a_token_expires_but_the_machine_that_used_it_can_repeat_its_join() {
    with_applicants(|ctx| async move {
        let world = &ctx.world;
        let random = &mut world.rng("test");
        let (join, expires_ms) = (Join::new(&ctx, random, Vec::new()), world.tester.wall_millis() + 60_000);
        let used = join.invite(random, APPLICANT, expires_ms).await;
        let unused = join.invite(random, RIVAL, expires_ms).await;
        join.apply(&used, APPLICANT).await.unwrap();
        sleep(Duration::from_mins(1)).await;
        join.apply(&used, APPLICANT).await.unwrap();
        let late = join.apply(&unused, RIVAL).await;
        assert!(matches!(late, Err(JoinError::Refused(JoinRefusal::Expired))), "{late:?}");
    });
}

#[test]
fn a_removed_gateway_is_cut_off_within_seconds_and_stays_so_after_restarts() {
    with_roster(
        |_| {},
        |ctx| async move {
            let (world, gateway) = (&ctx.world, 4);
            put(&ctx, 1, "before", 100, None, NO_DELAY).await.unwrap();
            remove(world, &mut world.rng("test"), gateway).await;
            sleep(DISCONNECT_TIME).await;
            assert_eq!(remaining_contacts(world, gateway).await, Vec::<String>::new());
            assert!(put(&ctx, 1, "after", 100, None, NO_DELAY).await.is_err());
            world.hosts().for_each(|host| restart(world, host));
            sleep(SETTLE_TIME).await;
            assert!(put(&ctx, 1, "after", 100, None, NO_DELAY).await.is_err());
            put(&ctx, 0, "after", 100, None, NO_DELAY).await.unwrap();
        },
    );
}

#[test]
fn a_node_that_was_down_during_a_removal_cuts_the_machine_off_when_it_returns() {
    with_roster(
        |_| {},
        |ctx| async move {
            let (world, offline_host, removed) = (&ctx.world, 1, 2);
            world.crash(offline_host, false, 0);
            assert!(!remove(world, &mut world.rng("test"), removed).await.contains(&offline_host));
            sleep(SETTLE_TIME).await;
            world.start(offline_host);
            sleep(2 * DISCONNECT_TIME).await;
            assert_eq!(remaining_contacts(world, removed).await, Vec::<String>::new());
            assert_eq!(rosters_agree(world), Ok(()));
        },
    );
}

#[test]
fn connections_are_rerouted_when_their_bridge_is_removed() {
    let two_bridges = |knobs: &mut Knobs| {
        knobs.add_bridge(1, 0);
        knobs.add_bridge(2, 0);
        knobs.nat.hosts = vec![0, 1, 2];
    };
    with_roster(two_bridges, |ctx| async move {
        let world = &ctx.world;
        let bridge = world.bridges_of(5)[0];
        remove(world, &mut world.rng("test"), bridge).await;
        sleep(3 * DISCONNECT_TIME).await;
        assert_eq!(remaining_contacts(world, bridge).await, Vec::<String>::new());
        put(&ctx, 0, "key", 100, None, NO_DELAY).await.unwrap();
    });
}

#[test]
fn nodes_and_bridges_are_refused_what_their_roles_do_not_allow() {
    let add_hosts = |knobs: &mut Knobs| {
        knobs.add_bridge(1, 0);
        knobs.add_node(2, 0);
    };
    with_roster(add_hosts, |ctx| async move {
        check_roles(&ctx).await;
        assert_eq!(ctx.counts.lock()["roles: refused"], 3 * 3 + 2 * 5);
        // The node without a role gets `NotReady` for its three requests about data.
        assert_eq!(ctx.world.forbidden(), 3 * 3 + 2 * 5 - 3);
    });
}
