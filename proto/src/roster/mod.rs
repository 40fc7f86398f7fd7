//! The roster: which keys are members of the cluster, and in which role (`common/docs/membership.md`).
//!
//! A roster is a set of signed entries. Two rosters merge by union, after which entries without authority are dropped, so it
//! spreads by gossip and needs no consensus. Everything here is pure.

mod entry;
mod evaluate;
pub(crate) mod key;
#[cfg(test)]
mod tests;
mod text;
mod types;

pub use entry::{Authority, Entry, Grant, Invitation, MAX_NAME, MachineKeys, Statement};
pub use key::SigningKey;
pub use text::{RecoveryKey, TextError, Token};
pub use types::{InvitationState, Invited, MemberRole, RosterMember};

use evaluate::Evaluation;
use hayloft_common::codec::{self, CodecError, Format};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A machine takes two entries and its removal one. The encoded roster stays far below the size limit of a message.
pub const MAX_ENTRIES: usize = 16_384;
/// Invitations are refused beyond this many entries, which leaves room for their admissions and removals.
pub const MAX_ENTRIES_TO_INVITE: usize = MAX_ENTRIES / 3;

/// Why a roster or an entry was rejected.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RosterError {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("the roster was made with another recovery key, or for another cluster")]
    OtherAuthority,
    #[error("the roster has an entry with an invalid signature")]
    BadSignature,
    #[error("the roster would exceed its limit of {MAX_ENTRIES} entries")]
    TooLarge,
    #[error("the signer may not make this change: only the recovery key can add or remove a gateway")]
    NotAuthorized,
}

/// The stored and transmitted form of a roster, or of a part of one.
#[derive(Serialize, Deserialize)]
struct Encoded {
    authority: Authority,
    entries: Vec<Entry>,
}

impl Format for Encoded {
    const NAME: &'static str = "a roster";
}

/// Entries whose signatures and authority were checked, and what follows from them.
#[derive(Clone, Debug)]
pub struct Roster {
    authority: Authority,
    state: Evaluation,
    digest: Hash,
}

impl Roster {
    /// A roster without entries.
    pub fn new(authority: Authority) -> Self {
        Self::evaluate(authority, &BTreeMap::new())
    }

    fn evaluate(authority: Authority, entries: &BTreeMap<Hash, Entry>) -> Self {
        let state = Evaluation::of(authority.root, entries);
        let ids: Vec<u8> = state.entries.keys().flat_map(|id| id.0).collect();
        Self { authority, digest: Hash::of(&[authority.root.as_bytes(), &ids].concat()), state }
    }

    /// Checks the entries against the authority that the bytes name. The caller decides whether to trust that authority.
    pub fn decode(bytes: &[u8]) -> Result<Self, RosterError> {
        let Encoded { authority, entries } = codec::decode(bytes)?;
        Self::new(authority).with_entries(entries)
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&Encoded { authority: self.authority, entries: self.entries().cloned().collect() })
    }

    /// The union with an encoded roster of the same authority.
    pub fn merged(&self, bytes: &[u8]) -> Result<Self, RosterError> {
        self.with_entries(self.unknown_entries(bytes)?)
    }

    pub(crate) fn unknown_entries(&self, bytes: &[u8]) -> Result<Vec<Entry>, RosterError> {
        let Encoded { authority, mut entries } = codec::decode(bytes)?;
        if authority != self.authority {
            return Err(RosterError::OtherAuthority);
        }
        entries.retain(|entry| !self.contains(entry));
        Ok(entries)
    }

    /// The union with `more`. Entries that are authentic but have no authority are dropped.
    pub fn with_entries(&self, more: Vec<Entry>) -> Result<Self, RosterError> {
        if more.len() > MAX_ENTRIES {
            return Err(RosterError::TooLarge);
        }
        let mut entries = self.state.entries.clone();
        for entry in more {
            if !entry.is_authentic(self.authority) {
                return Err(RosterError::BadSignature);
            }
            entries.entry(entry.id()).or_insert(entry);
        }
        let roster = Self::evaluate(self.authority, &entries);
        if roster.state.entries.len() > MAX_ENTRIES { Err(RosterError::TooLarge) } else { Ok(roster) }
    }

    /// Adds a statement. Fails if the signer has no authority for it.
    pub fn signed(&self, statement: &Statement, signer: &SigningKey) -> Result<Self, RosterError> {
        let entry = Entry::new(self.authority, statement, signer);
        let roster = self.with_entries(vec![entry.clone()])?;
        let is_effective = match statement {
            Statement::Remove { keys, .. } => keys.iter().all(|key| roster.is_removed(*key)),
            _ => roster.contains(&entry),
        };
        if is_effective { Ok(roster) } else { Err(RosterError::NotAuthorized) }
    }

    /// The statement that revokes `keys` and keeps all that they have signed in this roster. The roster should be up to date,
    /// because a machine whose admission depends on an entry that is missing here loses its membership.
    pub fn removal(&self, keys: Vec<NodeId>) -> Statement {
        let signed = |entry: &&Entry| entry.signers().iter().any(|signer| keys.contains(signer));
        let keep = self.entries().filter(signed).map(Entry::id).collect();
        Statement::Remove { keys, keep }
    }

    pub fn authority(&self) -> Authority {
        self.authority
    }

    /// Equal for equal rosters.
    pub fn digest(&self) -> Hash {
        self.digest
    }

    pub fn entries(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.state.entries.values()
    }

    pub fn contains(&self, entry: &Entry) -> bool {
        self.state.entries.contains_key(&entry.id())
    }

    /// A current member.
    pub fn member(&self, id: NodeId) -> Option<&RosterMember> {
        self.state.members.get(&id).filter(|_| !self.is_removed(id))
    }

    /// The current members, in order of ID.
    pub fn members(&self) -> impl Iterator<Item = &RosterMember> {
        self.state.members.values().filter(|member| !self.is_removed(member.id))
    }

    pub fn removed_members(&self) -> impl Iterator<Item = &RosterMember> {
        self.state.members.values().filter(|member| self.is_removed(member.id))
    }

    /// Whether a member's or an invitation's key was revoked.
    pub fn is_removed(&self, key: NodeId) -> bool {
        self.state.removed.contains_key(&key)
    }

    /// All invitations, used and expired ones too.
    pub fn invitations(&self) -> impl Iterator<Item = &Invited> {
        self.state.invitations.values()
    }

    pub fn invitation(&self, key: NodeId) -> Option<&Invited> {
        self.state.invitations.get(&key)
    }

    /// False while a cluster is being converted from `rpc_secret`.
    pub fn is_secret_retired(&self) -> bool {
        self.state.secret_retired
    }

    /// The encoded part of this roster that proves a member or an invitation to anybody who knows the root key.
    pub fn credential(&self, key: NodeId) -> Vec<u8> {
        let basis = self.state.basis.get(&key).into_iter().flatten();
        let entries = basis.filter_map(|id| self.state.entries.get(id)).cloned().collect();
        codec::encode(&Encoded { authority: self.authority, entries })
    }
}
