//! What follows from the revocation of a gateway, and how that gateway learns of it.

use super::keys::{FixedEntropy, key_generation_of, with_member_removed, with_rotated_keys};
use super::{
    GATEWAY, NODE, ROOT, admit, entry, id, invite, key, three_node_roster, trust, with_signatures_required,
};
use crate::limits::MAX_HELLO;
use crate::roster::{Clients, RecoveryKey, Roster, Statement};
use hayloft_common::hash::Hash;

const OTHER_GATEWAY: u8 = 12;

fn encrypted() -> Roster {
    with_rotated_keys(&three_node_roster())
}

fn revoke(roster: &Roster, member: u8, clients: Clients) -> Roster {
    let removal = roster.removal(vec![id(member)]);
    roster.signed_by_owner(&removal, &RecoveryKey::new([0; 20]), clients, &FixedEntropy).unwrap()
}

#[test]
fn revoking_a_gateway_rotates_the_keys_and_starts_a_review_once() {
    for (before, generation) in [(encrypted(), 2), (three_node_roster(), 0)] {
        let after = revoke(&before, OTHER_GATEWAY, Clients::AsBefore);
        let review = after.review().unwrap();
        assert_eq!((after.key_state().newest, review.generation), (generation, generation));
        assert_eq!(key_generation_of(&after, OTHER_GATEWAY), None);
        assert!(!review.pauses_clients && !before.is_revocation_partial(&after));
        assert_eq!(revoke(&after, OTHER_GATEWAY, Clients::AsBefore).review(), Some(review));

        let bare = with_member_removed(&before, OTHER_GATEWAY);
        assert!(
            before.is_revocation_partial(&bare) && before.is_revocation_partial(&with_rotated_keys(&bare))
        );
    }
}

#[test]
fn a_node_or_a_pending_gateway_starts_no_review() {
    let pending = vec![entry(&invite(30, true, NODE), &[ROOT]), admit(30, 31, Some(32), NODE)];
    let before = with_signatures_required(&encrypted()).with_entries(pending).unwrap();
    for (member, generation) in [(21, 1), (32, 2)] {
        let after = revoke(&before, member, Clients::AsBefore);
        assert_eq!((after.review(), after.key_state().newest), (None, generation));
        assert!(!before.is_revocation_partial(&after));
    }
}

#[test]
fn a_later_revocation_resumes_paused_clients_only_on_request() {
    let paused = revoke(&encrypted(), OTHER_GATEWAY, Clients::Paused);
    for (clients, is_paused) in [(Clients::AsBefore, true), (Clients::Served, false)] {
        let review = revoke(&paused, GATEWAY, clients).review().unwrap();
        assert_eq!((review.serial, review.pauses_clients), (1, is_paused));
    }
}

#[test]
fn a_revoked_gateway_learns_that_from_a_nodes_credential() {
    let before = encrypted();
    let after = revoke(&before, OTHER_GATEWAY, Clients::Served);
    assert_eq!(after.credential_for(id(21), id(GATEWAY)), after.credential(id(21)));
    let revoked = trust(&before, OTHER_GATEWAY);
    assert!(!revoked.is_removed());
    revoked.learn_credential(&after.credential_for(id(21), id(OTHER_GATEWAY)));
    assert!(revoked.is_removed());
    assert_eq!(revoked.key_state(), before.key_state());

    let keep = (0..200).map(|byte| Hash([byte; 32])).collect();
    let large =
        before.signed(&Statement::Remove { keys: vec![id(OTHER_GATEWAY)], keep }, &key(ROOT)).unwrap();
    assert!(large.credential_for(id(NODE), id(OTHER_GATEWAY)).len() < MAX_HELLO / 2);
}
