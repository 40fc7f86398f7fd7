//! Tests which signers have authority for which statements, and that merging does not depend on order.

mod choices;
mod hostile;
mod keys;
mod revocation;
mod signatures;

use super::*;
use crate::limits::MAX_HELLO;
use hayloft_common::crypt::KeyState;
use proptest::prelude::*;

const ROOT: u8 = 0;
const NODE: u8 = 1;
const GATEWAY: u8 = 2;

fn key(n: u8) -> SigningKey {
    if n == ROOT { RecoveryKey::new([0; 20]).root_key() } else { SigningKey::from_seed(&[n; 32]) }
}

fn id(n: u8) -> NodeId {
    key(n).id()
}

fn grant(gateway: bool) -> Grant {
    Grant { name: "n".repeat(MAX_NAME), zone: "z".repeat(MAX_NAME), storage: true, gateway, witness: false }
}

fn initial_roster() -> Roster {
    let keys = MachineKeys { node: Some(id(NODE)), gateway: Some(id(GATEWAY)) };
    Roster::new(RecoveryKey::new([0; 20]).authority())
        .signed(&Statement::Add(grant(true), keys), &key(ROOT))
        .unwrap()
}

fn invite(invitation: u8, gateway: bool, registrar: u8) -> Statement {
    let (key, registrar) = (id(invitation), id(registrar));
    Statement::Invite(Invitation {
        key,
        grant: grant(gateway),
        registrar,
        expires_ms: u64::MAX,
        keys: KeyState::default(),
        signed_nodes: None,
    })
}

fn entry(statement: &Statement, signers: &[u8]) -> Entry {
    let authority = RecoveryKey::new([0; 20]).authority();
    let first = Entry::new(authority, statement, &key(signers[0]));
    signers[1..].iter().fold(first, |entry, signer| entry.countersigned(authority, &key(*signer)))
}

fn admit(invitation: u8, node: u8, gateway: Option<u8>, registrar: u8) -> Entry {
    let keys = MachineKeys { node: Some(id(node)), gateway: gateway.map(id) };
    let signers: Vec<u8> = [invitation, node].into_iter().chain(gateway).chain([registrar]).collect();
    entry(&Statement::Admit { invitation: id(invitation), keys }, &signers)
}

fn role(roster: &Roster, n: u8) -> Option<MemberRole> {
    roster.member(id(n)).map(|member| member.role)
}

/// Adds node 11 with gateway 12, which invites node 21 with node 11 as the registrar.
fn three_node_roster() -> Roster {
    let entries = vec![
        entry(&invite(10, true, NODE), &[ROOT]),
        admit(10, 11, Some(12), NODE),
        entry(&invite(20, false, 11), &[12]),
        admit(20, 21, None, 11),
    ];
    initial_roster().with_entries(entries).unwrap()
}

fn with_signatures_required(roster: &Roster) -> Roster {
    roster.signed(&roster.signature_requirement(), &key(ROOT)).unwrap()
}

fn trust(roster: &Roster, member: u8) -> std::sync::Arc<trust::Trust> {
    let saved = file::SavedRoster { roster: roster.clone(), addresses: [].into(), epoch: 0 };
    trust::Trust::new(key(member), None, Some(saved), None).unwrap()
}

#[test]
fn the_longest_credential_proves_its_member_and_fits_into_a_handshake() {
    let credential = three_node_roster().credential(id(21));
    assert!(credential.len() < MAX_HELLO / 2, "{}", credential.len());
    assert_eq!(role(&initial_roster().merged(&credential).unwrap(), 21), Some(MemberRole::Storage));
    assert_eq!(Roster::decode(&three_node_roster().encode()).unwrap().digest(), three_node_roster().digest());
}

#[test]
fn nodes_sign_nothing_and_gateways_neither_add_nor_remove_gateways() {
    let roster = three_node_roster();
    let add = Statement::Add(grant(false), MachineKeys { node: Some(id(31)), gateway: None });
    for (statement, signer) in [
        (invite(30, false, NODE), NODE),
        (roster.removal(vec![id(21)]), NODE),
        (invite(30, true, NODE), GATEWAY),
        (roster.removal(vec![id(12)]), GATEWAY),
        (add, GATEWAY),
        (Statement::RetireSecret, GATEWAY),
        (invite(30, false, NODE), 99),
    ] {
        let result = roster.signed(&statement, &key(signer));
        assert!(matches!(result, Err(RosterError::NotAuthorized)), "{statement:?}");
    }
    let removed = roster.signed(&roster.removal(vec![id(21)]), &key(GATEWAY)).unwrap();
    assert_eq!((role(&removed, 21), removed.removed_members().count()), (None, 1));
}

#[test]
fn an_admission_needs_every_signature_and_gives_no_more_than_was_granted() {
    let roster = initial_roster().signed(&invite(30, false, NODE), &key(GATEWAY)).unwrap();
    let statement = admit(30, 31, None, NODE).statement().unwrap();
    for admission in [
        entry(&statement, &[30, 31]),
        entry(&statement, &[30, NODE]),
        entry(&statement, &[31, NODE]),
        admit(30, 31, None, 31),
        admit(30, 31, Some(32), NODE),
    ] {
        assert_eq!(roster.with_entries(vec![admission]).unwrap().digest(), roster.digest());
    }
}

#[test]
fn two_admissions_that_arrive_together_admit_nobody() {
    let entries = vec![
        entry(&invite(30, false, NODE), &[GATEWAY]),
        admit(30, 31, None, NODE),
        admit(30, 32, None, NODE),
    ];
    let roster = three_node_roster().with_entries(entries).unwrap();
    assert_eq!((role(&roster, 31), role(&roster, 32)), (None, None));
    assert_eq!(roster.invitation(id(30)).unwrap().state, InvitationState::UsedTwice);
}

#[test]
fn removal_voids_later_signatures_but_keeps_earlier_admissions() {
    let before = three_node_roster();
    let roster = before.signed(&before.removal(vec![id(11), id(12)]), &key(ROOT)).unwrap();
    assert_eq!([11, 12, 21].map(|n| role(&roster, n)), [None, None, Some(MemberRole::Storage)]);
    let later = vec![
        entry(&invite(30, false, 11), &[12]),
        admit(30, 31, None, 11),
        admit(20, 22, None, 11),
        entry(&before.removal(vec![id(NODE)]), &[12]),
    ];
    assert_eq!(roster.with_entries(later).unwrap().digest(), roster.digest());
    assert_eq!(
        roster.merged(&before.encode()).unwrap().digest(),
        roster.digest(),
        "merging an old roster reverts nothing"
    );
}

#[test]
fn a_cancelled_invitation_admits_nobody() {
    let roster = initial_roster().signed(&invite(30, false, NODE), &key(GATEWAY)).unwrap();
    let roster = roster.signed(&roster.removal(vec![id(30)]), &key(GATEWAY)).unwrap();
    let roster = roster.with_entries(vec![admit(30, 31, None, NODE)]).unwrap();
    assert_eq!(
        (role(&roster, 31), roster.invitation(id(30)).unwrap().state),
        (None, InvitationState::Cancelled)
    );
}

#[test]
fn entries_of_another_cluster_are_rejected() {
    let other = Authority { cluster: hayloft_common::id::ClusterId([1; 16]), ..initial_roster().authority() };
    let roster = Roster::new(other).signed(&Statement::RetireSecret, &key(ROOT)).unwrap();
    assert!(matches!(initial_roster().merged(&roster.encode()), Err(RosterError::OtherAuthority)));
    let entries = roster.entries().cloned().collect();
    assert!(matches!(initial_roster().with_entries(entries), Err(RosterError::BadSignature)));
}

#[test]
fn the_encoding_and_the_derived_keys_never_change() {
    let roster = three_node_roster();
    let roster = roster.signed(&roster.removal(vec![id(21)]), &key(GATEWAY)).unwrap();
    let roster = roster.signed(&Statement::RetireSecret, &key(ROOT)).unwrap();
    let token = Token::new([1; 16], id(ROOT), vec!["a.example:3901".into()]);
    let recovery = RecoveryKey::new([0; 20]).to_text();
    let encoded =
        format!("{recovery}\n{}\n{}\n{}\n", token.to_text(), token.key().id(), hex::encode(roster.encode()));
    assert_eq!(encoded, include_str!("../../../tests/golden/roster_v1.txt"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn members_that_receive_entries_in_any_order_converge_after_an_exchange(
        order in Just((0..9_usize).collect::<Vec<_>>()).prop_shuffle(),
        split in 0..9_usize,
    ) {
        let base = three_node_roster();
        let entries = [
            entry(&invite(30, false, 11), &[12]),
            admit(30, 31, None, 11),
            admit(30, 32, None, 11),
            entry(&base.removal(vec![id(21)]), &[12]),
            entry(&base.removal(vec![id(11)]), &[GATEWAY]),
            entry(&base.removal(vec![id(11), id(12)]), &[ROOT]),
            entry(&invite(40, false, NODE), &[GATEWAY]),
            admit(40, 41, None, NODE),
            entry(&Statement::RetireSecret, &[ROOT]),
        ];
        let receive = |indexes: &[usize]| {
            indexes.iter().fold(base.clone(), |roster, at| roster.with_entries(vec![entries[*at].clone()]).unwrap())
        };
        let (a, b) = (receive(&order[..split]), receive(&order[split..]));
        let (ab, ba) = (a.merged(&b.encode()).unwrap(), b.merged(&a.encode()).unwrap());
        prop_assert_eq!(ab.digest(), ba.digest());
        prop_assert_eq!(ab.merged(&a.encode()).unwrap().digest(), ab.digest());
        prop_assert!([11, 12, 31, 32].iter().all(|n| role(&ab, *n).is_none()));
    }

    #[test]
    fn a_damaged_roster_gives_no_entry_that_the_original_lacks(at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let roster = three_node_roster();
        let mut bytes = roster.encode();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(read) = Roster::decode(&bytes) {
            prop_assert!(read.entries().all(|entry| roster.contains(entry)));
        }
    }
}
