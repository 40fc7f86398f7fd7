//! Confirms the admission of new machines. A machine is admitted by its *registrar*, the node that its invitation names. Nodes are not trusted with
//! the encryption keys, so a new gateway must also be confirmed by an existing gateway or by the root key.

use super::{Invitation, InvitationState, MemberRole, Roster, RosterMember, Statement};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use std::collections::BTreeSet;

impl Roster {
    /// Whether layouts and gossip need signatures, and new gateways a confirmation.
    pub fn requires_signatures(&self) -> bool {
        self.state.requires_signatures
    }

    /// If signatures are required, the number of storage nodes, including removed ones.
    pub fn signed_nodes(&self) -> Option<usize> {
        self.requires_signatures()
            .then(|| self.state.members.values().filter(|member| member.role == MemberRole::Storage).count())
    }

    /// The statement that makes the cluster require signatures. If signatures were not required before, it also confirms all present members.
    pub fn signature_requirement(&self) -> Statement {
        let admissions = self.state.admissions.values().copied().filter(|_| !self.requires_signatures());
        Statement::RequireSignatures { admissions: admissions.collect() }
    }

    /// The statement that confirms the new admissions, if any. A gateway's admission can be confirmed only before its token expires.
    pub fn confirmation(&self, now_ms: u64) -> Option<Statement> {
        let is_unexpired = |key: NodeId| {
            self.invitation(key).is_some_and(|invited| {
                let InvitationState::Used(keys) = invited.state else { return false };
                keys.gateway.is_none() || now_ms < invited.invitation.expires_ms
            })
        };
        let new = self
            .state
            .admissions
            .iter()
            .filter(|(key, id)| !self.state.confirmed.contains(id) && is_unexpired(**key));
        let admissions: BTreeSet<Hash> = new.map(|(_, id)| *id).collect();
        (self.requires_signatures() && !admissions.is_empty()).then_some(Statement::Confirm { admissions })
    }

    /// Whether `gateway` may be given the encryption keys. A cluster that does not require signatures has no confirmation step, so the expiry of
    /// the gateway's invitation is checked here instead.
    pub(super) fn may_receive_keys(&self, gateway: NodeId, now_ms: u64) -> bool {
        self.requires_signatures()
            || self.invitation_of(gateway).is_none_or(|invitation| now_ms < invitation.expires_ms)
    }

    /// The invitation with which a member has joined. `None` if the root key added it.
    pub fn invitation_of(&self, member: NodeId) -> Option<&Invitation> {
        match self.state.entries.get(self.state.trust_chain.get(&member)?.last()?)?.statement()? {
            Statement::Admit { invitation, .. } => Some(&self.invitation(invitation)?.invitation),
            _ => None,
        }
    }

    /// The current members that a gateway has invited, and the gateways that it has confirmed.
    pub fn sponsored_by(&self, gateway: NodeId) -> impl Iterator<Item = &RosterMember> {
        let mut confirmed = BTreeSet::new();
        for entry in self.entries().filter(|entry| entry.signers() == [gateway]) {
            if let Some(Statement::Confirm { admissions }) = entry.statement() {
                confirmed.extend(admissions);
            }
        }
        self.members().filter(move |member| {
            self.invitation_of(member.id).is_some_and(|Invitation { key, .. }| {
                let is_confirmed = self.state.admissions.get(key).is_some_and(|id| confirmed.contains(id));
                self.state.issuers.get(key) == Some(&gateway)
                    || member.role == MemberRole::Gateway && is_confirmed
            })
        })
    }
}
