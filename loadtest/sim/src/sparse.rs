//! Tests that sparse gossip, in which each node contacts only its neighbours on a ring, still spreads updates when failed nodes split the ring.

use super::knobs::{Knobs, ZONES};
use super::net::HostId;
use super::options::Bug;
use super::quiet::QuietCluster;
use hayloft_common::stamp::HybridClock;
use hayloft_proto::limits::Sparse;
use std::time::Duration;

const NODES: usize = 8;
/// The time allowed for a node to notice that a neighbour is silent.
const DETECTION_TIME: Duration = Duration::from_secs(20);
/// The time for an update to travel around the ring, at one gossip round per hop.
const PROPAGATION_TIME: Duration = Duration::from_secs(40);

/// Stops the gateway and two opposite nodes of a ring, and stages a change at a third. Returns how many running nodes miss it.
fn nodes_missing_the_update(bug: Option<Bug>) -> usize {
    let ring_of_eight = |knobs: &mut Knobs| {
        (knobs.victims, knobs.roles, knobs.partition_bits) = (None, NODES, 3);
        for host in ZONES..NODES {
            knobs.add_node(host % ZONES, 0);
        }
        knobs.rpc.sparse = Sparse { above: 2, strides: 1, ..Sparse::default() };
    };
    QuietCluster::with(ring_of_eight).bug(bug).run(|ctx| async move {
        let world = &ctx.world;
        let mut ring: Vec<HostId> = world.storage_hosts().collect();
        ring.sort_by_key(|host| world.id(*host));
        for host in world.gateway_hosts().chain([ring[0], ring[NODES / 2]]) {
            world.crash(host, true, 0);
        }
        tokio::time::sleep(DETECTION_TIME).await;
        let source = world.membership(ring[2]).unwrap();
        let mut staged = source.staged();
        assert!(source.is_sparse() && staged.is_empty());
        let stamp = HybridClock::new(world.tester.clone()).above(staged.floor());
        staged.stage_role(world.id(ring[0]), None, stamp);
        source.merge_staged(&staged);
        tokio::time::sleep(PROPAGATION_TIME).await;
        let running = ring.iter().filter_map(|host| world.membership(*host));
        running.filter(|node| node.staged().is_empty()).count()
    })
}

#[test]
fn updates_bypass_failed_neighbours() {
    assert_eq!(nodes_missing_the_update(None), 0);
}

#[test]
fn updates_stay_in_one_half_if_neighbours_are_not_replaced() {
    assert_eq!(nodes_missing_the_update(Some(Bug::NeighboursNotReplaced)), NODES / 2 - 1);
}
