//! Tests of phase transitions, and of the read and write sets in each phase.

use super::super::compute::compute;
use super::super::role::{Role, ZoneRedundancy};
use super::*;
use crate::codec::decode;
use std::collections::BTreeMap;

const PARAMETERS: Parameters =
    Parameters { replication_factor: 2, zone_redundancy: ZoneRedundancy::Maximum, coding: false };

fn node(i: u8) -> NodeId {
    NodeId([i; 32])
}

fn layout(previous: &Layout, nodes: &[u8]) -> Layout {
    let role = |i: u8| Role { zone: format!("z{i}"), capacity: 1 << 40, tags: vec![], witness: false };
    let roles: BTreeMap<NodeId, Role> = nodes.iter().map(|&i| (node(i), role(i))).collect();
    compute(Some(previous), &roles, &PARAMETERS, 4).unwrap().0
}

fn first_stable_layout() -> ActiveLayout {
    let empty = ActiveLayout::empty(PARAMETERS, 4);
    empty.introduce(layout(&empty.current, &[1, 2])).unwrap()
}

#[test]
fn without_a_layout_nothing_is_written_or_read() {
    let empty = ActiveLayout::empty(PARAMETERS, 4);
    assert_eq!(empty.write_sets(Partition(0)), Err(LookupError::NoLayout));
    assert_eq!(empty.read_set(Partition(0)), Err(LookupError::NoLayout));
    assert!(LookupError::NoLayout.to_string().starts_with("no layout applied"));
}

#[test]
fn each_phase_has_the_documented_read_and_write_sets() {
    let (old, new) = (vec![node(1), node(2)], vec![node(2), node(3)]);
    let stable = first_stable_layout();
    assert_eq!((stable.epoch(), stable.phase), (1, Phase::Stable));
    let introduced = stable.introduce(layout(&stable.current, &[2, 3])).unwrap();
    let synced = introduced.synced().unwrap();
    let finished = synced.finish().unwrap();
    let both = vec![old.clone(), new.clone()];
    for (active, epoch, write, read) in [
        (&stable, 1, vec![old.clone()], &old),
        (&introduced, 2, both.clone(), &old),
        (&synced, 3, both, &new),
        (&finished, 4, vec![new.clone()], &new),
    ] {
        assert_eq!(active.epoch(), epoch);
        assert_eq!(active.write_sets(Partition(3)).unwrap(), write);
        assert_eq!(&active.read_set(Partition(3)).unwrap(), read);
        assert_eq!(decode::<ActiveLayout>(&encode(active)).unwrap(), *active);
    }
    assert_eq!(introduced.storage_nodes(), [1, 2, 3].map(node));
    assert!(introduced.holds(node(1), Partition(0)) && !finished.holds(node(1), Partition(0)));
}

#[test]
fn phases_cannot_be_skipped_or_repeated() {
    let stable = first_stable_layout();
    assert!(stable.synced().is_err() && stable.finish().is_err());
    let next = layout(&stable.current, &[2, 3]);
    let introduced = stable.introduce(next.clone()).unwrap();
    assert!(introduced.finish().is_err() && introduced.introduce(next.clone()).is_err());
    let after_next = layout(&next, &[1, 2]);
    assert!(introduced.replace(after_next.clone()).is_err() && introduced.introduce(after_next).is_err());
    assert!(introduced.synced().unwrap().synced().is_err());
    assert!(stable.introduce(stable.current.clone()).is_err(), "the version must rise");
    assert!(stable.replace(next).is_err(), "only the first layout takes effect immediately");
    assert!(introduced.check_follows(&introduced).is_err());
}

#[test]
fn a_partition_that_does_not_move_is_written_once() {
    let stable = first_stable_layout();
    let mut next = layout(&stable.current, &[1, 2]);
    next.partition_size -= 1;
    let introduced = stable.introduce(next).unwrap();
    assert_eq!(introduced.write_sets(Partition(0)).unwrap().len(), 1);
}

#[test]
fn a_damaged_state_is_refused() {
    let broken = ActiveLayout { old: Some(first_stable_layout().current), ..first_stable_layout() };
    assert!(decode::<ActiveLayout>(&encode(&broken)).is_err());
}

#[test]
fn layouts_applied_during_a_change_are_queued_in_order() {
    let stable = first_stable_layout();
    let second = layout(&stable.current, &[2, 3]);
    let third = layout(&second, &[3, 4]);
    let fourth = layout(&third, &[1, 4]);
    assert!(stable.queue(second.clone()).is_err(), "queueing requires a change in progress");
    let mut active = stable.apply(second.clone()).unwrap();
    assert!(active.queue(fourth.clone()).is_err(), "a version is missing");
    active = active.apply(third.clone()).unwrap().apply(fourth.clone()).unwrap();
    assert_eq!((active.epoch, active.phase, active.newest()), (4, Phase::Introduced, &fourth));
    assert_eq!(decode::<ActiveLayout>(&encode(&active)).unwrap(), active);
    let mut seen = Vec::new();
    while active.is_changing() {
        let next = active.next_phase().unwrap();
        assert!(next.includes(&active) && !active.includes(&next));
        active = next;
        seen.push((active.current.version, active.phase));
    }
    use Phase::{Introduced, Stable, Synced};
    let versions = [(2, Synced), (2, Stable), (3, Introduced), (3, Synced), (3, Stable)];
    assert_eq!(seen[..5], versions);
    assert_eq!(active.current, fourth);
    assert!(active.next_phase().is_err() && active.is_empty() == stable.is_empty());
    assert!(!active.includes(&stable), "the first version is forgotten after three more");
}

#[test]
fn queued_layout_precedes_one_applied_later() {
    let stable = first_stable_layout();
    let second = layout(&stable.current, &[2, 3]);
    let third = layout(&second, &[3, 4]);
    let waiting = stable.apply(second).unwrap().apply(third.clone()).unwrap();
    let finished = waiting.next_phase().unwrap().next_phase().unwrap();
    assert_eq!(finished.phase, Phase::Stable);
    assert!(finished.is_changing() && finished.introduce(layout(&third, &[1, 2])).is_err());
    assert!(finished.introduce(third.clone()).is_err(), "a queued layout cannot be introduced directly");
    assert_eq!(finished.apply(layout(&third, &[1, 2])).unwrap().queued.len(), 2);
    assert_eq!(finished.next_phase().unwrap().current, third);
}

#[test]
fn the_queue_is_bounded() {
    let stable = first_stable_layout();
    let mut active = stable.apply(layout(&stable.current, &[2, 3])).unwrap();
    for _ in 0..MAX_QUEUED {
        active = active.apply(layout(active.newest(), &[2, 3])).unwrap();
    }
    assert!(active.apply(layout(active.newest(), &[2, 3])).is_err());
}

#[test]
fn skipped_nodes_belong_to_one_change() {
    let stable = first_stable_layout();
    let (one, two) = (BTreeSet::from([node(1)]), BTreeSet::from([node(2)]));
    assert!(stable.skip(&one).is_err(), "skipping requires a change in progress");
    let introduced = stable.apply(layout(&stable.current, &[2, 3])).unwrap();
    let skipped = introduced.skip(&one).unwrap();
    assert!(skipped.skip(&one).is_err(), "nothing changes");
    assert!(skipped.includes(&introduced) && !introduced.skip(&two).unwrap().includes(&skipped));
    assert_eq!(skipped.skip(&two).unwrap().skipped.len(), 2);
    let synced = skipped.next_phase().unwrap();
    assert_eq!(synced.skipped, one);
    assert!(synced.next_phase().unwrap().skipped.is_empty());
}

#[test]
fn state_includes_only_the_states_it_descends_from() {
    let introduced = first_stable_layout().apply(layout(&first_stable_layout().current, &[2, 3])).unwrap();
    let queued = introduced.queue(layout(&introduced.current, &[3, 4])).unwrap();
    let finished = introduced.synced().unwrap().finish().unwrap();
    assert!(finished.epoch > queued.epoch && !finished.includes(&queued));
    assert!(queued.synced().unwrap().includes(&queued) && queued.includes(&queued));
}

#[test]
fn set_since_tracks_the_last_replica_set_change() {
    let stable = first_stable_layout();
    assert_eq!(stable.set_since, [1; 16]);
    let unmoved = stable.apply(layout(&stable.current, &[1, 2])).unwrap();
    assert_eq!(unmoved.set_since, [1; 16]);
    assert!(unmoved.changed_partitions().is_empty());
    let moved = unmoved.synced().unwrap().finish().unwrap().apply(layout(&unmoved.current, &[2, 3])).unwrap();
    assert_eq!((moved.set_since.clone(), moved.changed_partitions().len()), (vec![3; 16], 16));
    let wrong_set_since = ActiveLayout { set_since: vec![1; 16], ..moved };
    assert!(wrong_set_since.check_follows(&unmoved.synced().unwrap().finish().unwrap()).is_err());
}

#[test]
fn encoding_without_set_since_still_decodes() {
    #[derive(Serialize, Deserialize)]
    struct LegacyEncoding(u64, Phase, Option<Layout>, Layout);
    impl Format for LegacyEncoding {
        const NAME: &'static str = "active layout";
    }
    let now = first_stable_layout();
    let bytes = encode(&LegacyEncoding(now.epoch, now.phase, None, now.current.clone()));
    assert_eq!(decode::<ActiveLayout>(&bytes).unwrap(), now);
}

#[test]
fn a_cancelled_change_returns_to_the_old_sets_under_an_unused_version() {
    let stable = first_stable_layout();
    let introduced = stable.introduce(layout(&stable.current, &[2, 3])).unwrap();
    let queued = introduced.queue(layout(&introduced.current, &[2, 4])).unwrap();
    let cancelled = queued.cancel(7).unwrap();
    assert_eq!((cancelled.current.version, cancelled.queued.len()), (4, 0));
    assert_eq!(cancelled.write_sets(Partition(3)), stable.write_sets(Partition(3)));
    assert_eq!(cancelled.changed_partitions().len(), 16, "the sets are completed again");
    assert_eq!(decode::<ActiveLayout>(&encode(&cancelled)).unwrap(), cancelled);
    assert!(!cancelled.includes(&queued), "the queued layout is gone");
    let finished = cancelled.synced().unwrap().finish().unwrap();
    assert!(finished.includes(&cancelled) && finished.current.roles == stable.current.roles);

    let superseded = queued.supersede().unwrap();
    assert_eq!((&superseded.old, &superseded.current), (&queued.old, queued.newest()));
    assert!(superseded.includes(&queued) && !superseded.has_role(node(3)));
}

#[test]
fn a_change_is_abandoned_only_while_the_old_layout_has_every_write() {
    let stable = first_stable_layout();
    let introduced = stable.introduce(layout(&stable.current, &[2, 3])).unwrap();
    assert!(stable.cancel(7).is_err() && introduced.supersede().is_err());
    assert!(introduced.synced().unwrap().cancel(7).is_err(), "reads have moved");
    assert!(introduced.skip(&[node(1)].into()).unwrap().cancel(7).is_err(), "a read quorum is given up");
    assert!(introduced.skip(&[node(3)].into()).unwrap().cancel(7).unwrap().skipped.is_empty());
    let cancelled = introduced.cancel(7).unwrap();
    let reused =
        ActiveLayout { current: Layout { version: 2, ..cancelled.current.clone() }, ..cancelled.clone() };
    let other_source = ActiveLayout { old: Some(introduced.current.clone()), ..cancelled.clone() };
    assert!(reused.check_follows(&introduced).is_err() && other_source.check_follows(&introduced).is_err());
    assert!(ActiveLayout { epoch: 2, ..cancelled }.check_follows(&stable).is_err(), "a version is left out");
}
