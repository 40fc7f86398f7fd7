//! Whose signatures count on layouts, staged changes and gossip.

use super::keys::with_member_removed;
use super::{GATEWAY, NODE, grant, id, three_node_roster, trust, with_signatures_required};
use crate::message::{decode, encode};
use crate::roster::signed::{Claim, Decision};
use hayloft_common::crdt::Crdt as _;
use hayloft_common::layout::{ActiveLayout, Progress, Role, StagedChanges};
use hayloft_common::sample::samples;
use hayloft_common::stamp::Stamp;

#[test]
fn only_a_current_gateway_signs_a_layout() {
    let (roster, layout) =
        (with_signatures_required(&three_node_roster()), samples::<ActiveLayout>().unwrap().remove(0));
    let signed = |signer, decision| trust(&roster, signer).sign_layout(layout.clone(), decision);
    let valid: ActiveLayout = decode("a layout", &encode(&signed(12, Decision::Committed))).unwrap();
    let node = trust(&roster, NODE);
    assert!(node.is_signed_layout(&valid, Decision::Committed) && !node.lacks_signature(&valid));
    for invalid in [
        layout.clone(),
        signed(11, Decision::Committed),
        signed(12, Decision::Proposed),
        ActiveLayout { epoch: 9, ..valid.clone() },
    ] {
        assert!(!node.is_signed_layout(&invalid, Decision::Committed));
    }
    let later = trust(&with_member_removed(&roster, 12), NODE);
    assert!(!later.is_signed_layout(&valid, Decision::Committed) && later.lacks_signature(&valid));
    assert_eq!(
        encode(&trust(&three_node_roster(), 12).sign_layout(layout.clone(), Decision::Committed)),
        encode(&layout),
        "release 0.3 must read it"
    );
}

#[test]
fn a_node_stages_only_its_own_offer_and_any_gateway_overrides_it() {
    let (roster, role) = (with_signatures_required(&three_node_roster()), grant(false).role(7));
    let verified = |signer, changes| {
        let mut changes: StagedChanges =
            decode("changes", &encode(&trust(&roster, signer).sign_staged(changes))).unwrap();
        trust(&roster, NODE).retain_signed(&mut changes, &StagedChanges::default());
        changes
    };
    let (mut assignment, stamp) = (StagedChanges::default(), Stamp { micros: 1, writer: 0 });
    assignment.stage_role(id(21), Some(role.clone()), stamp);
    assignment.stage_partition_bits(9, stamp);
    let other_zone = Role { zone: "other".into(), ..role.clone() };
    for changes in [
        assignment.clone(),
        StagedChanges::offer(id(11), role.clone(), 0),
        StagedChanges::offer(id(21), other_zone, 0),
    ] {
        assert_eq!(verified(21, changes), StagedChanges::default());
    }

    let mut offer = verified(21, StagedChanges::offer(id(21), role, u64::MAX));
    assert!(!offer.is_empty());
    let mut cleared = offer.clone();
    cleared.clear(stamp);
    let cleared = verified(GATEWAY, cleared);
    offer.merge(&cleared);
    assert!(offer.is_empty() && offer == cleared);

    let mut from_removed_gateway = verified(12, assignment);
    assert!(!from_removed_gateway.is_empty());
    trust(&with_member_removed(&roster, 12), NODE)
        .retain_signed(&mut from_removed_gateway, &StagedChanges::default());
    assert_eq!(from_removed_gateway, StagedChanges::default());
}

#[test]
fn only_a_member_itself_signs_its_progress() {
    let (roster, claim) =
        (with_signatures_required(&three_node_roster()), Claim::progress(&Progress::default()));
    let (node, signature_by) = (trust(&roster, NODE), |signer| trust(&roster, signer).sign_own(&claim));
    assert!(node.is_own_claim(id(11), &claim, signature_by(11)));
    for (subject, signature) in
        [(11, None), (11, signature_by(21)), (11, signature_by(GATEWAY)), (99, signature_by(99))]
    {
        assert!(!node.is_own_claim(id(subject), &claim, signature));
    }
    assert!(!node.is_own_claim(
        id(11),
        &Claim::progress(&Progress { synced: 1, ..Progress::default() }),
        signature_by(11)
    ));
}
