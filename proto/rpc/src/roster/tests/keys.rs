//! Which gateways get the cluster's keys, and which key generations a roster accepts.

use super::{GATEWAY, NODE, ROOT, admit, entry, grant, id, initial_roster, key, three_node_roster};
use crate::roster::identity::Identity;
use crate::roster::{
    Entry, Invitation, MachineKeys, NewKey, RecoveryKey, Roster, RosterError, RosterMember, Statement,
    wrapped_key,
};
use hayloft_common::crypt::{Generation, KeyState, Keys, MAX_GENERATION, PLAINTEXT, Ring};
use hayloft_common::env::Entropy;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::sample::Golden;
use std::collections::BTreeSet;

/// The other gateway of [`three_node_roster`], and one that is added later.
const SECOND_GATEWAY: u8 = 12;
const THIRD_GATEWAY: u8 = 32;

/// Makes wrapped keys reproducible.
pub(super) struct FixedEntropy;

impl Entropy for FixedEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(9);
    }
}

fn recovery_key() -> RecoveryKey {
    RecoveryKey::new([0; 20])
}

fn ring(generation: Generation) -> Ring {
    recovery_key().ring(recovery_key().authority().cluster).at(generation).unwrap()
}

fn state(newest: Generation, oldest: Generation) -> KeyState {
    KeyState { newest, oldest }
}

fn encrypted_roster() -> Roster {
    three_node_roster().with_new_key(&recovery_key(), 1, &FixedEntropy).unwrap()
}

pub(super) fn with_rotated_keys(roster: &Roster) -> Roster {
    roster.with_new_key(&recovery_key(), roster.key_state().oldest, &FixedEntropy).unwrap()
}

pub(super) fn with_old_keys_retired(roster: &Roster) -> Roster {
    roster.signed(&roster.retirement().unwrap(), &key(GATEWAY)).unwrap()
}

fn with_gateway(roster: &Roster, gateway: NodeId) -> Roster {
    let add = Statement::Add(grant(true), MachineKeys { node: None, gateway: Some(gateway) });
    roster.signed(&add, &key(ROOT)).unwrap()
}

pub(super) fn with_member_removed(roster: &Roster, gateway: u8) -> Roster {
    roster.signed(&roster.removal(vec![id(gateway)]), &key(ROOT)).unwrap()
}

fn with_keys_wrapped_by(roster: &Roster, gateway: u8) -> Roster {
    let statement =
        roster.wrapping_statement(&roster.ring_for(&key(gateway)).unwrap(), &FixedEntropy, |_| true).unwrap();
    roster.signed(&statement, &key(gateway)).unwrap()
}

/// The roster as presented by a node that withholds some statements.
fn without_statements(roster: &Roster, is_hidden: fn(&Statement) -> bool) -> Roster {
    let shown = roster.entries().filter(|entry| !is_hidden(&entry.statement().unwrap()));
    Roster::new(roster.authority()).with_entries(shown.cloned().collect()).unwrap()
}

/// The key generation that `member` can unwrap from the roster. Asserts that its secret matches the one derived from the recovery key.
pub(super) fn key_generation_of(roster: &Roster, member: u8) -> Option<Generation> {
    let held = roster.ring_for(&key(member))?;
    assert_eq!(held.secret(), ring(held.generation()).secret());
    Some(held.generation())
}

fn ids<'a>(members: impl Iterator<Item = &'a RosterMember>) -> BTreeSet<NodeId> {
    members.map(|member| member.id).collect()
}

/// Invites [`THIRD_GATEWAY`] as a gateway, and admits it.
fn with_invited_gateway(roster: &Roster) -> Roster {
    let (registrar, keys) = (id(NODE), roster.key_state());
    let invitation = Invitation {
        key: id(30),
        grant: grant(true),
        registrar,
        expires_ms: u64::MAX,
        keys,
        signed_nodes: None,
    };
    let entries =
        vec![entry(&Statement::Invite(invitation), &[ROOT]), admit(30, 31, Some(THIRD_GATEWAY), NODE)];
    roster.with_entries(entries).unwrap()
}

#[test]
fn every_gateway_gets_the_key_and_no_node_does() {
    assert_eq!(
        (three_node_roster().key_state(), three_node_roster().gateways_without_key().count()),
        (state(0, 0), 0)
    );
    assert_eq!(
        three_node_roster().with_wrapped_keys(&recovery_key(), &FixedEntropy).unwrap().digest(),
        three_node_roster().digest()
    );
    let bytes = encrypted_roster().encode();
    let roster = Roster::decode(&bytes).unwrap();
    assert_eq!((roster.key_state(), roster.gateways_without_key().count()), (state(1, 1), 0));
    assert_eq!([GATEWAY, SECOND_GATEWAY].map(|member| key_generation_of(&roster, member)), [Some(1); 2]);
    assert_eq!([NODE, 11, 21, 10].map(|member| key_generation_of(&roster, member)), [None; 4]);
    let secret = *ring(1).secret();
    assert!(!bytes.windows(32).any(|window| window == secret));
}

#[test]
fn a_generated_identity_unwraps_its_key_before_and_after_it_is_saved() {
    let generated = Identity::generate().unwrap();
    let loaded = Identity::from_pem(&generated.to_pem()).unwrap();
    let roster = with_gateway(&encrypted_roster(), generated.id())
        .with_wrapped_keys(&recovery_key(), &FixedEntropy)
        .unwrap();
    for identity in [generated, loaded] {
        assert_eq!(roster.ring_for(&identity.signing_key()).unwrap().secret(), ring(1).secret());
    }
}

#[test]
fn a_wrapped_key_opens_only_unchanged_and_only_for_its_gateway() {
    let (ring, gateway) = (ring(1), key(GATEWAY));
    let wrapped = wrapped_key::wrap(ring.secret(), gateway.id(), &FixedEntropy).unwrap();
    assert_eq!(&wrapped_key::unwrap(&wrapped, &gateway).unwrap(), ring.secret());
    assert!(wrapped_key::unwrap(&wrapped, &key(SECOND_GATEWAY)).is_none());
    for at in 0..wrapped.len() {
        let mut changed = wrapped.clone();
        changed[at] ^= 0x80;
        assert!(wrapped_key::unwrap(&changed, &gateway).is_none(), "{at}");
        assert!(wrapped_key::unwrap(&wrapped[..at], &gateway).is_none(), "{at}");
    }
    // The curve's identity point, for which anybody could compute the shared secret, and a value that is not on the curve.
    for y in [1, 2] {
        let invalid = NodeId(std::array::from_fn(|at| if at == 0 { y } else { 0 }));
        assert!(wrapped_key::wrap(ring.secret(), invalid, &FixedEntropy).is_none(), "{y}");
    }
}

#[test]
fn a_gateway_that_joins_gets_the_key_from_another_gateway_or_from_the_recovery_key() {
    let joined = with_invited_gateway(&encrypted_roster());
    assert_eq!(ids(joined.gateways_without_key()), BTreeSet::from([id(THIRD_GATEWAY)]));
    assert_eq!(key_generation_of(&joined, THIRD_GATEWAY), None);
    for roster in [
        with_keys_wrapped_by(&joined, SECOND_GATEWAY),
        joined.with_wrapped_keys(&recovery_key(), &FixedEntropy).unwrap(),
    ] {
        assert_eq!(key_generation_of(&roster, THIRD_GATEWAY), Some(1));
        assert!(roster.wrapping_statement(&ring(1), &FixedEntropy, |_| true).is_none());
    }
}

#[test]
fn a_wrapped_key_with_another_secret_is_not_used() {
    let roster = with_gateway(&encrypted_roster(), id(THIRD_GATEWAY));
    let wrong = wrapped_key::wrap(&[1; 32], id(THIRD_GATEWAY), &FixedEntropy).unwrap();
    let statement =
        Statement::WrapKey { check: ring(1).check(), wrapped_keys: vec![(id(THIRD_GATEWAY), wrong.into())] };
    assert_eq!(
        key_generation_of(&roster.signed(&statement, &key(SECOND_GATEWAY)).unwrap(), THIRD_GATEWAY),
        None
    );
}

#[test]
fn only_the_root_key_starts_a_generation_and_nodes_neither_wrap_nor_retire_keys() {
    let roster = with_gateway(&with_rotated_keys(&encrypted_roster()), id(THIRD_GATEWAY));
    let new = NewKey { state: state(3, PLAINTEXT), check: Hash([1; 32]), excluded: BTreeSet::new() };
    for (statement, signer) in [
        (Statement::NewKey(new.clone()), GATEWAY),
        (Statement::NewKey(new), NODE),
        (roster.wrapping_statement(&ring(2), &FixedEntropy, |_| true).unwrap(), NODE),
        (roster.retirement().unwrap(), NODE),
    ] {
        let result = roster.signed(&statement, &key(signer));
        assert!(matches!(result, Err(RosterError::NotAuthorized)), "{statement:?}");
    }
}

#[test]
fn a_wrong_recovery_key_neither_rotates_nor_wraps_keys() {
    let (roster, wrong) = (with_gateway(&encrypted_roster(), id(THIRD_GATEWAY)), RecoveryKey::new([1; 20]));
    assert!(matches!(roster.with_new_key(&wrong, 1, &FixedEntropy), Err(RosterError::OtherAuthority)));
    assert!(roster.with_wrapped_keys(&wrong, &FixedEntropy).is_err());
    let other_cluster = recovery_key().ring(wrong.authority().cluster);
    for other in [wrong.ring(roster.authority().cluster), other_cluster] {
        assert_ne!(other.at(1).unwrap().check(), ring(1).check());
    }
}

#[test]
fn the_last_generation_cannot_be_rotated() {
    let check = ring(MAX_GENERATION).check();
    let last = NewKey { state: state(MAX_GENERATION, MAX_GENERATION), check, excluded: BTreeSet::new() };
    let roster = initial_roster().signed(&Statement::NewKey(last), &key(ROOT)).unwrap();
    let result = roster.with_new_key(&recovery_key(), MAX_GENERATION, &FixedEntropy);
    assert!(matches!(result, Err(RosterError::NoGenerationLeft)));
}

#[test]
fn a_removed_gateway_gets_no_later_key_even_from_one_that_missed_the_removal() {
    let removed = with_member_removed(&encrypted_roster(), SECOND_GATEWAY);
    assert_eq!(ids(removed.removed_gateways_with_key()), BTreeSet::from([id(SECOND_GATEWAY)]));
    let roster = with_rotated_keys(&removed);
    assert_eq!(roster.removed_gateways_with_key().count(), 0);
    assert_eq!([GATEWAY, SECOND_GATEWAY].map(|member| key_generation_of(&roster, member)), [Some(2), None]);
    let without_removals =
        without_statements(&roster, |statement| matches!(statement, Statement::Remove { .. }));
    assert!(without_removals.member(id(SECOND_GATEWAY)).is_some());
    assert!(without_removals.wrapping_statement(&ring(2), &FixedEntropy, |_| true).is_none());
}

#[test]
fn what_a_gateway_signed_before_its_removal_does_not_affect_the_next_generation() {
    let mut roster = encrypted_roster();
    for check in [ring(1).check(), Hash([0; 32])] {
        let junk = Statement::WrapKey { check, wrapped_keys: vec![(id(GATEWAY), vec![0_u8; 80].into())] };
        for statement in [junk, Statement::RetireKeys { check }] {
            roster = roster.signed(&statement, &key(SECOND_GATEWAY)).unwrap();
        }
    }
    assert_eq!(key_generation_of(&roster, GATEWAY), Some(1));
    let roster = with_rotated_keys(&with_member_removed(&roster, SECOND_GATEWAY));
    assert_eq!((roster.key_state(), key_generation_of(&roster, GATEWAY)), (state(2, 1), Some(2)));
    let early = roster.signed(&roster.retirement().unwrap(), &key(SECOND_GATEWAY));
    assert!(matches!(early, Err(RosterError::NotAuthorized)));
}

#[test]
fn concurrent_rotations_start_one_generation_and_show_that_another_is_needed() {
    let base = with_keys_wrapped_by(&with_gateway(&encrypted_roster(), id(THIRD_GATEWAY)), GATEWAY);
    let [a, b] = [SECOND_GATEWAY, THIRD_GATEWAY]
        .map(|gateway| with_rotated_keys(&with_member_removed(&base, gateway)));
    let roster = a.merged(&b.encode()).unwrap();
    assert_eq!(roster.digest(), b.merged(&a.encode()).unwrap().digest());
    assert_eq!(roster.key_state(), state(2, 1));
    // Each rotation gave the key to the gateway that the other removed.
    assert_eq!(
        [GATEWAY, SECOND_GATEWAY, THIRD_GATEWAY].map(|member| key_generation_of(&roster, member)),
        [Some(2); 3]
    );
    assert_eq!(
        ids(roster.removed_gateways_with_key()),
        BTreeSet::from([id(SECOND_GATEWAY), id(THIRD_GATEWAY)])
    );
    let roster = with_rotated_keys(&roster);
    assert_eq!(
        [GATEWAY, SECOND_GATEWAY, THIRD_GATEWAY].map(|member| key_generation_of(&roster, member)),
        [Some(3), None, None]
    );
    assert_eq!(roster.removed_gateways_with_key().count(), 0);
}

#[test]
fn a_retirement_ends_only_the_change_that_it_names() {
    assert!(three_node_roster().retirement().is_none() && encrypted_roster().retirement().is_none());
    let converting = with_rotated_keys(&three_node_roster());
    assert_eq!(converting.key_state(), state(1, PLAINTEXT));
    let converted = with_old_keys_retired(&converting);
    assert_eq!((converted.key_state(), converted.retirement()), (state(1, 1), None));
    assert_eq!(converted.merged(&converting.encode()).unwrap().key_state(), state(1, 1));
    assert_eq!(with_rotated_keys(&converted).key_state(), state(2, 1));
    assert_eq!(with_old_keys_retired(&with_rotated_keys(&converted)).key_state(), state(2, 2));
    // A rotation that races with the retirement keeps plaintext readable until it is retired itself.
    let raced = with_rotated_keys(&converting).merged(&converted.encode()).unwrap();
    assert_eq!(raced.key_state(), state(2, PLAINTEXT));
    let readmitted = converted.with_new_key(&recovery_key(), PLAINTEXT, &FixedEntropy).unwrap();
    assert_eq!(readmitted.key_state(), state(2, PLAINTEXT));
}

#[test]
fn a_registrar_cannot_hide_from_an_invited_gateway_that_the_cluster_is_encrypted() {
    let roster = with_keys_wrapped_by(
        &with_invited_gateway(&with_old_keys_retired(&with_rotated_keys(&with_rotated_keys(
            &three_node_roster(),
        )))),
        GATEWAY,
    );
    let credential = Roster::decode(&roster.credential(id(THIRD_GATEWAY))).unwrap();
    let without_new_keys = without_statements(&roster, |statement| matches!(statement, Statement::NewKey(_)));
    for shown in [credential, without_new_keys] {
        assert_eq!((shown.key_state(), key_generation_of(&shown, THIRD_GATEWAY)), (state(2, 2), None));
        assert_eq!(key_generation_of(&shown.merged(&roster.encode()).unwrap(), THIRD_GATEWAY), Some(2));
    }
    let unretired =
        without_statements(&roster, |statement| matches!(statement, Statement::RetireKeys { .. }));
    assert_eq!((unretired.key_state(), key_generation_of(&unretired, THIRD_GATEWAY)), (state(2, 2), Some(2)));
}

#[test]
fn only_the_invitation_of_a_gateway_sets_the_key_state() {
    let (registrar, keys) = (id(NODE), state(9, PLAINTEXT));
    let invitation =
        Invitation { key: id(30), grant: grant(false), registrar, expires_ms: 0, keys, signed_nodes: None };
    let roster = encrypted_roster().signed(&Statement::Invite(invitation), &key(GATEWAY)).unwrap();
    assert_eq!(roster.key_state(), state(1, 1));
}

/// A roster that uses every kind of key statement: encryption is enabled, one gateway joins, and another is removed with a key rotation.
fn roster_with_key_history() -> Roster {
    let joined = with_keys_wrapped_by(
        &with_invited_gateway(&with_old_keys_retired(&with_rotated_keys(&three_node_roster()))),
        SECOND_GATEWAY,
    );
    with_old_keys_retired(&with_rotated_keys(&with_member_removed(&joined, SECOND_GATEWAY)))
}

fn has_final_key_state(roster: &Roster) -> bool {
    roster.key_state() == state(2, 2)
        && [GATEWAY, SECOND_GATEWAY, THIRD_GATEWAY].map(|member| key_generation_of(roster, member))
            == [Some(2), None, Some(2)]
}

#[test]
fn the_order_in_which_key_statements_arrive_does_not_matter() {
    let expected = roster_with_key_history();
    let is_key_statement = |statement: &Statement| {
        !matches!(statement, Statement::Add(..) | Statement::Invite(_) | Statement::Admit { .. })
    };
    let base = without_statements(&expected, is_key_statement);
    let mut entries: Vec<Entry> = expected.entries().filter(|entry| !base.contains(entry)).cloned().collect();
    assert_eq!(entries.len(), 8);
    for seed in 0..16_u8 {
        entries.sort_by_cached_key(|entry| Hash::of(&[entry.id().0, [seed; 32]].concat()));
        let add = |roster: Roster, entry: &Entry| roster.with_entries(vec![entry.clone()]).unwrap();
        let roster = entries.iter().fold(base.clone(), add);
        assert_eq!(roster.digest(), expected.digest(), "{seed}");
        assert!(has_final_key_state(&roster), "{seed}");
    }
}

#[test]
fn statements_wrapped_keys_and_sealed_values_keep_their_encoding() {
    let mut golden = Golden::new(include_str!("../../../../tests/golden/keys.txt"));
    golden.check_written("roster", &roster_with_key_history().encode(), |bytes| {
        Roster::decode(bytes).is_ok_and(|roster| roster.encode() == bytes && has_final_key_state(&roster))
    });
    golden.check_written(
        "share",
        &wrapped_key::wrap(ring(1).secret(), id(GATEWAY), &FixedEntropy).unwrap(),
        |bytes| {
            wrapped_key::unwrap(bytes, &key(GATEWAY)).is_some_and(|unwrapped| unwrapped == *ring(1).secret())
        },
    );
    let sealed = Keys::new(&ring(1), 1).seal(b"context", b"value").unwrap();
    golden.check_written("sealed under the recovery key", &sealed.0, |bytes| {
        Keys::new(&ring(3), 1).open(b"context", bytes).is_ok_and(|value| value == b"value")
    });
    let problems = golden.finish();
    assert!(problems.is_empty(), "{problems}");
}
