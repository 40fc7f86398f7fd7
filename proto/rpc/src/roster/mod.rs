//! The roster: which keys are members of the cluster, and in which role (`common/docs/membership.md`).
//!
//! A roster is a set of signed entries. Two rosters merge by union, after which unauthorized entries are dropped, so a roster
//! spreads by gossip and needs no consensus. This module does no I/O itself.

mod choice;
mod confirmation;
pub mod consent;
mod encryption;
mod entry;
pub mod escrow;
mod evaluate;
pub mod file;
pub mod identity;
pub(crate) mod key;
mod merge;
pub mod pool;
pub mod retired_keys;
mod revocation;
pub mod row_keys;
pub mod signed;
#[cfg(test)]
mod tests;
mod text;
pub mod trust;
mod types;
mod wrapped_key;

pub use choice::{Choice, Choices};
pub use entry::{Authority, Entry, Grant, Invitation, MAX_NAME, MachineKeys, NewKey, Review, Statement};
pub use key::SigningKey;
pub use merge::MAX_ENTRIES;
pub use revocation::Clients;
pub use text::{RecoveryKey, TextError, Token};
pub use types::{InvitationState, Invited, MemberRole, RosterMember};

use evaluate::Evaluation;
use hayloft_common::codec::{self, CodecError, Format};
use hayloft_common::crypt::{Generation, KeyState, MAX_GENERATION, Ring};
use hayloft_common::env::Entropy;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use merge::{GATEWAY_QUOTA, Merged};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// No invitation is issued once the roster has this many entries. That leaves space for the resulting admissions and removals, even under the lower
/// size limit of release 0.3.
pub const MAX_ENTRIES_TO_INVITE: usize = 5461;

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
    #[error("this gateway has used up its {} MiB of the roster: make the change through another gateway", GATEWAY_QUOTA >> 20)]
    QuotaExceeded,
    #[error("the signer may not make this change: only the recovery key can add or remove a gateway")]
    NotAuthorized,
    #[error("the keys cannot be rotated more than {MAX_GENERATION} times")]
    NoGenerationLeft,
}

/// The stored and transmitted format of a roster, or of a part of one.
#[derive(Serialize, Deserialize)]
struct Encoded {
    authority: Authority,
    entries: Vec<Entry>,
}

impl Format for Encoded {
    const NAME: &'static str = "a roster";
}

/// Entries whose signatures and authority were checked, and the state derived from them.
#[derive(Clone, Debug)]
pub struct Roster {
    authority: Authority,
    state: Evaluation,
    digest: Hash,
}

impl Roster {
    /// A roster without entries.
    pub fn new(authority: Authority) -> Self {
        Self::of(authority, Evaluation::default())
    }

    fn of(authority: Authority, state: Evaluation) -> Self {
        let ids: Vec<u8> = state.entries.keys().flat_map(|id| id.0).collect();
        Self { authority, digest: Hash::of(&[authority.root.as_bytes(), &ids].concat()), state }
    }

    /// Decodes a roster and verifies its entries against its embedded authority. The caller decides whether to trust that authority.
    pub fn decode(bytes: &[u8]) -> Result<Self, RosterError> {
        let Encoded { authority, entries } = codec::decode(bytes)?;
        Ok(Self::of(authority, Evaluation::of(authority.root, &Self::new(authority).union(entries)?)))
    }

    pub fn encode(&self) -> Vec<u8> {
        self.encode_if(|_, _| true)
    }

    /// The encoded entries that `older` lacks, for [`Roster::merged`].
    pub fn encode_missing_in(&self, older: &Self) -> Vec<u8> {
        self.encode_if(|id, _| !older.state.entries.contains_key(id))
    }

    pub(crate) fn encode_if(&self, is_wanted: impl Fn(&Hash, &Entry) -> bool) -> Vec<u8> {
        let wanted = self.state.entries.iter().filter(|(id, entry)| is_wanted(id, entry));
        codec::encode(&Encoded {
            authority: self.authority,
            entries: wanted.map(|(_, entry)| entry.clone()).collect(),
        })
    }

    pub(crate) fn entry_ids(&self) -> BTreeSet<Hash> {
        self.state.entries.keys().copied().collect()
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

    /// The union with `new_entries`. Authentic entries are dropped if they have no authority, reuse a token, or exceed a gateway's quota.
    pub fn with_entries(&self, new_entries: Vec<Entry>) -> Result<Self, RosterError> {
        Ok(Self::of(self.authority, self.merge(new_entries)?.state))
    }

    fn merge(&self, new_entries: Vec<Entry>) -> Result<Merged, RosterError> {
        let merged = merge::merge(self.authority.root, &self.state, self.union(new_entries)?);
        if merged.state.entries.len() > MAX_ENTRIES { Err(RosterError::TooLarge) } else { Ok(merged) }
    }

    /// Returns the current entries together with `new_entries`, after verifying the new signatures.
    fn union(&self, new_entries: Vec<Entry>) -> Result<BTreeMap<Hash, Entry>, RosterError> {
        if new_entries.len() > MAX_ENTRIES {
            return Err(RosterError::TooLarge);
        }
        let mut entries = self.state.entries.clone();
        for entry in new_entries {
            if !entry.is_authentic(self.authority) {
                return Err(RosterError::BadSignature);
            }
            entries.entry(entry.id()).or_insert(entry);
        }
        Ok(entries)
    }

    /// Adds a statement. Fails if the signer has no authority for it. Commands use [`Roster::signed_by_owner`] for a removal.
    pub fn signed(&self, statement: &Statement, signer: &SigningKey) -> Result<Self, RosterError> {
        let entry = Entry::new(self.authority, statement, signer);
        let Merged { state, is_over_quota: false } = self.merge(vec![entry.clone()])? else {
            return Err(RosterError::QuotaExceeded);
        };
        let roster = Self::of(self.authority, state);
        let is_effective = match statement {
            Statement::Remove { keys, .. } => keys.iter().all(|key| roster.is_removed(*key)),
            _ => roster.contains(&entry),
        };
        if is_effective { Ok(roster) } else { Err(RosterError::NotAuthorized) }
    }

    /// The statement that revokes `keys` and keeps those of their entries that members depend on. The roster should be up to date,
    /// because a machine whose admission depends on an entry that is missing here loses its membership.
    pub fn removal(&self, keys: Vec<NodeId>) -> Statement {
        let signed = |entry: &&Entry| entry.signers().iter().any(|signer| keys.contains(signer));
        let keep =
            self.entries().filter(signed).filter(|entry| self.depends_on(entry)).map(Entry::id).collect();
        Statement::Remove { keys, keep }
    }

    fn depends_on(&self, entry: &Entry) -> bool {
        let state = &self.state;
        match entry.statement() {
            Some(Statement::Invite(invitation)) => state.admissions.contains_key(&invitation.key),
            Some(Statement::Confirm { admissions }) => {
                state.admissions.values().any(|id| admissions.contains(id))
            }
            Some(Statement::WrapKey { check, .. } | Statement::RetireKeys { check }) => {
                state.encryption.check == Some(check)
            }
            Some(Statement::Replace { .. }) | None => false,
            Some(_) => true,
        }
    }

    pub fn authority(&self) -> Authority {
        self.authority
    }

    /// A hash of the root key and the entries, with which peers compare their rosters.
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

    pub fn gateways(&self) -> impl Iterator<Item = &RosterMember> {
        self.members().filter(|member| member.role == MemberRole::Gateway)
    }

    /// Whether a key belongs to a gateway pool, removed or not.
    pub fn is_pool(&self, key: NodeId) -> bool {
        self.state.pools.contains(&key)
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

    pub fn choices(&self) -> &Choices {
        &self.state.choices
    }

    pub fn review(&self) -> Option<Review> {
        self.state.review
    }

    /// The key generations that are in use.
    pub fn key_state(&self) -> KeyState {
        self.state.encryption.state
    }

    /// Starts the next key generation, and wraps its key for all gateways. Rows from generation `oldest` on stay valid until the
    /// [`Roster::retirement`]. `oldest` is 1 for a new cluster, and otherwise that of the current state.
    pub fn with_new_key(
        &self,
        key: &RecoveryKey,
        oldest: Generation,
        entropy: &dyn Entropy,
    ) -> Result<Self, RosterError> {
        if key.root_key().id() != self.authority.root {
            return Err(RosterError::OtherAuthority);
        }
        let newest = self.key_state().newest.saturating_add(1);
        let ring = key.ring(self.authority.cluster).at(newest).ok_or(RosterError::NoGenerationLeft)?;
        let excluded = self.removed_gateways().map(|gateway| gateway.id).collect();
        let new =
            NewKey { state: KeyState { newest, oldest: oldest.min(newest) }, check: ring.check(), excluded };
        self.signed(&Statement::NewKey(new), &key.root_key())?.with_wrapped_keys(key, entropy)
    }

    /// Wraps the newest key for the gateways that lack it, as after `Statement::Add`. Changes nothing without encryption.
    pub fn with_wrapped_keys(&self, key: &RecoveryKey, entropy: &dyn Entropy) -> Result<Self, RosterError> {
        let ring = key.ring(self.authority.cluster).at(self.key_state().newest);
        match ring.and_then(|ring| self.wrapping_statement(&ring, entropy, |_| true)) {
            Some(statement) => self.signed(&statement, &key.root_key()),
            None => Ok(self.clone()),
        }
    }

    /// The statement that wraps `ring` for the allowed [`Roster::gateways_without_key`], if there are any.
    pub(crate) fn wrapping_statement(
        &self,
        ring: &Ring,
        entropy: &dyn Entropy,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> Option<Statement> {
        let wrap = |gateway: &RosterMember| {
            Some((gateway.id, wrapped_key::wrap(ring.secret(), gateway.id, entropy)?.into()))
        };
        let wrapped_keys: Vec<_> =
            self.gateways_without_key().filter(|gateway| is_allowed(gateway.id)).filter_map(wrap).collect();
        (!wrapped_keys.is_empty()).then_some(Statement::WrapKey { check: ring.check(), wrapped_keys })
    }

    /// The gateways of an encrypted cluster that wait for the newest key.
    pub fn gateways_without_key(&self) -> impl Iterator<Item = &RosterMember> {
        let encryption = &self.state.encryption;
        self.gateways().filter(|member| {
            encryption.state.is_encrypted()
                && !encryption.wrapped_keys.contains_key(&member.id)
                && !encryption.excluded.iter().any(|excluded| excluded.contains(&member.id))
        })
    }

    /// The removed gateways that may hold the newest key. A key rotation locks them out.
    pub fn removed_gateways_with_key(&self) -> impl Iterator<Item = &RosterMember> {
        let statements = &self.state.encryption.excluded;
        self.removed_gateways()
            .filter(|gateway| statements.iter().any(|excluded| !excluded.contains(&gateway.id)))
    }

    fn removed_gateways(&self) -> impl Iterator<Item = &RosterMember> {
        self.removed_members().filter(|member| member.role.is_gateway())
    }

    /// The keys that were wrapped for a gateway.
    pub fn ring_for(&self, gateway: &SigningKey) -> Option<Ring> {
        self.state.encryption.ring_for(gateway)
    }

    /// The statement that ends an initial encryption or a key rotation. Rows not re-encrypted under the newest key become unreadable.
    pub fn retirement(&self) -> Option<Statement> {
        let check = self.state.encryption.check.filter(|_| self.key_state().is_changing())?;
        Some(Statement::RetireKeys { check })
    }

    /// The encoded part of this roster that proves a membership or an invitation to any peer that knows the root key.
    pub fn credential(&self, key: NodeId) -> Vec<u8> {
        let trust_chain = self.state.trust_chain.get(&key).into_iter().flatten();
        let entries = trust_chain.filter_map(|id| self.state.entries.get(id)).cloned().collect();
        codec::encode(&Encoded { authority: self.authority, entries })
    }
}
