//! Layouts of 1,000 nodes and 4,096 partitions: they use the capacity, move only what they must, and fit into a message.

use hayloft_common::codec::{decode, encode};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    ActiveLayout, Layout, MAX_QUEUED, Parameters, Role, ZoneRedundancy, compute, partition_bits_for,
};
use hayloft_common::schema::StorageClass;
use std::collections::BTreeMap;
use std::ops::Range;

type Roles = BTreeMap<NodeId, Role>;

const NODES: usize = 1000;
const PARTITIONS: usize = 4096;
const CAPACITY: u64 = 8_000_000_000_000;
const PLAIN: Parameters =
    Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
const CODED: Parameters = Parameters { coding: true, ..PLAIN };

fn node(number: usize) -> NodeId {
    let mut bytes = [0x5a; 32];
    bytes[..8].copy_from_slice(&(number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    NodeId(bytes)
}

/// Nodes of equal size, assigned to the zones round-robin.
fn roles(numbers: Range<usize>, zones: usize) -> Roles {
    let role = |number: usize| Role {
        zone: format!("z{}", number % zones),
        capacity: CAPACITY,
        tags: Vec::new(),
        witness: false,
    };
    numbers.map(|number| (node(number), role(number))).collect()
}

/// The layout and the number of copies that move. `compute` itself checks the copies and zones of each partition.
fn computed(previous: Option<&Layout>, roles: &Roles, parameters: &Parameters) -> (Layout, usize) {
    let (layout, explanation) = compute(previous, roles, parameters, partition_bits_for(NODES)).unwrap();
    assert_eq!(layout.partitions(), PARTITIONS);
    for (node, count) in layout.partition_counts() {
        assert!(count as u64 * layout.partition_size <= roles[&node].capacity);
    }
    (layout, explanation.statistics.total_moved_partitions.unwrap_or(0))
}

/// The copies of `layout` on nodes that are not in `roles`. No layout of those roles can move fewer.
fn lost_copies(layout: &Layout, roles: &Roles) -> usize {
    let counts = layout.partition_counts().into_iter();
    counts.filter(|(node, _)| !roles.contains_key(node)).map(|(_, count)| count).sum()
}

#[test]
fn a_tenth_of_the_nodes_is_replaced_without_moving_other_copies() {
    let (first, _) = computed(None, &roles(0..NODES, 3), &PLAIN);
    // A zone of 333 nodes holds 4,096 copies, so some node holds 13.
    assert_eq!(first.partition_size, CAPACITY / 13);
    assert!(first.partition_counts().values().all(|count| (11..=13).contains(count)));
    let replaced = roles(102..NODES + 102, 3);
    let (second, moved) = computed(Some(&first), &replaced, &PLAIN);
    assert_eq!((second.partition_size, moved), (first.partition_size, lost_copies(&first, &replaced)));
    assert_eq!(computed(Some(&second), &replaced, &PLAIN).1, 0);
}

#[test]
fn a_lost_zone_moves_only_its_own_copies() {
    for (zones, parameters) in [(3, PLAIN), (4, CODED)] {
        let mut roles = roles(0..NODES, zones);
        let (first, _) = computed(None, &roles, &parameters);
        roles.retain(|_, role| role.zone != "z0");
        let (second, moved) = computed(Some(&first), &roles, &parameters);
        // Either 666 nodes share 12,288 copies, or each zone of 250 nodes holds 4,096.
        assert_eq!(second.partition_size, CAPACITY / if parameters.coding { 17 } else { 19 });
        assert_eq!(moved, lost_copies(&first, &roles));
    }
}

#[test]
fn every_node_may_be_a_zone_of_its_own_and_of_another_size() {
    let mut roles = roles(0..NODES, NODES);
    for (role, factor) in roles.values_mut().zip((1..=4_u64).cycle()) {
        role.capacity *= factor;
    }
    let (layout, _) = computed(None, &roles, &PLAIN);
    // 250 nodes each with 5, 10, 15 and 20 slots have 12,500; with one fewer on every node they have too few.
    assert_eq!(layout.partition_size, CAPACITY / 5);
}

#[test]
fn a_coded_layout_with_a_full_queue_fits_into_a_message() {
    let (first, _) = computed(None, &roles(0..NODES, 3), &CODED);
    assert!(first.usable(StorageClass::Coded) >= first.coded_bound() / 10 * 9);
    let halves = first.halves_by_node(StorageClass::Coded, None);
    let share = |partition| first.share(node(7), partition, StorageClass::Coded).halves();
    assert_eq!(halves[&node(7)], first.partitions_of(node(7)).into_iter().map(share).sum::<u64>());
    let mut active = ActiveLayout::empty(CODED, 8);
    for version in 1..=MAX_QUEUED as u64 + 2 {
        active = active.apply(Layout { version, ..first.clone() }).unwrap();
    }
    assert_eq!(active.queued.len(), MAX_QUEUED);
    let bytes = encode(&active);
    assert!(bytes.len() < 2 << 20, "{} bytes", bytes.len());
    assert!(decode::<ActiveLayout>(&bytes).unwrap().includes(&active));
}
