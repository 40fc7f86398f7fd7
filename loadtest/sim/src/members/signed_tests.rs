//! Scripted scenarios in a cluster that requires signatures, with a node and a bridge that lie in every reply.

use super::convert::require_signatures;
use super::liars::{check_nodes_are_listed, start_byzantine_faults};
use super::publish::{Signer, sign};
use super::tests::restart;
use crate::clients::SimContext;
use crate::encryption::recover::replace_gateway;
use crate::knobs::{Knobs, Signatures};
use crate::lies::Lying;
use crate::net::HostId;
use crate::options::{Bug, Members};
use crate::quiet::{MINUTE, ONE_WAY, QuietCluster, SECOND};
use crate::regressions::{add_nodes, wait_for_second_layout, wait_until};
use crate::world::{HostStatus, World};
use hayloft_common::layout::ActiveLayout;
use hayloft_proto::roster::signed::Decision;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Both liars are in the zone of the first gateway, so their replies reach it first.
const LYING_NODE: HostId = 0;
const HONEST_NODE: HostId = 1;
const SPARE: HostId = 3;
const BRIDGE: HostId = 4;
const FIRST_GATEWAY: HostId = 5;
const SECOND_GATEWAY: HostId = 6;

fn with_liars<T, F: Future<Output = T>>(
    signatures: Signatures,
    bug: Option<Bug>,
    test: impl FnOnce(SimContext) -> F,
) -> T {
    let change = |knobs: &mut Knobs| {
        (knobs.members.kind, knobs.members.signatures, knobs.victims) = (Members::Roster, signatures, None);
        assert_eq!((knobs.add_node(2, 0), knobs.add_bridge(0, 0)), (SPARE, BRIDGE));
        (knobs.members.liars, knobs.partition_bits) = (vec![LYING_NODE, BRIDGE], 2);
    };
    QuietCluster::with(change).bug(bug).gateways(&[Duration::ZERO; 2]).run(test)
}

fn layout_of(world: &World, host: HostId) -> Arc<ActiveLayout> {
    world.membership(host).unwrap().cluster().layout()
}

async fn wait_for_signatures(world: &World) {
    let is_signed = |host| {
        let trust = world.membership(host).unwrap().cluster().pool().trust().clone();
        trust.requires_signatures() && trust.is_signed_layout(&layout_of(world, host), Decision::Committed)
    };
    wait_until("all members have a signed layout", MINUTE, || {
        world.hosts_with_status(HostStatus::Member).into_iter().all(is_signed)
    })
    .await;
}

/// Changes the layout, starts the liars and restarts a gateway. Returns the violations found.
fn violations(bug: Option<Bug>) -> BTreeSet<String> {
    with_liars(Signatures::FromStart, bug, |ctx| async move {
        let world = &ctx.world;
        add_nodes(world, &[(SPARE, 2)]).await;
        wait_for_second_layout(world).await;
        start_byzantine_faults(&ctx, Lying::Always, Duration::MAX);
        sleep(SECOND).await;
        restart(world, FIRST_GATEWAY);
        sleep(MINUTE / 2).await;
        check_nodes_are_listed(world);
        world.lies.take_violations()
    })
}

fn assert_detected(bug: Bug, symptoms: &[&str]) {
    let found = violations(Some(bug));
    for symptom in symptoms {
        assert!(found.iter().any(|violation| violation.contains(symptom)), "{symptom}: {found:?}");
    }
}

#[test]
fn no_member_believes_a_lying_node_or_bridge() {
    assert_eq!(violations(None), BTreeSet::new());
}

#[test]
fn an_unchecked_layout_signature_is_found() {
    assert_detected(Bug::LayoutUnsigned, &["was never proposed"]);
}

#[test]
fn a_layout_replayed_to_a_restarted_gateway_is_found() {
    assert_detected(Bug::LayoutReplayed, &["before its restart"]);
}

#[test]
fn accepted_unsigned_gossip_is_found() {
    assert_detected(Bug::GossipUnsigned, &["false address", "false progress", "distrusts its disks"]);
}

#[test]
fn an_unchecked_staged_change_is_found() {
    assert_detected(Bug::StagedUnsigned, &["false staged change"]);
}

#[test]
fn a_lying_node_and_bridge_block_neither_reads_nor_a_layout_change() {
    with_liars(Signatures::FromStart, None, |ctx| async move {
        let world = &ctx.world;
        start_byzantine_faults(&ctx, Lying::Always, Duration::MAX);
        assert!(ctx.put("t", 0, "key", 100, 0).await);
        add_nodes(world, &[(SPARE, 2)]).await;
        wait_for_second_layout(world).await;
        for _ in 0..20 {
            ctx.get("t", 0, "key", None).await.unwrap();
        }
        let counts = world.lies.finish();
        assert_eq!(counts.len(), 6, "each kind of reply must have been false: {counts:?}");
    });
}

/// What the remaining gateway knows when the signer of the layout has been removed.
#[derive(Clone, Copy)]
enum Successor {
    /// It still has the layout in memory.
    Running,
    /// It has only the epoch that it saved.
    Restarted,
    /// It was made with the recovery key, and has never seen a layout.
    New,
}

async fn remove_only_signer(ctx: &SimContext, successor: Successor) {
    let world = &ctx.world;
    world.crash(FIRST_GATEWAY, true, 0);
    world.set_host_status(FIRST_GATEWAY, HostStatus::Gone);
    let signer = layout_of(world, HONEST_NODE).signature.0.as_ref().unwrap().signer;
    assert_eq!(signer, world.id(FIRST_GATEWAY));
    if !matches!(successor, Successor::Running) {
        world.crash(SECOND_GATEWAY, true, 0);
    }
    // The nodes get the removal directly, because a gateway that passed it on would sign the layout at once.
    for node in world.storage_hosts() {
        sign(world, node, Signer::Root, |roster| roster.removal(vec![signer]));
    }
    if matches!(successor, Successor::New) {
        replace_gateway(world, SECOND_GATEWAY).unwrap();
    }
    world.start(SECOND_GATEWAY);
    wait_for_signatures(world).await;
}

#[test]
fn another_gateway_signs_the_layout_of_a_removed_one() {
    for successor in [Successor::Running, Successor::Restarted, Successor::New] {
        with_liars(Signatures::FromStart, None, |ctx| async move {
            start_byzantine_faults(&ctx, Lying::Always, Duration::MAX);
            remove_only_signer(&ctx, successor).await;
            assert!(ctx.put("t", 1, "key", 100, 0).await);
        });
    }
}

#[test]
fn another_gateway_finishes_the_layout_change_of_a_removed_one() {
    for successor in [Successor::Running, Successor::Restarted, Successor::New] {
        with_liars(Signatures::FromStart, None, |ctx| async move {
            let world = &ctx.world;
            start_byzantine_faults(&ctx, Lying::Always, Duration::MAX);
            assert!(ctx.put("t", 0, "key", 100, 0).await);
            // Pause the second gateway, so that only the first one signs this layout change.
            world.pause(SECOND_GATEWAY, true);
            add_nodes(world, &[(SPARE, 2)]).await;
            assert!(layout_of(world, HONEST_NODE).is_changing());
            world.pause(SECOND_GATEWAY, false);
            remove_only_signer(&ctx, successor).await;
            wait_for_second_layout(world).await;
            ctx.get("t", 1, "key", None).await.unwrap();
        });
    }
}

/// Each delay makes signatures mandatory at a different step of the layout change, which the nodes have been driving until then.
#[test]
fn a_cluster_switches_to_signatures_in_the_middle_of_a_layout_change() {
    for delay in 0..5 {
        with_liars(Signatures::Later, None, |ctx| async move {
            let world = &ctx.world;
            start_byzantine_faults(&ctx, Lying::Always, Duration::MAX);
            assert!(ctx.put("t", 0, "key", 100, 0).await);
            let switch = async {
                wait_until("the change begins", MINUTE, || layout_of(world, HONEST_NODE).is_changing()).await;
                sleep(2 * delay * ONE_WAY).await;
                assert!(layout_of(world, HONEST_NODE).is_changing(), "delay {delay}");
                require_signatures(world, &mut world.rng("test")).await;
            };
            tokio::join!(biased; add_nodes(world, &[(SPARE, 2)]), switch);
            wait_for_second_layout(world).await;
            wait_for_signatures(world).await;
            ctx.get("t", 1, "key", None).await.unwrap();
        });
    }
}

#[test]
fn a_pool_gets_no_lies_until_all_its_gateways_require_signatures() {
    let change = |knobs: &mut Knobs| {
        (knobs.members.kind, knobs.members.signatures) = (Members::Roster, Signatures::Later);
        (knobs.members.has_pool, knobs.members.liars, knobs.victims) = (true, vec![LYING_NODE], None);
    };
    QuietCluster::with(change).gateways(&[Duration::ZERO; 3]).run(|ctx| async move {
        let world = &ctx.world;
        let late = world.gateway_hosts().end - 1;
        assert_eq!(world.id(late), world.id(late - 1));
        start_byzantine_faults(&ctx, Lying::Always, Duration::MAX);
        world.crash(late, true, 0);
        require_signatures(world, &mut world.rng("test")).await;
        sleep(MINUTE).await;
        assert!(world.membership(late - 1).unwrap().cluster().pool().trust().requires_signatures());
        assert!(!world.lies.verifies_signatures(world.id(late)));
        world.start(late);
        wait_until("the pool is lied to", MINUTE, || world.lies.verifies_signatures(world.id(late))).await;
    });
}

#[test]
fn a_cluster_switches_to_signatures_while_half_of_its_nodes_are_behind() {
    with_liars(Signatures::Later, None, |ctx| async move {
        let (world, behind) = (&ctx.world, [2, SPARE]);
        for node in behind {
            world.crash(node, true, 0);
        }
        add_nodes(world, &[(SPARE, 2)]).await;
        require_signatures(world, &mut world.rng("test")).await;
        // Give the stopped nodes the new roster, so that they require signatures before they receive the unsigned layout.
        let saved = world.roster_disk(HONEST_NODE).load().unwrap().unwrap();
        assert!(saved.roster.requires_signatures());
        for node in behind {
            world.roster_disk(node).install(&saved);
            world.start(node);
        }
        sleep(SECOND).await;
        wait_for_second_layout(world).await;
    });
}
