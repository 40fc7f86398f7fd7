//! Decides which roster entries were signed by an authorized key, and derives the cluster's members from them.
//!
//! Evaluation has four stages: (1) entries signed by the root key, (2) admissions of the machines that the root key invited, (3) entries signed by
//! gateways, and (4) admissions of the machines that gateways invited. No stage can invalidate an earlier one. The result therefore depends only on
//! the set of entries, and no gateway can remove another gateway.

use super::choice::Choices;
use super::encryption::Encryption;
use super::entry::{Entry, Grant, Invitation, MachineKeys, Review, Statement};
use super::types::{InvitationState, Invited, MemberRole, RosterMember};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(super) struct Evaluation {
    /// The entries whose signers were authorized to make them.
    pub(super) entries: BTreeMap<Hash, Entry>,
    /// Includes removed members.
    pub(super) members: BTreeMap<NodeId, RosterMember>,
    pub(super) invitations: BTreeMap<NodeId, Invited>,
    /// Revoked keys, each with those of its entries that stay valid.
    pub(super) removed: BTreeMap<NodeId, BTreeSet<Hash>>,
    /// For each member and invitation, the entries that link it to the root key.
    pub(super) trust_chain: BTreeMap<NodeId, Vec<Hash>>,
    /// The key that signed each invitation.
    pub(super) issuers: BTreeMap<NodeId, NodeId>,
    /// The `Admit` entry of each used invitation.
    pub(super) admissions: BTreeMap<NodeId, Hash>,
    /// The `Admit` entries that are final.
    pub(super) confirmed: BTreeSet<Hash>,
    pub(super) pools: BTreeSet<NodeId>,
    pub(super) requires_signatures: bool,
    pub(super) secret_retired: bool,
    pub(super) review: Option<Review>,
    pub(super) choices: Choices,
    pub(super) encryption: Encryption,
}

pub(super) struct Parsed<'a> {
    pub(super) id: Hash,
    pub(super) entry: &'a Entry,
    pub(super) signers: Vec<NodeId>,
    pub(super) statement: Option<Statement>,
}

impl<'a> Parsed<'a> {
    pub(super) fn all(entries: &'a BTreeMap<Hash, Entry>) -> Vec<Self> {
        entries
            .iter()
            .map(|(id, entry)| Self {
                id: *id,
                entry,
                signers: entry.signers(),
                statement: entry.statement(),
            })
            .collect()
    }
}

impl Evaluation {
    /// Evaluates the entries. The caller must have verified their signatures.
    pub(super) fn of(root: NodeId, entries: &BTreeMap<Hash, Entry>) -> Self {
        let all = Parsed::all(entries);
        let mut this = Self::default();
        for parsed in all.iter().filter(|parsed| parsed.signers == [root]) {
            this.apply_root_entry(parsed);
        }
        this.apply_admissions(&all);
        this.apply_confirmations(&all);
        let by_gateways: Vec<&Parsed<'_>> = all.iter().filter(|parsed| this.is_by_gateway(parsed)).collect();
        for parsed in by_gateways {
            this.apply_gateway_entry(parsed);
        }
        this.apply_admissions(&all);
        for (key, invited) in &mut this.invitations {
            if invited.state == InvitationState::Open && this.removed.contains_key(key) {
                invited.state = InvitationState::Cancelled;
            }
        }
        let accepted = all.iter().filter(|parsed| this.entries.contains_key(&parsed.id));
        this.encryption =
            Encryption::of(&accepted.filter_map(|parsed| parsed.statement.as_ref()).collect::<Vec<_>>());
        this
    }

    pub(super) fn is_by_gateway(&self, parsed: &Parsed<'_>) -> bool {
        let is_gateway = |key| self.members.get(key).is_some_and(|member| member.role == MemberRole::Gateway);
        matches!(&parsed.signers[..], [signer] if is_gateway(signer)) && !self.is_void(parsed)
    }

    /// Promotes pending gateways. Each may have confirmed others, so this repeats until none is promoted.
    fn apply_confirmations(&mut self, all: &[Parsed<'_>]) {
        let mut is_promoted = self.requires_signatures;
        while std::mem::take(&mut is_promoted) {
            for parsed in all {
                if let Some(Statement::Confirm { admissions }) = &parsed.statement
                    && self.is_by_gateway(parsed)
                {
                    self.confirmed.extend(admissions);
                }
            }
            for member in self.members.values_mut().filter(|member| member.role == MemberRole::PendingGateway)
            {
                let admission = self.trust_chain.get(&member.id).and_then(|trust_chain| trust_chain.last());
                if admission.is_some_and(|id| self.confirmed.contains(id)) {
                    member.role = MemberRole::Gateway;
                    is_promoted = true;
                }
            }
        }
    }

    /// Whether a signer was removed before it signed this entry.
    fn is_void(&self, parsed: &Parsed<'_>) -> bool {
        parsed.signers.iter().any(|key| self.removed.get(key).is_some_and(|keep| !keep.contains(&parsed.id)))
    }

    fn accept(&mut self, parsed: &Parsed<'_>) {
        self.entries.insert(parsed.id, parsed.entry.clone());
    }

    fn apply_root_entry(&mut self, parsed: &Parsed<'_>) {
        match &parsed.statement {
            Some(Statement::Add(grant, keys)) if grant.is_valid() => {
                self.add(grant, *keys, MemberRole::Gateway, &[parsed.id]);
            }
            Some(Statement::Invite(invitation)) if self.is_new(invitation) => {
                self.invite(parsed, invitation, vec![parsed.id]);
            }
            Some(Statement::Remove { keys, keep }) => keys.iter().for_each(|key| self.remove(*key, keep)),
            Some(Statement::Pool { gateway, .. }) => _ = self.pools.insert(*gateway),
            Some(Statement::Choose(choice)) => _ = self.choices.0.insert(parsed.id, choice.clone()),
            Some(Statement::RetireSecret) => self.secret_retired = true,
            Some(Statement::Review(review)) => self.review = self.review.max(Some(*review)),
            Some(Statement::RequireSignatures { admissions }) => {
                self.requires_signatures = true;
                self.confirmed.extend(admissions);
            }
            Some(Statement::Confirm { admissions }) => self.confirmed.extend(admissions),
            // A statement of a later release is passed on, so that rosters become equal during an upgrade.
            Some(
                Statement::Replace { .. }
                | Statement::NewKey(_)
                | Statement::WrapKey { .. }
                | Statement::RetireKeys { .. },
            )
            | None => {}
            Some(_) => return,
        }
        self.accept(parsed);
    }

    fn apply_gateway_entry(&mut self, parsed: &Parsed<'_>) {
        match &parsed.statement {
            Some(Statement::Invite(invitation)) if self.is_new(invitation) && !invitation.grant.gateway => {
                let issuer = parsed.signers.iter().filter_map(|key| self.trust_chain.get(key)).flatten();
                let trust_chain = issuer.copied().chain([parsed.id]).collect();
                self.invite(parsed, invitation, trust_chain);
            }
            Some(Statement::Remove { keys, keep }) => {
                for key in keys {
                    let invites_gateway =
                        self.invitations.get(key).is_some_and(|invited| invited.invitation.grant.gateway);
                    let is_gateway = self.members.get(key).is_some_and(|member| member.role.is_gateway());
                    if !is_gateway && !invites_gateway {
                        self.remove(*key, keep);
                    }
                }
            }
            Some(
                Statement::WrapKey { .. }
                | Statement::RetireKeys { .. }
                | Statement::Confirm { .. }
                | Statement::Replace { .. },
            )
            | None => {}
            Some(_) => return,
        }
        self.accept(parsed);
    }

    /// Applies the admissions to the invitations that are still open.
    fn apply_admissions(&mut self, all: &[Parsed<'_>]) {
        let mut found: BTreeMap<NodeId, Vec<(&Parsed<'_>, MachineKeys)>> = BTreeMap::new();
        for parsed in all {
            let Some(Statement::Admit { invitation: key, keys }) = parsed.statement else { continue };
            let Some(Invited { invitation, state: InvitationState::Open }) = self.invitations.get(&key)
            else {
                continue;
            };
            let signers = [key].into_iter().chain(keys.iter()).chain([invitation.registrar]);
            let is_granted = keys.gateway.is_none() || invitation.grant.gateway;
            if is_granted && signers.eq(parsed.signers.iter().copied()) && !self.is_void(parsed) {
                found.entry(key).or_default().push((parsed, keys));
            }
        }
        for (key, mut admissions) in found {
            // Two admissions are enough to prove to other members that the invitation was reused.
            admissions.truncate(2);
            for (parsed, _) in &admissions {
                self.accept(parsed);
            }
            let trust_chain = self.trust_chain.entry(key).or_default();
            trust_chain.extend(admissions.iter().map(|(parsed, _)| parsed.id));
            let trust_chain = trust_chain.clone();
            let Some(invited) = self.invitations.get_mut(&key) else { continue };
            if let [(parsed, keys)] = admissions[..] {
                self.admissions.insert(key, parsed.id);
                invited.state = InvitationState::Used(keys);
                let grant = invited.invitation.grant.clone();
                let role =
                    if self.requires_signatures { MemberRole::PendingGateway } else { MemberRole::Gateway };
                self.add(&grant, keys, role, &trust_chain);
            } else {
                invited.state = InvitationState::UsedTwice;
            }
        }
    }

    fn is_new(&self, invitation: &Invitation) -> bool {
        invitation.grant.is_valid() && !self.trust_chain.contains_key(&invitation.key)
    }

    fn invite(&mut self, parsed: &Parsed<'_>, invitation: &Invitation, trust_chain: Vec<Hash>) {
        self.issuers.extend(parsed.signers.first().map(|issuer| (invitation.key, *issuer)));
        let invited = Invited { invitation: invitation.clone(), state: InvitationState::Open };
        self.invitations.insert(invitation.key, invited);
        self.trust_chain.insert(invitation.key, trust_chain);
    }

    /// Adds a machine's keys as members. A key that is already known keeps its first role.
    fn add(&mut self, grant: &Grant, keys: MachineKeys, gateway_role: MemberRole, trust_chain: &[Hash]) {
        let node_role = if grant.storage { MemberRole::Storage } else { MemberRole::Bridge };
        let gateway = keys.gateway.filter(|_| grant.gateway);
        for (id, role) in [(keys.node, node_role), (gateway, gateway_role)] {
            if let Some(id) = id.filter(|id| !self.trust_chain.contains_key(id)) {
                let member = RosterMember { id, name: grant.name.clone(), zone: grant.zone.clone(), role };
                self.members.insert(id, member);
                self.trust_chain.insert(id, trust_chain.to_vec());
            }
        }
    }

    /// After several removals of one key, an entry stays valid only if all of them keep it.
    fn remove(&mut self, key: NodeId, keep: &BTreeSet<Hash>) {
        self.removed.entry(key).or_insert_with(|| keep.clone()).retain(|id| keep.contains(id));
    }
}
