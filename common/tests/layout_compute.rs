//! Tests that computed layouts match the brute-force optimum on tiny clusters, satisfy their constraints on larger ones, and are deterministic.

use hayloft_common::codec::{decode, encode};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    Explanation, Layout, LayoutError, LookupError, Parameters, Partition, Role, ZoneRedundancy, compute,
};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

type Roles = BTreeMap<NodeId, Role>;

fn node(i: usize) -> NodeId {
    let mut bytes = [0x5a; 32];
    bytes[..8].copy_from_slice(&(i as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    NodeId(bytes)
}

fn role(zone: &str, capacity: u64) -> Role {
    Role { zone: zone.into(), capacity, tags: vec![], witness: false }
}

fn roles(nodes: &[(&str, u64)]) -> Roles {
    nodes.iter().enumerate().map(|(i, (zone, capacity))| (node(i), role(zone, *capacity))).collect()
}

fn parameters(replication_factor: usize, zone_redundancy: ZoneRedundancy) -> Parameters {
    Parameters { replication_factor, zone_redundancy, coding: false }
}

const MAXIMUM_3: Parameters =
    Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
const TB: u64 = 1_000_000_000_000;

fn sets(layout: &Layout) -> Vec<BTreeSet<NodeId>> {
    (0..layout.partitions())
        .map(|p| layout.nodes_of(Partition(p as u16)).unwrap().into_iter().collect())
        .collect()
}

fn moved(before: &Layout, after: &Layout) -> usize {
    sets(before).iter().zip(sets(after)).map(|(old, new)| new.difference(old).count()).sum()
}

/// Independently checks the constraints on copies, zones and capacities.
fn assert_rules(layout: &Layout) {
    let zones: BTreeSet<&str> = layout.roles.values().map(|r| r.zone.as_str()).collect();
    let redundancy = layout.parameters.effective_zone_redundancy(zones.len());
    let mut stored: BTreeMap<NodeId, u64> = BTreeMap::new();
    for set in sets(layout) {
        assert_eq!(set.len(), layout.parameters.replication_factor);
        let touched: BTreeSet<&str> = set.iter().map(|n| layout.roles[n].zone.as_str()).collect();
        assert!(touched.len() >= redundancy);
        for holder in set {
            *stored.entry(holder).or_default() += 1;
        }
    }
    for (node, stored) in stored {
        assert!(stored * layout.partition_size <= layout.roles[&node].capacity);
    }
}

/// All valid replica sets for a partition, as bit sets over the nodes.
fn candidates(roles: &Roles, parameters: &Parameters) -> Vec<u32> {
    let zones: Vec<&str> = roles.values().map(|r| r.zone.as_str()).collect();
    let all: BTreeSet<&str> = zones.iter().copied().collect();
    let redundancy = parameters.effective_zone_redundancy(all.len());
    let touched = |set: u32| {
        (0..zones.len()).filter(|i| set >> i & 1 == 1).map(|i| zones[i]).collect::<BTreeSet<_>>().len()
    };
    (0u32..1 << zones.len())
        .filter(|&set| {
            set.count_ones() as usize == parameters.replication_factor && touched(set) >= redundancy
        })
        .collect()
}

/// The fewest new copies over all assignments of partitions of `size`; none if there is no assignment.
fn brute_force(free_slots: &mut [u64], held: &[u32], candidates: &[u32]) -> Option<u32> {
    let Some((&first, rest)) = held.split_first() else { return Some(0) };
    let mut best: Option<u32> = None;
    for &set in candidates {
        if (0..free_slots.len()).any(|i| set >> i & 1 == 1 && free_slots[i] == 0) {
            continue;
        }
        (0..free_slots.len()).for_each(|i| free_slots[i] -= u64::from(set >> i & 1));
        if let Some(cost) = brute_force(free_slots, rest, candidates) {
            let cost = cost + (set & !first).count_ones();
            best = Some(best.map_or(cost, |best| best.min(cost)));
        }
        (0..free_slots.len()).for_each(|i| free_slots[i] += u64::from(set >> i & 1));
    }
    best
}

fn slots_of(roles: &Roles, size: u64) -> Vec<u64> {
    roles.values().map(|r| r.capacity / size).collect()
}

fn best_size(roles: &Roles, candidates: &[u32], partitions: usize) -> Option<u64> {
    let held = vec![0; partitions];
    (1..=20).rev().find(|&size| brute_force(&mut slots_of(roles, size), &held, candidates).is_some())
}

fn tiny_roles(ids: Range<usize>, sizes: Range<usize>) -> impl Strategy<Value = Roles> {
    prop::collection::btree_map(
        ids.prop_map(node),
        ("[a-c]", 1u64..20).prop_map(|(zone, capacity)| role(&zone, capacity)),
        sizes,
    )
}

fn any_parameters() -> impl Strategy<Value = Parameters> {
    let redundancy =
        prop_oneof![Just(ZoneRedundancy::Maximum), (1usize..4).prop_map(ZoneRedundancy::AtLeast)];
    (prop_oneof![Just(1usize), Just(2), Just(3), Just(5)], redundancy).prop_map(|(rf, zr)| parameters(rf, zr))
}

/// Compares two successive layouts with brute force. Returns whether the second could be computed.
fn check_against_brute_force(before: &Roles, after: &Roles, parameters: Parameters, bits: u8) -> bool {
    let partitions = 1usize << bits;
    let first = compute(None, before, &parameters, bits);
    let choices = candidates(before, &parameters);
    match &first {
        Ok((layout, _)) => {
            assert_rules(layout);
            assert_eq!(Some(layout.partition_size), best_size(before, &choices, partitions));
        }
        Err(LayoutError::ZoneRedundancyRange { .. }) => {}
        Err(_) => assert_eq!(best_size(before, &choices, partitions), None),
    }
    let Ok((first, _)) = first else { return false };
    let Ok((second, explained)) = compute(Some(&first), after, &parameters, bits) else { return false };
    assert_rules(&second);
    assert_eq!(second.version, 2);
    let choices = candidates(after, &parameters);
    assert_eq!(Some(second.partition_size), best_size(after, &choices, partitions));
    let held: Vec<u32> = sets(&first)
        .iter()
        .map(|set| {
            second.nodes.iter().enumerate().filter(|(_, n)| set.contains(n)).map(|(i, _)| 1u32 << i).sum()
        })
        .collect();
    let fewest = brute_force(&mut slots_of(after, second.partition_size), &held, &choices);
    assert_eq!(Some(moved(&first, &second) as u32), fewest);
    assert_eq!(explained.statistics.total_moved_partitions, Some(moved(&first, &second)));
    true
}

/// Compares `count` random cases with brute force. Fails if too few of them yield both layouts.
fn check_cases(count: u32, cases: &impl Strategy<Value = (Roles, Roles, Parameters, u8)>) {
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(count) };
    let compared = Cell::new(0);
    let check = |(before, after, parameters, bits): (Roles, Roles, Parameters, u8)| {
        let has_next = check_against_brute_force(&before, &after, parameters, bits);
        compared.set(compared.get() + u32::from(has_next));
        Ok(())
    };
    TestRunner::new(config).run(cases, check).unwrap();
    assert!(compared.get() > 80, "only {} pairs of layouts compared", compared.get());
}

#[test]
fn the_partition_size_is_the_largest_and_moves_are_the_fewest() {
    let cases = (tiny_roles(0..6, 1..6), tiny_roles(0..6, 1..6), any_parameters(), 0u8..3);
    check_cases(400, &cases);
}

#[test]
fn five_copies_are_placed_optimally() {
    let five_copies = (1usize..4).prop_map(|zones| parameters(5, ZoneRedundancy::AtLeast(zones)));
    check_cases(200, &(tiny_roles(0..7, 5..8), tiny_roles(0..7, 5..8), five_copies, 0u8..2));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn larger_layouts_are_valid_deterministic_and_stable(
        nodes in prop::collection::vec((0usize..5, 1u64..20), 5..20),
        change in (0usize..20, 0usize..5, 1u64..20),
        parameters in any_parameters(),
    ) {
        let zones = ["a", "b", "c", "d", "e"];
        let mut current: Roles = nodes.iter().enumerate()
            .map(|(i, (zone, capacity))| (node(i), role(zones[*zone], capacity * TB))).collect();
        let Ok((first, explained)) = compute(None, &current, &parameters, 6) else { return Ok(()) };
        assert_rules(&first);
        assert_statistics(&first, &explained);
        prop_assert_eq!(&compute(None, &current, &parameters, 6).unwrap().0, &first);
        prop_assert_eq!(&decode::<Layout>(&encode(&first)).unwrap(), &first);

        let (again, explained) = compute(Some(&first), &current, &parameters, 6).unwrap();
        prop_assert_eq!(&again.assignment, &first.assignment);
        prop_assert_eq!(explained.statistics.total_moved_partitions, Some(0));

        let (which, zone, capacity) = change;
        current.insert(node(which), role(zones[zone], capacity * TB));
        let Ok((second, explained)) = compute(Some(&first), &current, &parameters, 6) else { return Ok(()) };
        assert_rules(&second);
        assert_statistics(&second, &explained);
    }
}

fn assert_statistics(layout: &Layout, explained: &Explanation) {
    let numbers = &explained.statistics;
    let nodes: Vec<_> = numbers.zones.iter().flat_map(|zone| &zone.nodes).collect();
    assert_eq!(nodes.len(), layout.nodes.len());
    for reported in nodes {
        assert_eq!(reported.stored_partitions, layout.partitions_of(reported.id).len());
        assert_eq!(reported.usable_capacity, reported.stored_partitions as u64 * layout.partition_size);
        assert!(reported.usable_capacity <= reported.total_capacity);
    }
    let copies = layout.partitions() * layout.parameters.replication_factor;
    assert_eq!(numbers.zones.iter().map(|zone| zone.total_replicated_partitions).sum::<usize>(), copies);
    assert_eq!(numbers.usable_capacity, copies as u64 * layout.partition_size);
    assert_eq!(numbers.effective_capacity, layout.partitions() as u64 * layout.partition_size);
}

#[test]
fn three_equal_sites_are_used_in_full() {
    let (layout, explained) =
        compute(None, &roles(&[("a", TB), ("b", TB), ("c", TB)]), &MAXIMUM_3, 8).unwrap();
    assert_eq!((layout.version, layout.partition_size), (1, TB / 256));
    assert_eq!(explained.statistics.effective_zone_redundancy, 3);
    assert_eq!(explained.statistics.total_moved_partitions, None);
    assert!(!explained.statistics.low_usable_capacity);
}

#[test]
fn nodes_of_an_oversized_zone_share_the_load_by_capacity() {
    let nodes = [("a", 2 * TB), ("a", 2 * TB), ("a", TB), ("b", TB), ("c", TB)];
    let (layout, explained) = compute(None, &roles(&nodes), &MAXIMUM_3, 8).unwrap();
    let stored = [0, 1, 2].map(|i| layout.partitions_of(node(i)).len());
    assert_eq!(stored.iter().sum::<usize>(), 256);
    assert!(stored[0].abs_diff(102) <= 1 && stored[1].abs_diff(102) <= 1, "{stored:?}");
    assert!(
        explained.lines.iter().any(|line| line.contains("Limited by zone(s) b, c")),
        "{:#?}",
        explained.lines
    );
    assert!(explained.lines.iter().any(|line| line.contains("zone redundancy allows")));
}

#[test]
fn copies_of_a_removed_node_spread_over_all_nodes_with_free_space() {
    let mut current = roles(&[("a", TB), ("a", TB), ("a", TB), ("a", TB), ("b", TB), ("c", TB)]);
    let (first, _) = compute(None, &current, &MAXIMUM_3, 8).unwrap();
    let lost = first.partitions_of(node(0)).len();
    current.remove(&node(0));
    let (second, explained) = compute(Some(&first), &current, &MAXIMUM_3, 8).unwrap();
    assert_eq!(moved(&first, &second), lost);
    let zone = &explained.statistics.zones[0];
    for receiver in &zone.nodes {
        assert!(receiver.new_partitions.abs_diff(lost / 3) <= 1, "{:?}", zone.nodes);
    }
}

#[test]
fn each_node_shares_partitions_with_many_peers() {
    let nodes: Vec<(&str, u64)> = (0..12).map(|i| (["a", "b", "c"][i % 3], TB)).collect();
    let (layout, _) = compute(None, &roles(&nodes), &MAXIMUM_3, 8).unwrap();
    for &subject in layout.storage_nodes() {
        let partners: BTreeSet<NodeId> = layout
            .partitions_of(subject)
            .into_iter()
            .flat_map(|partition| layout.nodes_of(partition).unwrap())
            .collect();
        assert_eq!(partners.len(), 9, "a node shares partitions with all nodes of the other zones");
    }
}

#[test]
fn infeasible_layouts_are_rejected_with_advice() {
    use LayoutError as E;
    let two_zones = roles(&[("a", TB), ("a", TB), ("b", TB)]);
    let refused = |roles: &Roles, parameters: Parameters| compute(None, roles, &parameters, 8).unwrap_err();
    let at_least = |n| parameters(3, ZoneRedundancy::AtLeast(n));
    assert_eq!(refused(&two_zones, at_least(3)), E::TooFewZones { found: 2, needed: 3 });
    assert_eq!(
        refused(&two_zones, at_least(4)),
        E::ZoneRedundancyRange { requested: 4, replication_factor: 3 }
    );
    assert_eq!(
        refused(&two_zones, parameters(5, ZoneRedundancy::Maximum)),
        E::TooFewNodes { found: 3, needed: 5 }
    );
    assert_eq!(
        refused(&two_zones, parameters(4, ZoneRedundancy::Maximum)),
        E::ReplicationFactor { found: 4 }
    );
    assert_eq!(
        refused(&roles(&[("a", TB), ("b", TB), ("c", 0)]), MAXIMUM_3),
        E::ZeroCapacity { node: node(2) }
    );
    assert_eq!(refused(&roles(&[("a", TB), ("b", TB), ("", TB)]), MAXIMUM_3), E::NoZone { node: node(2) });
    assert_eq!(
        refused(&roles(&[("a", 9), ("b", 9), ("c", 9)]), MAXIMUM_3),
        E::CapacityTooSmall { partitions: 256, copies: 3 }
    );
    let (layout, _) = compute(None, &two_zones, &MAXIMUM_3, 8).unwrap();
    assert_eq!(
        compute(Some(&layout), &two_zones, &MAXIMUM_3, 9).unwrap_err(),
        E::PartitionBitsChanged { fixed: 8, requested: 9 }
    );
    let text = E::TooFewZones { found: 2, needed: 3 }.to_string();
    assert!(text.contains("add nodes in 1 more zone(s)"), "{text}");
}

#[test]
fn lookups_fail_without_a_layout() {
    let empty = Layout::empty(MAXIMUM_3, 8);
    assert_eq!(empty.nodes_of(Partition(0)), Err(LookupError::NoLayout));
    assert_eq!(decode::<Layout>(&encode(&empty)).unwrap(), empty);
    let (first, _) =
        compute(Some(&empty), &roles(&[("a", TB), ("b", TB), ("c", TB)]), &MAXIMUM_3, 8).unwrap();
    assert_eq!(first.version, 1);
    assert_eq!(
        first.nodes_of(Partition(256)),
        Err(LookupError::NoSuchPartition { partition: 256, partitions: 256 })
    );
}

#[test]
fn the_encoded_layout_is_small_and_a_damaged_one_is_refused() {
    let nodes: Vec<(&str, u64)> = (0..30).map(|i| (["paris", "lyon", "lille"][i % 3], TB)).collect();
    let (layout, _) = compute(None, &roles(&nodes), &MAXIMUM_3, 8).unwrap();
    let bytes = encode(&layout);
    assert!(bytes.len() < 3 << 10, "{} bytes", bytes.len());
    let table = layout.assignment.concat().iter().map(|&i| i as u8).collect::<Vec<u8>>();
    let start = bytes.windows(table.len()).position(|window| window == table).unwrap();
    for (at, byte) in [(start, 200), (start, bytes[start + 1])] {
        let mut damaged = bytes.clone();
        damaged[at] = byte;
        assert!(decode::<Layout>(&damaged).is_err());
    }
    let json = serde_json::to_string(&layout).unwrap();
    assert_eq!(serde_json::from_str::<Layout>(&json).unwrap(), layout);
}

#[test]
fn more_than_256_nodes_round_trip() {
    let nodes: Vec<(&str, u64)> = (0..300).map(|i| (["a", "b", "c"][i % 3], TB)).collect();
    let (layout, _) = compute(None, &roles(&nodes), &MAXIMUM_3, 8).unwrap();
    assert_rules(&layout);
    assert!(layout.assignment.iter().flatten().any(|&index| index > 255));
    assert_eq!(decode::<Layout>(&encode(&layout)).unwrap(), layout);
}

/// Run in release: `cargo test --release -p hayloft-common --test all -- --ignored --nocapture layout_compute`.
#[test]
#[ignore = "measures speed; design: 100 nodes under 1 s, 1000 under 10 s in release"]
#[expect(clippy::disallowed_methods, reason = "measures real time")]
fn speed_of_large_clusters() {
    for (count, zone_count, bits) in
        [(100, 3, 8), (100, 10, 8), (1000, 10, 8), (1000, 50, 8), (1000, 50, 12), (20, 4, 16)]
    {
        let mut current: Roles = (0..count)
            .map(|i| (node(i), role(&format!("z{}", i * i % zone_count), (1 + i as u64 % 7) * TB)))
            .collect();
        let start = std::time::Instant::now();
        let (first, _) = compute(None, &current, &MAXIMUM_3, bits).unwrap();
        let fresh = start.elapsed();
        (0..count / 10).for_each(|i| drop(current.remove(&node(i * 9))));
        (0..count / 10).for_each(|i| drop(current.insert(node(count + i), role("z1", 3 * TB))));
        let start = std::time::Instant::now();
        let (second, _) = compute(Some(&first), &current, &MAXIMUM_3, bits).unwrap();
        println!(
            "{count} nodes, {zone_count} zones, 2^{bits}: first {fresh:?}, next {:?}, moved {}",
            start.elapsed(),
            moved(&first, &second)
        );
    }
}
