//! Tests that a compromised gateway, invitation token or registrar (the node that admits a machine) cannot take over the roster. Numbers such as 12
//! and 32 identify test keys.

use super::keys::{
    FixedEntropy, key_generation_of, with_member_removed, with_old_keys_retired, with_rotated_keys,
};
use super::{
    GATEWAY, NODE, ROOT, admit, entry, grant, id, invite, key, role, three_node_roster, trust,
    with_signatures_required,
};
use crate::message::membership::MergeRoster;
use crate::roster::merge::GATEWAY_QUOTA;
use crate::roster::{Entry, Invitation, MachineKeys, MemberRole, NewKey, Roster, RosterError, Statement};
use hayloft_common::crypt::KeyState;
use hayloft_common::hash::Hash;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeSet;

const EXPIRY: u64 = 1000;

fn confirm(admission: &Entry, signer: u8) -> Entry {
    entry(&Statement::Confirm { admissions: [admission.id()].into() }, &[signer])
}

fn filler_statement(size: usize, tag: u8) -> Statement {
    Statement::WrapKey { check: Hash([tag; 32]), wrapped_keys: vec![(id(NODE), vec![0; size].into())] }
}

/// Adds node 31 and gateway 32 through invitation 30. The registrar has admitted them, but no gateway has confirmed the admission.
fn with_joined_gateway(roster: &Roster) -> Roster {
    let invitation = Invitation {
        key: id(30),
        grant: grant(true),
        registrar: id(NODE),
        expires_ms: EXPIRY,
        keys: roster.key_state(),
        signed_nodes: None,
    };
    roster
        .with_entries(vec![entry(&Statement::Invite(invitation), &[ROOT]), admit(30, 31, Some(32), NODE)])
        .unwrap()
}

fn after_confirmation_by(roster: &Roster, member: u8, now_ms: u64) -> Roster {
    let trust = trust(roster, member);
    trust.accept_new_members(now_ms, &FixedEntropy).unwrap();
    (*trust.roster().unwrap()).clone()
}

#[test]
fn an_expired_token_yields_neither_a_gateway_nor_keys() {
    let unsigned = with_joined_gateway(&with_rotated_keys(&three_node_roster()));
    assert_eq!(
        [EXPIRY - 1, EXPIRY]
            .map(|now| key_generation_of(&after_confirmation_by(&unsigned, GATEWAY, now), 32)),
        [Some(1), None]
    );

    let roster = with_joined_gateway(&with_signatures_required(&with_rotated_keys(&three_node_roster())));
    let timely = after_confirmation_by(&roster, 12, EXPIRY - 1);
    assert_eq!((role(&timely, 32), key_generation_of(&timely, 32)), (Some(MemberRole::Gateway), Some(1)));
    assert_eq!(role(&with_member_removed(&timely, 12), 32), Some(MemberRole::Gateway));
    assert_eq!(
        timely.sponsored_by(id(12)).map(|member| member.id).collect::<BTreeSet<_>>(),
        [id(21), id(32)].into()
    );

    let admission = admit(30, 31, Some(32), NODE);
    let late = after_confirmation_by(&roster, GATEWAY, EXPIRY)
        .with_entries([NODE, 30, 31, 32].map(|signer_id| confirm(&admission, signer_id)).into())
        .unwrap();
    let late = with_rotated_keys(&with_signatures_required(&late));
    assert_eq!((role(&late, 32), key_generation_of(&late, 32)), (Some(MemberRole::PendingGateway), None));
}

#[test]
fn a_used_token_neither_adds_nor_evicts_a_machine() {
    for roster in [three_node_roster(), with_signatures_required(&three_node_roster())] {
        let (gateway, node) = (admit(10, 13, Some(14), NODE), admit(20, 22, None, 11));
        let after = roster.with_entries(vec![confirm(&gateway, GATEWAY), gateway, node]).unwrap();
        assert!(after.members().eq(roster.members()));
    }
}

#[test]
fn a_registrar_that_lost_an_admission_adopts_the_confirmed_one() {
    let open = with_signatures_required(&three_node_roster())
        .signed(&invite(30, false, NODE), &key(GATEWAY))
        .unwrap();
    let first =
        after_confirmation_by(&open.with_entries(vec![admit(30, 31, None, NODE)]).unwrap(), GATEWAY, 0);
    let second = open.with_entries(vec![admit(30, 33, None, NODE)]).unwrap();
    assert_eq!(second.merged(&first.encode()).unwrap().digest(), first.digest());
    assert_eq!(first.merged(&second.encode()).unwrap().digest(), first.digest());
}

#[test]
fn a_gateway_that_fills_its_quota_blocks_neither_others_nor_its_removal() {
    let before = with_signatures_required(&three_node_roster());
    let full = before.signed(&filler_statement(GATEWAY_QUOTA - 2000, 0), &key(12)).unwrap();
    assert!(matches!(full.signed(&filler_statement(2000, 1), &key(12)), Err(RosterError::QuotaExceeded)));
    let mixed =
        vec![entry(&filler_statement(2000, 1), &[12]), entry(&full.removal(vec![id(21)]), &[GATEWAY])];
    let full = full.with_entries(mixed).unwrap();
    assert!(full.is_removed(id(21)) && full.entries().len() == before.entries().len() + 2);

    let removed = with_member_removed(&full, 12);
    assert!(removed.encode().len() < 4000);
    let request = MergeRoster { entries: removed.encode_missing_in(&full).into(), held: removed.entry_ids() };
    let reply = trust(&full, NODE).exchange_entries(&request).unwrap();
    assert_eq!(
        (reply.held, reply.entries.into_vec()),
        (request.held, Roster::new(full.authority()).encode())
    );
}

/// Every key except the root key: members, used and open tokens, and non-members.
const KEYS: &[u8] = &[NODE, GATEWAY, 10, 11, 12, 20, 21, 30, 31, 32, 40, 41, 42];

fn any_statement() -> impl Strategy<Value = Statement> {
    let key = || select(KEYS);
    prop_oneof![
        4 => prop::collection::vec(key(), 1..4).prop_map(|keys| Statement::Remove { keys: keys.into_iter().map(id).collect(), keep: [].into() }),
        2 => (key(), any::<bool>(), key()).prop_map(|(token, gateway, registrar)| invite(token, gateway, registrar)),
        1 => key().prop_map(|key| Statement::Add(grant(true), MachineKeys { node: Some(id(key)), gateway: None })),
        1 => Just(Statement::NewKey(NewKey { state: KeyState { newest: 2, oldest: 0 }, check: Hash([0; 32]), excluded: [].into() })),
        1 => Just(Statement::RequireSignatures { admissions: [].into() }),
        1 => any::<u8>().prop_map(|tag| filler_statement(GATEWAY_QUOTA * 2 / 3, tag)),
    ]
}

fn any_entries() -> impl Strategy<Value = Vec<Entry>> {
    let signer = || prop_oneof![3 => select(&[GATEWAY, 12, 32][..]), 1 => select(KEYS)];
    let tokens = select(&[(10, NODE), (20, 11), (30, NODE), (40, NODE)][..]);
    let admission = (tokens, select(KEYS), prop::option::of(select(KEYS)), prop::option::of(signer()));
    prop_oneof![
        (any_statement(), signer()).prop_map(|(statement, signer)| vec![entry(&statement, &[signer])]),
        admission.prop_map(|((token, registrar), node, gateway, confirmer)| {
            let admission = admit(token, node, gateway, registrar);
            confirmer.map(|signer| confirm(&admission, signer)).into_iter().chain([admission]).collect()
        }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn only_the_root_key_removes_a_gateway_or_revives_keys_and_nothing_prevents_its_revocations(
        is_signed: bool,
        batches in prop::collection::vec(prop::collection::vec(any_entries(), 1..4), 1..5),
    ) {
        let converting = with_rotated_keys(&if is_signed { with_signatures_required(&three_node_roster()) } else { three_node_roster() });
        let converting = after_confirmation_by(&with_joined_gateway(&converting), 12, 0).signed(&invite(40, true, NODE), &key(ROOT)).unwrap();
        // The retirement depends on the longest chain of trust: its signer was confirmed by gateway 12.
        let start = converting.signed(&converting.retirement().unwrap(), &key(32)).unwrap();
        let mut roster = start.clone();
        for batch in batches {
            let after = roster.with_entries(batch.concat()).unwrap();
            prop_assert!(roster.gateways().all(|gateway| after.member(gateway.id) == Some(gateway)));
            prop_assert!(after.gateways().count() <= 4, "only the open token may add one");
            prop_assert_eq!((after.key_state(), after.requires_signatures()), (with_old_keys_retired(&converting).key_state(), is_signed));
            prop_assert!(KEYS.iter().all(|key| !roster.is_removed(id(*key)) || after.is_removed(id(*key))));
            prop_assert_eq!(Roster::decode(&after.encode()).unwrap().digest(), after.digest());
            roster = after;
        }
        // The removal must work whether or not the operator's roster includes the hostile entries.
        for known in [&start, &roster] {
            let revoked = roster.merged(&with_rotated_keys(&with_member_removed(known, 12)).encode()).unwrap();
            prop_assert_eq!((role(&revoked, 12), key_generation_of(&revoked, 12)), (None, None));
            prop_assert_eq!([GATEWAY, 32].map(|gateway| key_generation_of(&revoked, gateway)), [Some(2); 2]);
            prop_assert_eq!(revoked.key_state().oldest, 1);
        }
    }
}
