//! Revokes gateways. A revoked gateway may be compromised, so one signed change also rotates the encryption keys and starts a review.
//!
//! These steps follow from a statement's effect, not from the command that asks for it, so no command can leave one out.

use super::{Entry, MemberRole, RecoveryKey, Review, Roster, RosterError, RosterMember, Statement};
use crate::limits::MAX_HELLO;
use hayloft_common::crypt::MAX_GENERATION;
use hayloft_common::env::Entropy;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;

/// The space for a credential in a handshake, beside its fixed fields.
const MAX_CREDENTIAL: usize = MAX_HELLO - 256;

/// Whether a new review refuses the access keys, admin tokens and anonymous requests that are not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    Paused,
    Served,
    /// As in the previous review, for a signer that cannot tell whether that one has ended. A stolen key must not work again unnoticed.
    AsBefore,
}

impl Roster {
    /// Adds a statement with the recovery key's signature. If it revokes a gateway, also rotates the keys and starts a review.
    pub fn signed_by_owner(
        &self,
        statement: &Statement,
        key: &RecoveryKey,
        clients: Clients,
        entropy: &dyn Entropy,
    ) -> Result<Self, RosterError> {
        let mut roster = self.signed(statement, &key.root_key())?;
        let revoked: Vec<MemberRole> =
            self.gateways_revoked_in(&roster).map(|gateway| gateway.role).collect();
        if revoked.is_empty() {
            return Ok(roster);
        }
        if roster.can_rotate() {
            roster = roster.with_new_key(key, roster.key_state().oldest, entropy)?;
        }
        // A pending gateway could change nothing.
        if revoked.contains(&MemberRole::Gateway) || clients == Clients::Paused {
            roster = roster.with_review(key, clients, entropy)?;
        }
        Ok(roster)
    }

    /// Starts a review, which discards the confirmations of earlier ones.
    pub fn with_review(
        &self,
        key: &RecoveryKey,
        clients: Clients,
        entropy: &dyn Entropy,
    ) -> Result<Self, RosterError> {
        let mut nonce = Hash([0; 32]);
        entropy.fill(&mut nonce.0);
        let review = Review {
            serial: self.review().map_or(0, |last| last.serial.saturating_add(1)),
            pauses_clients: match clients {
                Clients::Paused => true,
                Clients::Served => false,
                Clients::AsBefore => self.review().is_some_and(|last| last.pauses_clients),
            },
            generation: self.key_state().newest,
            nonce,
        };
        self.signed(&Statement::Review(review), &key.root_key())
    }

    /// False without encryption, and after the last key generation. A stolen gateway must be removable even then.
    pub fn can_rotate(&self) -> bool {
        self.key_state().is_encrypted() && self.key_state().newest < MAX_GENERATION
    }

    /// The gateways of this roster, pending ones too, that `later` revokes.
    pub fn gateways_revoked_in<'a>(&'a self, later: &'a Self) -> impl Iterator<Item = &'a RosterMember> {
        self.members().filter(|member| member.role.is_gateway() && later.is_removed(member.id))
    }

    /// Whether `later` revokes a confirmed gateway without the rotation or the review that belong to that.
    pub fn is_revocation_partial(&self, later: &Self) -> bool {
        let is_rotated = !self.can_rotate() || later.key_state().newest > self.key_state().newest;
        self.gateways().any(|gateway| later.is_removed(gateway.id))
            && !(is_rotated && later.review() != self.review())
    }

    /// The credential that `own` presents to `peer`. For a revoked gateway it includes the revocation, if that fits. Such a gateway receives
    /// no more rosters, and a refusal alone proves nothing, because any node can send one.
    pub fn credential_for(&self, own: NodeId, peer: NodeId) -> Vec<u8> {
        let was_gateway = self.state.members.get(&peer).is_some_and(|member| member.role.is_gateway());
        if !(was_gateway && self.is_removed(peer)) {
            return self.credential(own);
        }
        let revokes_peer = |entry: &Entry| {
            entry.signers() == [self.authority.root]
                && matches!(entry.statement(), Some(Statement::Remove { keys, .. }) if keys.contains(&peer))
        };
        let trust_chain = self.state.trust_chain.get(&own).map_or_default(Vec::as_slice);
        let both = self.encode_if(|id, entry| trust_chain.contains(id) || revokes_peer(entry));
        if both.len() <= MAX_CREDENTIAL { both } else { self.credential(own) }
    }
}
