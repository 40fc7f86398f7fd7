//! Merges validly signed, arbitrary statements into a roster, and then parses changed copies of its file and of its encoding.
//!
//! Any key but the root key signs. No merge may remove a gateway, undo a removal, revive a key generation or prevent a revocation.
#![no_main]

use hayloft_common::crypt::KeyState;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_proto::message;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::{
    Entry, Grant, Invitation, MachineKeys, MemberRole, NewKey, RecoveryKey, Roster, SigningKey, Statement,
};
use libfuzzer_sys::arbitrary::{Result, Unstructured};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;
use std::sync::LazyLock;

const CHECK: Hash = Hash([1; 32]);

static RECOVERY: LazyLock<RecoveryKey> = LazyLock::new(|| RecoveryKey::new([0; 20]));
/// Few keys, so that statements often concern the same ones.
static KEYS: LazyLock<[SigningKey; 12]> =
    LazyLock::new(|| std::array::from_fn(|n| SigningKey::from_seed(&[n as u8; 32])));

/// Two gateways, a node, a used and two open invitations, and an unfinished rotation; before and after signatures are required.
static ROSTERS: LazyLock<[Roster; 2]> = LazyLock::new(|| {
    let [gateway, node, second, used, open, other, ..] = KEYS.each_ref().map(SigningKey::id);
    let invite = |key, gateway| {
        let (grant, keys) = (grant(true, gateway), KeyState::default());
        Statement::Invite(Invitation { key, grant, registrar: node, expires_ms: 0, keys, signed_nodes: None })
    };
    let statements = [
        Statement::Add(grant(true, true), MachineKeys { node: Some(node), gateway: Some(gateway) }),
        Statement::NewKey(NewKey {
            state: KeyState { newest: 2, oldest: 1 },
            check: CHECK,
            excluded: [].into(),
        }),
        invite(used, true),
        invite(open, true),
        invite(other, false),
    ];
    let roster =
        statements.iter().fold(Roster::new(RECOVERY.authority()), |roster, next| by_root(&roster, next));
    let admit =
        Statement::Admit { invitation: used, keys: MachineKeys { node: None, gateway: Some(second) } };
    let admit = entry(&roster, message::encode(&admit).to_vec(), &[used, second, node]);
    let roster = roster.with_entries(vec![admit]).unwrap();
    let signed = by_root(&roster, &roster.signature_requirement());
    assert_eq!(signed.gateways().count(), 2);
    [roster, signed]
});

fn grant(storage: bool, gateway: bool) -> Grant {
    Grant { name: "n".into(), zone: "z".into(), storage, gateway, witness: false }
}

fn by_root(roster: &Roster, statement: &Statement) -> Roster {
    roster.signed(statement, &RECOVERY.root_key()).unwrap()
}

/// Signs a body that need not be a statement.
fn entry(roster: &Roster, body: Vec<u8>, signers: &[NodeId]) -> Entry {
    let unsigned = message::encode(&(ByteBuf::from(body), Vec::<()>::new()));
    let unsigned: Entry = message::decode("an entry", &unsigned).unwrap();
    let keys = signers.iter().filter_map(|id| KEYS.iter().find(|key| key.id() == *id));
    keys.fold(unsigned, |entry, key| entry.countersigned(roster.authority(), key))
}

struct Input<'a>(Unstructured<'a>);

impl Input<'_> {
    fn id(&mut self) -> Result<NodeId> {
        self.0.choose(&*KEYS).map(SigningKey::id)
    }

    fn ids(&mut self) -> Result<Vec<NodeId>> {
        (0..self.0.int_in_range(1..=4)?).map(|_| self.id()).collect()
    }

    fn machine(&mut self) -> Result<MachineKeys> {
        let (node, gateway): (bool, bool) = self.0.arbitrary()?;
        Ok(MachineKeys { node: node.then_some(self.id()?), gateway: gateway.then_some(self.id()?) })
    }

    fn grant(&mut self) -> Result<Grant> {
        Ok(grant(self.0.arbitrary()?, self.0.arbitrary()?))
    }

    fn key_state(&mut self) -> Result<KeyState> {
        Ok(KeyState { newest: self.0.arbitrary()?, oldest: self.0.arbitrary()? })
    }

    fn some_of(&mut self, entries: &[Entry]) -> Result<BTreeSet<Hash>> {
        let omitted: u32 = self.0.arbitrary()?;
        Ok(entries
            .iter()
            .zip(0..32)
            .filter(|(_, bit)| omitted >> bit & 1 == 0)
            .map(|(entry, _)| entry.id())
            .collect())
    }

    /// Replaces any number of ranges.
    fn changed(&mut self, mut bytes: Vec<u8>) -> Result<Vec<u8>> {
        while self.0.arbitrary::<u8>()? >= 192 {
            let from = self.0.int_in_range(0..=bytes.len())?;
            let to = self.0.int_in_range(from..=bytes.len())?;
            let len = usize::from(self.0.arbitrary::<u8>()?).min(self.0.len());
            bytes.splice(from..to, self.0.bytes(len)?.iter().copied());
        }
        Ok(bytes)
    }

    fn statement(&mut self, earlier: &[Entry]) -> Result<Statement> {
        Ok(match self.0.int_in_range(0..=9)? {
            0 => Statement::Add(self.grant()?, self.machine()?),
            1 => Statement::Invite(Invitation {
                key: self.id()?,
                grant: self.grant()?,
                registrar: self.id()?,
                expires_ms: 0,
                keys: self.key_state()?,
                signed_nodes: None,
            }),
            2 => Statement::Admit { invitation: self.id()?, keys: self.machine()? },
            3 => Statement::Remove { keys: self.ids()?, keep: self.some_of(earlier)? },
            4 => Statement::RetireSecret,
            5 => Statement::NewKey(NewKey { state: self.key_state()?, check: CHECK, excluded: [].into() }),
            6 => {
                let wrapped = ByteBuf::from(vec![9; self.0.int_in_range(0..=100)?]);
                Statement::WrapKey { check: CHECK, wrapped_keys: vec![(self.id()?, wrapped)] }
            }
            7 => Statement::RetireKeys { check: CHECK },
            8 => Statement::RequireSignatures { admissions: self.some_of(earlier)? },
            _ => Statement::Confirm { admissions: self.some_of(earlier)? },
        })
    }

    /// Most entries get the number and order of signers that their statement needs.
    fn entry(&mut self, roster: &Roster, earlier: &[Entry]) -> Result<Entry> {
        let statement = self.statement(earlier)?;
        let signers = match statement {
            _ if self.0.arbitrary::<u8>()? >= 224 => self.ids()?,
            Statement::Admit { invitation, keys } => {
                let registrar =
                    roster.invitation(invitation).map_or(self.id()?, |known| known.invitation.registrar);
                [invitation].into_iter().chain(keys.iter()).chain([registrar]).collect()
            }
            _ => vec![self.id()?],
        };
        Ok(entry(roster, self.changed(message::encode(&statement).to_vec())?, &signers))
    }
}

fn check_moved_forward(before: &Roster, after: &Roster) {
    for gateway in before.gateways() {
        assert_eq!(after.member(gateway.id).map(|member| member.role), Some(MemberRole::Gateway));
    }
    for removed in before.removed_members() {
        assert_eq!(after.member(removed.id), None, "a removed member is back");
    }
    assert!(after.key_state().oldest >= before.key_state().oldest);
    let of_root = |roster: &Roster| {
        (roster.key_state().newest, roster.requires_signatures(), roster.is_secret_retired())
    };
    assert_eq!(of_root(after), of_root(before));
}

fn check_parsers(input: &mut Input<'_>, first: &Roster, roster: &Roster) -> Result<()> {
    let addresses = [(KEYS[0].id(), vec!["node:3901".into()])].into();
    let file = SavedRoster { roster: roster.clone(), addresses, epoch: 1 }.encode();
    let changed = input.changed(file.clone())?;
    let read = SavedRoster::decode(&changed).ok().map(|saved| saved.roster);
    if changed == file {
        assert_eq!(read.as_ref().map(Roster::digest), Some(roster.digest()));
        assert!(read.iter().flat_map(Roster::members).eq(roster.members()));
    }
    let merged = first.merged(&input.changed(roster.encode())?).ok();
    for parsed in read.iter().chain(&merged).filter(|parsed| parsed.authority() == roster.authority()) {
        assert!(parsed.entries().all(|entry| roster.contains(entry) || first.contains(entry)));
    }
    Ok(())
}

fn check(input: &mut Input<'_>) -> Result<()> {
    let first = input.0.choose(&*ROSTERS)?;
    let (mut roster, mut made) = (first.clone(), first.entries().cloned().collect::<Vec<_>>());
    for _ in 0..input.0.int_in_range(0..=7)? {
        let start = made.len();
        for _ in 0..input.0.int_in_range(1..=3)? {
            made.push(input.entry(&roster, &made)?);
        }
        let merged = roster.with_entries(made[start..].to_vec()).unwrap();
        check_moved_forward(&roster, &merged);
        roster = merged;
    }
    assert!(roster.ring_for(&KEYS[0]).is_none(), "a made-up key was accepted");
    check_parsers(input, first, &roster)?;

    let stolen = input.id()?;
    let revoked = by_root(&roster, &roster.removal(vec![stolen]));
    assert!(revoked.member(stolen).is_none() && revoked.key_state() == roster.key_state());
    check_moved_forward(&revoked, &revoked.with_entries(made.split_off(first.entries().len())).unwrap());
    Ok(())
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| check(&mut Input(Unstructured::new(bytes))).unwrap());
