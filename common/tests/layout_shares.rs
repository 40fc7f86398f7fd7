//! Layouts with erasure coding or a witness: their space, their safety, and what a change moves.

use hayloft_common::codec::{decode, encode};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    Layout, LayoutError, Parameters, Partition, Role, Share, ZoneRedundancy, compute,
};
use hayloft_common::schema::StorageClass::{Coded, Standard};
use proptest::prelude::*;
use std::collections::BTreeMap;

type Roles = BTreeMap<NodeId, Role>;

const TB: u64 = 1_000_000_000_000;
const COPIES: Parameters =
    Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
const CODING: Parameters = Parameters { coding: true, ..COPIES };

fn node(zone: u8, index: u8) -> NodeId {
    NodeId([zone * 16 + index; 32])
}

/// For each zone, the capacities of its nodes in TB.
fn roles(zones: &[impl AsRef<[u64]>]) -> Roles {
    let mut roles = Roles::new();
    for (zone, capacities) in (0..).zip(zones) {
        for (index, tb) in (0..).zip(capacities.as_ref()) {
            let role = Role { zone: format!("z{zone}"), capacity: tb * TB, tags: Vec::new(), witness: false };
            roles.insert(node(zone, index), role);
        }
    }
    roles
}

fn with_witness(mut roles: Roles, zone: &str) -> Roles {
    let witness = Role { zone: zone.into(), capacity: 1000, tags: Vec::new(), witness: true };
    roles.insert(NodeId([255 - roles.len() as u8; 32]), witness);
    roles
}

fn next(previous: Option<&Layout>, roles: &Roles, parameters: Parameters) -> Layout {
    compute(previous, roles, &parameters, 8).unwrap().0
}

fn shares_of(layout: &Layout, node: NodeId) -> Vec<Share> {
    (0..256).map(|partition| layout.share(node, Partition(partition), Coded)).collect()
}

fn assert_holds(layout: &Layout, tb: u64, percent: u64) {
    let usable = layout.usable(Coded);
    assert!((tb * TB / 100 * percent..=tb * TB).contains(&usable), "{usable} instead of {tb} TB");
}

#[test]
fn coded_capacity_of_three_zones_excludes_the_largest() {
    for (homes, tb) in [([4, 8, 8], 12), ([2, 8, 8], 10), ([8, 8, 8], 16), ([2, 4, 8], 6)] {
        let layout = next(None, &roles(&homes.map(|home| [home])), CODING);
        assert_holds(&layout, tb, 99);
        assert_eq!((layout.usable(Standard), layout.coded_bound()), (homes[0] * TB, tb * TB));
    }
}

#[test]
fn several_nodes_in_a_zone_and_more_zones_come_close_to_the_bound() {
    assert_holds(&next(None, &roles(&[&[4][..], &[4, 4], &[2, 6]]), CODING), 12, 97);
    assert_holds(&next(None, &roles(&[[6]; 4]), CODING), 16, 99);
    assert_holds(&next(None, &roles(&[[3], [3], [6], [6], [6]]), CODING), 16, 97);
}

#[test]
fn nodes_added_to_the_larger_zones_add_coded_space() {
    let first = next(None, &roles(&[[4]; 3]), CODING);
    let grown = next(Some(&first), &roles(&[&[4][..], &[4, 4], &[4, 4]]), CODING);
    assert_holds(&grown, 12, 97);
}

#[test]
fn parity_is_spread_evenly() {
    let layout = next(None, &roles(&[[4], [8], [8]]), CODING);
    let parities = [0, 1, 2].map(|zone| {
        shares_of(&layout, node(zone, 0)).into_iter().filter(|share| *share == Share::Fragment(2)).count()
    });
    assert!(parities.iter().all(|count| (56..=58).contains(count)), "{parities:?}");
}

#[test]
fn a_replacement_takes_over_the_shares_of_its_predecessor() {
    for zone in 0..3 {
        let mut roles = roles(&[[4], [8], [8]]);
        let before = next(None, &roles, CODING);
        let (old, new) = (node(zone, 0), node(9, 0));
        let role = roles.remove(&old).unwrap();
        roles.insert(new, role);
        let after = next(Some(&before), &roles, CODING);
        for &id in roles.keys() {
            assert_eq!(shares_of(&after, id), shares_of(&before, if id == new { old } else { id }));
        }
    }
}

#[test]
fn a_larger_disk_changes_only_the_partitions_that_it_must() {
    let before = next(None, &roles(&[[4], [8], [8]]), CODING);
    let (after, explanation) = compute(Some(&before), &roles(&[[8]; 3]), &CODING, 8).unwrap();
    assert_holds(&after, 16, 99);
    let pairs = before.shares.iter().filter(|shares| shares.contains(&Share::Nothing)).count();
    assert_eq!(before.shares.iter().zip(&after.shares).filter(|(old, new)| old != new).count(), pairs);
    assert_eq!(explanation.statistics.changed_shares, Some(pairs));
}

#[test]
fn a_witness_is_in_every_partition_and_adds_no_space() {
    let roles = with_witness(roles(&[&[8][..], &[4, 2]]), "office");
    let (layout, explanation) = compute(None, &roles, &COPIES, 8).unwrap();
    let witness = layout.witness().unwrap();
    assert_eq!(layout.partitions_of(witness).len(), 256);
    assert_eq!(layout.halves_by_node(Standard, None)[&witness], 0);
    assert_holds(&layout, 6, 99);
    assert_eq!(layout.usable(Standard), layout.usable(Coded));
    assert_eq!(explanation.statistics.total_capacity, 14 * TB);
    let text = explanation.lines.join("\n");
    for part in ["stored 2 time(s)", "survives one loss, not two"] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(decode::<Layout>(&encode(&layout)).unwrap(), layout);
}

#[test]
fn preview_distinguishes_metadata_moves_from_data_moves() {
    let text = |previous: &Layout, roles: &Roles, parameters: Parameters| {
        compute(Some(previous), roles, &parameters, 8).unwrap().1.lines.join("\n")
    };
    let two = roles(&[[8], [8]]);
    let mut three = with_witness(two.clone(), "office");
    let pair = next(None, &two, Parameters { replication_factor: 2, ..COPIES });
    assert!(text(&pair, &three, COPIES).contains("Copies to move: 256 of metadata, 0 of data."));

    let witnessed = next(Some(&pair), &three, COPIES);
    assert!(text(&witnessed, &three, COPIES).contains("Copies to move: none."));
    for role in three.values_mut() {
        (role.witness, role.capacity) = (false, 8 * TB);
    }
    let promoted = text(&witnessed, &three, COPIES);
    for part in ["0 of metadata, 256 of data", "256 new"] {
        assert!(promoted.contains(part), "{promoted}");
    }

    let (plain, coded) = (next(None, &three, COPIES), next(None, &three, CODING));
    assert!(text(&plain, &three, CODING).contains("If coding was on before"));
    assert!(text(&coded, &three, COPIES).contains("They keep their class"));
}

#[test]
fn invalid_combinations_get_specific_errors() {
    use LayoutError as E;
    let refusal = |roles: &Roles, parameters| compute(None, roles, &parameters, 4).unwrap_err();
    let (two, three) = (roles(&[[1, 1]; 2]), roles(&[[1, 1]; 3]));
    let witnessed = with_witness(two.clone(), "w");
    let loose = |base| Parameters { zone_redundancy: ZoneRedundancy::AtLeast(2), ..base };
    let with_factor = |replication_factor, base| Parameters { replication_factor, ..base };
    assert_eq!(refusal(&two, CODING), E::CodingZones { found: 2 });
    assert_eq!(refusal(&three, with_factor(5, CODING)), E::CodingReplicationFactor { found: 5 });
    assert_eq!(refusal(&three, loose(CODING)), E::SharesZoneRedundancy { found: 2 });
    assert_eq!(refusal(&witnessed, loose(COPIES)), E::SharesZoneRedundancy { found: 2 });
    assert_eq!(refusal(&witnessed, with_factor(2, COPIES)), E::WitnessReplicationFactor { found: 2 });
    assert!(matches!(refusal(&witnessed, CODING), E::WitnessWithCoding { .. }));
    assert!(matches!(refusal(&with_witness(witnessed, "x"), COPIES), E::TwoWitnesses { .. }));
    assert!(matches!(refusal(&with_witness(two, "z0"), COPIES), E::WitnessNotAlone { .. }));
    assert!(matches!(refusal(&with_witness(three, "w"), COPIES), E::WitnessZones { found: 3, .. }));
}

#[test]
fn a_stored_layout_with_unsafe_or_inconsistent_shares_is_refused() {
    use Share::{Fragment, Nothing, Whole};
    let coded = next(None, &roles(&[[1]; 3]), CODING);
    let witnessed = next(None, &with_witness(roles(&[[1]; 2]), "w"), COPIES);
    let with_first = |layout: &Layout, shares: [Share; 3]| {
        let mut layout = layout.clone();
        layout.shares[0] = shares.to_vec();
        layout
    };
    let mut one_zone_twice = coded.clone();
    one_zone_twice.roles.get_mut(&node(1, 0)).unwrap().zone = "z0".into();
    for (case, layout) in [
        with_first(&coded, [Fragment(0), Fragment(0), Fragment(1)]),
        with_first(&coded, [Whole, Fragment(0), Nothing]),
        with_first(&witnessed, [Whole, Whole, Whole]),
        with_first(&witnessed, [Nothing, Whole, Whole]),
        Layout { shares: Vec::new(), ..coded.clone() },
        Layout { shares: Vec::new(), ..witnessed },
        Layout { parameters: COPIES, ..coded },
        one_zone_twice,
    ]
    .iter()
    .enumerate()
    {
        assert!(decode::<Layout>(&encode(layout)).is_err(), "case {case}");
    }
}

fn cluster() -> impl Strategy<Value = Roles> {
    prop::collection::vec(prop::collection::vec(1_u64..=16, 1..4), 3..6).prop_map(|zones| roles(&zones))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn any_three_zones_reach_the_bound_from_any_earlier_layout(
        before in prop::array::uniform3(1_u64..=16),
        after in prop::array::uniform3(1_u64..=16),
    ) {
        let first = next(None, &roles(&before.map(|tb| [tb])), CODING);
        let second = next(Some(&first), &roles(&after.map(|tb| [tb])), CODING);
        for layout in [first, second] {
            assert_holds(&layout, layout.coded_bound() / TB, 99);
        }
    }

    #[test]
    fn coded_layouts_fit_survive_any_zone_and_are_stable(before in cluster(), roles in cluster()) {
        let first = next(None, &before, CODING);
        let layout = next(Some(&first), &roles, CODING);
        prop_assert_eq!(&layout, &next(Some(&first), &roles, CODING));
        prop_assert_eq!(&decode::<Layout>(&encode(&layout)).unwrap(), &layout);
        prop_assert_eq!(layout.partition_size, next(None, &roles, COPIES).partition_size);
        prop_assert!((layout.usable(Standard)..=layout.coded_bound()).contains(&layout.usable(Coded)));
        for (id, role) in &roles {
            prop_assert!(layout.usable(Coded) / 256 * layout.halves_by_node(Coded, None).get(id).unwrap_or(&0) / 2 <= role.capacity);
            for partition in layout.partitions_of(*id) {
                let nodes = layout.nodes_of(partition).unwrap().into_iter();
                let left = nodes.filter(|other| roles[other].zone != role.zone);
                let shares: Vec<Share> = left.map(|other| layout.share(other, partition, Coded)).collect();
                prop_assert!(Share::can_rebuild(&shares));
            }
        }
        let again = next(Some(&layout), &roles, CODING);
        prop_assert_eq!((again.assignment, again.shares), (layout.assignment, layout.shares));
    }

    #[test]
    fn switching_coding_on_or_off_moves_no_row(before in cluster(), roles in cluster()) {
        let plain = next(Some(&next(None, &before, COPIES)), &roles, COPIES);
        let (coded, explanation) = compute(Some(&plain), &roles, &CODING, 8).unwrap();
        prop_assert_eq!(&coded.assignment, &plain.assignment);
        prop_assert_eq!(explanation.statistics.changed_shares, Some(0));
        let back = next(Some(&coded), &roles, COPIES);
        prop_assert_eq!((back.assignment, back.shares), (plain.assignment, Vec::new()));
    }
}
