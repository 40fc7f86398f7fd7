//! Tests which layouts the owner's choices abandon.

use super::{GATEWAY, NODE, ROOT, id, initial_roster, key};
use crate::roster::{Roster, RosterError, Statement};
use hayloft_common::layout::forced_epoch;

const OLD: u64 = 7;
const FRIEND: u8 = 9;

/// Also returns the survivor's epoch.
fn with_survivor(roster: &Roster, node: u8, random: u64) -> (Roster, u64) {
    let statement = Statement::Choose(roster.choices().choose_survivor(id(node), OLD, random, 0));
    let roster = roster.signed(&statement, &key(ROOT)).unwrap();
    let epoch = roster.choices().of_survivor(id(node)).unwrap().epoch;
    (roster, epoch)
}

fn choosing(roster: &Roster, epoch: u64, others: &[u64]) -> Roster {
    roster
        .signed(
            &Statement::Choose(roster.choices().choose([id(FRIEND)].into(), epoch, others, 0)),
            &key(ROOT),
        )
        .unwrap()
}

#[test]
fn only_the_recovery_key_chooses() {
    let roster = initial_roster();
    let statement = Statement::Choose(roster.choices().choose_survivor(id(NODE), OLD, 0, 0));
    for signer in [NODE, GATEWAY] {
        assert!(matches!(roster.signed(&statement, &key(signer)), Err(RosterError::NotAuthorized)));
    }
    assert!(!roster.choices().abandons(OLD) && !roster.choices().is_chosen(forced_epoch(OLD, 0)));
}

#[test]
fn a_survivor_abandons_the_old_layout_and_what_is_forced_from_it() {
    let (roster, epoch) = with_survivor(&initial_roster(), NODE, 0);
    let choices = roster.choices();
    assert!([1, OLD, OLD + 900, forced_epoch(OLD, u64::MAX)].iter().all(|old| choices.abandons(*old)));
    assert!([0, epoch, epoch + 900, forced_epoch(epoch, 5)].iter().all(|new| !choices.abandons(*new)));
    assert!(choices.is_chosen(epoch + 3) && !choices.is_chosen(forced_epoch(epoch, 5)));
}

#[test]
fn a_later_choice_replaces_an_earlier_one_in_both_directions() {
    let (survived, epoch) = with_survivor(&initial_roster(), NODE, 0);
    let undone = choosing(&survived, OLD, &[]).merged(&survived.encode()).unwrap();
    assert!(undone.choices().abandons(epoch) && undone.choices().abandons(epoch + 3));
    assert!(!undone.choices().abandons(OLD - 1) && !undone.choices().abandons(forced_epoch(OLD, u64::MAX)));
    let redone = choosing(&undone, epoch, &[OLD]);
    assert!(redone.choices().abandons(OLD) && redone.choices().is_chosen(epoch));
    assert!(!redone.choices().are_in_conflict());
}

#[test]
fn two_survivors_conflict_until_the_owner_chooses() {
    let (one, first) = with_survivor(&initial_roster(), NODE, 0);
    let (other, second) = with_survivor(&initial_roster(), FRIEND, 1 << 32);
    let both = one.merged(&other.encode()).unwrap();
    let choices = both.choices();
    assert!(choices.are_in_conflict() && choices.abandons(OLD));
    assert_eq!([first, second].map(|epoch| choices.side_of(epoch + 1).unwrap().epoch), [first, second]);
    for (kept, lost) in [(first, second), (second, first)] {
        let chosen = choosing(&both, kept, &[]);
        let choices = chosen.choices();
        assert!(!choices.are_in_conflict() && choices.is_chosen(kept) && choices.abandons(lost));
    }
}

#[test]
fn a_node_that_reports_a_near_epoch_does_not_end_the_chosen_range() {
    let roster = choosing(&initial_roster(), OLD, &[OLD + 600]);
    assert!(!roster.choices().abandons(OLD + 10_000));
}
